//! Ensures that only one copy of this library in a process has a given token file open, and ends that claim with a
//! final checkpoint.
//!
//! POSIX locks are per process. Two copies of SQLite in one process (the module loaded under two names, or with
//! `dlmopen`) do not exclude each other, and when one closes the file, the other loses its locks. Both then write to
//! the WAL at once, or one deletes it while the other uses it, and commits are lost.
//!
//! The first copy to open a file therefore claims it with a marker: an empty memfd whose name identifies the process
//! and the token file. Every copy can list the process's descriptors, no other process can add one, and the kernel
//! closes them on exit.
//!
//! Final checkpoint: the last process to close a token checkpoints the WAL, so that the token file is complete by
//! itself.
//!
//! SQLite does this when the last connection closes. But two processes that exit together may each leave it to the
//! other, and before a fork all connections are closed without a checkpoint. Each process therefore checks again after
//! closing the file.

use super::connection::open_for_writing;
use super::location::report_setup_error;
use super::reader::{WAL_SUFFIX, sidecar_path, write_access_error};
use super::{leftover_wal, side_files, vfs};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use strongroom_base::descriptors::avoid_standard_streams;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_base::real_path::real_path;
use strongroom_crypto::random;

/// The marker memfds, by name, with which this loaded copy of the library has claimed token files against other copies
/// in the same process.
static HELD_CLAIM_MARKERS: Mutex<Vec<(String, Arc<Marker>)>> = Mutex::new(Vec::new());

/// The maximum number of attempts to claim a token file for this loaded copy of the library. If two copies in one
/// process try at the same time, both back off and retry.
const MAX_CLAIM_ATTEMPTS: usize = 10;

/// An empty memfd whose name tells other copies of this library in the same process that a token file is already in
/// use.
struct Marker {
    file: Option<File>,
    /// Device and inode of the memfd. An application that closes all descriptors may reuse the descriptor number for
    /// another file.
    file_id: (u64, u64),
}

fn device_and_inode(file: &File) -> std::io::Result<(u64, u64)> {
    file.metadata().map(|found| (found.dev(), found.ino()))
}

impl Marker {
    fn create(name: &str) -> std::io::Result<Marker> {
        // Hardened systems require `NOEXEC_SEAL`; older kernels do not support it.
        let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::NOEXEC_SEAL)
            .or_else(|_| memfd_create(name, MemfdFlags::CLOEXEC))?;
        let file = File::from(avoid_standard_streams(file)?);
        Ok(Marker { file_id: device_and_inode(&file)?, file: Some(file) })
    }

    fn is_open(&self) -> bool {
        self.file.as_ref().is_some_and(|file| device_and_inode(file).is_ok_and(|now| now == self.file_id))
    }

    /// Returns whether this process has another memfd with the same name.
    fn has_duplicate(&self, name: &str) -> std::io::Result<bool> {
        let own_descriptor = self.file.as_ref().map_or(-1, File::as_raw_fd).to_string();
        let target = format!("/memfd:{name} (deleted)");
        for entry in fs::read_dir("/proc/self/fd")? {
            let entry = entry?;
            let same = || fs::read_link(entry.path()).is_ok_and(|link| link == Path::new(&target));
            if entry.file_name() != own_descriptor.as_str() && same() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        let ours = self.is_open();
        if let Some(file) = self.file.take().filter(|_| !ours) {
            let _ = file.into_raw_fd();
        }
    }
}

/// A shared reference to this library's claim on a token file. The claim stops a second loaded copy of the library from
/// opening that file, and is released with its last reference.
#[derive(Default)]
pub(crate) struct LibraryClaim {
    held: Mutex<Option<ClaimRef>>,
    is_drop_in: bool,
}

struct ClaimRef {
    name: String,
    marker: Arc<Marker>,
    path: PathBuf,
}

impl LibraryClaim {
    pub(crate) fn new(is_drop_in: bool) -> LibraryClaim {
        LibraryClaim { held: Mutex::default(), is_drop_in }
    }

