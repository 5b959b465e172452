//! The replay cache: records accepted signatures, so that a captured request cannot be replayed while its timestamp is
//! still valid.
//!
//! KMS timestamps have a resolution of one second, so two identical requests in the same second have the same
//! signature, and both must be accepted. Such duplicates arrive close together. One that arrives later is treated as a
//! replay.

use crate::signature::TOLERANCE;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

/// How long after a request others with the same signature are still accepted. KMS waits 250 ms for a response.
const AT_ONCE: Duration = Duration::from_secs(5);
/// The maximum number of signatures stored per second. Requests beyond this are not recorded, so they can be replayed
/// until their timestamp expires. The cache uses about 80 MB at 10,000 requests per second, and 20 MB at KMS's default
/// of 1,800.
const MOST: usize = 10_000;

/// The time at which each signature was first seen, indexed by the request's timestamp in seconds and then by the
/// signature's first 8 bytes.
#[derive(Default)]
pub struct Accepted(Mutex<BTreeMap<u64, HashMap<[u8; 8], u64>>>);

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl Accepted {
    /// Records a verified signature, and returns true if it was first seen more than `DUPLICATE_WINDOW` ago. `date` is
    /// the request's timestamp.
    pub fn is_repeated(&self, signature: &[u8], date: SystemTime, now: SystemTime) -> bool {
        let Some(beginning) = signature.first_chunk() else { return false };
        let now = seconds(now);
        let mut kept = self.0.lock();
        while let Some(oldest) = kept.first_entry()
            && oldest.key() + TOLERANCE.as_secs() < now
        {
            oldest.remove();
        }
        let of_second = kept.entry(seconds(date)).or_default();
        if let Some(first) = of_second.get(beginning) {
            return now.saturating_sub(*first) > AT_ONCE.as_secs();
        }
        if of_second.len() < MOST {
            of_second.insert(*beginning, now);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + second)
    }

    #[test]
    fn equal_requests_count_together_and_not_later() {
        let accepted = Accepted::default();
        let comes = |signature: u8, second| !accepted.is_repeated(&[signature; 32], at(0), at(second));
        assert!(comes(1, 0) && comes(1, 0) && comes(1, 2) && comes(2, 60));
        assert!(!comes(1, 6) && !comes(1, 299) && !comes(2, 299));
    }

    #[test]
    fn a_date_is_kept_while_it_is_accepted() {
        let accepted = Accepted::default();
        accepted.is_repeated(&[1; 32], at(0), at(0));
        accepted.is_repeated(&[2; 32], at(300), at(300));
        assert!(accepted.is_repeated(&[1; 32], at(0), at(300)));
        accepted.is_repeated(&[3; 32], at(301), at(301));
        assert_eq!(accepted.0.lock().len(), 2);
    }

    #[test]
    fn no_second_fills_the_memory() {
        let accepted = Accepted::default();
        for number in 0..MOST as u64 + 10 {
            assert!(!accepted.is_repeated(&number.to_be_bytes(), at(0), at(0)));
        }
        assert_eq!(accepted.0.lock().values().map(HashMap::len).sum::<usize>(), MOST);
    }
}
