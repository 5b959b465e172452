//! Cluster status: publishes this host's status, and combines the members' published statuses with this host's
//! observations.

use super::checkpoint::{Checkpoint, MAX_DIGEST_TIME, pause_after};
use super::error::ReplicationError;
use super::etcd_client::{EtcdClient, EtcdError};
use super::host_status::HostStatus;
use super::lag::LAG_TOLERANCE;
use super::membership::Membership;
use super::peer_monitor::{ObservedPeer, SILENCE_TIMEOUT};
use super::replica::Replica;
use super::restore_detection::EtcdWitness;
use super::{etcd_messages, recognition, versions, wire};
use crate::peer_monitor::Moment;
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::error::Result;
use strongroom_base::time::from_unix_seconds;
use strongroom_model::config::ClusterConfig;
use strongroom_store::sync_lock::{MemberSyncState, MemberSyncStatus, ReplicationStatus};
use strongroom_token::replica::freshness::{Freshness, StaleReason, SyncVerdict};
use strongroom_token::{Member, Token};

/// The longest pause between two checkpoints of a host that has changes in transit.
const MAX_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// A member, and the last valid status that it published.
#[derive(Clone, Debug)]
pub struct MemberOverview {
    pub member: Member,
    pub this_host: bool,
    pub status: Option<HostStatus>,
    /// The member's sync state. `None` if it is unknown because etcd is unreachable.
    pub standing: Option<MemberSyncState>,
    /// The member's state as observed by this host's replicating process. `None` if there is no such process.
    pub seen: Option<MemberSyncStatus>,
}

/// The cluster as seen from this host.
#[derive(Clone, Debug)]
pub struct ClusterOverview {
    /// The state of this host's replicating process. `None` if there is none.
    pub agent: Option<ReplicationStatus>,
    /// Whether the service runs etcd and replicates, instead of an agent.
    pub is_managed: bool,
    /// Why this host is stale, or `None` if it is fresh.
    pub stale_reason: Option<StaleReason>,
    pub verdict: SyncVerdict,
    /// This host's current status.
    pub local: HostStatus,
    /// Whether the token file has been replaced by an older copy. This is detected because etcd holds a status from
    /// this host that names an audit log entry which the file lacks.
    pub is_older_copy: bool,
    /// The reason why etcd could not be reached, or `None` if it was reached.
    pub unreachable: Option<String>,
    /// The latest revision at which any host wrote a record, according to any member.
    pub newest: i64,
    /// etcd's current revision, and the endpoint that reported it.
    pub etcd_revision: Option<(i64, String)>,
    pub members: Vec<MemberOverview>,
}

impl ClusterOverview {
    /// Returns whether a responsive member has not yet received or sent some change, however recent.
    pub fn has_changes_in_transit(&self) -> bool {
        let is_responsive =
            |row: &&MemberOverview| row.standing.is_some_and(|state| state != MemberSyncState::Silent);
        let mut statuses = self.members.iter().filter(is_responsive).filter_map(|row| match row.this_host {
            true => Some(&self.local),
            false => row.status.as_ref(),
        });
        statuses.any(|status| !status.has_all_changes(self.newest))
    }

    /// Returns the status that this host's replicating process has published, if there is such a process.
    fn agent_status(&self) -> Option<&HostStatus> {
        let own = self.members.iter().find(|row| row.this_host)?;
        own.status.as_ref().filter(|_| self.agent.is_some() && !self.is_older_copy)
    }

    fn own_sync_state(&self) -> MemberSyncState {
        let send_lag = self.agent_status().and_then(|status| status.pending_seconds);
        let keeps_up =
            self.stale_reason.is_none() && send_lag.is_some_and(|lag| lag < LAG_TOLERANCE.as_secs());
        match keeps_up || self.local.has_all_changes(self.newest) {
            true => MemberSyncState::InSync,
            false => MemberSyncState::Behind,
        }
    }

