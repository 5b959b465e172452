//! Ensures that only one copy of this library in a process has a given token file open.
//!
//! POSIX locks are per process. Two copies of SQLite in one process (the module loaded under two names, or with
//! `dlmopen`) do not exclude each other, and when one closes the file, the other loses its locks. Both then write to
//! the WAL at once, or one deletes it while the other uses it, and commits are lost.
//!
//! The first copy to open a file therefore claims it with a marker: an empty memfd whose name identifies the process
//! and the token file. Every copy can list the process's descriptors, no other process can add one, and the kernel
//! closes them on exit.

use super::last_close::move_log;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use strongroom_base::complaint::complain;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_crypto::random;

/// The markers that this copy of the library holds, by name.
static HELD: Mutex<Vec<(String, Arc<Mark>)>> = Mutex::new(Vec::new());

/// Attempt limit for when two copies claim a file at the same time and both back off.
const TRIES: usize = 10;

/// A memfd whose name marks a token file as claimed.
struct Mark {
    file: Option<File>,
    /// Device and inode of the memfd. An application that closes all descriptors may reuse the descriptor number for
    /// another file.
    is: (u64, u64),
}

fn identity(file: &File) -> std::io::Result<(u64, u64)> {
    file.metadata().map(|found| (found.dev(), found.ino()))
}

impl Mark {
    fn make(name: &str) -> std::io::Result<Mark> {
        // Hardened systems require `NOEXEC_SEAL`; older kernels do not support it.
        let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::NOEXEC_SEAL)
            .or_else(|_| memfd_create(name, MemfdFlags::CLOEXEC))?;
        let file = File::from(file);
        Ok(Mark { is: identity(&file)?, file: Some(file) })
    }

    fn is_there(&self) -> bool {
        self.file.as_ref().is_some_and(|file| identity(file).is_ok_and(|now| now == self.is))
    }

    /// Whether another descriptor of this process has the same name.
    fn has_rival(&self, name: &str) -> std::io::Result<bool> {
        let mine = self.file.as_ref().map_or(-1, File::as_raw_fd).to_string();
        let target = format!("/memfd:{name} (deleted)");
        for entry in fs::read_dir("/proc/self/fd")? {
            let entry = entry?;
            let same = || fs::read_link(entry.path()).is_ok_and(|link| link == Path::new(&target));
            if entry.file_name() != mine.as_str() && same() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        let ours = self.is_there();
        if let Some(file) = self.file.take().filter(|_| !ours) {
            let _ = file.into_raw_fd();
        }
    }
}

/// A reference to this library copy's claim on a file. The claim is released with its last reference.
#[derive(Default)]
pub struct OneCopy(Mutex<Option<Share>>);

struct Share {
    name: String,
    mark: Arc<Mark>,
    path: PathBuf,
}

impl OneCopy {
    /// Claims the file currently at `path` for the current process (a forked child must claim it again). Returns
    /// `TokenNotRecognized` if another copy of the library in this process has claimed it.
    pub fn take(&self, path: &Path) -> Result<()> {
        // If the file is missing, opening it will give a better error.
        let Ok(file) = fs::metadata(path) else { return Ok(()) };
        let name = name(file.dev(), file.ino());
        let mut share = locked(&self.0);
        if share.as_ref().is_some_and(|share| share.name == name && share.mark.is_there()) {
            return Ok(());
        }
        give_back(share.take(), |_| {});
        let mut held = locked(&HELD);
        let known = held.iter().find(|(known, mark)| *known == name && mark.is_there());
        let mark = match known.map(|(_, mark)| Arc::clone(mark)) {
            Some(mark) => mark,
            None => match alone(&name) {
                Ok(Some(mark)) => {
                    let mark = Arc::new(mark);
                    held.push((name.clone(), Arc::clone(&mark)));
                    mark
                }
                Ok(None) => return Err(refused(path)),
                Err(error) => {
                    log::warn!("{}: not claimed: {error}", path.display());
                    return Ok(());
                }
            },
        };
        *share = Some(Share { name, mark, path: path.to_owned() });
        Ok(())
    }
}

