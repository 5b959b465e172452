//! Helpers for a SQLite connection to the token file: settings, WAL checkpoints and error conversion.
//!
//! The file is not memory-mapped, because a disk error would then kill the process with a signal. All connections are
//! closed before a fork, because the child would rely on file locks that it does not inherit. `vfork` and `posix_spawn`
//! do not incur this cost.

use super::checkpoints::READER_TIMEOUT;
use super::lineage::LineageUpdate;
use super::vfs::WalConflict;
use super::{Id, busy, vfs};
use rusqlite::config::DbConfig;
use rusqlite::ffi::SQLITE_IOERR_SHMSIZE;
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, Transaction, TransactionBehavior};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::error::{Cause, Code, Error, Result};
use strongroom_base::lock::{Rank, RwLock};
pub(crate) use strongroom_base::path::file_error as io_error;

/// Prevents `fork()` while a SQLite connection is in use, because a child must not inherit SQLite's locks and memory
/// mappings. Users of a connection take the read lock, and the fork handler takes the write lock.
pub static FORK_LOCK: RwLock<()> = RwLock::new(Rank::StoreGate, ());

/// The SQLite busy handler, which sleeps briefly while another process holds the write lock. It gives up by returning
/// `false` after ten seconds, or after one second inside [`busy::with_short_busy_timeout`].
///
/// SQLite's default handler backs off to only ten polls per second, so a process that writes continuously could starve
/// it.
pub(crate) fn wait_for_writer(attempts: i32) -> bool {
    let pause = match attempts {
        _ if busy::has_lock_wait_timed_out(attempts) => return false,
        0..20 => 100,
        20..2_000 => 500,
        _ => 2_000,
    };
    std::thread::sleep(Duration::from_micros(pause));
    true
}

/// Whether SQLite has called a file read-only since [`reopen_if_stuck_read_only`] last looked.
static WAS_WRITE_REFUSED: AtomicBool = AtomicBool::new(false);

/// Makes all stores of this process open their files again, if SQLite has refused a write.
///
/// All connections to a file share one mapping of its WAL index. If the first was opened on a full disk, that mapping is
/// read-only for as long as any of them stays open.
pub fn reopen_if_stuck_read_only() {
    if WAS_WRITE_REFUSED.swap(false, Ordering::Relaxed) {
        let _gate = FORK_LOCK.write();
        if !vfs::is_only_user_of_unlinked_wal(|_| true) {
            vfs::revoke_descriptors();
        }
    }
}

/// Converts a SQLite error to a PKCS#11 error.
pub(crate) fn sql_error(error: rusqlite::Error) -> Error {
    if let Some(refused) = vfs::last_wal_conflict() {
        return refused;
    }
    let mapped = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => Error::DeviceMemory,
        Some(ErrorCode::ReadOnly) => {
            WAS_WRITE_REFUSED.store(true, Ordering::Relaxed);
            Error::TokenWriteProtected
        }
        Some(ErrorCode::OutOfMemory) => Error::HostMemory,
        Some(ErrorCode::CannotOpen) => Error::DeviceError.with_cause(Cause::UnopenedFile),
        Some(ErrorCode::DatabaseBusy) => Error::FunctionFailed.with_cause(Cause::Busy),
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            Error::DeviceError.with_cause(Cause::DamagedFile)
        }
        None if is_unexpected_value(&error) => Error::DeviceError.with_cause(Cause::DamagedFile),
        // This error means that there is no disk space for the WAL index.
        _ if error.sqlite_error().is_some_and(|e| e.extended_code.get() == SQLITE_IOERR_SHMSIZE) => {
            Error::DeviceMemory
        }
        _ => Error::DeviceError,
    };
    match mapped.code() {
        Code::DeviceMemory => mapped.because("token file: the disk is full"),
        _ => mapped.because(format_args!("token file: {error}")),
    }
}

/// Returns whether a column holds a value that no release writes there.
fn is_unexpected_value(error: &rusqlite::Error) -> bool {
    use rusqlite::Error::{FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType};
    matches!(error, FromSqlConversionFailure(..) | IntegralValueOutOfRange(..) | InvalidColumnType(..))
}

