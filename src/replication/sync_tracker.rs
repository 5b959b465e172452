//! Finds the time as of which this host is in sync: the start of the last read that etcd's majority confirmed, and
//! whose revision the host has applied.
//!
//! A read alone proves only that etcd is there. The changes arrive through the watch, which may lag or hang while
//! reads work. So a read counts once the watch has reached its revision. The watch covers the whole configured prefix,
//! including the members' statuses, and therefore sees every revision unless etcd has other users. If it has, this host
//! publishes its own status to give the watch a later revision.

use std::collections::VecDeque;
use std::time::Duration;

/// After this many reads in a row, during which the watch was behind and delivered nothing, it is considered dead.
/// Only about one read a second counts.
const MAX_READS_WITHOUT_PROGRESS: u32 = 10;
const COUNTED_READ_INTERVAL: Duration = Duration::from_millis(900);
/// How long a requested sync waits for the watch, before this host gives it a later revision.
const WATCH_DELAY: Duration = Duration::from_millis(20);
/// After this time, a request is left to the heartbeat.
const REQUEST_LIFETIME: Duration = Duration::from_secs(1);
/// The number of reads that are remembered while the watch is behind.
const MAX_PENDING_READS: usize = 64;

/// Tracks the reads and the watch of one connection to etcd. Times are on the boot clock.
#[derive(Default)]
pub(crate) struct SyncTracker {
    /// The revision up to which all changes are applied.
    applied: i64,
    /// The start time and revision of each read that has not been counted yet, oldest first.
    reads: VecDeque<(Duration, i64)>,
    reads_without_progress: u32,
    last_counted_read: Duration,
    synced_at: Duration,
    /// When the last read began.
    pub(crate) last_read: Duration,
    /// Whether the watch has delivered anything since the catch-up.
    pub(crate) has_watched: bool,
}

impl SyncTracker {
    /// Starts after a catch-up that has applied all changes up to this revision.
    pub(crate) fn new(applied: i64) -> SyncTracker {
        SyncTracker { applied, ..SyncTracker::default() }
    }

    /// Records a linearizable read that began at `began`, and found etcd at `revision`.
    pub(crate) fn record_read(&mut self, began: Duration, revision: i64) {
        if !self.is_behind() {
            self.reads_without_progress = 0;
        } else if began >= self.last_counted_read + COUNTED_READ_INTERVAL {
            (self.reads_without_progress, self.last_counted_read) = (self.reads_without_progress + 1, began);
        }
        if self.reads.len() == MAX_PENDING_READS {
            // Keep the oldest, which a lagging watch reaches first.
            self.reads.pop_back();
        }
        self.reads.push_back((began, revision));
        self.last_read = began;
    }

    /// Records that the watch has delivered, and this host has applied, all changes up to `revision`.
    pub(crate) fn record_applied(&mut self, revision: i64) {
        self.has_watched |= revision > 0;
        self.applied = self.applied.max(revision);
        self.reads_without_progress = 0;
    }

    /// Returns the revision up to which all changes are applied.
    pub(crate) fn applied_revision(&self) -> i64 {
        self.applied
    }

    /// Returns whether the last read saw a revision that the watch has not reached.
    pub(crate) fn is_behind(&self) -> bool {
        self.reads.back().is_some_and(|(_, revision)| *revision > self.applied)
    }

    pub(crate) fn is_watch_dead(&self) -> bool {
        self.reads_without_progress >= MAX_READS_WITHOUT_PROGRESS
    }

    /// Returns the time as of which this host is in sync, if it has advanced since the last call.
    pub(crate) fn take_sync_time(&mut self) -> Option<Duration> {
        let applied = self.reads.iter().take_while(|(_, revision)| *revision <= self.applied).count();
        self.reads.drain(..applied).next_back().map(|(began, _)| began).inspect(|time| self.synced_at = *time)
    }

    /// Returns how long to wait before the next read, if a sync that was `requested` at that time needs one. The pauses
    /// double while the watch stays behind.
    pub(crate) fn delay_of_requested_read(&self, requested: Duration, now: Duration) -> Option<Duration> {
        let is_needed = requested > self.synced_at && now < requested + REQUEST_LIFETIME;
        let due =
            self.reads.front().map(|(oldest, _)| self.last_read + WATCH_DELAY + (self.last_read - *oldest));
        is_needed.then(|| due.unwrap_or_default().saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn second(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    #[test]
    fn read_counts_only_once_its_revision_is_applied() {
        let mut tracker = SyncTracker::new(10);
        tracker.record_read(second(1), 10);
        assert_eq!((tracker.take_sync_time(), tracker.take_sync_time()), (Some(second(1)), None));
        tracker.record_read(second(2), 12);
        tracker.record_applied(11);
        assert_eq!((tracker.is_behind(), tracker.take_sync_time()), (true, None));
        tracker.record_applied(12);
        assert_eq!((tracker.is_behind(), tracker.take_sync_time()), (false, Some(second(2))));
    }

    #[test]
    fn host_that_is_always_one_read_behind_keeps_advancing() {
        let mut tracker = SyncTracker::new(0);
        tracker.record_read(second(1), 100);
        for number in 2..200 {
            tracker.record_read(second(number), number as i64 * 100);
            tracker.record_applied(number as i64 * 100 - 1);
            assert_eq!(tracker.take_sync_time(), Some(second(number - 1)));
            assert!(!tracker.is_watch_dead());
        }
    }

    #[test]
    fn requests_share_a_read_and_do_not_make_the_watch_seem_dead() {
        let (mut tracker, at) = (SyncTracker::new(10), |millis| second(5) + Duration::from_millis(millis));
        assert_eq!(tracker.delay_of_requested_read(at(0), at(2)), Some(Duration::ZERO));
        tracker.record_read(at(2), 11);
        assert_eq!(tracker.delay_of_requested_read(at(1), at(2)), Some(WATCH_DELAY));
        assert_eq!(tracker.delay_of_requested_read(at(1), at(1001)), None);
        (3..100).for_each(|millis| tracker.record_read(at(millis), 12));
        assert!(!tracker.is_watch_dead());
        tracker.record_applied(11);
        assert_eq!(tracker.take_sync_time(), Some(at(2)));
        assert_eq!(
            [1, 2, 3].map(|millis| tracker.delay_of_requested_read(at(millis), at(100)).is_some()),
            [false, false, true]
        );
    }

    #[test]
    fn silent_watch_is_dead_only_if_it_is_behind() {
        for (revision, is_dead) in [(10, false), (11, true)] {
            let mut tracker = SyncTracker::new(10);
            (0..100).for_each(|number| tracker.record_read(second(number), revision));
            assert_eq!((tracker.is_watch_dead(), tracker.take_sync_time().is_none()), (is_dead, is_dead));
        }
    }
}
