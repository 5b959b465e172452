//! One connection to the file: its settings, its log, SQLite's errors as ours.
//!
//! The file is not mapped into memory: an error of the disk would end the program by a signal. All connections are closed before
//! a fork, because a child would rely on locks that the kernel never gave it. `vfork` and `posix_spawn` do not pay for that.

use super::{READERS, busy, vfs};
use rusqlite::config::DbConfig;
use rusqlite::ffi::SQLITE_IOERR_SHMSIZE;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension};
use std::cell::Cell;
use std::fmt::Display;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Rank, RwLock};

/// Held for reading while a connection is used, for writing around a fork: SQLite's locks and
/// mappings must not be carried into a child.
pub static GATE: RwLock<()> = RwLock::new(Rank::StoreGate, ());

/// Waits a moment for another process that writes; `false` after ten seconds, or after one within [`busy::briefly`].
/// SQLite's own handler looks at the lock less and less often, in the end ten times a second. When another process
/// writes without a pause, it would find the lock taken each time.
pub fn wait_for_writer(looks: i32) -> bool {
    let pause = match looks {
        _ if busy::gives_up(looks) => return false,
        0..20 => 100,
        20..2_000 => 500,
        _ => 2_000,
    };
    std::thread::sleep(Duration::from_micros(pause));
    true
}

thread_local! {
    // Const and without a destructor, so that it can be used while a thread ends.
    static EXPECTS_FULL_DISK: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` and does not log that the disk is full: `work` tries again, and reports the final result itself.
pub fn expecting_full_disk<T>(work: impl FnOnce() -> T) -> T {
    let before = EXPECTS_FULL_DISK.replace(true);
    let result = work();
    EXPECTS_FULL_DISK.set(before);
    result
}

/// `DeviceMemory`. Logs the reason, except within [`expecting_full_disk`].
pub fn full(why: impl Display) -> Error {
    if EXPECTS_FULL_DISK.get() { Error::DeviceMemory } else { Error::DeviceMemory.because(why) }
}

/// Converts an error of SQLite into one of ours, and logs the reason.
pub fn sql(error: rusqlite::Error) -> Error {
    if let Some(refused) = vfs::refusal() {
        return refused;
    }
    let ours = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => Error::DeviceMemory,
        Some(ErrorCode::ReadOnly) => Error::TokenWriteProtected,
        Some(ErrorCode::OutOfMemory) => Error::HostMemory,
        Some(ErrorCode::DatabaseBusy) => Error::FunctionFailed,
        // No room for the index beside the log.
        _ if error.sqlite_error().is_some_and(|e| e.extended_code == SQLITE_IOERR_SHMSIZE) => {
            Error::DeviceMemory
        }
        _ => Error::DeviceError,
    };
    match ours {
        Error::DeviceMemory => full("token file: the disk is full"),
        _ => ours.because(format_args!("token file: {error}")),
    }
}

/// Whether SQLite cannot read only because it cannot create its index or its log: there is no room, or no permission.
pub fn is_for_want_of_an_index(error: &rusqlite::Error) -> bool {
    use rusqlite::ffi::{SQLITE_IOERR_SHMMAP, SQLITE_IOERR_SHMOPEN};
    const INDEX: [i32; 3] = [SQLITE_IOERR_SHMSIZE, SQLITE_IOERR_SHMOPEN, SQLITE_IOERR_SHMMAP];
    let code = error.sqlite_error_code();
    matches!(code, Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::DiskFull))
        || error.sqlite_error().is_some_and(|error| INDEX.contains(&error.extended_code))
}

/// Converts an error of the file system into one of ours, and logs the reason.
pub fn io(path: &Path, error: &std::io::Error) -> Error {
    let ours = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => Error::DeviceMemory,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Error::TokenWriteProtected,
        _ => Error::DeviceError,
    };
    ours.because(format_args!("{}: {error}", path.display()))
}

/// Opens a file for writing, through `vfs`. Temporary tables stay in memory, so that no data gets into other files.
pub fn open_watched(path: &Path, flags: OpenFlags) -> Result<Connection> {
    let connection = Connection::open_with_flags_and_vfs(path, flags, vfs::name()?).map_err(sql)?;
    connection.pragma_update(None, "temp_store", "MEMORY").map_err(sql)?;
    Ok(connection)
}

/// Sets whether each commit waits for the disk. Commits that do not wait still reach the disk in order: a loss of power
/// may undo the last ones, but never one without all that came after it.
pub fn wait_for_disk(connection: &Connection, wait: bool) -> Result<()> {
    connection.pragma_update(None, "synchronous", if wait { "FULL" } else { "NORMAL" }).map_err(sql)
}

/// The length of the log, in pages, at which a commit moves it into the file, which waits for the disk. `LOG` is
/// SQLite's own number. `LONG_LOG` is for many commits in a row, which change the same pages again and again.
pub const LOG: u32 = 1_000;
const LONG_LOG: u32 = 8_000;

/// Lets the log become longer if many commits follow.
pub fn let_log_grow(connection: &Connection, many: bool) -> Result<()> {
    let pages = if many { LONG_LOG } else { LOG };
    connection.pragma_update(None, "wal_autocheckpoint", pages).map_err(sql)
}

/// Makes durable what was committed without waiting for the disk.
pub fn sync_log(connection: &Connection) -> Result<()> {
    // A commit that waits for the disk also makes everything durable that lies before it in the log.
    connection.execute("UPDATE meta SET value = value WHERE name = 'state'", []).map(drop).map_err(sql)
}

/// Closes without moving the log into the file: before a fork there is no time for it.
pub fn close_quickly(connection: Option<Connection>) {
    if let Some(connection) = connection {
        let _ = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    }
}

/// A value of the `meta` table.
pub fn meta(connection: &Connection, name: &str) -> Result<Option<Vec<u8>>> {
    let mut statement = connection.prepare_cached("SELECT value FROM meta WHERE name = ?").map_err(sql)?;
    statement.query_row([name], |row| row.get(0)).optional().map_err(sql)
}

/// Moves the write-ahead log into the file as far as there is room. The next commit then writes from the beginning of
/// the log, and needs no more room. The log keeps its length, so that its room on the disk goes to nobody else.
pub fn restart_log(connection: &mut Connection) {
    let _ = connection.busy_timeout(READERS);
    let _ = connection.query_row("PRAGMA wal_checkpoint(RESTART)", [], |_| Ok(()));
    let _ = connection.busy_handler(Some(wait_for_writer));
}

/// Moves the write-ahead log into the file and empties it. Deleted data is then gone from both, and from the pages that
/// this connection has cached and might write again. Other connections drop their cached pages, because the log began
/// anew.
///
/// `wait` is how long to wait for present readers, which still need the log. Returns whether the log is empty.
pub fn truncate_log(connection: &mut Connection, wait: Duration) -> bool {
    let _ = connection.busy_timeout(wait);
    let busy: rusqlite::Result<i64> =
        connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0));
    let _ = connection.busy_handler(Some(wait_for_writer));
    busy == Ok(0) && connection.release_memory().is_ok()
}
