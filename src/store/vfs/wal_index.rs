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
        read_first_words(connection).map(WalIndexHeader)
    }
}

/// Returns whether the token file by itself has every commit. The connection must hold the write lock.
pub(crate) fn is_wal_checkpointed(connection: &Connection) -> bool {
    /// The positions of `mxFrame` and `nBackfill` among the words of the WAL index.
    const FRAMES: usize = 4;
    const CHECKPOINTED_FRAMES: usize = 24;
    database_file(connection).is_some_and(|file| shared_wal::has_wal_index(file.addr()))
        && read_first_words::<{ CHECKPOINTED_FRAMES + 1 }>(connection)
            .is_some_and(|words| words[FRAMES] == words[CHECKPOINTED_FRAMES])
}

fn read_first_words<const COUNT: usize>(connection: &Connection) -> Option<[u32; COUNT]> {
    let (map, mut block) = (IO_METHODS.get()?.0.xShmMap?, std::ptr::null_mut());
    // SAFETY: the file is open. SQLite returns a page-aligned mapping of `BLOCK_SIZE` bytes, which stays until the
    // connection closes, and callers ask for far fewer. Others write to it, so it is read only through atomics.
    let words = unsafe {
        let is_mapped = map(database_file(connection)?, 0, BLOCK_SIZE, 0, &raw mut block) == ffi::SQLITE_OK;
        block.cast::<[AtomicU32; COUNT]>().as_ref().filter(|_| is_mapped)?
    };
    let mut copies = [0; COUNT];
    for (copy, word) in copies.iter_mut().zip(words) {
        *copy = word.load(Ordering::Acquire);
    }
    Some(copies)
}
