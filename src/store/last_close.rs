//! Final checkpoint: the last process to close a token checkpoints the WAL, so that the token file is complete by
//! itself.
//!
//! SQLite does this when the last connection closes. But two processes that exit together may each leave it to the
//! other, and before a fork all connections are closed without a checkpoint. Each process therefore checks again after
//! closing the file.

use super::connection::open_with_vfs;
use super::vfs;
use rusqlite::OpenFlags;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;

/// The maximum number of checkpoint attempts. Retries are needed when processes exit at the same time, and each sees
/// the other as still using the file.
const MAX_CHECKPOINT_ATTEMPTS: usize = 10;

/// Checkpoints the WAL of a token file that this process has just closed. Does nothing if there is no WAL, or if
/// another process is using the file.
pub(crate) fn checkpoint_if_unused(path: &Path) {
    for _ in 0..MAX_CHECKPOINT_ATTEMPTS {
        if !has_wal(path) || is_in_use(path) {
            return;
        }
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let Ok(connection) = open_with_vfs(path, flags) else { return };
        // Run a query, because SQLite checkpoints on close only if the connection has read the database.
        let read = connection.query_row("PRAGMA schema_version", [], |row| row.get::<_, i64>(0));
        if read.is_err() || connection.is_readonly("main").unwrap_or(true) {
            return;
        }
    }
}

fn has_wal(path: &Path) -> bool {
    let Ok(file) = strongroom_base::real_path::real_path(path) else { return false };
    let mut wal = file.into_os_string();
    wal.push("-wal");
    fs::metadata(wal).is_ok_and(|wal| wal.len() > 0)
}

fn is_in_use(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| vfs::is_used_by_others(file.as_raw_fd()))
}
