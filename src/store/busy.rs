//! Busy timeout for the token file's write lock, and identification of the process that holds the lock.
//!
//! Only one process can write at a time. A writer that is stopped mid-transaction (SIGSTOP, a debugger, a frozen
//! container) blocks all others for as long as it is stopped. A write therefore times out after ten seconds, with an
//! error that names the blocking process. It waits longer for a writer that is making progress, as when a user with
//! 100,000 objects is deleted in one transaction.
//!
//! One call or command may write several times, and may queue behind other threads. All its waits for the same writer
//! share the ten seconds.

use super::connection::sql_error;
use super::new_file::touch;
use super::reader::{WAL_SUFFIX, sidecar_path};
use rusqlite::{Connection, ErrorCode};
use std::cell::Cell;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::error::{Cause, Error};

/// How long a write waits for SQLite's write lock on the token file by default.
const DEFAULT_BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// The busy timeout for writes that can be postponed.
const SHORT_BUSY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a write waits for a writer that is making progress.
const MAX_WAIT_FOR_ACTIVE_WRITER: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A transaction shows its progress after this many records, which take about a tenth of a second.
const RECORDS_PER_PROGRESS_SIGN: usize = 1024;

/// Whether this thread's writes share one timeout.
#[derive(Clone, Copy)]
enum SharedTimeout {
    Off,
    Unused,
    /// Writes have waited in vain for this long, for the process `holder`. The last one gave up at `until`.
    Used {
        waited: Duration,
        until: Instant,
        holder: Option<u32>,
    },
}

thread_local! {
    // These thread-locals must have no destructors, because a thread may exit after this library is unloaded.
    static BUSY_TIMEOUT: Cell<Duration> = const { Cell::new(DEFAULT_BUSY_TIMEOUT) };
    static WAIT_STARTED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    static WRITE_DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
    static SHARED_TIMEOUT: Cell<SharedTimeout> = const { Cell::new(SharedTimeout::Off) };
}

/// Returns whether this thread's wait for a lock has timed out. `attempts` is the number of polls so far; 0 starts a
/// new wait. Measures elapsed time, because polls take longer on a loaded machine.
pub(crate) fn has_lock_wait_timed_out(attempts: i32) -> bool {
    let now = Instant::now();
    let since = WAIT_STARTED_AT.get().filter(|_| attempts > 0).unwrap_or(now);
    WAIT_STARTED_AT.set(Some(since));
    now - since >= BUSY_TIMEOUT.get() || WRITE_DEADLINE.get().is_some_and(|deadline| now >= deadline)
}

/// Runs one call or command, whose writes together wait ten seconds for a writer that is stuck.
pub fn with_one_busy_timeout<T>(call: impl FnOnce() -> T) -> T {
    struct RestoreSharing<'a>(&'a Cell<SharedTimeout>, SharedTimeout);
    impl Drop for RestoreSharing<'_> {
        fn drop(&mut self) {
            self.0.set(self.1);
        }
    }
    SHARED_TIMEOUT.with(|shared| {
        let _before = RestoreSharing(shared, shared.replace(SharedTimeout::Unused));
        call()
    })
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

/// One write's wait for the write lock, first behind this process's other threads and then behind other processes.
pub(super) struct WriteWait<'a> {
    path: &'a Path,
    /// Whether a write of this process has timed out, and none has begun since.
    is_blocked: &'a AtomicBool,
    queued_at: Instant,
    /// From when the ten seconds count.
    since: Instant,
    has_warned: bool,
}

