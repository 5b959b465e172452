//! Compares this host's clock with those of the other members, so that one wrong clock can neither end a login for all
//! hosts nor extend a client's access.
//!
//! The other clocks come from the members' statuses in etcd, which is untrusted and can replay an old one. So they must
//! never make a host accept something that has expired by its own clock.

use crate::Token;
use crate::records::login::seconds_since_boot;
use strongroom_base::time::unix_now;
use strongroom_store::sync_lock::{self, MemberSyncStatus};

/// Clocks that differ by no more than this many seconds count as equal. A status takes a few seconds to be read.
pub const CLOCK_TOLERANCE_SECONDS: u64 = 30;

/// The current time, in Unix seconds, by the clocks of all members. `earliest` and `latest` are their two medians, which
/// differ only if an even number of members is divided equally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTime {
    /// The time by this host's clock.
    pub own: u64,
    /// The latest time that more than half of the clocks have reached.
    pub earliest: u64,
    /// The latest time that at least half of the clocks have reached.
    pub latest: u64,
    /// Whether this host has just connected, and is still to learn enough of the other clocks.
    pub(crate) is_provisional: bool,
    /// Whether this host is connected to etcd.
    pub(crate) is_connected: bool,
}

impl ClusterTime {
    fn new(own: u64, since_boot: u64, members: &[MemberSyncStatus], is_connected: bool) -> ClusterTime {
        let others = members.iter().filter_map(|member| Some(member.boot_time?.saturating_add(since_boot)));
        let round = |time: u64| if time.abs_diff(own) <= CLOCK_TOLERANCE_SECONDS { own } else { time };
        let mut clocks: Vec<u64> = others.map(round).chain([own]).collect();
        clocks.sort_unstable();
        let is_awaited = |member: &MemberSyncStatus| member.boot_time.is_none() && member.standing.is_alive();
        // A majority of the clocks is not enough if they disagree: the missing ones may decide.
        let (earliest, latest) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        let agreeing = clocks.iter().filter(|time| **time == own).count();
        let is_provisional =
            is_connected && agreeing * 2 <= members.len() + 1 && members.iter().any(is_awaited);
        ClusterTime { own, earliest, latest, is_provisional, is_connected }
    }

    /// Returns by how many seconds this host's clock differs from those of at least half of the members, or 0.
    pub fn own_error(self) -> u64 {
        self.own.abs_diff(self.earliest).max(self.own.abs_diff(self.latest))
    }

    /// Returns this host's time, corrected if most clocks disagree with it.
    pub(crate) fn agreed(self) -> u64 {
        self.own.clamp(self.earliest, self.latest)
    }
}

/// Returns the Unix time at which this host booted, by a clock that now shows `time`. Unlike a difference between two
/// clocks, it stays right when this host's clock is set.
pub fn boot_time_by_clock(time: u64) -> u64 {
    time.saturating_sub(seconds_since_boot())
}

/// Returns by how many seconds another member's clock is ahead of this host's. `None` until it has been seen twice.
pub fn clock_offset(member: &MemberSyncStatus) -> Option<i64> {
    Some(member.boot_time?.saturating_add(seconds_since_boot()).wrapping_sub(unix_now()).cast_signed())
}

impl Token {
    /// Returns the current time by the clocks that this host's replicating process has seen. Without such a process,
    /// only this host's clock counts.
    pub fn cluster_time(&self) -> ClusterTime {
        let status = self.config.cluster.as_ref().and_then(|_| sync_lock::read_status(self.path()));
        let status = status.unwrap_or_default();
        ClusterTime::new(unix_now(), seconds_since_boot(), &status.members, status.connected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_store::sync_lock::MemberSyncState;

    const NOW: u64 = 1_000_000;
    const DAY: u64 = 86_400;

    fn compare(own: u64, others: &[Option<u64>]) -> ClusterTime {
        let member = |time: &Option<u64>| MemberSyncStatus {
            standing: MemberSyncState::InSync,
            boot_time: time.map(|time| time - 500),
            ..MemberSyncStatus::default()
        };
        ClusterTime::new(own, 500, &others.iter().map(member).collect::<Vec<_>>(), true)
    }

    #[test]
    fn one_wrong_clock_of_three_is_outvoted() {
        for wrong in [NOW - DAY, NOW + DAY] {
            for time in [compare(wrong, &[Some(NOW), Some(NOW)]), compare(NOW, &[Some(wrong), Some(NOW - 2)])]
            {
                assert_eq!((time.earliest, time.agreed(), time.latest), (NOW, NOW, NOW));
            }
        }
    }

    #[test]
    fn two_hosts_that_disagree_keep_their_own_clocks() {
        let time = compare(NOW + DAY, &[Some(NOW)]);
        assert_eq!((time.earliest, time.agreed(), time.latest), (NOW, NOW + DAY, NOW + DAY));
    }

    #[test]
    fn time_is_provisional_until_the_missing_clocks_cannot_change_it() {
        assert!(compare(NOW, &[None, None]).is_provisional);
        assert!(compare(NOW, &[Some(NOW + DAY), None]).is_provisional);
        assert!(!compare(NOW, &[Some(NOW), None]).is_provisional);
        assert!(!compare(NOW, &[]).is_provisional);
    }
}
