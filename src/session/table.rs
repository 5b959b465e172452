//! The session table. Its cells are reused, but never freed or moved. A call therefore finds its session without a
//! lock, and a late call on another thread finds a closed session rather than freed memory.
//!
//! A handle combines the cell's index with the number of sessions that used the cell before, so no handle repeats
//! during the life of the process.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{LocksForkGuard, Mutex, MutexGuard, Rank, RwLock};
use strongroom_crypto::guarded::heap;

/// The number of low bits of a session handle that hold its index in the session table, plus one.
const HANDLE_INDEX_BITS: u32 = 24;
/// The number of session table entries in the first allocation. It is small because most programs open only a few
/// sessions, and the service has a separate table for each client.
const INITIAL_CELL_COUNT: u64 = 8;
/// The number of entries (cells) that the session table allocates at a time when it grows. This bounds the allocation
/// in any one call.
const CELLS_PER_ROW: u64 = 512;
const MAX_ROWS: usize = 2048;
const _: () = assert!(
    CELLS_PER_ROW * (MAX_ROWS as u64) < 1 << HANDLE_INDEX_BITS,
    "every session index must fit into a handle"
);
/// The amount of memory that must be available before the session table grows, because the table never frees its
/// allocations.
const MIN_FREE_MEMORY_BYTES: usize = 32 << 20;

pub(super) struct SessionCell<T> {
    /// The handle of the session in this table entry, or 0 if the entry is free.
    handle: AtomicU64,
    /// The slot id, so that sessions can be filtered without taking their locks.
    slot: AtomicU64,
    /// Whether it is a read-write session.
    write: AtomicBool,
    /// The process's fork count when the session was opened. If the current count differs, the session was inherited
    /// from a parent process.
    forks: AtomicU64,
    /// How many sessions have used this table entry before. It forms the upper bits of the session handle, and changes
    /// only while `state` is locked.
    reuse_count: AtomicU64,
    /// For a free cell: the index of the next free cell plus one, or 0 at the end of the list.
    next_free: AtomicU64,
    state: Mutex<T>,
}

/// The slot and access mode of a session that was just closed.
pub(super) struct ClosedSession {
    pub slot: u64,
    pub write: bool,
}

type Row<T> = OnceLock<Box<[SessionCell<T>]>>;

/// Maps session handles to per-session state `T`.
pub(super) struct SessionTable<T> {
    initial_cells: Row<T>,
    /// The session table's entries, in rows that are allocated on demand. The first `INITIAL_CELL_COUNT` entries of row
    /// 0 are unused, because `initial_cells` holds those indices.
    rows: OnceLock<Box<[Row<T>]>>,
    free: RwLock<FreeList>,
    /// The number of forks between the original process and this one.
    forks: AtomicU64,
}

/// The list of unused session table entries. The links are stored in the entries themselves, so closing a session never
/// allocates.
pub(super) struct FreeList {
    /// The index of the first cell that has never been used.
    used: u64,
    /// The index of the first free cell plus one, or 0 if the list is empty.
    first: u64,
}

impl<T: Default> SessionCell<T> {
    fn new() -> SessionCell<T> {
        SessionCell {
            handle: AtomicU64::new(0),
            slot: AtomicU64::new(0),
            write: AtomicBool::new(false),
            forks: AtomicU64::new(0),
            reuse_count: AtomicU64::new(0),
            next_free: AtomicU64::new(0),
            state: Mutex::new(Rank::Session, T::default()),
        }
    }

    /// Locks this session's state; `forks` is the current fork count. A lock that another thread held during `fork()`
    /// is never released in the child. For an inherited session, this therefore returns `FunctionFailed` instead of
    /// blocking.
    #[inline(always)]
    fn lock(&self, forks: u64) -> Result<MutexGuard<'_, T>> {
        if self.forks.load(Ordering::Relaxed) == forks {
            Ok(self.state.lock())
        } else {
            self.state.try_lock().ok_or(Error::FunctionFailed)
        }
    }
}

impl<T: Default> SessionTable<T> {
    pub(crate) const fn new() -> SessionTable<T> {
        SessionTable {
            initial_cells: OnceLock::new(),
            rows: OnceLock::new(),
            free: RwLock::new(Rank::Leaf, FreeList { used: 0, first: 0 }),
            forks: AtomicU64::new(0),
        }
    }

