//! Keeps a host that is behind from deciding about approval. It may have missed a quorum, a closed key or a removed
//! approver, so once the token has approvers, it first catches up with its cluster.

use super::Registry;
use crate::Token;
use crate::records::REGISTRY_ID;
use crate::replica::formats;
use crate::replica::freshness::STALE_AFTER;
use crate::replica::majority::{QuorumReachability, quorum_reachability};
use crate::transaction::WriteDurability;
use std::fmt::Display;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::sync_time::{SyncRequest, boot_clock, read_sync_time};
use strongroom_store::{ReadRecords, RecordKind, ReplicationWait, Store, WriteTransaction};

/// An act that is checked and then carried out within this time catches up only once.
const CATCH_UP_VALIDITY: Duration = Duration::from_secs(1);

/// Returns whether this host's acts reach a cluster in which they can need approval. A closed key outlives the last
/// registered approver.
fn must_catch_up(records: &impl ReadRecords, member: Option<Id>) -> Result<bool> {
    let Some(member) = member else { return Ok(false) };
    Ok(records.load_current(REGISTRY_ID)?.is_some()
        && records.load(RecordKind::Gone, member)?.is_none()
        && (formats::are_raised(records)? || !Registry::load(records)?.approvers.is_empty()))
}

fn build_behind_error(reason: impl Display) -> Error {
    Error::TokenWriteProtected.because(format_args!(
        "this host is out of sync with its cluster ({reason}), so it cannot tell whose approval this needs; nothing was \
         changed. Use a host that `strongroom cluster status` shows in sync; if the cluster has lost its majority for \
         good, follow docs/guide/cluster.md, which saves the token's files before `strongroom cluster recover`"
    ))
}

impl Token {
    /// Like [`Token::write`], for a transaction that decides whether its act needs approval. Such a decision goes out of
    /// date, so it waits for the majority, whatever durability is configured.
    pub(crate) fn write_act<T>(
        &self,
        store: &Store,
        durable: WriteDurability,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        self.catch_up_for_act()?;
        let needs_majority =
            durable == WriteDurability::AsConfigured && must_catch_up(store, store.member_id()?)?;
        self.write(store, if needs_majority { WriteDurability::Majority } else { durable }, f)
    }

    /// If this is a member of a cluster whose token has approvers, waits until it has every change that the cluster had
    /// at the call. Fails with `TokenWriteProtected` if it cannot get them.
    pub fn catch_up_for_act(&self) -> Result<()> {
        let store = self.store()?;
        if !must_catch_up(&*store, store.member_id()?)? || self.has_caught_up_within(CATCH_UP_VALIDITY) {
            return Ok(());
        }
        let cluster = self.config.cluster.as_ref();
        // An agent of release 0.4.0 confirms its state only about once a second, however short the timeout for writes is.
        let timeout = Duration::from_millis(cluster.map_or(0, |cluster| cluster.quorum_timeout_ms));
        let until = Instant::now() + timeout.max(STALE_AFTER);
        let (request, mut wait) = (SyncRequest::new(self.path()), ReplicationWait::new(self.path()));
        loop {
            let freshness = self.freshness();
            if freshness.stale_reason.is_none() && request.is_met_by(freshness.synced_at) {
                break;
            }
            let build_error = || match &freshness.stale_reason {
                Some(reason) => build_behind_error(reason),
                None => build_behind_error("etcd does not respond"),
            };
            match (quorum_reachability(self.path()), cluster) {
                (QuorumReachability::Unreachable(reason), _) => return Err(build_behind_error(reason)),
                (QuorumReachability::NoAgent, None) => return Err(build_error()),
                (QuorumReachability::NoAgent, Some(cluster)) => {
                    let prepared = self.majority_writer.prepare_write(self, cluster, until);
                    if prepared.map_err(|_| build_error())?.has_caught_up() {
                        break;
                    }
                }
                (QuorumReachability::Reachable | QuorumReachability::Connecting, _) => request.send(),
            }
            if !wait.pause(until) {
                return Err(build_error());
            }
        }
        *self.approval_state.caught_up_at.lock() = Some(boot_clock());
        Ok(())
    }

    fn has_caught_up_within(&self, age: Duration) -> bool {
        let caught_up_at = *self.approval_state.caught_up_at.lock();
        caught_up_at.is_some_and(|time| self.is_lease_valid(time, age))
    }

    /// Fails if this host is stale, and the token has approvers. Every decision about approval passes this check.
    pub(super) fn check_not_behind(&self, change: &WriteTransaction<'_>) -> Result<()> {
        // `Token::freshness` takes locks that must not be taken inside a transaction.
        let is_fresh =
            || read_sync_time(self.path()).is_some_and(|time| self.is_lease_valid(time, STALE_AFTER));
        if !must_catch_up(change, change.member_id())? || self.has_caught_up_within(STALE_AFTER) || is_fresh()
        {
            return Ok(());
        }
        Err(Error::ActionProhibited.because(
            "this host is out of sync with its cluster, and may have missed a change of the approvers; its service or \
             agent must run, and `strongroom cluster status` must show it in sync",
        ))
    }
}
