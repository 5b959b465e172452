//! Decides when to compare a member's digest with this host's, and whether the two have diverged.

use super::checkpoint::{Checkpoint, pause_after};
use std::time::{Duration, Instant};

/// The number of unequal comparisons in a row that prove a difference. One does not, because commands that change the
/// membership write to etcd themselves, and the replicating process learns of that a moment later.
const REQUIRED_MISMATCHES: u32 = 2;
/// The bounds of the pause between two comparisons with one member.
const MIN_COMPARISON_INTERVAL: Duration = Duration::from_secs(2);
const MAX_COMPARISON_INTERVAL: Duration = Duration::from_secs(15);
/// How long a checkpoint waits for this host to reach its revision. After a restore of etcd, that may never happen.
const MAX_CHECKPOINT_AGE: Duration = Duration::from_secs(20);

/// The comparisons with one member.
#[derive(Default)]
pub(crate) struct DivergenceCheck {
    /// The checkpoint to compare next, and when it arrived.
    waiting: Option<(Checkpoint, Instant)>,
    not_before: Option<Instant>,
    mismatches: u32,
}

impl DivergenceCheck {
    /// Offers the checkpoint of a new status. An earlier one that is still waiting is kept: a host that lags slightly
    /// would never reach the latest.
    pub(crate) fn offer(&mut self, checkpoint: Checkpoint, now: Instant) {
        self.waiting.take_if(|(_, arrived)| now.duration_since(*arrived) > MAX_CHECKPOINT_AGE);
        if self.waiting.is_none() && self.not_before.is_none_or(|due| due <= now) {
            self.waiting = Some((checkpoint, now));
        }
    }

    /// Returns the checkpoint to compare now, when this host has applied all changes up to `applied`.
    pub(crate) fn take_due(&mut self, applied: i64) -> Option<Checkpoint> {
        self.waiting
            .take_if(|(checkpoint, _)| checkpoint.revision <= applied)
            .map(|(checkpoint, _)| checkpoint)
    }

    /// Records a comparison that ended at `now`. `is_equal` is `None` if this host could not compute its digest.
    pub(crate) fn record(&mut self, is_equal: Option<bool>, took: Duration, now: Instant) {
        match is_equal {
            Some(true) => self.mismatches = 0,
            Some(false) => self.mismatches = self.mismatches.saturating_add(1),
            None => {}
        }
        let is_unconfirmed = is_equal == Some(false) && !self.has_diverged();
        let pause = if is_unconfirmed { Duration::ZERO } else { pause_after(took, MAX_COMPARISON_INTERVAL) };
        self.not_before = Some(now + pause.max(MIN_COMPARISON_INTERVAL));
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.mismatches >= REQUIRED_MISMATCHES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(revision: i64) -> Checkpoint {
        Checkpoint { revision, ..Checkpoint::default() }
    }

    #[test]
    fn divergence_needs_two_mismatches_and_ends_only_with_a_match() {
        let mut check = DivergenceCheck::default();
        let (equal, unequal) = (Some(true), Some(false));
        let verdicts = [unequal, equal, unequal, None, unequal, None, equal].map(|is_equal| {
            check.record(is_equal, Duration::ZERO, Instant::now());
            check.has_diverged()
        });
        assert_eq!(verdicts, [false, false, false, false, true, true, false]);
    }

    #[test]
    fn slow_host_that_always_lags_finds_a_difference_within_half_a_minute() {
        let (mut check, start) = (DivergenceCheck::default(), Instant::now());
        let took = Duration::from_secs(1);
        check.record(Some(true), took, start);
        let mut comparisons = 0;
        for second in 1..30 {
            let now = start + Duration::from_secs(second as u64);
            check.offer(checkpoint(second), now);
            if check.take_due(second - 3).is_some() {
                comparisons += 1;
                check.record(Some(false), took, now);
            }
        }
        assert_eq!((check.has_diverged(), comparisons), (true, 2));
    }

    #[test]
    fn unreachable_checkpoint_is_replaced() {
        let (mut check, start) = (DivergenceCheck::default(), Instant::now());
        check.offer(checkpoint(i64::MAX), start);
        check.offer(checkpoint(5), start + 2 * MAX_CHECKPOINT_AGE);
        assert_eq!(check.take_due(5), Some(checkpoint(5)));
    }
}