/// Returns whether a read failed only because SQLite cannot create the WAL or WAL index, for lack of space or
/// permission.
pub(crate) fn is_wal_unavailable(error: &rusqlite::Error) -> bool {
    use rusqlite::ffi::{SQLITE_IOERR_SHMMAP, SQLITE_IOERR_SHMOPEN};
    const WAL_INDEX_ERRORS: [i32; 3] = [SQLITE_IOERR_SHMSIZE, SQLITE_IOERR_SHMOPEN, SQLITE_IOERR_SHMMAP];
    let code = error.sqlite_error_code();
    matches!(code, Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::DiskFull))
        || error.sqlite_error().is_some_and(|error| WAL_INDEX_ERRORS.contains(&error.extended_code.get()))
}

/// Why a connection was not opened. A conflict has not been reported yet, because the caller may get around it.
pub(crate) enum OpenError {
    Conflict(WalConflict),
    Reported(Error),
}

impl OpenError {
    pub(crate) fn into_error(self) -> Error {
        match self {
            OpenError::Conflict(conflict) => conflict.into_error(),
            OpenError::Reported(error) => error,
        }
    }
}

impl From<WalConflict> for OpenError {
    fn from(conflict: WalConflict) -> OpenError {
        OpenError::Conflict(conflict)
    }
}

impl From<Error> for OpenError {
    fn from(error: Error) -> OpenError {
        OpenError::Reported(error)
    }
}

/// The flags of every connection to a token file, besides its access mode.
pub(crate) const CONNECTION_FLAGS: OpenFlags =
    OpenFlags::SQLITE_OPEN_NO_MUTEX.union(OpenFlags::SQLITE_OPEN_URI);

/// Opens a database through the custom `vfs`. Temporary tables stay in memory, so that no data leaks into
/// other files.
pub(crate) fn open_with_vfs(path: &Path, flags: OpenFlags) -> Result<Connection> {
    let connection =
        Connection::open_with_flags_and_vfs(path, flags, vfs::register_and_get_name()?).map_err(sql_error)?;
    connection.pragma_update(None, "temp_store", "MEMORY").map_err(sql_error)?;
    Ok(connection)
}

/// Opens a connection that may write, and therefore also checkpoints when it closes last.
pub(crate) fn open_for_writing(path: &Path, keeps_side_files: bool) -> Result<Connection> {
    let connection = open_with_vfs(path, OpenFlags::SQLITE_OPEN_READ_WRITE | CONNECTION_FLAGS)?;
    // With any limit, SQLite also truncates a WAL that it keeps.
    connection
        .pragma_update(None, "journal_size_limit", DEFAULT_CHECKPOINT_PAGES * 4096)
        .map_err(sql_error)?;
    if keeps_side_files {
        vfs::keep_side_files(&connection);
    }
    Ok(connection)
}

/// Opens a read-only connection that takes no locks, uses no WAL index and never changes a file. Closing one that reads
/// the WAL releases this process's POSIX locks on the token file.
pub(crate) fn open_without_locks(path: &Path, with_wal: bool) -> Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | CONNECTION_FLAGS;
    if !with_wal {
        return open_with_vfs(&build_sqlite_uri(path, "immutable=1"), flags);
    }
    // This also installs the hooks that detect closed file descriptors, which the built-in VFS needs too.
    vfs::register_and_get_name()?;
    let connection = Connection::open_with_flags_and_vfs(path, flags, "unix-none").map_err(sql_error)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(sql_error)?;
    connection
        .execute_batch("PRAGMA temp_store = MEMORY; PRAGMA locking_mode = EXCLUSIVE")
        .map_err(sql_error)?;
    Ok(connection)
}

/// Builds a SQLite URI from a path and a query parameter.
pub(crate) fn build_sqlite_uri(path: &Path, parameter: &str) -> PathBuf {
    let mut name = b"file:".to_vec();
    for byte in path.as_os_str().as_bytes() {
        match byte {
            b'%' | b'?' | b'#' => name.extend(format!("%{byte:02x}").bytes()),
            _ => name.push(*byte),
        }
    }
    name.push(b'?');
    name.extend(parameter.bytes());
    OsString::from_vec(name).into()
}

/// Sets whether each commit is synced to disk. Unsynced commits still reach the disk in order: a power failure may lose
/// the most recent ones, but leaves no gaps.
pub(crate) fn set_synchronous(connection: &Connection, wait: bool) -> Result<()> {
    connection.pragma_update(None, "synchronous", if wait { "FULL" } else { "NORMAL" }).map_err(sql_error)
}

/// The WAL size, in pages, at which a commit triggers a checkpoint and so a sync to disk. This is SQLite's default.
/// Bulk writes use the higher `BULK_CHECKPOINT_PAGES`, because they modify the same pages repeatedly.
pub(crate) const DEFAULT_CHECKPOINT_PAGES: u32 = 1_000;
const BULK_CHECKPOINT_PAGES: u32 = 8_000;

