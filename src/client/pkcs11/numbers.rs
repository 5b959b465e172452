//! Idempotency keys for requests that create objects. Each key is unique across all processes.
//!
//! The first half of a key is random. The second half is a counter, from which the handles of session objects are
//! derived. Handles therefore ascend in creation order, at every host and in forked children.

use crate::protocol::Number;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The counter increment per request. A request may create several objects, and each needs its own handle.
const STEP: u64 = 256;

/// Generates the idempotency keys of one slot in one process.
#[derive(Default)]
pub struct Numbers {
    /// `None` if the OS provides no randomness; requests then carry no idempotency key.
    seed: OnceLock<Option<Seed>>,
    /// The parent process's counter at the time of the fork. `None` if the parent had not generated a key yet.
    inherited: Option<u64>,
    count: AtomicU64,
}

#[derive(Clone, Copy)]
struct Seed {
    prefix: [u8; 8],
    start: u64,
}

impl Numbers {
    /// Returns the generator for a forked child, whose counter continues after the parent's.
    pub fn for_child(&self) -> Numbers {
        let seed = self.seed.get().copied().flatten();
        let counter = seed.map(|seed| seed.start + self.count.load(Ordering::Relaxed) * STEP);
        Numbers { inherited: counter.or(self.inherited), ..Numbers::default() }
    }

    pub fn next(&self) -> Option<Number> {
        /// This many consecutive keys share a prefix. Their records are then adjacent in the token's file, which speeds
        /// up commits.
        const TOGETHER: u64 = 32;
        let Seed { prefix, start } = (*self.seed.get_or_init(|| self.new_seed()))?;
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let group = u16::from_be_bytes([prefix[0], prefix[1]])
            .wrapping_add((count / TOGETHER).wrapping_mul(40503) as u16);
        let mut number = [0; 16];
        number[..8].copy_from_slice(&prefix);
        number[..2].copy_from_slice(&group.to_be_bytes());
        number[8..].copy_from_slice(&(start + count * STEP).to_be_bytes());
        Some(number)
    }

    fn new_seed(&self) -> Option<Seed> {
        let mut random = [0; 16];
        let filled = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty());
        let (prefix, offset) = random.split_first_chunk().filter(|_| filled == Ok(random.len()))?;
        let offset = u64::from_le_bytes(offset.try_into().ok()?);
        // A handle has 61 bits of the counter. Starting below 2^60 leaves room for thousands of generations of children.
        let start = self.inherited.map_or(offset >> 4, |counter| counter + (offset >> 16));
        Some(Seed { prefix: *prefix, start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_two_are_alike() {
        let (one, other) = (Numbers::default(), Numbers::default());
        let all: Vec<Number> = (0..1000).flat_map(|_| [one.next().unwrap(), other.next().unwrap()]).collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 2000);
        let begins: BTreeSet<_> = all.iter().map(|number| &number[..2]).collect();
        assert!(begins.len() <= 2 * 32, "records lie side by side");
    }

    #[test]
    fn children_count_on_and_differ_from_each_other() {
        let parent = Numbers::default();
        let last = (0..10).filter_map(|_| parent.next()).last().unwrap();
        let [child, grandchild] =
            [parent.for_child(), parent.for_child().for_child()].map(|own| own.next().unwrap());
        assert!(child[8..] > last[8..] && grandchild[8..] > last[8..]);
        assert_ne!(child[..8], grandchild[..8]);
    }
}
