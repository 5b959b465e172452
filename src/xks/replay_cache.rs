//! The replay cache: records accepted signatures, so that a captured request cannot be replayed while its timestamp is
//! still valid.
//!
//! KMS timestamps have a resolution of one second, so two identical requests in the same second have the same
//! signature, and both must be accepted. Such duplicates arrive close together. One that arrives later is treated as a
//! replay.

use crate::signature::MAX_CLOCK_SKEW;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};
use strongroom_base::time::unix_seconds;

/// How long after a request an identical request (same signature) is still accepted as a legitimate duplicate. After
/// that it counts as a replay. This is generous: KMS waits only 250 ms for a response.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(5);
/// The maximum number of signatures stored per second. Requests beyond this are not recorded, so they can be replayed
/// until their timestamp expires. The cache uses about 80 MB at 10,000 requests per second, and 20 MB at KMS's default
/// of 1,800.
const MAX_SIGNATURES_PER_SECOND: usize = 10_000;

/// The time at which each signature was first seen, indexed by the request's timestamp in seconds and then by the
/// signature's first 8 bytes.
#[derive(Default)]
pub(crate) struct SignatureReplayCache(Mutex<BTreeMap<u64, HashMap<[u8; 8], u64>>>);

impl SignatureReplayCache {
    /// Records a verified signature, and returns true if the request is a replay: the same signature was first seen
    /// more than `DUPLICATE_WINDOW` ago. `date` is the request's timestamp.
    pub(crate) fn is_replay(&self, signature: &[u8], date: SystemTime, now: SystemTime) -> bool {
        let Some(prefix) = signature.first_chunk() else { return false };
        let now = unix_seconds(now);
        let mut by_second = self.0.lock();
        while let Some(oldest) = by_second.first_entry()
            && oldest.key() + MAX_CLOCK_SKEW.as_secs() < now
        {
            oldest.remove();
        }
        let signatures = by_second.entry(unix_seconds(date)).or_default();
        if let Some(first) = signatures.get(prefix) {
            return now.saturating_sub(*first) > DUPLICATE_WINDOW.as_secs();
        }
        if signatures.len() < MAX_SIGNATURES_PER_SECOND {
            signatures.insert(*prefix, now);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_time(second: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + second)
    }

    #[test]
    fn duplicates_are_accepted_only_within_the_window() {
        let cache = SignatureReplayCache::default();
        let is_accepted =
            |signature: u8, second| !cache.is_replay(&[signature; 32], test_time(0), test_time(second));
        assert!(is_accepted(1, 0) && is_accepted(1, 0) && is_accepted(1, 2) && is_accepted(2, 60));
        assert!(!is_accepted(1, 6) && !is_accepted(1, 299) && !is_accepted(2, 299));
    }

    #[test]
    fn signatures_are_kept_until_their_timestamp_expires() {
        let cache = SignatureReplayCache::default();
        cache.is_replay(&[1; 32], test_time(0), test_time(0));
        cache.is_replay(&[2; 32], test_time(300), test_time(300));
        assert!(cache.is_replay(&[1; 32], test_time(0), test_time(300)));
        cache.is_replay(&[3; 32], test_time(301), test_time(301));
        assert_eq!(cache.0.lock().len(), 2);
    }

    #[test]
    fn signatures_per_second_are_bounded() {
        let cache = SignatureReplayCache::default();
        for number in 0..MAX_SIGNATURES_PER_SECOND as u64 + 10 {
            assert!(!cache.is_replay(&number.to_be_bytes(), test_time(0), test_time(0)));
        }
        assert_eq!(cache.0.lock().values().map(HashMap::len).sum::<usize>(), MAX_SIGNATURES_PER_SECOND);
    }
}
