//! Compacts etcd's history, which keeps past values until then. The host that sent a deletion compacts it soon after,
//! and so does each host at the end of an epoch. Each agent also compacts what is more than a day old. Otherwise the
//! history would fill etcd, because hosts publish their status every few seconds. A member that was away for longer
//! reads the present values; it needs no past ones.
//!
//! etcd since 3.4.42, 3.5.28 and 3.6.9 refuses all of this, unless the host's user has the role `root`. Then etcd has to
//! compact by itself, and `upkeep` warns if it does not.

use super::engine::{Engine, Fault};
use std::time::{Duration, Instant};

/// The delay before that. Others can still read what is recent, and many deletions cost one compaction.
const AFTER: Duration = Duration::from_secs(10);

/// After this time, past values are compacted in any case.
const KEPT: Duration = Duration::from_secs(24 * 60 * 60);

#[derive(Default)]
pub struct History {
    /// The revision up to which to compact, and when.
    due: Option<(i64, Instant)>,
    /// etcd's revision at some time within the last day.
    mark: Option<(i64, Instant)>,
}

impl History {
    /// Once a day, returns etcd's revision of a day ago. `revision`: the one at `now`.
    fn aged(&mut self, revision: i64, now: Instant) -> Option<i64> {
        let (marked, since) = *self.mark.get_or_insert((revision, now));
        if now.duration_since(since) < KEPT {
            return None;
        }
        self.mark = Some((revision, now));
        Some(marked)
    }

    /// Plans to compact what is older than this revision.
    pub fn outdate(&mut self, revision: i64) {
        let (newest, due) = self.due.unwrap_or_else(|| (revision, Instant::now() + AFTER));
        self.due = Some((newest.max(revision), due));
    }

    /// Compacts what is due. Nothing else depends on it. `revision`: etcd's own.
    pub async fn compact(&mut self, engine: &mut Engine, revision: i64) -> Result<(), Fault> {
        if let Some(old) = self.aged(revision, Instant::now()) {
            self.outdate(old);
        }
        let Some((revision, _)) = self.due.filter(|(_, due)| *due <= Instant::now()) else {
            return Ok(());
        };
        self.due = None;
        match engine.compact(revision).await {
            // Compacted: somebody else was faster.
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
