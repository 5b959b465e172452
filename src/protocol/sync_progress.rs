//! How much a stale host knows, by which clients choose among stale hosts. It is a part of the host's notice.

use std::time::Duration;

/// Hosts that were last in sync within this time of each other count as equal. They notice a loss of etcd at slightly
/// different times, and that must not move their clients.
const TIE_MARGIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncProgress {
    /// How long ago the host was last in sync, in whole seconds. `None` if it has not been since it booted.
    pub age: Option<Duration>,
    /// The generation of the managed etcd that the host last read, with its number in the upper half. 0 if unknown.
    pub generation: u64,
    /// The id of that etcd cluster, or 0 if the host has read none.
    pub etcd: u64,
    /// The revision of the last record that the host has applied from it.
    pub revision: u64,
}

impl SyncProgress {
    /// Returns whether this host provably knows more than `other`. Both ages must count from the same moment.
    pub fn is_ahead_of(&self, other: &SyncProgress) -> bool {
        if let (Some(own), Some(other)) = (self.age, other.age) {
            return own.saturating_add(TIE_MARGIN) < other;
        }
        if self.generation != other.generation && self.generation.min(other.generation) > 0 {
            return self.generation > other.generation;
        }
        // The revisions of different etcd clusters say nothing about each other.
        self.etcd == other.etcd && self.revision > other.revision
    }

    /// Returns what the host would report this much later.
    #[must_use]
    pub fn after(self, elapsed: Duration) -> SyncProgress {
        SyncProgress { age: self.age.map(|age| age.saturating_add(elapsed)), ..self }
    }

    /// Encodes the fields as little-endian words. An unknown age has all bits set.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let age = self.age.map_or(u64::MAX, |age| age.as_secs());
        [age, self.generation, self.etcd, self.revision].map(u64::to_le_bytes).concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<SyncProgress> {
        let [age, generation, etcd, revision] = bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        Some(SyncProgress {
            age: (age != u64::MAX).then(|| Duration::from_secs(age)),
            generation,
            etcd,
            revision,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cmp::Ordering::{Equal, Greater};

    /// No recorded conversation has a stale host.
    #[test]
    fn the_released_encoding_stays() {
        let progress = SyncProgress { age: None, generation: 1, etcd: 2, revision: 3 };
        assert_eq!(progress.encode(), [u64::MAX, 1, 2, 3].map(u64::to_le_bytes).concat());
    }

    #[test]
    fn time_decides_and_after_a_reboot_the_generation_and_then_the_revision() {
        let host = |age: Option<u64>, generation, etcd, revision| SyncProgress {
            age: age.map(Duration::from_secs),
            generation,
            etcd,
            revision,
        };
        for (one, other, expected) in [
            (host(Some(8), 1, 7, 84), host(Some(20), 1, 7, 84), Greater),
            (host(Some(8), 1, 7, 90), host(Some(13), 1, 7, 84), Equal),
            (host(None, 1, 7, 155), host(Some(20), 1, 7, 84), Greater),
            (host(Some(20), 1, 7, 155), host(None, 1, 7, 84), Greater),
            // The second host has a higher revision, in a generation that was abandoned.
            (host(None, 2, 8, 10), host(None, 1, 7, 999), Greater),
            (host(None, 0, 8, 10), host(None, 1, 7, 999), Equal),
            (host(None, 0, 8, 10), host(None, 0, 7, 999), Equal),
            (host(None, 1, 7, 84), host(None, 1, 7, 84), Equal),
        ] {
            assert_eq!(
                (one.is_ahead_of(&other), other.is_ahead_of(&one)),
                (expected == Greater, false),
                "{one:?} {other:?}"
            );
            assert_eq!(SyncProgress::decode(&one.encode()), Some(one));
        }
    }
}
