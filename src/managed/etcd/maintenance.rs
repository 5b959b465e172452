//! Defragments etcd's database, and disarms the NOSPACE alarm afterwards.
//!
//! A member serves no requests while it defragments. So each voter reports whether it wants to, and the leader's report
//! names the one whose turn it is.

use super::plan::LeaderView;
use super::state::check_free_space;
use crate::layout::EtcdLayout;
use std::time::{Duration, Instant};
use strongroom_replication::etcd_client::{self, EtcdClient, EtcdMember, StatusResponse};

/// A database is defragmented when more than half of it is unused, and at least this many bytes.
const MIN_UNUSED_BYTES: i64 = 16 << 20;
/// The minimum time between two attempts on one host.
const DEFRAGMENTATION_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Maintenance {
    attempted_at: Option<Instant>,
    /// Whether this host has defragmented during the current alarm. If etcd is still full, the alarm returns.
    may_disarm: bool,
}

impl Maintenance {
    pub(super) fn wants_defragmentation(&self, status: &StatusResponse) -> bool {
        let unused = status.size.saturating_sub(status.size_in_use);
        let is_fragmented = unused >= MIN_UNUSED_BYTES && unused > status.size_in_use;
        // etcd does not let a learner defragment.
        !status.is_learner
            && (is_fragmented || is_out_of_space(status))
            && self.attempted_at.is_none_or(|time| time.elapsed() > DEFRAGMENTATION_INTERVAL)
    }

    pub(super) async fn defragment(
        &mut self,
        layout: &EtcdLayout,
        client: &mut EtcdClient,
        status: &StatusResponse,
    ) {
        // etcd writes a copy of the database, and exits if that fails.
        let result = match check_free_space(layout, status.size_in_use.unsigned_abs().saturating_mul(2)) {
            Ok(()) => compact_and_defragment(client, status).await.map_err(|error| error.to_string()),
            Err(problem) => Err(problem.to_line()),
        };
        match result {
            Ok(()) => log::info!("cluster: defragmented etcd's database of {} MiB", status.size >> 20),
            Err(error) => log::warn!("cluster: etcd's database was not defragmented: {error}"),
        }
        *self = Maintenance { attempted_at: Some(Instant::now()), may_disarm: is_out_of_space(status) };
    }

    /// On the leader, disarms the NOSPACE alarm once every live voter has defragmented.
    pub(super) async fn disarm(
        &mut self,
        client: &mut EtcdClient,
        situation: &LeaderView<'_>,
    ) -> etcd_client::Result<()> {
        if !self.may_disarm || situation.voters().any(|voter| is_waiting(situation, voter)) {
            return Ok(());
        }
        for alarm in client.alarms().await?.into_iter().filter(|alarm| alarm.is_no_space()) {
            if situation.members.iter().any(|member| member.id == alarm.member && member.is_learner) {
                // The learner would raise the alarm again. It is added anew, with an empty database.
                client.remove_member(alarm.member).await?;
            }
            client.disarm_alarm(alarm).await?;
            log::warn!("cluster: etcd was full, and accepts changes again after its defragmentation");
        }
        self.may_disarm = false;
        Ok(())
    }
}

/// Returns the voter whose turn it is. `current` keeps the turn until it is done, and the leader is last.
pub(super) fn choose_turn(
    situation: &LeaderView<'_>,
    current: Option<u64>,
    leader: &StatusResponse,
) -> Option<u64> {
    // While a voter is down, pausing another could stall all writes. During the alarm they fail anyway.
    let is_safe = is_out_of_space(leader) || situation.voters().all(|voter| situation.is_alive(voter));
    let waiting = situation.voters().filter(|voter| is_safe && is_waiting(situation, voter));
    waiting.map(|voter| voter.id).min_by_key(|id| (Some(*id) != current, *id == leader.member_id()))
}

fn is_waiting(situation: &LeaderView<'_>, voter: &EtcdMember) -> bool {
    situation.is_alive(voter) && situation.report_of(voter).is_some_and(|report| report.wants_defragmentation)
}

fn is_out_of_space(status: &StatusResponse) -> bool {
    status.errors.iter().any(|error| error.contains("NOSPACE"))
}

async fn compact_and_defragment(client: &mut EtcdClient, status: &StatusResponse) -> etcd_client::Result<()> {
    if let Some(header) = status.header.as_ref().filter(|_| is_out_of_space(status)) {
        client.compact_physically(header.revision).await?;
    }
    client.defragment().await
}