    /// Determines another member's state. The statuses decide if no change is in transit. Otherwise it takes
    /// observations over time, which only this host's replicating process has.
    fn peer_sync_state(&self, row: &MemberOverview) -> MemberSyncState {
        let Some(status) = &row.status else { return MemberSyncState::Unheard };
        let is_connected = self.agent.as_ref().is_some_and(|agent| agent.connected);
        if is_silent(row.seen.as_ref(), status.unix_time(), is_connected) {
            return MemberSyncState::Silent;
        }
        // While a process replicates the token, the file changes before its revision is known.
        let own = if self.agent.is_some() { self.agent_status() } else { Some(&self.local) };
        let newest = self.newest.max(self.local.newest);
        if let Some(own) = own.filter(|own| own.has_all_changes(newest) && status.has_all_changes(newest)) {
            let is_same = [&own.digest, &self.local.digest].contains(&&status.digest);
            return if is_same { MemberSyncState::InSync } else { MemberSyncState::Differs };
        }
        // An older build, which publishes no `pending_seconds`, mistakes changes in transit for a difference.
        let is_observed =
            is_connected && self.agent_status().is_some_and(|own| own.pending_seconds.is_some());
        match row.seen.as_ref().filter(|_| is_observed).map(|seen| seen.standing) {
            Some(observed @ (MemberSyncState::InSync | MemberSyncState::Differs)) => observed,
            _ if status.has_all_changes(self.newest) => MemberSyncState::InSync,
            _ => MemberSyncState::Behind,
        }
    }
}

/// Reads the other members' statuses, and publishes this host's if it has changed or is older than `interval`. Success
/// also proves that etcd has a quorum. Returns [`ReplicationError::NotRecognised`] if other members reject this host's writes.
pub(crate) async fn publish_host_status(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
    last: &mut Option<(Instant, HostStatus)>,
    interval: Duration,
) -> std::result::Result<(), ReplicationError> {
    let all = client.get_prefix(&host.member.etcd_keys.statuses_prefix()).await?;
    host.report.metrics.last_contact = strongroom_base::time::unix_now();
    host.report.metrics.etcd_revision = all.header.as_ref().map_or(0, |header| header.revision);
    let rejecting = recognition::members_rejecting_host(host, &all.kvs)?;
    let rejection = (!rejecting.is_empty()).then(|| ReplicationError::NotRecognised(rejecting.join(", ")));
    let send_lag = host.report.send_lag.measure(&host.member.store, &host.etcd, Instant::now())?;
    let mut now = HostStatus {
        pending_seconds: Some(send_lag.as_secs()),
        revision: host.repairs.limit_revision(host.etcd.position.revision),
        newest: host.report.metrics.newest_revision,
        refused: host.report.condition.refused,
        last_error: rejection
            .as_ref()
            .map_or(host.report.condition.last_error.clone(), ReplicationError::to_string),
        ..HostStatus::collect_during(host.report.reencryption, host.member.token, &host.member.store)?
    };
    if last.is_none()
        && let Some((_, before)) = HostStatus::find_published(&host.member, &all.kvs, host.member.signer.id)
        && !before.matches_audit_log(&host.member.store)?
    {
        log::warn!(
            "cluster: this host reported entry {} of its audit log to the other members, but the log does not \
             contain it: its file was rolled back",
            before.audit_entries
        );
        host.member.token.record_revert()?;
    }
    observe_peers(host, &all, &now)?;
    host.accept_leaving_signatures(&all.kvs);
    versions::cache_feature_levels(&host.member, &all.kvs);
    let key = host.member.etcd_keys.status_key(host.member.signer.id);
    let old = |(at, status): &(Instant, HostStatus)| {
        // Ignore the audit log when deciding whether the status has changed. Otherwise every login would cause a write
        // to etcd.
        let same = now
            == HostStatus {
                time: now.time.clone(),
                audit_head: now.audit_head.clone(),
                audit_entries: now.audit_entries,
                pending_seconds: now.pending_seconds,
                checkpoint: None,
                ..status.clone()
            };
        at.elapsed() >= interval || !same
    };
    if last.as_ref().is_none_or(old) {
        now.checkpoint = compute_checkpoint(host, client, &now).await;
        let plain = serde_json::to_vec(&now).unwrap_or_default();
        client
            .put(key.clone(), wire::encrypt_and_sign(&host.member.store, &host.member.signer, &key, &plain)?)
            .await?;
        *last = Some((Instant::now(), now));
    }
    rejection.map_or(Ok(()), Err)
}

