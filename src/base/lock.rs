//! Locks with a fixed locking order, built on the standard library's locks. Each lock has a rank, and a thread must
//! take locks in ascending rank.
//!
//! The standard library's locks are used because they are safe across `fork`: each is a single word with no external
//! wait queue, so the child can release the locks that the forking thread held. parking_lot has a process-wide wait
//! queue, which another thread might have been modifying at the time of the fork.
//!
//! A panic does not poison a lock: the data stays as the panicking call left it.
//!
//! Debug builds assert the order, so that a possible deadlock fails a test deterministically. To add a lock, give it a
//! rank here and build it with [`Mutex::new`] or [`RwLock::new`].

use std::ops::{Deref, DerefMut};
use std::sync::{PoisonError, TryLockError};

/// The order in which locks are taken: a lock is taken only while all held ones rank lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Rank {
    Library = 1,
    Slot = 2,
    Session = 3,
    Login = 4,
    TokenIndex = 5,
    StoreGate = 6,
    Store = 7,
    Leaf = 8,
}

#[cfg(debug_assertions)]
mod order {
    use super::Rank;
    use std::cell::Cell;

    thread_local! {
        // One bit for each lock rank that this thread holds. This thread-local has no destructor, because other
        // libraries may still call into this library while the thread exits.
        static HELD: Cell<u16> = const { Cell::new(0) };
    }

    /// A guard that records that this thread holds a lock of a given rank. Dropping the guard clears the record.
    #[derive(Debug)]
    pub(crate) struct Held(u16);

    pub(crate) fn take(rank: Rank) -> Held {
        let bit = 1u16 << rank as u8;
        HELD.with(|held| {
            assert!(held.get() < bit, "lock {rank:?} taken while ranks {:#b} are held", held.get());
            held.set(held.get() | bit);
        });
        Held(bit)
    }

    impl Drop for Held {
        fn drop(&mut self) {
            HELD.with(|held| held.set(held.get() & !self.0));
        }
    }
}

#[cfg(not(debug_assertions))]
mod order {
    #[derive(Debug)]
    pub(crate) struct Held;
    #[inline(always)]
    pub(crate) fn take(_: super::Rank) -> Held {
        Held
    }
}

/// The guard of a ranked lock. It gives access to the data, and holds the rank until it is dropped.
#[derive(Debug)]
pub struct Guard<G> {
    guard: G,
    _held: order::Held,
}

impl<G: Deref> Deref for Guard<G> {
    type Target = G::Target;
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Guard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

/// Locks a mutex that has no rank, ignoring poisoning. Two kinds of mutex need no rank: leaf locks, under which no
/// other lock of this library is taken, and the CLI's locks, which are taken before all others.
pub fn locked<T>(lock: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A mutual exclusion lock with a rank.
#[derive(Debug)]
pub struct Mutex<T> {
    rank: Rank,
    inner: std::sync::Mutex<T>,
}

pub type MutexGuard<'a, T> = Guard<std::sync::MutexGuard<'a, T>>;

impl<T> Mutex<T> {
    pub const fn new(rank: Rank, value: T) -> Self {
        Self { rank, inner: std::sync::Mutex::new(value) }
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        let held = order::take(self.rank);
        Guard { guard: locked(&self.inner), _held: held }
    }

    /// Takes the lock without blocking. Returns `None` if it is held.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        let held = order::take(self.rank);
        let guard = match self.inner.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        Some(Guard { guard, _held: held })
    }
}

/// The guard that [`RwLock::write_for_fork`] returns.
pub type LocksForkGuard<'a, T> = std::sync::RwLockWriteGuard<'a, T>;

impl<T> RwLock<T> {
    /// Takes the write lock without checking the lock order. Before a fork, one thread must hold several locks of the
    /// same rank, which the check would reject.
    pub fn write_for_fork(&self) -> LocksForkGuard<'_, T> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub const fn new(rank: Rank, value: T) -> Self {
        Self { rank, inner: std::sync::RwLock::new(value) }
    }

    pub fn read(&self) -> ReadGuard<'_, T> {
        let held = order::take(self.rank);
        Guard { guard: self.inner.read().unwrap_or_else(PoisonError::into_inner), _held: held }
    }

    pub fn write(&self) -> WriteGuard<'_, T> {
        let held = order::take(self.rank);
        Guard { guard: self.inner.write().unwrap_or_else(PoisonError::into_inner), _held: held }
    }
}

/// A reader-writer lock with a rank.
#[derive(Debug)]
pub struct RwLock<T> {
    rank: Rank,
    inner: std::sync::RwLock<T>,
}

pub(crate) type ReadGuard<'a, T> = Guard<std::sync::RwLockReadGuard<'a, T>>;
pub type WriteGuard<'a, T> = Guard<std::sync::RwLockWriteGuard<'a, T>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locking_in_ascending_rank_succeeds() {
        let (a, b) = (Mutex::new(Rank::Session, 1), RwLock::new(Rank::Store, 2));
        let first = a.lock();
        assert_eq!(*first + *b.read(), 3);
    }

    #[test]
    fn panic_does_not_poison_locks() {
        let (one, many) = (Mutex::new(Rank::Session, 1), RwLock::new(Rank::Store, 2));
        let panics = std::thread::scope(|threads| {
            let held = || {
                let _held = (one.lock(), many.write());
                panic!("on purpose");
            };
            threads.spawn(held).join().is_err()
        });
        assert!(panics);
        assert_eq!(one.try_lock().map(|one| *one), Some(1));
        assert_eq!((*one.lock(), *many.read()), (1, 2));
        assert_eq!(*many.write(), 2);
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "taken while")]
    fn locking_in_descending_rank_panics() {
        let (a, b) = (Mutex::new(Rank::Session, 1), RwLock::new(Rank::Store, 2));
        let _second = b.read();
        let _first = a.lock();
    }
}