/// Raises the checkpoint threshold if `bulk` is set, and otherwise restores the default.
pub(crate) fn set_checkpoint_threshold(connection: &Connection, bulk: bool) -> Result<()> {
    let pages = if bulk { BULK_CHECKPOINT_PAGES } else { DEFAULT_CHECKPOINT_PAGES };
    connection.pragma_update(None, "wal_autocheckpoint", pages).map_err(sql_error)
}

/// Syncs the WAL to disk, which makes all earlier unsynced commits durable.
pub(crate) fn sync_wal(connection: &Connection) -> Result<()> {
    // Syncing another commit also makes the earlier ones durable. SQLite writes nothing for an update that changes no
    // byte, so this one counts itself.
    let transaction =
        Transaction::new_unchecked(connection, TransactionBehavior::Immediate).map_err(sql_error)?;
    LineageUpdate::begin(&transaction)?.write(&transaction)?;
    transaction.commit().map_err(sql_error)
}

/// Closes a SQLite connection without checkpointing the WAL. This is used before `fork()`, where a checkpoint would
/// take too long.
pub(crate) fn close_without_checkpoint(connection: Option<Connection>) {
    if let Some(connection) = connection {
        let _ = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    }
}

/// Reads a value from the `meta` table.
pub(crate) fn read_meta(connection: &Connection, name: &str) -> Result<Option<Vec<u8>>> {
    let mut statement =
        connection.prepare_cached("SELECT value FROM meta WHERE name = ?").map_err(sql_error)?;
    statement.query_row([name], |row| row.get(0)).optional().map_err(sql_error)
}

/// Runs a query and returns the ids in its first column.
pub(crate) fn query_ids(
    connection: &Connection,
    query: &str,
    values: impl rusqlite::Params,
) -> Result<Vec<Id>> {
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    let mut rows = statement.query(values).map_err(sql_error)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql_error)? {
        found.push(row.get(0).map(Id).map_err(sql_error)?);
    }
    Ok(found)
}

/// Checkpoints the WAL as far as disk space allows. The next commit then writes from the start of the WAL and needs no
/// new space. The WAL is not truncated, so that other files cannot take its disk space.
pub(crate) fn restart_wal(connection: &mut Connection) {
    let _ = connection.busy_timeout(READER_TIMEOUT);
    let _ = connection.query_row("PRAGMA wal_checkpoint(RESTART)", [], |_| Ok(()));
    let _ = connection.busy_handler(Some(wait_for_writer));
}

/// Why the WAL was not emptied.
pub(crate) enum CheckpointFailure {
    /// Another connection is writing or checkpointing, or is reading a state that the token file has too.
    InUse,
    /// A reader needs the token file as it was, so the latest commits were not copied to it.
    OlderReader,
    Error(rusqlite::Error),
}

/// Checkpoints and truncates the WAL, so that deleted data remains in neither the database nor the WAL. Also clears
/// this connection's page cache, from which deleted data could otherwise be written back. Other connections drop their
/// cached pages when they see that the WAL was restarted.
///
/// `wait` is how long to wait for active readers, which still need the WAL.
pub(crate) fn truncate_wal(
    connection: &mut Connection,
    wait: Duration,
) -> std::result::Result<(), CheckpointFailure> {
    let deadline = Instant::now() + wait;
    loop {
        match attempt_truncation(connection, deadline.saturating_duration_since(Instant::now())) {
            // SQLite does not wait for another checkpoint, which may have begun before this connection's commit.
            Err(CheckpointFailure::InUse) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(1))
            }
            outcome => return outcome,
        }
    }
}

fn attempt_truncation(
    connection: &mut Connection,
    wait: Duration,
) -> std::result::Result<(), CheckpointFailure> {
    let _ = connection.busy_timeout(wait);
    let outcome = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| {
        let is_busy: bool = row.get(0)?;
        let frames_left = row.get::<_, i64>(1)? - row.get::<_, i64>(2)?;
        Ok((is_busy, frames_left))
    });
    let _ = connection.busy_handler(Some(wait_for_writer));
    match outcome.map_err(CheckpointFailure::Error)? {
        (false, _) => connection.release_memory().map_err(CheckpointFailure::Error),
        (true, 0) => Err(CheckpointFailure::InUse),
        (true, _) => Err(CheckpointFailure::OlderReader),
    }
}
