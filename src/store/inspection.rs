//! Lets a process look at a token's files before SQLite opens them.
//!
//! Closing any descriptor of a file releases all of the process's POSIX locks on it. So a token file may be inspected
//! only while no connection of this process has it open, and no other thread is opening one.

use super::location::file_id;
use super::vfs::{self, WalConflict};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use strongroom_base::descriptors::avoid_standard_streams;

/// Taken only under `FORK_LOCK`, and never before a library claim is acquired.
static INSPECTION: RwLock<()> = RwLock::new(());

/// Hold the result during a connection's first read, in which it takes its locks.
pub(crate) fn exclude_inspections() -> RwLockReadGuard<'static, ()> {
    INSPECTION.read().unwrap_or_else(PoisonError::into_inner)
}

/// A token file that no connection of this process has open.
pub(crate) struct InspectedFile<'a> {
    pub path: &'a Path,
    file: File,
    /// Declared after the file, so that it is released after that is closed.
    _guard: RwLockWriteGuard<'static, ()>,
}

impl InspectedFile<'_> {
    /// Returns `None` if this process is using the file, or cannot read it. `path` must be free of symbolic links.
    pub(crate) fn open(path: &Path) -> Option<InspectedFile<'_>> {
        let is_unused = || file_id(path).is_ok_and(|file| !vfs::is_open_in_this_process(file));
        let guard = is_unused().then(|| INSPECTION.write().unwrap_or_else(PoisonError::into_inner))?;
        if !is_unused() {
            return None;
        }
        let file = File::options().read(true).write(true).open(path).or_else(|_| File::open(path));
        Some(InspectedFile { path, file: file.and_then(avoid_standard_streams).ok()?, _guard: guard })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns whether other processes use the file with this name's WAL. Fails if they use it with another name's.
    pub(crate) fn is_wal_in_use(&self) -> Result<bool, WalConflict> {
        vfs::is_wal_used_by_others(self.file.as_raw_fd(), self.path)
    }

    /// Makes all connections wait until this is dropped. Returns `false` if one exists, or the file is read-only.
    pub(crate) fn try_lock(&self) -> bool {
        vfs::try_lock_exclusively(self.file.as_raw_fd())
    }
}
