//! Idempotency keys for requests that create objects. No other request has the same one, in any process.
//!
//! The first half of a key is random. The second half counts up, and the handles of session objects follow from it. So ascending
//! handles are the order of creation, at every host and in forked children.

use crate::protocol::Number;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// A request may create several objects, each with a handle of its own.
const STEP: u64 = 256;

/// The keys of one slot in one process.
#[derive(Default)]
pub struct Numbers {
    /// `None` if the system gives no random bytes: then requests have no keys.
    seed: OnceLock<Option<Seed>>,
    /// The counter of the parent process at the fork. `None` if it had no key yet.
    inherited: Option<u64>,
    count: AtomicU64,
}

#[derive(Clone, Copy)]
struct Seed {
    prefix: [u8; 8],
    start: u64,
}

impl Numbers {
    /// The keys of a forked child, which continue after those of its parent.
    pub fn for_child(&self) -> Numbers {
        let seed = self.seed.get().copied().flatten();
        let counter = seed.map(|seed| seed.start + self.count.load(Ordering::Relaxed) * STEP);
        Numbers { inherited: counter.or(self.inherited), ..Numbers::default() }
    }

    pub fn next(&self) -> Option<Number> {
        /// Records whose keys begin alike lie side by side in the token's file, which makes a commit quicker.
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