/// Returns the checkpoint for a status whose digest includes changes in transit, if one is due.
async fn compute_checkpoint(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
    status: &HostStatus,
) -> Option<Checkpoint> {
    let began = Instant::now();
    if status.exact_digest().is_some() || began < host.report.next_checkpoint {
        return None;
    }
    let digest = host.digest_at(client, status.revision, began + MAX_DIGEST_TIME).await;
    host.report.next_checkpoint = Instant::now() + pause_after(began.elapsed(), MAX_CHECKPOINT_INTERVAL);
    Some(Checkpoint { revision: status.revision, digest: digest? })
}

/// Compares the members' checkpoints that are due with this host's digests at the same revisions. This host has applied
/// all changes up to `applied`.
pub(crate) async fn compare_digests(host: &mut Replica<'_>, client: &mut EtcdClient, applied: i64) {
    let deadline = Instant::now() + MAX_DIGEST_TIME;
    for (member, checkpoint) in host.report.peers.take_due_checkpoints(applied) {
        let began = Instant::now();
        let own = host.digest_at(client, checkpoint.revision, deadline).await;
        let is_equal = own.map(|own| own == checkpoint.digest);
        let now = Moment { now: Instant::now(), time: strongroom_base::time::unix_now() };
        if is_equal == Some(true) && !host.has_epoch_conflict() {
            host.etcd.epoch_conflict.members.remove(&member);
            host.etcd.missed_changes.equal_members.insert(member);
        }
        host.report.peers.record_comparison(member, is_equal, began.elapsed(), now);
    }
}

fn observe_peers(
    host: &mut Replica<'_>,
    all: &etcd_messages::RangeResponse,
    local: &HostStatus,
) -> Result<()> {
    let members = host.member.token.members()?;
    let others = members.iter().filter(|member| member.id != host.member.signer.id);
    let peers = others.map(|member| ObservedPeer {
        id: member.id,
        name: &member.name,
        status: HostStatus::find_published(&host.member, &all.kvs, member.id),
    });
    let peers: Vec<ObservedPeer<'_>> = peers.collect();
    let newest = peers.iter().filter_map(|peer| peer.status.as_ref().map(|(_, status)| status.newest)).max();
    let newest = newest.unwrap_or(0).max(local.newest);
    host.report.metrics.cluster_revision = newest;
    for (warning, line) in host.report.peers.observe(&peers, newest, Instant::now(), SystemTime::now()) {
        match warning {
            true => log::warn!("cluster: {line}"),
            false => log::info!("cluster: {line}"),
        }
    }
    host.report.condition.members = host.report.peers.member_states();
    for unread in peers.iter().filter(|peer| peer.status.is_none()) {
        let key = host.member.etcd_keys.status_key(unread.id);
        all.kvs
            .iter()
            .filter(|kv| kv.key == key)
            .for_each(|status| host.check_status_for_epoch_conflict(status));
    }
    // An operator may have copied the values of an external etcd into one with other revisions.
    let revision = host.report.metrics.etcd_revision;
    host.report.metrics.has_revision_gap = host.member.token.config().managed_etcd().is_some()
        && host.report.peers.running_members().any(|(.., status)| status.revision > revision);
    Ok(())
}

/// Reads all members' statuses from etcd, reusing one connection.
pub struct ClusterObserver<'a> {
    token: &'a Token,
    config: &'a ClusterConfig,
    runtime: tokio::runtime::Runtime,
    client: Option<EtcdClient>,
    time_limit: Duration,
}