    #[inline(always)]
    fn cell(&self, index: u64) -> Option<&SessionCell<T>> {
        if index < INITIAL_CELL_COUNT {
            return self.initial_cells.get()?.get(index as usize);
        }
        self.rows.get()?.get((index / CELLS_PER_ROW) as usize)?.get()?.get((index % CELLS_PER_ROW) as usize)
    }

    #[inline(always)]
    fn cell_for_handle(&self, handle: u64) -> Option<&SessionCell<T>> {
        self.cell((handle & ((1 << HANDLE_INDEX_BITS) - 1)).checked_sub(1)?)
    }

    /// Returns whether a session is open. Takes no lock.
    pub(crate) fn is_open(&self, handle: u64) -> bool {
        self.cell_for_handle(handle).is_some_and(|cell| cell.handle.load(Ordering::Acquire) == handle)
    }

    /// Locks a session's state, waiting for any other call on the same session.
    #[inline(always)]
    pub(crate) fn lock(&self, handle: u64) -> Result<MutexGuard<'_, T>> {
        let cell = self.cell_for_handle(handle).ok_or(Error::SessionHandleInvalid)?;
        // Check the handle before locking. If another session now uses this table entry, this call must not block on
        // that session's lock.
        if cell.handle.load(Ordering::Acquire) != handle {
            return Err(Error::SessionHandleInvalid);
        }
        let state = cell.lock(self.fork_count())?;
        // Check the handle again: while this call waited for the lock, the session may have been closed and its table
        // entry reused.
        if cell.handle.load(Ordering::Acquire) == handle {
            Ok(state)
        } else {
            Err(Error::SessionHandleInvalid)
        }
    }

    /// Locks a session's state unless a call is using it. A closed session has the default state.
    pub(crate) fn try_lock(&self, handle: u64) -> Option<MutexGuard<'_, T>> {
        self.cell_for_handle(handle)?.state.try_lock()
    }

    /// Opens a session and returns its handle, which is also passed to `state`. Returns `SessionCount` if the table is
    /// full.
    pub(crate) fn insert(&self, slot: u64, write: bool, state: impl FnOnce(u64) -> T) -> Result<u64> {
        let (index, cell, mut held) = loop {
            let index = self.allocate_cell()?;
            let cell = self.cell(index).ok_or(Error::GeneralError)?;
            // Skip (and leak) a free table entry that cannot be locked. This happens in a forked child if another
            // thread of the parent held the entry's lock during `fork()`.
            if let Ok(held) = cell.lock(self.fork_count()) {
                break (index, cell, held);
            }
        };
        cell.slot.store(slot, Ordering::Relaxed);
        cell.write.store(write, Ordering::Relaxed);
        cell.forks.store(self.fork_count(), Ordering::Relaxed);
        let handle = cell.reuse_count.load(Ordering::Relaxed) << HANDLE_INDEX_BITS | (index + 1);
        *held = state(handle);
        cell.handle.store(handle, Ordering::Release);
        Ok(handle)
    }

    fn allocate_cell(&self) -> Result<u64> {
        let mut free = self.free.write();
        if let Some(index) = free.first.checked_sub(1) {
            free.first = self.cell(index).map_or(0, |cell| cell.next_free.load(Ordering::Relaxed));
            return Ok(index);
        }
        let index = free.used;
        let (cells, length) = if index < INITIAL_CELL_COUNT {
            (&self.initial_cells, INITIAL_CELL_COUNT)
        } else {
            let rows = self.rows.get_or_init(|| (0..MAX_ROWS).map(|_| Row::new()).collect());
            (rows.get((index / CELLS_PER_ROW) as usize).ok_or(Error::SessionCount)?, CELLS_PER_ROW)
        };
        if cells.get().is_none() {
            // The first cells must fit into the small reserve with which an officer logs in to a service that is full.
            heap::check_allocation(if index == 0 {
                size_of::<SessionCell<T>>() * length as usize
            } else {
                MIN_FREE_MEMORY_BYTES
            })?;
            cells.get_or_init(|| (0..length).map(|_| SessionCell::new()).collect());
        }
        free.used += 1;
        Ok(index)
    }

    /// Ends a session and wipes its state. Waits for a call that is using the session.
    pub(crate) fn remove(&self, handle: u64) -> Result<ClosedSession> {
        let cell = self.cell_for_handle(handle).ok_or(Error::SessionHandleInvalid)?;
        let state = self.lock(handle);
        let ended = ClosedSession {
            slot: cell.slot.load(Ordering::Relaxed),
            write: cell.write.load(Ordering::Relaxed),
        };
        match state {
            Ok(mut state) => {
                cell.handle.store(0, Ordering::Release);
                cell.reuse_count.fetch_add(1, Ordering::Relaxed);
                *state = T::default();
                drop(state);
                let mut free = self.free.write();
                cell.next_free.store(free.first, Ordering::Relaxed);
                free.first = handle & ((1 << HANDLE_INDEX_BITS) - 1);
            }
            // A thread of the parent process held the cell's lock during the fork, so it will never be released. Close
            // the session and leak the cell.
            Err(error) if error == Error::FunctionFailed => {
                let once = cell.handle.compare_exchange(handle, 0, Ordering::AcqRel, Ordering::Relaxed);
                once.map_err(|_| Error::SessionHandleInvalid)?;
            }
            Err(error) => return Err(error),
        }
        Ok(ended)
    }

    /// Ends all sessions.
    pub(crate) fn clear(&self) {
        for handle in self.handles(None) {
            // Ignore the error, which only means that another thread closed the session first.
            let _ = self.remove(handle);
        }
    }

    /// Returns the handles of the open sessions on `slot`, or on all slots if it is `None`.
    pub(crate) fn handles(&self, slot: Option<u64>) -> Vec<u64> {
        let used = self.free.read().used;
        (0..used)
            .filter_map(|index| self.cell(index))
            // Read each entry's handle before its slot ID. Otherwise, if the entry were reused between the two reads,
            // the new session's handle would be paired with the old session's slot.
            .map(|cell| (cell.handle.load(Ordering::Acquire), cell.slot.load(Ordering::Relaxed)))
            .filter(|(handle, cell_slot)| *handle != 0 && slot.is_none_or(|slot| *cell_slot == slot))
            .map(|(handle, _)| handle)
            .collect()
    }

    /// Returns the number of forks that led to this process. Anything created at a lower count was inherited from a
    /// parent.
    #[inline(always)]
    pub(crate) fn fork_count(&self) -> u64 {
        self.forks.load(Ordering::Relaxed)
    }

    /// Increments the fork count. Called in the child process after a fork.
    pub(crate) fn after_fork(&self) {
        self.forks.fetch_add(1, Ordering::Relaxed);
    }

    /// Locks the free list for the duration of a fork, so that the child inherits a consistent list.
    pub(crate) fn fork_guard(&self) -> LocksForkGuard<'_, FreeList> {
        self.free.write_for_fork()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(table: &SessionTable<()>, slot: u64) -> u64 {
        table.insert(slot, true, |_| ()).unwrap()
    }

    #[test]
    fn handles_never_repeat_and_closed_ones_are_invalid() {
        let table = SessionTable::new();
        let mut seen = std::collections::HashSet::new();
        for _ in 0..3 {
            let open: Vec<u64> = (0..2 * CELLS_PER_ROW).map(|n| insert(&table, n % 2)).collect();
            assert!(open.iter().all(|handle| seen.insert(*handle)));
            assert_eq!(table.handles(None).len(), open.len());
            assert_eq!(table.handles(Some(1)).len(), open.len() / 2);
            assert!(open.iter().all(|handle| table.lock(*handle).is_ok()));
            assert!(open.iter().all(|handle| table.remove(*handle).is_ok()));
            assert!(seen.iter().all(|handle| table.lock(*handle).is_err()));
        }
        assert!(table.lock(0).is_err() && table.lock(u64::MAX).is_err());
    }

    /// Simulates a forked child by running `f` on a thread that does not own the locks.
    fn as_forked_child<T: Send>(table: &SessionTable<()>, f: impl FnOnce() -> T + Send) -> T {
        table.after_fork();
        std::thread::scope(|scope| scope.spawn(f).join().unwrap())
    }

    #[test]
    fn session_locked_across_fork_fails_instead_of_hanging() {
        let table = SessionTable::new();
        let handle = insert(&table, 0);
        let _held = table.lock(handle).unwrap();
        let child = || (table.lock(handle).err(), table.remove(handle).is_ok(), table.handles(None).len());
        assert_eq!(as_forked_child(&table, child), (Some(Error::FunctionFailed), true, 0));
    }

    #[test]
    fn free_cell_locked_across_fork_is_skipped() {
        let table = SessionTable::new();
        let handle = insert(&table, 0);
        table.remove(handle).unwrap();
        let _held = table.cell_for_handle(handle).unwrap().state.lock();
        assert!(as_forked_child(&table, || table.is_open(insert(&table, 0))));
        assert!(!table.is_open(handle) && !table.is_open(0));
    }
}
