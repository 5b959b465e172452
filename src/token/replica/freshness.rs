//! Decides whether this host is fresh or stale, and why (docs/specification/cluster-design.md).
//!
//! A host is in sync as of the time at which it began the last read that etcd's majority confirmed, and whose revision
//! it has applied. It is stale when that time is too long ago, or its lease has been revoked since. Nothing has to work
//! for a host to become stale; the status of the replicating process supplies the reason.

use crate::Token;
use std::fmt;
use std::time::Duration;
use strongroom_base::error::{Error, printable};
use strongroom_base::released_words::ReleasedPhrase;
use strongroom_store::sync_lock::{self, DISK_FULL_ERROR, ReplicationStatus};
use strongroom_store::sync_time::{self, boot_clock};

/// How long a host stays fresh after it was last in sync. Clients are promised 5 s. A healthy host confirms its state
/// once a second, so it can be delayed by 3.5 s without turning stale.
pub const STALE_AFTER: Duration = Duration::from_millis(4_500);

/// A host's state of replication at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Freshness {
    pub is_member: bool,
    /// When the host was last known to be in sync, on the boot clock. Outside a cluster, this is the present.
    pub synced_at: Option<Duration>,
    /// Why the host is stale, or `None` if it is fresh.
    pub stale_reason: Option<StaleReason>,
    /// Whether another member was alive when this host last heard from etcd.
    pub has_live_peer: bool,
    pub verdict: SyncVerdict,
    /// The status of the replicating process on which the verdict rests, or `None` if there is no such process.
    pub agent: Option<ReplicationStatus>,
}

/// Whether a host is in sync, and otherwise what its replication is doing. After an interruption the host stays fresh
/// until its lease ends, so that a brief one moves no clients: [`Freshness::stale_reason`] tells whether it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncVerdict {
    /// The host is connected and fresh, or belongs to no cluster.
    InSync,
    NotRunning,
    Connecting,
    /// Writers wait while the host is reconnecting, and otherwise fail at once.
    Partitioned {
        reason: String,
        is_reconnecting: bool,
    },
    /// The host has read `done` of `all` records. If it was in sync before, it still sends its changes.
    Reading {
        done: u64,
        all: u64,
        is_sending: bool,
    },
    /// The host is connected, but has no lease.
    Unconfirmed(StaleReason),
}

impl Freshness {
    /// Returns the state of a token that belongs to no cluster.
    pub fn standalone(now: Duration) -> Freshness {
        let (synced_at, verdict) = (Some(now), SyncVerdict::InSync);
        Freshness {
            is_member: false,
            synced_at,
            stale_reason: None,
            has_live_peer: false,
            verdict,
            agent: None,
        }
    }
}

impl SyncVerdict {
    /// Returns the verdict on a member with this replicating process, provided that its lease is valid.
    pub fn from_status(status: Option<&ReplicationStatus>) -> SyncVerdict {
        let Some(status) = status else { return SyncVerdict::NotRunning };
        match status.reading {
            // While the process is connected, `last_error` is an old warning.
            _ if !status.connected && !status.last_error.is_empty() => SyncVerdict::Partitioned {
                reason: printable(&status.last_error),
                is_reconnecting: status.returning,
            },
            Some((done, all)) => SyncVerdict::Reading { done, all, is_sending: status.connected },
            None if status.connected => SyncVerdict::InSync,
            None => SyncVerdict::Connecting,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StaleReason {
    Removed,
    NotRunning,
    DiskFull,
    /// For this reason, the etcd that this host reads may not have the cluster's newest state.
    InDoubt(String),
    /// The replicating process reports this error.
    Disconnected(String),
    Connecting,
    CatchingUp,
    /// The process with this PID reports no problem, but has confirmed nothing.
    Stalled(u32),
    /// The host is in sync, and only tells its clients that it is stale ([`Token::yields_to_sound_member`]).
    Damaged,
}

impl StaleReason {
    /// Explains why a host with this replicating process is stale.
    fn from_status(status: Option<&ReplicationStatus>) -> StaleReason {
        match (SyncVerdict::from_status(status), status.and_then(|status| status.doubt.as_ref())) {
            (SyncVerdict::Partitioned { reason, .. }, _)
                if ReleasedPhrase::DiskFull.is_stated_by(&reason) =>
            {
                StaleReason::DiskFull
            }
            (_, Some(doubt)) => StaleReason::InDoubt(printable(doubt)),
            (SyncVerdict::NotRunning, _) => StaleReason::NotRunning,
            (SyncVerdict::Connecting, _) => StaleReason::Connecting,
            (SyncVerdict::Partitioned { reason, .. }, _) => StaleReason::Disconnected(reason),
            (SyncVerdict::Reading { .. }, _) => StaleReason::CatchingUp,
            (SyncVerdict::InSync | SyncVerdict::Unconfirmed(_), _) => {
                StaleReason::Stalled(status.map_or(0, |status| status.pid))
            }
        }
    }

    /// The reason's name in metrics.
    pub fn label(&self) -> &'static str {
        match self {
            StaleReason::Removed => "removed",
            StaleReason::NotRunning => "not_running",
            StaleReason::DiskFull => "disk_full",
            StaleReason::InDoubt(_) => "in_doubt",
            StaleReason::Disconnected(_) => "disconnected",
            StaleReason::Connecting => "connecting",
            StaleReason::CatchingUp => "catching_up",
            StaleReason::Stalled(_) => "stalled",
            StaleReason::Damaged => "damaged",
        }
    }
}

impl fmt::Display for StaleReason {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StaleReason::Removed => to.write_str("it was removed from its cluster"),
            StaleReason::NotRunning => to.write_str("replication is not running"),
            StaleReason::DiskFull => to.write_str(DISK_FULL_ERROR),
            StaleReason::InDoubt(reason) | StaleReason::Disconnected(reason) => to.write_str(reason),
            StaleReason::Connecting => to.write_str("replication is still connecting to etcd"),
            StaleReason::CatchingUp => to.write_str("it is catching up with etcd"),
            StaleReason::Damaged => to.write_str("its token file is damaged, and another member's is not"),
            StaleReason::Stalled(pid) => write!(
                to,
                "the replicating process (pid {pid}) has stalled, or etcd is not delivering changes to it"
            ),
        }
    }
}

