//! Schedules the compaction of etcd's history, which otherwise retains past values.
//!
//! A host compacts soon after it has sent a deletion, and at the end of an epoch. Each agent also compacts what is more
//! than a day old, because hosts publish their status every few seconds and would fill etcd. A member that was offline
//! for longer reads the current values; it needs no past ones.
//!
//! Since 3.4.42, 3.5.28 and 3.6.9, etcd refuses compaction unless the host's user has the role `root`. etcd must then
//! be configured for auto-compaction, and `quota_monitor` warns if it is not.

use super::engine::{Engine, Fault};
use std::time::{Duration, Instant};

/// The delay before a compaction. It lets other hosts read recent changes, and batches many deletions into one
/// compaction.
const AFTER: Duration = Duration::from_secs(10);

/// History older than this is always compacted.
const KEPT: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Default)]
pub struct History {
    /// The next scheduled compaction: up to which revision, and when.
    due: Option<(i64, Instant)>,
    /// A sample of etcd's revision from within the last day, and when it was taken.
    mark: Option<(i64, Instant)>,
}

impl History {
    /// Once a day, returns etcd's revision of a day ago. `revision` is its revision at `now`.
    fn aged(&mut self, revision: i64, now: Instant) -> Option<i64> {
        let (marked, since) = *self.mark.get_or_insert((revision, now));
        if now.duration_since(since) < KEPT {
            return None;
        }
        self.mark = Some((revision, now));
        Some(marked)
    }

    /// Schedules a compaction of the history before this revision.
    pub fn outdate(&mut self, revision: i64) {
        let (newest, due) = self.due.unwrap_or_else(|| (revision, Instant::now() + AFTER));
        self.due = Some((newest.max(revision), due));
    }

    /// Runs the scheduled compaction if it is due. Nothing else depends on it. `revision` is etcd's current revision.
    pub async fn compact(&mut self, engine: &mut Engine, revision: i64) -> Result<(), Fault> {
        if let Some(old) = self.aged(revision, Instant::now()) {
            self.outdate(old);
        }
        let Some((revision, _)) = self.due.filter(|(_, due)| *due <= Instant::now()) else {
            return Ok(());
        };
        self.due = None;
        match engine.compact(revision).await {
            // `Compacted` means that another host has already done it.
            Ok(()) | Err(Fault::Compacted | Fault::Refused(_)) => {}
            Err(fault) => {
                self.due = Some((revision, Instant::now()));
                return Err(fault);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_history_stays() {
        let (mut history, begun) = (History::default(), Instant::now());
        let hour = Duration::from_secs(60 * 60);
        assert_eq!(history.aged(10, begun), None);
        assert_eq!(history.aged(20, begun + 23 * hour), None);
        assert_eq!(history.aged(30, begun + 24 * hour), Some(10));
        assert_eq!(history.aged(40, begun + 25 * hour), None);
        assert_eq!(history.aged(50, begun + 48 * hour), Some(30));
    }
}
