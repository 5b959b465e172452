//! A lock on a file that belongs to this process, and to none of its children. It ends with the process, even if other
//! processes still have its descriptors.
//!
//! A lock by flock belongs to an open file, which a forked child has, too: a worker that outlives its parent would hold
//! the parent's lock for ever. POSIX record locks belong to the process. But they are gone when the process closes the
//! file anywhere, and they do not keep two threads apart. So all locks that this process holds are in one list, and a
//! file that is in the list is not opened again.

use super::connection::io;
use super::new_file::make_file;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, Pid, fcntl_getlk};
use std::fs::{File, OpenOptions};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use strongroom_base::error::Result;
use strongroom_base::lock::locked;

static HELD: Mutex<Vec<Held>> = Mutex::new(Vec::new());

struct Held {
    /// A forked child inherits the list, and none of the locks.
    process: u32,
    is: (u64, u64),
    /// Tells apart the locks that this process takes on one file, one after the other.
    serial: u64,
    file: Option<File>,
}

impl Held {
    /// A program that closes every descriptor has released the lock, and may have reused the number for its own file.
    fn is_open(&self) -> bool {
        let now = self.file.as_ref().and_then(|file| file.metadata().ok());
        now.is_some_and(|now| (now.dev(), now.ino()) == self.is)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let is_open = self.is_open();
        if let Some(file) = self.file.take().filter(|_| !is_open) {
            let _ = file.into_raw_fd();
        }
    }
}

/// Released when dropped.
#[derive(Debug)]
pub struct ProcessLock {
    process: u32,
    serial: u64,
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

fn held() -> MutexGuard<'static, Vec<Held>> {
    let mut held = locked(&HELD);
    held.retain(|one| one.process == std::process::id() && one.is_open());
    held
}

impl ProcessLock {
    /// Takes the lock of a token, and makes its file if there is none. `None` while somebody has the lock, in this process
    /// or in another.
    pub fn take(path: &Path, token: &Path) -> Result<Option<ProcessLock>> {
        let mut held = held();
        if identity(path).is_some_and(|is| held.iter().any(|one| one.is == is)) {
            return Ok(None);
        }
        // Fails if there is one, which is opened then.
        let _ = make_file(path, 0o600, Some(token));
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(|e| io(path, &e))?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::AGAIN | Errno::ACCESS) => return Ok(None),
            Err(e) => return Err(io(path, &e.into())),
        }
        let is = file.metadata().map(|file| (file.dev(), file.ino())).map_err(|e| io(path, &e))?;
        static TAKEN: AtomicU64 = AtomicU64::new(0);
        let (process, serial) = (std::process::id(), TAKEN.fetch_add(1, Ordering::Relaxed));
        held.push(Held { process, is, serial, file: Some(file) });
        Ok(Some(ProcessLock { process, serial }))
    }

    /// The process that has the lock; `Some(0)` for one whose number means nothing here, as in another container.
    pub fn holder(path: &Path) -> Option<u32> {
        let held = held();
        let is = identity(path)?;
        if held.iter().any(|one| one.is == is) {
            return Some(std::process::id());
        }
        let file = File::open(path).ok()?;
        let found = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok()??;
        Some(found.pid.map_or(0, |pid| Pid::as_raw(Some(pid)).unsigned_abs()))
    }
}

impl Drop for ProcessLock {
    fn drop(&mut self) {
        // In a forked child the lock is still the parent's.
        if self.process == std::process::id() {
            held().retain(|one| one.serial != self.serial);
        }
    }
}

/// Held during a fork, so that the child finds the list complete and unlocked.
pub struct ForkGuard(#[allow(dead_code)] MutexGuard<'static, Vec<Held>>);

pub fn fork_guard() -> ForkGuard {
    ForkGuard(locked(&HELD))
}

/// In a forked child: closes its copies of the parent's files. The parent's locks stay.
pub fn forget_parents() {
    drop(held());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Whether another process could take the lock.
    fn is_free_to_others(path: &Path) -> bool {
        let mut other = Command::new(std::env::current_exe().unwrap());
        other.args(["--exact", "store::process_lock::tests::role_other", "--ignored"]).env("LOCK", path);
        let output = other.output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(said.contains("running 1 test"), "{said}");
        output.status.success()
    }

    #[test]
    #[ignore = "the other process of the test below"]
    fn role_other() {
        let path = std::env::var_os("LOCK").unwrap();
        assert!(ProcessLock::take(Path::new(&path), Path::new("")).unwrap().is_some());
    }

    #[test]
    fn one_at_a_time_and_looking_does_not_give_it_free() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        assert_eq!(ProcessLock::holder(&path), None);
        let lock = ProcessLock::take(&path, folder.path()).unwrap().unwrap();
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        for name in [&path, &link] {
            assert!(ProcessLock::take(name, folder.path()).unwrap().is_none());
            assert_eq!(ProcessLock::holder(name), Some(std::process::id()));
        }
        assert!(!is_free_to_others(&path));
        drop(lock);
        assert_eq!(ProcessLock::holder(&path), None);
        assert!(is_free_to_others(&path));
        assert!(ProcessLock::take(&path, folder.path()).unwrap().is_some());
    }
}