impl Token {
    /// Returns whether this host is in sync with its cluster. It reads two small files, and never waits for etcd.
    pub fn freshness(&self) -> Freshness {
        let (status, now) = (sync_lock::read_status(self.path()), boot_clock());
        let synced_at = match &status {
            // An agent of build 02bb76b records no time.
            Some(status) if status.connected && !status.records_sync_time => Some(now),
            _ => sync_time::read_sync_time(self.path()),
        };
        let mut peers = status.iter().flat_map(|status| &status.members);
        let has_live_peer = peers.any(|peer| peer.standing.is_alive());
        let is_in_doubt = status.as_ref().is_some_and(|status| status.doubt.is_some());
        let is_fresh = !is_in_doubt && synced_at.is_some_and(|time| self.is_lease_valid(time, STALE_AFTER));
        if !is_fresh && status.is_none() && !self.may_be_member() {
            return Freshness::standalone(now);
        }
        let stale_reason = (!is_fresh).then(|| self.explain_staleness(status.as_ref(), now));
        let verdict = match (SyncVerdict::from_status(status.as_ref()), &stale_reason) {
            (SyncVerdict::InSync, Some(reason)) => SyncVerdict::Unconfirmed(reason.clone()),
            (verdict, _) => verdict,
        };
        Freshness { is_member: true, synced_at, stale_reason, has_live_peer, verdict, agent: status }
    }

    fn explain_staleness(&self, status: Option<&ReplicationStatus>, now: Duration) -> StaleReason {
        if self.was_removed_from_cluster() == Ok(true) {
            return StaleReason::Removed;
        }
        let was_just_revoked = || sync_time::was_revoked_since(self.path(), now.saturating_sub(STALE_AFTER));
        match StaleReason::from_status(status) {
            StaleReason::Stalled(_) if was_just_revoked() => StaleReason::CatchingUp,
            reason => reason,
        }
    }

    /// Returns whether a lease that began at `start` has neither expired nor been revoked. Takes no lock.
    pub(crate) fn is_lease_valid(&self, start: Duration, length: Duration) -> bool {
        boot_clock() < start + length && !sync_time::was_revoked_since(self.path(), start)
    }

    /// Returns false if the token is known to be outside any cluster. Does not open a token that was never replicated.
    fn may_be_member(&self) -> bool {
        (self.config.cluster.is_some() || sync_time::has_sync_time_file(self.path()))
            && match self.member_id() {
                Ok(member) => member.is_some(),
                Err(error) => error != Error::TokenNotRecognized,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::config::SlotConfig;
    use strongroom_store::sync_lock::SyncLock;

    #[test]
    fn connected_counts_only_for_an_agent_that_records_no_time() {
        let directory = tempfile::tempdir().unwrap();
        let token = Token::new(SlotConfig::for_test(directory.path()));
        assert_eq!((token.freshness().is_member, token.freshness().stale_reason), (false, None));
        let sync_lock = SyncLock::try_acquire(token.path()).unwrap().unwrap();
        let is_fresh = |connected, records_sync_time| {
            let status = ReplicationStatus { connected, records_sync_time, ..<_>::default() };
            sync_lock.publish_status(&status).unwrap();
            token.freshness().stale_reason.is_none()
        };
        assert_eq!(
            [is_fresh(true, false), is_fresh(false, false), is_fresh(true, true)],
            [true, false, false]
        );
        sync_time::write_sync_time(token.path(), boot_clock() - STALE_AFTER).unwrap();
        assert!(!is_fresh(true, true));
        // A host stays fresh while it reconnects.
        sync_time::write_sync_time(token.path(), boot_clock()).unwrap();
        assert!(is_fresh(false, true));
    }

    #[test]
    fn each_status_has_a_reason() {
        let reason = |connected, last_error: &str, reading| {
            let status = ReplicationStatus {
                pid: 7,
                connected,
                last_error: last_error.into(),
                reading,
                ..<_>::default()
            };
            StaleReason::from_status(Some(&status))
        };
        assert_eq!(StaleReason::from_status(None), StaleReason::NotRunning);
        assert_eq!(reason(false, "", None), StaleReason::Connecting);
        assert_eq!(reason(false, DISK_FULL_ERROR, None), StaleReason::DiskFull);
        assert_eq!(reason(false, "", Some((1, 2))), StaleReason::CatchingUp);
        assert_eq!(reason(true, "an old warning", Some((1, 2))), StaleReason::CatchingUp);
        assert_eq!(reason(true, "an old warning", None), StaleReason::Stalled(7));
        assert_eq!(reason(false, "rejected", Some((1, 2))), StaleReason::Disconnected("rejected".into()));
    }
}
