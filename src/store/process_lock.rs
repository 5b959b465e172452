//! An exclusive file lock that child processes do not inherit. It is released when the process exits, even if other
//! processes still have its descriptors.
//!
//! A `flock` lock belongs to the open file description, which a forked child shares: a worker that outlives its parent
//! would hold the parent's lock forever. POSIX record locks belong to the process, but they are released when the
//! process closes any descriptor of the file, and they do not exclude other threads. So all locks of this process are
//! tracked in one list, and a file in that list is never opened a second time.

use super::connection::io_error;
use super::new_file::{create_file, open_side_file};
use crate::location;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, Pid, fcntl_getlk};
use std::fs::{File, OpenOptions};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use strongroom_base::descriptors::avoid_standard_streams;
use strongroom_base::error::Result;
use strongroom_base::lock::locked;

static HELD_FILE_LOCKS: Mutex<Vec<HeldLock>> = Mutex::new(Vec::new());

struct HeldLock {
    /// The PID of the process that took the lock. A forked child inherits this entry, but not the lock itself.
    process: u32,
    file_id: (u64, u64),
    /// Distinguishes successive locks that this process takes on one file.
    serial: u64,
    file: Option<File>,
}

impl HeldLock {
    /// Returns whether the descriptor still refers to the lock file. An application that closes all file descriptors
    /// releases the lock, and may then reuse the descriptor number for another file.
    fn is_open(&self) -> bool {
        let now = self.file.as_ref().and_then(|file| file.metadata().ok());
        now.is_some_and(|now| (now.dev(), now.ino()) == self.file_id)
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        let is_open = self.is_open();
        if let Some(file) = self.file.take().filter(|_| !is_open) {
            let _ = file.into_raw_fd();
        }
    }
}

/// An exclusive lock on a file, released when dropped.
#[derive(Debug)]
pub(crate) struct ProcessLock {
    process: u32,
    serial: u64,
}

fn held_locks() -> MutexGuard<'static, Vec<HeldLock>> {
    let mut held_locks = locked(&HELD_FILE_LOCKS);
    held_locks.retain(|lock| lock.process == std::process::id() && lock.is_open());
    held_locks
}

impl ProcessLock {
    /// Acquires the lock at `path`, creating the lock file if needed. Returns `None` if the lock is held, by this
    /// process or another.
    pub(crate) fn try_acquire(path: &Path, token: &Path) -> Result<Option<ProcessLock>> {
        let mut held = held_locks();
        if location::file_id(path).is_ok_and(|file_id| held.iter().any(|lock| lock.file_id == file_id)) {
            return Ok(None);
        }
        // Ignore the error if the file already exists. It is opened below in either case.
        let _ = create_file(path, 0o600, Some(token));
        let file = open_side_file(path, OpenOptions::new().read(true).write(true))
            .and_then(avoid_standard_streams)
            .map_err(|e| io_error(path, &e))?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::AGAIN | Errno::ACCESS) => return Ok(None),
            Err(e) => return Err(io_error(path, &e.into())),
        }
        let file_id = file.metadata().map(|file| (file.dev(), file.ino())).map_err(|e| io_error(path, &e))?;
        static NEXT_LOCK_SERIAL: AtomicU64 = AtomicU64::new(0);
        let (process, serial) = (std::process::id(), NEXT_LOCK_SERIAL.fetch_add(1, Ordering::Relaxed));
        held.push(HeldLock { process, file_id, serial, file: Some(file) });
        Ok(Some(ProcessLock { process, serial }))
    }

    /// Returns the PID of the lock holder. `Some(0)` means a process in another PID namespace, such as a container.
    pub(crate) fn holder_pid(path: &Path) -> Option<u32> {
        let held = held_locks();
        let file_id = location::file_id(path).ok()?;
        if held.iter().any(|lock| lock.file_id == file_id) {
            return Some(std::process::id());
        }
        let file = open_side_file(path, OpenOptions::new().read(true)).ok()?;
        let found = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok()??;
        Some(found.pid.map_or(0, |pid| Pid::as_raw(Some(pid)).unsigned_abs()))
    }
}

impl Drop for ProcessLock {
    fn drop(&mut self) {
        // Only the process that took the lock releases it. In a forked child, the lock still belongs to the parent.
        if self.process == std::process::id() {
            held_locks().retain(|lock| lock.serial != self.serial);
        }
    }
}

/// Locks the list of this process's file locks during `fork()`, so that the child inherits the list in a consistent
/// state.
pub struct FilesForkGuard(#[allow(dead_code)] MutexGuard<'static, Vec<HeldLock>>);

pub fn fork_guard() -> FilesForkGuard {
    FilesForkGuard(locked(&HELD_FILE_LOCKS))
}

/// In a forked child, closes the inherited descriptors of the parent's lock files. The parent keeps its locks.
pub fn close_inherited_locks() {
    drop(held_locks());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Whether another process could take the lock.
    fn can_other_process_acquire(path: &Path) -> bool {
        let mut other = Command::new(std::env::current_exe().unwrap());
        other.args(["--exact", "process_lock::tests::role_other", "--ignored"]).env("LOCK", path);
        let output = other.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(stdout.contains("running 1 test"), "{stdout}");
        output.status.success()
    }

    #[test]
    #[ignore = "the other process of the test below"]
    fn role_other() {
        let path = std::env::var_os("LOCK").unwrap();
        assert!(ProcessLock::try_acquire(Path::new(&path), Path::new("")).unwrap().is_some());
    }

    #[test]
    fn lock_is_exclusive_and_survives_holder_queries() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        assert_eq!(ProcessLock::holder_pid(&path), None);
        let lock = ProcessLock::try_acquire(&path, directory.path()).unwrap().unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        for name in [&path, &link] {
            assert!(ProcessLock::try_acquire(name, directory.path()).unwrap().is_none());
            assert_eq!(ProcessLock::holder_pid(name), Some(std::process::id()));
        }
        assert!(!can_other_process_acquire(&path));
        drop(lock);
        assert_eq!(ProcessLock::holder_pid(&path), None);
        assert!(can_other_process_acquire(&path));
        assert!(ProcessLock::try_acquire(&path, directory.path()).unwrap().is_some());
    }
}