    /// Claims the token file at `path` for this loaded copy of the library. Returns `TokenNotRecognized` if another
    /// copy in the same process has already claimed it. A forked child must call this again.
    pub(crate) fn acquire(&self, path: &Path) -> Result<()> {
        // Succeed if the token file is missing: the caller's attempt to open it will give a clearer error.
        let Ok(file) = fs::metadata(path) else { return Ok(()) };
        let name = marker_name(file.dev(), file.ino());
        let mut claim = locked(&self.held);
        if claim.as_ref().is_some_and(|claim| claim.name == name && claim.marker.is_open()) {
            return Ok(());
        }
        release_claim(claim.take(), |_| {});
        let mut held = locked(&HELD_CLAIM_MARKERS);
        let known = held.iter().find(|(known, marker)| *known == name && marker.is_open());
        let marker = match known.map(|(_, marker)| Arc::clone(marker)) {
            Some(marker) => marker,
            None => match try_claim(&name) {
                Ok(Some(marker)) => {
                    let marker = Arc::new(marker);
                    held.push((name.clone(), Arc::clone(&marker)));
                    marker
                }
                Ok(None) => return Err(build_already_claimed_error(path)),
                Err(error) => {
                    log::warn!(
                        "{}: cannot check whether another copy of the Strongroom library in this process has this \
                         token file open: {error}",
                        path.display()
                    );
                    return Ok(());
                }
            },
        };
        *claim = Some(ClaimRef { name, marker, path: path.to_owned() });
        Ok(())
    }
}

/// Claims a token file by creating a marker memfd with this name. Returns `None` if another copy of the library in this
/// process already has a memfd of that name.
fn try_claim(name: &str) -> std::io::Result<Option<Marker>> {
    for _ in 0..MAX_CLAIM_ATTEMPTS {
        let marker = Marker::create(name)?;
        if !marker.has_duplicate(name)? {
            return Ok(Some(marker));
        }
        drop(marker);
        let mut pause = [0];
        let _ = random::fill(&mut pause);
        std::thread::sleep(Duration::from_micros(u64::from(pause[0]) * 16));
    }
    Ok(None)
}

impl Drop for LibraryClaim {
    fn drop(&mut self) {
        // This library's SQLite connections through this claim are already closed, so the final WAL checkpoint can run.
        let claim = self.held.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        release_claim(claim, |path| checkpoint_if_unused(path, self.is_drop_in));
    }
}

/// Releases one reference to a claim on a token file. The last release calls `on_last_close` and then closes the marker
/// memfd. Both happen under the `HELD_CLAIM_MARKERS` lock, so no other thread can reuse the marker in between.
fn release_claim(claim: Option<ClaimRef>, on_last_close: impl FnOnce(&Path)) {
    let Some(ClaimRef { name, marker, path }) = claim else { return };
    let mut held = locked(&HELD_CLAIM_MARKERS);
    // A count of 2 means that this is the last claim: one reference is being released, and the other belongs to
    // `HELD_CLAIM_MARKERS`.
    if Arc::strong_count(&marker) <= 2 {
        // Skip `on_last_close` in two cases where the file is still in use. In a forked child, the claim was inherited
        // from the parent, which still has the file open. And if the application closed this marker's descriptor, this
        // process may have claimed the file again with a new marker.
        let is_newer = |known: &Arc<Marker>| !Arc::ptr_eq(known, &marker) && known.is_open();
        let is_last = !held.iter().any(|(other, known)| *other == name && is_newer(known));
        if is_last && name.starts_with(&marker_name_prefix()) {
            on_last_close(&path);
        }
        held.retain(|(_, known)| !Arc::ptr_eq(known, &marker));
    }
    drop(marker);
}

