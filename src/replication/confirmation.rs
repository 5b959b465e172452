//! Finds out which members have applied this host's changes, so that a command that revokes access can name the others.
//!
//! A member confirms a change by publishing a status whose applied revision is at least that of the change. Every
//! release publishes that revision.

use super::error::ReplicationError;
use super::etcd_client::EtcdClient;
use super::host_status::HostStatus;
use super::membership::Membership;
use super::restore_detection::EtcdWitness;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_store::OutboxPriority;
use strongroom_store::sync_lock::{self, MemberSyncState};
use strongroom_token::replica::majority::{QuorumReachability, quorum_reachability};
use strongroom_token::{Member, Token};
use tokio::time::{sleep, timeout_at};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The minimum time between two statuses that a host publishes early, to confirm a revocation.
pub(crate) const MIN_CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

/// Implements `MajorityWriter::await_confirmations`.
pub(crate) fn await_confirmations(
    token: &Token,
    cluster: &ClusterConfig,
    unconfirmed: &mut Vec<Member>,
    until: Instant,
) -> Result<()> {
    let (own, runtime) = (Membership::new(token, &cluster.prefix)?, super::build_runtime()?);
    // After a timeout or an error, the members that have not confirmed so far stay in the list.
    let _ =
        runtime.block_on(async { timeout_at(until.into(), poll_statuses(&own, cluster, unconfirmed)).await });
    // Do not wait for a name lookup that is still running.
    runtime.shutdown_background();
    Ok(())
}

async fn poll_statuses(
    own: &Membership<'_>,
    cluster: &ClusterConfig,
    unconfirmed: &mut Vec<Member>,
) -> std::result::Result<(), ReplicationError> {
    let Some(revision) = await_own_changes(own).await? else { return Ok(()) };
    let mut client = EtcdClient::connect(cluster).await?;
    loop {
        let statuses = client.get_prefix(&own.etcd_keys.statuses_prefix()).await?;
        unconfirmed.retain(|member| {
            let published = HostStatus::find_published(own, &statuses.kvs, member.id);
            !published.is_some_and(|(at, status)| at > revision && confirms(own, &status, revision))
        });
        let seen = sync_lock::read_status(own.token.path()).unwrap_or_default().members;
        let is_silent = |member: &Member| {
            seen.iter().any(|one| one.id == member.id.to_string() && one.standing == MemberSyncState::Silent)
        };
        if unconfirmed.iter().all(is_silent) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until this host's changes so far are in etcd, and returns a revision that includes them. Returns `None` if
/// nothing is going to send them now.
async fn await_own_changes(own: &Membership<'_>) -> Result<Option<i64>> {
    let mark = own.store.outbox_mark()?;
    loop {
        let is_sent = !own.store.has_unreplicated_up_to(mark, OutboxPriority::Normal)?;
        match quorum_reachability(own.token.path()) {
            QuorumReachability::Unreachable(_) => return Ok(None),
            _ if is_sent => return Ok(EtcdWitness::load(&own.store)?.map(|newest| newest.revision)),
            QuorumReachability::NoAgent => return Ok(None),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns whether the member with this status has read up to `revision`, has accepted this host's records, and knows
/// of every member's removal.
fn confirms(own: &Membership<'_>, status: &HostStatus, revision: i64) -> bool {
    let is_removed = |id: &String| {
        Id::parse(id.as_bytes())
            .is_some_and(|id| own.store.has_tombstone(id).inspect_err(Error::log).unwrap_or(true))
    };
    // The first release publishes no list of members.
    let accepts_this_host = status.members.is_empty() || status.members.contains(&own.signer.id.to_string());
    status.revision >= revision && accepts_this_host && !status.members.iter().any(is_removed)
}
