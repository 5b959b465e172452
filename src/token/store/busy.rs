//! What happens while another process writes to the token's file: how long a change waits for it, and which process it
//! is.
//!
//! One process writes at a time. One that is stopped in the middle (SIGSTOP, a debugger, a frozen container) keeps the
//! others out for as long as it is stopped. So a change gives up after ten seconds, and its error names that process.

use super::connection::sql;
use rusqlite::{Connection, ErrorCode};
use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;

/// How long a change waits.
const USUAL: Duration = Duration::from_secs(10);
/// How long a change waits that can as well be made later.
const BRIEF: Duration = Duration::from_secs(1);

thread_local! {
    // Without a destructor: threads may end in any order with this library.
    static PATIENCE: Cell<Duration> = const { Cell::new(USUAL) };
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Whether this thread has waited long enough for a lock, at which it has looked this many times. Goes by the clock,
/// because on a busy machine a look takes longer.
pub fn gives_up(looks: i32) -> bool {
    let since = SINCE.get().filter(|_| looks > 0).unwrap_or_else(Instant::now);
    SINCE.set(Some(since));
    since.elapsed() >= PATIENCE.get()
}

/// Runs a change that can as well be made later: it waits for other processes for one second, not for ten.
pub fn briefly<T>(change: impl FnOnce() -> T) -> T {
    struct Before(Duration);
    impl Drop for Before {
        fn drop(&mut self) {
            PATIENCE.set(self.0);
        }
    }
    let _before = Before(PATIENCE.replace(BRIEF));
    change()
}

/// An error at a transaction's begin as one of ours: `FunctionFailed` names the process that holds the file.
pub fn named(connection: &Connection, error: rusqlite::Error) -> Error {
    if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) {
        return sql(error);
    }
    let seconds = PATIENCE.get().as_secs();
    let who = match connection.path().and_then(writer) {
        Some(process) => format!("pid {process}; end it, or let it go on (kill -CONT {process})"),
        None => "its number is not known here, perhaps it runs in another container".to_owned(),
    };
    Error::FunctionFailed
        .because(format_args!("another process has held the token's file for {seconds} s: {who}"))
}

/// The process that holds the lock to write to a file in WAL mode.
fn writer(path: &str) -> Option<u32> {
    /// SQLite's lock for the one who writes: this byte of the index beside the log.
    const WRITE_LOCK: &str = "120";
    let index = format!("{path}-shm");
    lockers(Path::new(&index), |kind, first| kind == "WRITE" && first == WRITE_LOCK).first().copied()
}

/// The other processes of this host that have a token's file open. Those of other containers are missing.
pub fn users_of(token: &Path) -> Vec<u32> {
    // Each of them has locks on the file (`vfs/marks.rs`).
    let mut users = lockers(token, |_, _| true);
    users.sort_unstable();
    users.dedup();
    users.retain(|process| *process != 0 && *process != std::process::id());
    users
}

/// The processes that have such a lock on a file: READ or WRITE, from this byte on. They are looked up in the kernel's list:
/// opening the locked file, and closing it, would drop the locks of this process.
fn lockers(file: &Path, wanted: impl Fn(&str, &str) -> bool) -> Vec<u32> {
    let Ok(file) = std::fs::metadata(file) else { return Vec::new() };
    let inode = file.ino().to_string();
    let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
    // 1: POSIX  ADVISORY  WRITE 4711 fe:01:5505035 120 120
    let found = locks.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, "POSIX", _, kind, process, file, first, _] = words[..] else { return None };
        let is_wanted = file.rsplit(':').next() == Some(&*inode) && wanted(kind, first);
        process.parse().ok().filter(|_| is_wanted)
    });
    found.collect()
}