/// Locks the list of claimed token files during `fork()`, so that the child inherits the list in a consistent state.
pub struct ClaimsForkGuard(#[allow(dead_code)] MutexGuard<'static, Vec<(String, Arc<Marker>)>>);

pub fn fork_guard() -> ClaimsForkGuard {
    ClaimsForkGuard(locked(&HELD_CLAIM_MARKERS))
}

fn build_already_claimed_error(path: &Path) -> Error {
    let text = format!(
        "{}: open in another copy of Strongroom in this process; two copies would corrupt it, so load only one",
        path.display()
    );
    report_setup_error(Error::TokenNotRecognized, text)
}

/// Returns the name of the memfd that marks a token file as claimed. It includes the file's device and inode, and the
/// PID and process start time, because a forked child inherits its parent's memfds and PIDs are reused.
fn marker_name(device: u64, inode: u64) -> String {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Extract the process start time from `/proc/self/stat`. It is the 20th field after the parenthesised command name,
    // which may itself contain spaces.
    let start =
        stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(19)).unwrap_or_default();
    format!("{}{start} {device:x}:{inode:x}", marker_name_prefix())
}

fn marker_name_prefix() -> String {
    format!("strongroom {} ", std::process::id())
}

/// The maximum number of checkpoint attempts. Retries are needed when processes exit at the same time, and each sees
/// the other as still using the file.
const MAX_CHECKPOINT_ATTEMPTS: usize = 10;

/// Does what SQLite does when its last connection closes, for a token file that this process has just closed. Does nothing
/// if another process is using the file, or if the WAL may be foreign.
fn checkpoint_if_unused(path: &Path, is_drop_in: bool) {
    let Ok(path) = &real_path(path) else { return };
    if write_access_error(path).is_some() {
        return;
    }
    let keeps_side_files = side_files::are_kept(path, is_drop_in);
    for _ in 0..MAX_CHECKPOINT_ATTEMPTS {
        let Ok(wal) = sidecar_path(path, WAL_SUFFIX).metadata() else { return };
        if wal.len() == 0 && keeps_side_files || is_in_use(path) {
            return;
        }
        if wal.len() > 0 && !leftover_wal::is_known_to_continue(path) {
            return;
        }
        let Ok(connection) = open_for_writing(path, keeps_side_files).inspect_err(Error::log) else { return };
        // Run a query, because SQLite checkpoints on close only if the connection has read the database.
        let read = connection.query_row("PRAGMA schema_version", [], |row| row.get::<_, i64>(0));
        if read.is_err() || connection.is_readonly("main").unwrap_or(true) {
            return;
        }
    }
}

fn is_in_use(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| vfs::is_used_by_others(file.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_is_shared_within_a_copy_and_released_with_last_reference() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (first, second) = (LibraryClaim::default(), LibraryClaim::default());
        first.acquire(file.path()).unwrap();
        second.acquire(file.path()).unwrap();
        second.acquire(file.path()).unwrap();
        let identity = file.as_file().metadata().unwrap();
        let name = marker_name(identity.dev(), identity.ino());
        let other_copy = || try_claim(&name).unwrap();
        drop(first);
        assert!(other_copy().is_none());
        drop(second);
        let other_marker = other_copy().unwrap();
        assert_eq!(LibraryClaim::default().acquire(file.path()), Err(Error::TokenNotRecognized));
        drop(other_marker);
        LibraryClaim::default().acquire(file.path()).unwrap();
    }

    /// Any local user can bind an abstract socket name, so a socket with the marker's name must not count as a claim.
    #[test]
    fn sockets_and_markers_of_other_processes_are_not_claims() {
        use std::os::linux::net::SocketAddrExt;
        use std::os::unix::net::{SocketAddr, UnixDatagram};
        let name = marker_name(1, 2);
        let _socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        let _parents = Marker::create(&name.replacen("strongroom ", "strongroom 1", 1)).unwrap();
        assert!(try_claim(&name).unwrap().is_some());
    }

    #[test]
    fn exactly_one_of_two_concurrent_claims_succeeds() {
        for round in 0..20 {
            let name = marker_name(3, round);
            let start = std::sync::Barrier::new(2);
            let both = std::thread::scope(|scope| {
                let one = || {
                    start.wait();
                    try_claim(&name).unwrap()
                };
                [scope.spawn(one), scope.spawn(one)].map(|thread| thread.join().unwrap())
            });
            assert_eq!(both.iter().flatten().count(), 1, "round {round}");
        }
    }
}
