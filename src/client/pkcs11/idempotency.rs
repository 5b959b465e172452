//! Idempotency keys for requests that create objects. Each key is unique across all processes.
//!
//! The first half of a key is random. The second half is a counter, from which the handles of session objects are
//! derived. Handles therefore ascend in creation order, at every host and in forked children.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use strongroom_protocol::native::IdempotencyKey;

/// The amount by which the idempotency counter grows per request. Object handles are derived from the counter, and one
/// request may create several objects.
const COUNTER_INCREMENT_PER_REQUEST: u64 = 256;

/// Generates the idempotency keys of one slot in one process.
#[derive(Default)]
pub(crate) struct IdempotencyKeyGenerator {
    /// The random seed of the idempotency keys. It is `None` if the OS provides no randomness, and requests then carry
    /// no key.
    seed: OnceLock<Option<IdempotencySeed>>,
    /// The parent process's counter at the time of the fork. `None` if the parent had not generated a key yet.
    inherited: Option<u64>,
    count: AtomicU64,
}

#[derive(Clone, Copy)]
struct IdempotencySeed {
    prefix: [u8; 8],
    start: u64,
}

impl IdempotencyKeyGenerator {
    /// Returns the generator for a forked child, whose counter continues after the parent's.
    pub(crate) fn for_child(&self) -> IdempotencyKeyGenerator {
        let seed = self.seed.get().copied().flatten();
        let counter =
            seed.map(|seed| seed.start + self.count.load(Ordering::Relaxed) * COUNTER_INCREMENT_PER_REQUEST);
        IdempotencyKeyGenerator {
            inherited: counter.or(self.inherited),
            ..IdempotencyKeyGenerator::default()
        }
    }

    pub(crate) fn next_key(&self) -> Option<IdempotencyKey> {
        /// The number of consecutive idempotency keys that share a prefix. The server stores objects created with the
        /// same prefix next to each other in its database, which speeds up commits.
        const KEYS_PER_PREFIX: u64 = 32;
        let IdempotencySeed { prefix, start } = (*self.seed.get_or_init(|| self.new_seed()))?;
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let group = u16::from_be_bytes([prefix[0], prefix[1]])
            .wrapping_add((count / KEYS_PER_PREFIX).wrapping_mul(40503) as u16);
        let mut key = [0; 16];
        key[..8].copy_from_slice(&prefix);
        key[..2].copy_from_slice(&group.to_be_bytes());
        key[8..].copy_from_slice(&(start + count * COUNTER_INCREMENT_PER_REQUEST).to_be_bytes());
        Some(key)
    }

    fn new_seed(&self) -> Option<IdempotencySeed> {
        let mut random = [0; 16];
        let filled = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty());
        let (prefix, offset) = random.split_first_chunk().filter(|_| filled == Ok(random.len()))?;
        let offset = u64::from_le_bytes(offset.try_into().ok()?);
        // An object handle contains 61 bits of the counter. Each forked child skips ahead by up to 2^48, so starting
        // below 2^60 allows thousands of nested forks before the counter overflows those bits.
        let start = self.inherited.map_or(offset >> 4, |counter| counter + (offset >> 16));
        Some(IdempotencySeed { prefix: *prefix, start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn idempotency_keys_are_unique() {
        let (one, other) = (IdempotencyKeyGenerator::default(), IdempotencyKeyGenerator::default());
        let all: Vec<IdempotencyKey> =
            (0..1000).flat_map(|_| [one.next_key().unwrap(), other.next_key().unwrap()]).collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 2000);
        let prefixes: BTreeSet<_> = all.iter().map(|key| &key[..2]).collect();
        assert!(prefixes.len() <= 2 * 32, "records lie side by side");
    }

    #[test]
    fn forked_children_continue_the_counter_with_distinct_prefixes() {
        let parent = IdempotencyKeyGenerator::default();
        let last = (0..10).filter_map(|_| parent.next_key()).last().unwrap();
        let [child, grandchild] =
            [parent.for_child(), parent.for_child().for_child()].map(|own| own.next_key().unwrap());
        assert!(child[8..] > last[8..] && grandchild[8..] > last[8..]);
        assert_ne!(child[..8], grandchild[..8]);
    }
}