/// Creates a marker with this name. Returns `None` if another copy of the library has one.
fn alone(name: &str) -> std::io::Result<Option<Mark>> {
    for _ in 0..TRIES {
        let mark = Mark::make(name)?;
        if !mark.has_rival(name)? {
            return Ok(Some(mark));
        }
        drop(mark);
        let mut pause = [0];
        let _ = random::fill(&mut pause);
        std::thread::sleep(Duration::from_micros(u64::from(pause[0]) * 16));
    }
    Ok(None)
}

impl Drop for OneCopy {
    fn drop(&mut self) {
        // All connections are closed by now.
        give_back(self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take(), move_log);
    }
}

/// Releases a reference. The last one removes the marker, before any other thread can look for it. `on_last_close` is
/// this process's final action on the file.
fn give_back(share: Option<Share>, end: impl FnOnce(&Path)) {
    let Some(Share { name, mark, path }) = share else { return };
    let mut held = locked(&HELD);
    // One reference is the one being released; the other belongs to `HELD`.
    if Arc::strong_count(&mark) <= 2 {
        // In a forked child this reference is the parent's, and the parent still uses the file. If the application
        // closed this marker, other references may have the file open under a new one.
        let is_newer = |known: &Arc<Mark>| !Arc::ptr_eq(known, &mark) && known.is_there();
        let is_last = !held.iter().any(|(other, known)| *other == name && is_newer(known));
        if is_last && name.starts_with(&this_process()) {
            end(&path);
        }
        held.retain(|(_, known)| !Arc::ptr_eq(known, &mark));
    }
    drop(mark);
}

/// Held during a fork, so that the child finds the list complete and unlocked.
pub struct ForkGuard(#[allow(dead_code)] MutexGuard<'static, Vec<(String, Arc<Mark>)>>);

pub fn fork_guard() -> ForkGuard {
    ForkGuard(locked(&HELD))
}

fn refused(path: &Path) -> Error {
    let text = format!(
        "{}: open in another copy of Strongroom in this process; two copies would corrupt it, so load only one",
        path.display()
    );
    // This is a configuration mistake and logging may be off, so also print it to standard error. Print it only once,
    // because clients keep retrying.
    static SAID: AtomicBool = AtomicBool::new(false);
    if !SAID.swap(true, Ordering::Relaxed) {
        complain(&text);
    }
    Error::TokenNotRecognized.because(text)
}

/// Returns the marker name, which is the same for all library copies in this process. It includes the PID and process
/// start time, because a forked child inherits its parent's markers and PIDs are reused.
fn name(device: u64, inode: u64) -> String {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The command name, in parentheses, may contain spaces; the start time is the 20th field after it.
    let start =
        stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(19)).unwrap_or_default();
    format!("{}{start} {device:x}:{inode:x}", this_process())
}

fn this_process() -> String {
    format!("strongroom {} ", std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_of_one_copy_go_together_and_the_name_is_free_after() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (first, second) = (OneCopy::default(), OneCopy::default());
        first.take(file.path()).unwrap();
        second.take(file.path()).unwrap();
        second.take(file.path()).unwrap();
        let identity = file.as_file().metadata().unwrap();
        let name = name(identity.dev(), identity.ino());
        let other_copy = || alone(&name).unwrap();
        drop(first);
        assert!(other_copy().is_none());
        drop(second);
        let theirs = other_copy().unwrap();
        assert_eq!(OneCopy::default().take(file.path()), Err(Error::TokenNotRecognized));
        drop(theirs);
        OneCopy::default().take(file.path()).unwrap();
    }

    /// Any local user can bind an abstract socket name, so a socket with the marker's name must not count as a claim.
    #[test]
    fn a_mark_of_another_name_or_kind_is_nobodys_claim() {
        use std::os::linux::net::SocketAddrExt;
        use std::os::unix::net::{SocketAddr, UnixDatagram};
        let name = name(1, 2);
        let _socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        let _parents = Mark::make(&name.replacen("strongroom ", "strongroom 1", 1)).unwrap();
        assert!(alone(&name).unwrap().is_some());
    }

    #[test]
    fn copies_that_start_together_do_not_both_go_without() {
        for round in 0..20 {
            let name = name(3, round);
            let start = std::sync::Barrier::new(2);
            let both = std::thread::scope(|scope| {
                let one = || {
                    start.wait();
                    alone(&name).unwrap()
                };
                [scope.spawn(one), scope.spawn(one)].map(|thread| thread.join().unwrap())
            });
            assert_eq!(both.iter().flatten().count(), 1, "round {round}");
        }
    }
}
