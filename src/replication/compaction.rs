//! Schedules the compaction of etcd's history, which otherwise retains past values.
//!
//! A host compacts soon after it has sent a deletion, and after a rotation of the cluster key. Each replicating process
//! also compacts history that is more than a day old, because hosts publish their status every few seconds and would
//! fill etcd. A member that was offline for longer needs only the current values.
//!
//! Since 3.4.42, 3.5.28 and 3.6.9, etcd refuses compaction unless the host's etcd user has the role `root`. etcd must
//! then be configured for auto-compaction, and `quota_monitor` warns if it is not.

use super::etcd_client::{EtcdClient, EtcdError};
use std::time::{Duration, Instant};

/// The delay before a compaction. It lets other hosts read recent changes, and batches many deletions into one
/// compaction.
const COMPACTION_DELAY: Duration = Duration::from_secs(10);

/// History older than this is always compacted.
const HISTORY_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Default)]
pub(crate) struct CompactionSchedule {
    /// The next scheduled compaction: up to which revision, and when.
    due: Option<(i64, Instant)>,
    /// A sample of etcd's revision from within the last day, and when it was taken.
    sample: Option<(i64, Instant)>,
}

impl CompactionSchedule {
    /// Once a day, returns the revision that etcd had a day ago. `revision` is etcd's revision at the time `now`.
    fn expired_revision(&mut self, revision: i64, now: Instant) -> Option<i64> {
        let (marked, since) = *self.sample.get_or_insert((revision, now));
        if now.duration_since(since) < HISTORY_RETENTION {
            return None;
        }
        self.sample = Some((revision, now));
        Some(marked)
    }

    /// Schedules a compaction of the history before this revision.
    pub(crate) fn schedule(&mut self, revision: i64) {
        let (newest, due) = self.due.unwrap_or_else(|| (revision, Instant::now() + COMPACTION_DELAY));
        self.due = Some((newest.max(revision), due));
    }

    /// Compacts etcd's history if a compaction is due. Replication does not depend on its success. `revision` is etcd's
    /// current revision.
    pub(crate) async fn compact(&mut self, client: &mut EtcdClient, revision: i64) -> Result<(), EtcdError> {
        if let Some(old) = self.expired_revision(revision, Instant::now()) {
            self.schedule(old);
        }
        let Some((revision, _)) = self.due.filter(|(_, due)| *due <= Instant::now()) else {
            return Ok(());
        };
        self.due = None;
        match client.compact(revision).await {
            // `Compacted` means that another host has already compacted up to this revision.
            Ok(()) | Err(EtcdError::Compacted | EtcdError::Refused(_)) => {}
            Err(error) => {
                self.due = Some((revision, Instant::now()));
                return Err(error);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_retained_for_one_day() {
        let (mut history, start) = (CompactionSchedule::default(), Instant::now());
        let hour = Duration::from_secs(60 * 60);
        assert_eq!(history.expired_revision(10, start), None);
        assert_eq!(history.expired_revision(20, start + 23 * hour), None);
        assert_eq!(history.expired_revision(30, start + 24 * hour), Some(10));
        assert_eq!(history.expired_revision(40, start + 25 * hour), None);
        assert_eq!(history.expired_revision(50, start + 48 * hour), Some(30));
    }
}
