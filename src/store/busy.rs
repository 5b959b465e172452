//! Busy timeout for the token file's write lock, and identification of the process that holds the lock.
//!
//! Only one process can write at a time. A writer that is stopped mid-transaction (SIGSTOP, a debugger, a frozen
//! container) blocks all others for as long as it is stopped. A write therefore times out after ten seconds, with an
//! error that names the blocking process. It waits longer for a writer that is making progress, as when a user with
//! 100,000 objects is deleted in one transaction.

use super::connection::sql_error;
use super::new_file::touch;
use super::reader::{WAL_SUFFIX, sidecar_path};
use rusqlite::{Connection, ErrorCode};
use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_base::error::{Cause, Error};

/// How long a write waits for SQLite's write lock on the token file by default.
const DEFAULT_BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// The busy timeout for writes that can be postponed.
const SHORT_BUSY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a write waits for a writer that is making progress.
const MAX_WAIT_FOR_ACTIVE_WRITER: Duration = Duration::from_secs(300);
/// A transaction shows its progress after this many records, which take about a tenth of a second.
const RECORDS_PER_PROGRESS_SIGN: usize = 1024;

thread_local! {
    // These thread-locals must have no destructors, because a thread may exit after this library is unloaded.
    static BUSY_TIMEOUT: Cell<Duration> = const { Cell::new(DEFAULT_BUSY_TIMEOUT) };
    static WAIT_STARTED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Returns whether this thread's wait for a lock has timed out. `attempts` is the number of polls so far; 0 starts a
/// new wait. Measures elapsed time, because polls take longer on a loaded machine.
pub(crate) fn has_lock_wait_timed_out(attempts: i32) -> bool {
    let since = WAIT_STARTED_AT.get().filter(|_| attempts > 0).unwrap_or_else(Instant::now);
    WAIT_STARTED_AT.set(Some(since));
    since.elapsed() >= BUSY_TIMEOUT.get()
}

/// Runs a write that can be postponed, with a busy timeout of one second instead of ten.
pub fn with_short_busy_timeout<T>(change: impl FnOnce() -> T) -> T {
    struct RestoreTimeout(Duration);
    impl Drop for RestoreTimeout {
        fn drop(&mut self) {
            BUSY_TIMEOUT.set(self.0);
        }
    }
    let _before = RestoreTimeout(BUSY_TIMEOUT.replace(SHORT_BUSY_TIMEOUT));
    change()
}

/// Shows waiting writers that a transaction is making progress, now and then. It writes nothing before its commit.
pub(super) fn show_progress(connection: &Connection, records_done: usize) {
    if (records_done + 1).is_multiple_of(RECORDS_PER_PROGRESS_SIGN)
        && let Some(path) = connection.path()
    {
        touch(&sidecar_path(Path::new(path), WAL_SUFFIX));
    }
}

/// Returns whether the token file or its WAL was modified in the second half of the wait that has just timed out.
fn has_active_writer(connection: &Connection) -> bool {
    let age = |suffix| {
        sidecar_path(Path::new(connection.path()?), suffix).metadata().ok()?.modified().ok()?.elapsed().ok()
    };
    ["", WAL_SUFFIX].into_iter().filter_map(age).any(|age| age < BUSY_TIMEOUT.get() / 2)
}

/// Runs `begin`, and repeats it while the holder of the write lock is making progress.
pub(super) fn wait_for_write_lock(
    connection: &Connection,
    begin: impl Fn() -> rusqlite::Result<()>,
) -> Result<(), Error> {
    let mut waited = Duration::ZERO;
    loop {
        let Err(error) = begin() else { return Ok(()) };
        waited += BUSY_TIMEOUT.get();
        let may_wait = BUSY_TIMEOUT.get() > SHORT_BUSY_TIMEOUT && waited < MAX_WAIT_FOR_ACTIVE_WRITER;
        if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy)
            || !may_wait
            || !has_active_writer(connection)
        {
            return Err(map_begin_error(connection, error));
        }
        if waited == BUSY_TIMEOUT.get() {
            let path = connection.path().unwrap_or_default();
            log::warn!("{path}: a write has waited {} s for other processes' writes", waited.as_secs());
        }
    }
}

/// Converts an error from SQLite's `BEGIN` into a PKCS#11 error. `SQLITE_BUSY` becomes `FunctionFailed`, with a message
/// that names the process holding the write lock.
fn map_begin_error(connection: &Connection, error: rusqlite::Error) -> Error {
    if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) {
        return sql_error(error);
    }
    let seconds = BUSY_TIMEOUT.get().as_secs();
    let lock_holder = match connection.path().and_then(write_lock_holder) {
        Some(process) => {
            format!("pid {process}; stop it, or resume it (kill -CONT {process}) if it is suspended")
        }
        None => "its pid is unknown; it may be running in another container".to_owned(),
    };
    Error::FunctionFailed.caused_by(
        Cause::Busy,
        format_args!(
            "another process has held the write lock on the token file for {seconds} s: {lock_holder}"
        ),
    )
}

/// Returns the PID of the process that holds the write lock of a database in WAL mode.
fn write_lock_holder(path: &str) -> Option<u32> {
    /// Byte offset of SQLite's write lock in the WAL index.
    const WRITE_LOCK_OFFSET: &str = "120";
    let index = format!("{path}-shm");
    lock_holders(Path::new(&index), |kind, first| kind == "WRITE" && first == WRITE_LOCK_OFFSET)
        .first()
        .copied()
}

/// Returns the PIDs of the other local processes that have the token file open. Processes in other containers are not
/// visible.
pub fn other_processes_using(token: &Path) -> Vec<u32> {
    // Every process that has the token file open holds advisory locks on it (see `vfs/marker_locks.rs`).
    let mut users = lock_holders(token, |_, _| true);
    users.sort_unstable();
    users.dedup();
    users.retain(|process| *process != 0 && *process != std::process::id());
    users
}

/// Returns the PIDs holding a lock on `file` that matches `wanted`, which receives the lock type (READ or WRITE) and
/// start offset. Reads `/proc/locks`, because opening and closing the file would release this process's own POSIX
/// locks.
fn lock_holders(file: &Path, wanted: impl Fn(&str, &str) -> bool) -> Vec<u32> {
    let Ok(file) = std::fs::metadata(file) else { return Vec::new() };
    let inode = file.ino().to_string();
    let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    // A line of `/proc/locks` looks like this: `1: POSIX  ADVISORY  WRITE 4711 fe:01:5505035 120 120`.
    let found = locks.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "POSIX", _, kind, process, file, first, _] = fields[..] else { return None };
        let is_wanted = file.rsplit(':').next() == Some(&*inode) && wanted(kind, first);
        process.parse().ok().filter(|_| is_wanted)
    });
    found.collect()
}
