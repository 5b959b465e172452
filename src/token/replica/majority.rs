//! Quorum writes. A replicated change normally completes once this host has stored it; with `durability = "quorum"` it
//! completes only when a majority of the cluster has it.
//!
//! This module does no networking. The host's replication agent reads the change from the outbox (the queue of unsent
//! changes in the token file). If no agent is running, a [`MajorityWriter`] supplied by a higher layer replicates the
//! change on the caller's thread.

use crate::replica::freshness::SyncVerdict;
use crate::{Member, Token};
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ClusterConfig;
use strongroom_store::{RecordHeader, ReplicationOutcome, ReplicationWait, Store, sync_lock};

/// Replicates changes to a majority of the cluster.
pub trait MajorityWriter: Send + Sync {
    /// Checks, before a change is made, that a majority of the cluster is reachable. Fails with `TokenWriteProtected`
    /// if the majority is found to be unreachable before the deadline `until`.
    fn prepare_write<'a>(
        &self,
        token: &'a Token,
        cluster: &'a ClusterConfig,
        until: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>>;

    /// Removes from `unconfirmed` each member that confirms this host's changes so far. Returns as soon as no further
    /// member can be expected to, and at the deadline `until` at the latest.
    fn await_confirmations(
        &self,
        _token: &Token,
        _cluster: &ClusterConfig,
        _unconfirmed: &mut Vec<Member>,
        _until: Instant,
    ) -> Result<()> {
        Ok(())
    }
}

/// A change that is being replicated to a majority.
pub trait PendingWrite {
    /// Returns whether preparing the write has also applied every change that the cluster had.
    fn has_caught_up(&self) -> bool {
        false
    }

    /// Waits for the replication outcome of a change that was committed locally. Returns `Pending` if the outcome is
    /// still unknown at the deadline `until`.
    fn await_outcome(
        &mut self,
        store: &Store,
        changed: &[RecordHeader],
        until: Instant,
    ) -> Result<ReplicationOutcome>;
}

/// Whether this host can reach a majority of the cluster, as reported by its replication agent.
#[derive(Debug, PartialEq, Eq)]
pub enum QuorumReachability {
    Reachable,
    /// The majority is unreachable, for the given reason.
    Unreachable(String),
    /// This host's replication agent is running, but has not connected to the cluster yet.
    Connecting,
    /// No replication agent runs on this host.
    NoAgent,
}

/// Returns whether a majority of the cluster is reachable, according to the replication agent's status file. Reading
/// the file takes about 20 microseconds.
pub fn quorum_reachability(path: &std::path::Path) -> QuorumReachability {
    match SyncVerdict::from_status(sync_lock::read_status(path).as_ref()) {
        SyncVerdict::InSync | SyncVerdict::Unconfirmed(_) | SyncVerdict::Reading { is_sending: true, .. } => {
            QuorumReachability::Reachable
        }
        SyncVerdict::Partitioned { reason, is_reconnecting: false } => {
            QuorumReachability::Unreachable(reason)
        }
        SyncVerdict::NotRunning if sync_lock::agent_pid(path).is_none() => QuorumReachability::NoAgent,
        _ => QuorumReachability::Connecting,
    }
}

/// Returns the error for a change that was rejected because this host cannot reach a majority.
pub fn build_no_quorum_error(reason: &str) -> Error {
    Error::TokenWriteProtected
        .because(format_args!("durability is quorum, but {reason}; nothing was changed"))
}

/// A [`MajorityWriter`] that sends nothing itself, and waits for this host's replication agent to send the change.
pub(crate) struct AgentOnlyWriter;

impl MajorityWriter for AgentOnlyWriter {
    fn prepare_write<'a>(
        &self,
        token: &'a Token,
        _: &'a ClusterConfig,
        _: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>> {
        match quorum_reachability(token.path()) {
            QuorumReachability::Reachable => Ok(Box::new(AgentWrite(token))),
            QuorumReachability::Unreachable(reason) => Err(build_no_quorum_error(&reason)),
            QuorumReachability::Connecting | QuorumReachability::NoAgent => {
                Err(build_no_quorum_error("no process on this host is connected to the cluster"))
            }
        }
    }
}

struct AgentWrite<'a>(&'a Token);

impl PendingWrite for AgentWrite<'_> {
    fn await_outcome(
        &mut self,
        store: &Store,
        changed: &[RecordHeader],
        until: Instant,
    ) -> Result<ReplicationOutcome> {
        wait_for_replication_outcome(self.0, store, changed, until, &mut || false)
    }
}

/// Waits until the replication outcome of the `changed` records is known. Returns `Pending` if the deadline `until`
/// passes or `should_stop` returns true first. `should_stop` is called about every 100 ms.
pub fn wait_for_replication_outcome(
    token: &Token,
    store: &Store,
    changed: &[RecordHeader],
    until: Instant,
    should_stop: &mut dyn FnMut() -> bool,
) -> Result<ReplicationOutcome> {
    const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
    let (mut wait, mut last_stop_check, mut seen) =
        (ReplicationWait::new(token.path()), Instant::now(), None);
    loop {
        // Recording the replication outcome is a commit, which changes the file's data version. Reading that version is
        // cheaper than reading the changed records.
        let version = store.data_version()?;
        if seen != Some(version) {
            seen = Some(version);
            match store.replication_outcome(changed)? {
                ReplicationOutcome::Pending => {}
                settled => return Ok(settled),
            }
        }
        if !wait.pause(until) {
            return Ok(ReplicationOutcome::Pending);
        }
        if last_stop_check.elapsed() >= STOP_CHECK_INTERVAL {
            last_stop_check = Instant::now();
            if should_stop() {
                return Ok(ReplicationOutcome::Pending);
            }
        }
    }
}