impl<'a> ClusterObserver<'a> {
    pub fn new(token: &'a Token, config: &'a ClusterConfig) -> Result<ClusterObserver<'a>> {
        Ok(ClusterObserver {
            token,
            config,
            runtime: super::build_runtime()?,
            client: None,
            time_limit: Duration::MAX,
        })
    }

    /// Reports etcd as unreachable if it has not responded within this time.
    pub fn with_time_limit(self, time_limit: Duration) -> ClusterObserver<'a> {
        ClusterObserver { time_limit, ..self }
    }

    /// Returns the current overview, or `ActionProhibited` if the token is not a member of a cluster.
    pub fn overview(&mut self) -> Result<ClusterOverview> {
        let membership = Membership::new(self.token, &self.config.prefix)?;
        let (found, unreachable) = match self.fetch_statuses(&membership.etcd_keys.statuses_prefix()) {
            Ok(found) => (Some(found), None),
            Err(fault) => (None, Some(fault.to_string())),
        };
        let Freshness { agent, stale_reason, verdict, .. } = self.token.freshness();
        let mut local = HostStatus::collect(self.token, &membership.store)?;
        let values = found.as_ref().map_or(&[][..], |(all, _)| &all.kvs[..]);
        let mut members = Vec::new();
        for member in self.token.members()? {
            let this_host = member.id == membership.signer.id;
            let status = HostStatus::find_published(&membership, values, member.id).map(|(_, status)| status);
            let last_seen = agent.iter().flat_map(|agent| &agent.members);
            let seen = last_seen.into_iter().find(|one| one.id == member.id.to_string()).cloned();
            members.push(MemberOverview { member, this_host, status, standing: None, seen });
        }
        let newest = members.iter().filter_map(|row| row.status.as_ref().map(|status| status.newest)).max();
        let newest = newest.unwrap_or(0);
        let published = members.iter().find(|row| row.this_host).and_then(|row| row.status.as_ref());
        let is_older_copy =
            !published.map_or(Ok(true), |status| status.matches_audit_log(&membership.store))?;
        // The token file's saved revision lags behind the one in this host's published status, so prefer the published
        // one. It does not apply if the file has since been replaced by an older copy.
        let published = published.filter(|_| !is_older_copy);
        local.revision = published.map_or(0, |status| status.revision).max(local.revision);
        local.refused = agent.as_ref().map_or(0, |agent| agent.refused);
        if agent.is_none() {
            // Programs then write to etcd themselves, and no status tells of their changes.
            local.newest = EtcdWitness::load(&membership.store)?.map_or(0, |witness| witness.revision);
        }
        let etcd_revision = found.map(|(all, endpoint)| (all.header.unwrap_or_default().revision, endpoint));
        let mut overview = ClusterOverview {
            agent,
            is_managed: self.config.managed().is_some(),
            stale_reason,
            verdict,
            local,
            is_older_copy,
            unreachable,
            newest,
            etcd_revision,
            members,
        };
        if overview.unreachable.is_none() {
            for index in 0..overview.members.len() {
                let row = &overview.members[index];
                let state =
                    if row.this_host { overview.own_sync_state() } else { overview.peer_sync_state(row) };
                overview.members[index].standing = Some(state);
            }
        }
        Ok(overview)
    }

    fn fetch_statuses(
        &mut self,
        prefix: &[u8],
    ) -> std::result::Result<(etcd_messages::RangeResponse, String), EtcdError> {
        let client = &mut self.client;
        let config = self.config;
        let fetch = async {
            let connected = match client.take() {
                Some(connected) => connected,
                None => EtcdClient::connect(config).await?,
            };
            let connected = client.insert(connected);
            Ok((connected.get_prefix(prefix).await?, connected.endpoint.clone()))
        };
        let result = self.runtime.block_on(async { tokio::time::timeout(self.time_limit, fetch).await });
        let result = result.unwrap_or_else(|_| Err(EtcdError::Unavailable("no response in time".into())));
        if result.is_err() {
            self.client = None;
        }
        result
    }
}

/// Returns whether a member is unresponsive. Normally this host's replicating process detects that. If there is no such
/// process, or it is not connected, its verdict lasts until the member's next status, whose timestamp then decides.
fn is_silent(seen: Option<&MemberSyncStatus>, status_time: Option<u64>, is_connected: bool) -> bool {
    let age = status_time.and_then(|time| from_unix_seconds(time).elapsed().ok());
    match seen {
        Some(seen) if is_connected => seen.standing == MemberSyncState::Silent,
        Some(seen) if seen.standing == MemberSyncState::Silent && seen.status_time == status_time => true,
        _ => age >= Some(SILENCE_TIMEOUT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disconnected_host_shows_a_member_as_silent_until_its_next_status() {
        let (past, ahead, later) = (Some(978_307_200), Some(4_102_444_800), Some(4_102_444_805));
        let seen = |standing| MemberSyncStatus { standing, status_time: ahead, ..<_>::default() };
        let (silent, in_sync) = (seen(MemberSyncState::Silent), seen(MemberSyncState::InSync));
        assert!(is_silent(Some(&silent), ahead, false));
        assert!(!is_silent(Some(&silent), later, false));
        assert!(is_silent(Some(&in_sync), past, false));
        assert!(!is_silent(Some(&in_sync), past, true));
    }
}
