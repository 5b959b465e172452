//! Reads the header of the WAL index, which tells without a system call whether anything was committed.

use super::{IO_METHODS, database_file, shared_wal};
use rusqlite::{Connection, ffi};
use std::sync::atomic::{AtomicU32, Ordering};

/// The size of the blocks in which SQLite maps the WAL index.
const BLOCK_SIZE: i32 = 32 << 10;

/// Both copies of the header (<https://sqlite.org/walformat.html> §2.1). Every commit changes them, and SQLite too
/// detects commits by comparing them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct WalIndexHeader([u32; 24]);

impl WalIndexHeader {
    /// The connection must have read the file in WAL mode, and its descriptors must still hold their locks. Otherwise
    /// the header may not be that of the other processes.
    pub(crate) fn read(connection: &Connection) -> Option<WalIndexHeader> {
        let mut header = [0; 24];
        for (copy, word) in header.iter_mut().zip(map_first_words(connection)?) {
            *copy = word.load(Ordering::Acquire);
        }
        Some(WalIndexHeader(header))
    }
}

/// Returns whether the token file by itself has every commit. The connection must hold the write lock.
pub(crate) fn is_wal_checkpointed(connection: &Connection) -> bool {
    /// The positions of `mxFrame` and `nBackfill` among the words of the WAL index.
    const FRAMES: usize = 4;
    const CHECKPOINTED_FRAMES: usize = 24;
    database_file(connection).is_some_and(|file| shared_wal::has_wal_index(file.addr()))
        && map_first_words(connection).is_some_and(|words| {
            words[FRAMES].load(Ordering::Acquire) == words[CHECKPOINTED_FRAMES].load(Ordering::Acquire)
        })
}

/// Returns both copies of the header, and the word after them.
fn map_first_words(connection: &Connection) -> Option<&[AtomicU32; 25]> {
    let (map, mut block) = (IO_METHODS.get()?.0.xShmMap?, std::ptr::null_mut());
    // SAFETY: the file is open. SQLite returns a page-aligned mapping of `BLOCK_SIZE` bytes, which stays until the
    // connection closes. Others write to it, so it is read only through atomics.
    unsafe {
        let is_mapped = map(database_file(connection)?, 0, BLOCK_SIZE, 0, &raw mut block) == ffi::SQLITE_OK;
        block.cast::<[AtomicU32; 25]>().as_ref().filter(|_| is_mapped)
    }
}