impl<'a> WriteWait<'a> {
    pub(super) fn begin(path: &'a Path, is_blocked: &'a AtomicBool) -> WriteWait<'a> {
        let queued_at = Instant::now();
        let since =
            take_earlier_wait(path).and_then(|waited| queued_at.checked_sub(waited)).unwrap_or(queued_at);
        WriteWait { path, is_blocked, queued_at, since, has_warned: false }
    }

    /// A thread that waits for a stuck writer holds the write connection meanwhile, and may have more time left than this
    /// one. So while writes are blocked, this polls for the connection. It returns `None` if they are not.
    pub(super) fn poll_while_blocked<T>(
        &mut self,
        try_lock: impl Fn() -> Option<T>,
    ) -> Result<Option<T>, Error> {
        while self.is_blocked.load(Ordering::Relaxed) {
            if let Some(guard) = try_lock() {
                return Ok(Some(guard));
            }
            if Instant::now() >= self.deadline() {
                self.extend()?;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Runs `begin`, and repeats it while the holder of the write lock is making progress.
    pub(super) fn take_write_lock(mut self, begin: impl Fn() -> rusqlite::Result<()>) -> Result<(), Error> {
        loop {
            WRITE_DEADLINE.set(Some(self.deadline()));
            let begun = begin();
            WRITE_DEADLINE.set(None);
            match begun {
                Ok(()) => break,
                Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => self.extend()?,
                Err(error) => return Err(sql_error(error)),
            }
        }
        self.is_blocked.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn deadline(&self) -> Instant {
        (self.since + DEFAULT_BUSY_TIMEOUT).min(self.since.max(self.queued_at) + BUSY_TIMEOUT.get())
    }

    /// Moves a deadline that has passed, if the other writer is making progress. Otherwise fails.
    fn extend(&mut self) -> Result<(), Error> {
        let may_wait =
            BUSY_TIMEOUT.get() > SHORT_BUSY_TIMEOUT && self.queued_at.elapsed() < MAX_WAIT_FOR_ACTIVE_WRITER;
        if !may_wait || !has_progress_within(self.path, DEFAULT_BUSY_TIMEOUT / 2) {
            self.is_blocked.store(true, Ordering::Relaxed);
            let (holder, until) = (write_lock_holder(self.path), Instant::now());
            if !matches!(SHARED_TIMEOUT.get(), SharedTimeout::Off) {
                SHARED_TIMEOUT.set(SharedTimeout::Used { waited: until - self.since, until, holder });
            }
            return Err(build_timeout_error(holder));
        }
        if !std::mem::replace(&mut self.has_warned, true) {
            let (path, seconds) = (self.path.display(), DEFAULT_BUSY_TIMEOUT.as_secs());
            log::warn!("{path}: a write has waited {seconds} s for other processes' writes");
        }
        self.since = Instant::now();
        Ok(())
    }
}

/// Returns whether a writer has made progress within this time.
///
/// A transaction modifies the WAL, and a checkpoint the token file. Only the checkpoint of a large WAL can hold the write
/// lock for long. A small one says nothing about the lock's holder, because every process attempts it when it closes.
fn has_progress_within(path: &Path, time: Duration) -> bool {
    const LARGE_WAL_BYTES: u64 = 8 << 20;
    let is_recent =
        |file: &Metadata| file.modified().is_ok_and(|at| at.elapsed().is_ok_and(|age| age < time));
    sidecar_path(path, WAL_SUFFIX).metadata().is_ok_and(|wal| {
        is_recent(&wal) || wal.len() > LARGE_WAL_BYTES && path.metadata().is_ok_and(|file| is_recent(&file))
    })
}

/// Returns how long the earlier writes of this call or command have waited, if the same writer is still stuck. After a long pause, as
/// at a prompt, that is unknown: the writer may have rolled back, and begun another transaction.
fn take_earlier_wait(path: &Path) -> Option<Duration> {
    let SharedTimeout::Used { waited, until, holder } = SHARED_TIMEOUT.get() else { return None };
    SHARED_TIMEOUT.set(SharedTimeout::Unused);
    let pause = until.elapsed();
    (pause < DEFAULT_BUSY_TIMEOUT && !has_progress_within(path, pause) && write_lock_holder(path) == holder)
        .then_some(waited)
}

/// The error of a write that has timed out. It names the process that holds the write lock.
fn build_timeout_error(holder: Option<u32>) -> Error {
    let seconds = BUSY_TIMEOUT.get().as_secs();
    let lock_holder = match holder {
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
fn write_lock_holder(path: &Path) -> Option<u32> {
    /// Byte offset of SQLite's write lock in the WAL index.
    const WRITE_LOCK_OFFSET: &str = "120";
    lock_holders(&sidecar_path(path, "-shm"), |kind, first| kind == "WRITE" && first == WRITE_LOCK_OFFSET)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_spent_waiting_for_the_same_writer_is_carried_over() {
        // Nobody holds a lock on this file.
        let (path, second) = (Path::new("/nonexistent/token.db"), Duration::from_secs(1));
        for (pause, holder, expected) in [(3, None, Some(second)), (3, Some(7), None), (13, None, None)] {
            SHARED_TIMEOUT.set(SharedTimeout::Used {
                waited: second,
                until: Instant::now() - pause * second,
                holder,
            });
            assert_eq!(take_earlier_wait(path), expected, "{pause} s, {holder:?}");
        }
    }
}
