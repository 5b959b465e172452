//! Ensures that all processes with a token file open use the same WAL and WAL index.
//!
//! SQLite finds both by appending `-wal` and `-shm` to the database path. Two processes can end up with different files
//! if one was deleted while in use, or if the database has a second name. Neither would then see the other's writes.
//!
//! So before opening them, a process checks which *pair* of WAL and index the others use ([`marker_locks`]). If the paths no
//! longer refer to that pair, it opens the pair through /proc from a process that still has it open. If that is
//! impossible, opening the token fails.

use super::marker_locks::{self, MarkerLock};
use super::{descriptors, wal_hooks};
use crate::busy::other_processes_using;
use crate::location::{FileId, file_id};
use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;

/// The file ids of a WAL and its index.
type WalFileIds = [FileId; 2];
type WalPaths = [PathBuf; 2];
/// The result of looking up which WAL and WAL index to use: their file ids, and `/proc` paths to them if they can no
/// longer be reached by their normal paths.
type WalFilesLookup = (Option<WalFileIds>, Option<WalPaths>);

/// The suffixes that SQLite appends to the database path to name the WAL and the WAL index.
const WAL_FILE_SUFFIXES: [&str; 2] = ["-wal", "-shm"];

/// How long to wait for a non-dumpable process, such as the service, to close a deleted WAL and WAL index.
/// `POLL_INTERVAL` is the time between checks.
const WAL_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A connection to a token's file.
struct OpenConnection {
    /// The address of SQLite's `sqlite3_file` structure, which identifies the connection.
    connection: usize,
    /// The value of [`descriptors::generation`] when the connection was opened. If it has changed since, the
    /// connection's file descriptors are invalid.
    generation: u32,
    file: FileId,
    descriptor: RawFd,
    token: PathBuf,
    /// The normal paths of the WAL and WAL index.
    paths: WalPaths,
    /// The file ids of the WAL and WAL index in use. `None` until this connection has opened both, unless they are
    /// already known from another connection.
    pair: Option<WalFileIds>,
    /// Alternative `/proc` paths to the WAL and WAL index, for when `paths` no longer refer to the files in use.
    redirect: Option<WalPaths>,
    /// The lock that the connection has taken, if the file system lets this process see it.
    marker: Option<MarkerLock>,
}

static CONNECTIONS: Mutex<Vec<OpenConnection>> = Mutex::new(Vec::new());

/// Locks and returns this process's list of SQLite connections, after removing those whose file descriptors have been
/// invalidated.
fn connections() -> MutexGuard<'static, Vec<OpenConnection>> {
    let mut connections = locked(&CONNECTIONS);
    let generation = descriptors::generation();
    connections.retain(|entry| entry.generation == generation);
    connections
}

/// Why a token file cannot be opened. Holds the PID of the process that has it open, or 0 if that is in another
/// container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalConflict {
    /// The WAL or WAL index was deleted while the process with this PID was using it, and cannot be reached through
    /// `/proc`.
    WalUnlinked(i32),
    /// The process with this PID has the token file open under a different path, or from another host.
    OtherName(i32),
}

impl WalConflict {
    fn of(mark: MarkerLock, other: (MarkerLock, i32)) -> WalConflict {
        if other.0.has_same_location(mark) {
            WalConflict::WalUnlinked(other.1)
        } else {
            WalConflict::OtherName(other.1)
        }
    }
}

/// Determines which WAL and WAL index a connection must use, before it opens them. The connection already holds
/// SQLite's shared lock on the database, so an exiting process cannot delete these files.
pub(crate) fn select_wal_files(connection: usize, file: RawFd, log: &Path) -> Result<(), WalConflict> {
    let Some(name) = log.as_os_str().as_bytes().strip_suffix(WAL_FILE_SUFFIXES[0].as_bytes()) else {
        return Ok(());
    };
    let Some(id) = wal_hooks::device_and_inode(file) else { return Ok(()) };
    let token = Path::new(OsStr::from_bytes(name)).to_owned();
    let paths = wal_paths_of(&token);
    let mut connections = connections();
    connections.retain(|entry| entry.connection != connection);
    // `F_GETLK` does not report this process's own locks, so first check this process's list of open connections.
    let (pair, redirect) = match connections.iter().find(|entry| entry.file == id && entry.pair.is_some()) {
        Some(entry) => find_wal_files_of_this_process(entry, &paths)?,
        None => wait_for_wal_files_of_other_processes(file, &token, &paths)?,
    };
    let generation = descriptors::generation();
    connections.push(OpenConnection {
        connection,
        generation,
        file: id,
        descriptor: file,
        token,
        paths,
        pair,
        redirect,
        marker: None,
    });
    Ok(())
}

fn find_wal_files_of_this_process(
    entry: &OpenConnection,
    paths: &WalPaths,
) -> Result<WalFilesLookup, WalConflict> {
    if read_wal_file_ids(paths) == entry.pair {
        return Ok((entry.pair, None));
    }
    if entry.paths != *paths {
        return Err(WalConflict::OtherName(std::process::id() as i32));
    }
    find_wal_files_open_in_process("self", |pair| Some(pair) == entry.pair).ok_or(WalConflict::WalUnlinked(0))
}

/// Finds the WAL and WAL index that other processes use. If those files were deleted and cannot be reached through
/// `/proc` because their user is non-dumpable, waits briefly for that process to close them.
fn wait_for_wal_files_of_other_processes(
    file: RawFd,
    token: &Path,
    paths: &WalPaths,
) -> Result<WalFilesLookup, WalConflict> {
    let deadline = Instant::now() + WAL_RELEASE_TIMEOUT;
    let is_non_dumpable = |process: i32| {
        fs::read_link(format!("/proc/{process}/cwd"))
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    loop {
        match find_wal_files_of_other_processes(file, token, paths) {
            Err(WalConflict::WalUnlinked(process))
                if is_non_dumpable(process) && Instant::now() < deadline => {}
            found => return found,
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the WAL and WAL index that other processes use. If no other process has the token open, returns neither, and
/// the caller uses the files at the normal paths.
fn find_wal_files_of_other_processes(
    file: RawFd,
    token: &Path,
    paths: &WalPaths,
) -> Result<WalFilesLookup, WalConflict> {
    let Some(other) = marker_locks::find_lock_of_other_process(file, None) else { return Ok((None, None)) };
    let is_in_use_by_others =
        |pair: WalFileIds| marker_lock_for(pair, paths).refers_to_same_wal_files(other.0);
    if let Some(pair) = read_wal_file_ids(paths).filter(|pair| is_in_use_by_others(*pair)) {
        return Ok((Some(pair), None));
    }
    match WalConflict::of(marker_lock_for(WalFileIds::default(), paths), other) {
        WalConflict::WalUnlinked(process) if process > 0 => {
            // Look for the deleted WAL among the descriptors of every process that has the token open. The first
            // process found may be non-dumpable, like the service, which hides its descriptors.
            let open =
                |process: u32| find_wal_files_open_in_process(&process.to_string(), is_in_use_by_others);
            let found = open(process.unsigned_abs())
                .or_else(|| other_processes_using(token).into_iter().find_map(open));
            found.ok_or(WalConflict::WalUnlinked(process))
        }
        refusal => Err(refusal),
    }
}

/// Returns whether other processes have the token file open with the WAL of the name `token`, even if that was deleted
/// since. Fails if they have it open with the WAL of another name.
pub(crate) fn is_wal_used_by_others(file: RawFd, token: &Path) -> Result<bool, WalConflict> {
    match find_wal_files_of_other_processes(file, token, &wal_paths_of(token)) {
        Ok((pair, _)) => Ok(pair.is_some()),
        Err(WalConflict::WalUnlinked(_)) => Ok(true),
        Err(conflict) => Err(conflict),
    }
}

/// Like [`is_wal_used_by_others`], but a deleted WAL does not count.
pub(super) fn do_others_use_wal_at(file: RawFd, token: &Path) -> bool {
    matches!(find_wal_files_of_other_processes(file, token, &wal_paths_of(token)), Ok((Some(_), None)))
}

/// Returns whether a connection of this process has opened a WAL of this token file, and so holds locks on it.
pub(crate) fn is_open_in_this_process(file: FileId) -> bool {
    connections().iter().any(|entry| entry.file == file)
}

/// Returns whether this connection has opened a WAL and its index.
pub(super) fn has_wal_index(connection: usize) -> bool {
    connections().iter().any(|entry| entry.connection == connection && entry.pair.is_some())
}

/// Takes a byte-range lock that tells other processes which WAL and WAL index this connection uses. Fails if another
/// process has opened different ones. Called after the WAL index is opened and before it is read.
pub(crate) fn advertise_wal_files(connection: usize, file: RawFd) -> Result<(), WalConflict> {
    let mut connections = connections();
    let Some(entry) = connections.iter_mut().find(|entry| entry.connection == connection) else {
        return Ok(());
    };
    let pair = entry.pair.or_else(|| read_wal_file_ids(&entry.paths)).ok_or(WalConflict::WalUnlinked(0))?;
    let mark = marker_lock_for(pair, &entry.paths);
    if let Err(error) = marker_locks::acquire_marker_lock(file, mark) {
        log::warn!(
            "{}: cannot take the lock that tells other processes which WAL is in use: {error}",
            entry.paths[0].display()
        );
    }
    match marker_locks::find_lock_of_other_process(file, Some(mark)) {
        Some(other) => Err(WalConflict::of(mark, other)),
        None => {
            entry.pair = Some(pair);
            entry.marker = (!marker_locks::is_released(file, mark)).then_some(mark);
            Ok(())
        }
    }
}

/// Unregisters a connection that has closed its WAL and index.
pub(crate) fn unregister_connection(connection: usize) {
    connections().retain(|entry| entry.connection != connection);
}

/// Returns the `/proc` path to open in place of a WAL or WAL index that was deleted while in use. Returns `None` if
/// `name` can be opened as it is.
pub(crate) fn find_redirected_path(name: &Path) -> Option<PathBuf> {
    let connections = connections();
    let location = |entry: &OpenConnection| {
        let at = entry.paths.iter().position(|known| known == name)?;
        entry.redirect.as_ref().map(|redirected| redirected[at].clone())
    };
    // Use the most recently registered connection with this path, because that is the one now opening its files. Any
    // other connection with this path needs the same files anyway.
    connections.iter().rev().find(|entry| entry.paths.iter().any(|known| known == name)).and_then(location)
}

/// If this process's WAL for `file` has been unlinked or replaced, returns its normal path and a path through which it
/// can be read. Usually costs one `stat`. Returns `None` if the token file itself has moved, since its WAL is then
/// still next to it.
pub(crate) fn find_unlinked_wal(file: FileId) -> Option<(PathBuf, PathBuf)> {
    let mut connections = connections();
    let entry = connections.iter_mut().find(|entry| entry.file == file && entry.pair.is_some())?;
    let pair = entry.pair?;
    match file_id(&entry.paths[0]) {
        Ok(log) if log == pair[0] => return None,
        // Treat other errors as "not deleted": a process that has changed its uid may lack permission to look at the
        // WAL.
        Err(error) if error.kind() != ErrorKind::NotFound => return None,
        _ if file_id(&entry.token).ok() != Some(file) => return None,
        _ => {}
    }
    // Check whether the application has closed one of SQLite's descriptors. If so, this process lost its file locks,
    // another process deleted the WAL legitimately, and there is nothing to recover.
    descriptors::revoke_all_if_any_closed();
    // It also loses them if the application opens and closes the file itself, as when it copies it.
    if entry.marker.is_some_and(|mark| marker_locks::is_released(entry.descriptor, mark)) {
        descriptors::revoke_all();
    }
    if entry.generation != descriptors::generation() {
        return None;
    }
    // Reuse the cached `/proc` path to the deleted WAL if it is still valid, because finding it means scanning all of
    // the process's descriptors.
    let refers_to_wal = |redirected: &WalPaths| file_id(&redirected[0]).is_ok_and(|log| log == pair[0]);
    if !entry.redirect.as_ref().is_some_and(refers_to_wal) {
        entry.redirect = find_wal_files_open_in_process("self", |found| found == pair)?.1;
    }
    Some((entry.paths[0].clone(), entry.redirect.as_ref()?[0].clone()))
}

/// Returns whether this process is the only user of some token file whose WAL or WAL index was deleted. Only token
/// files that match `wanted` are considered.
pub(crate) fn is_only_user_of_unlinked_wal(wanted: impl Fn(FileId) -> bool) -> bool {
    let has_lost = |name: &PathBuf, file: FileId| {
        file_id(name).map_or_else(|error| error.kind() == ErrorKind::NotFound, |now| now != file)
    };
    connections().iter().filter(|entry| wanted(entry.file)).any(|entry| {
        entry.pair.is_some_and(|pair| entry.paths.iter().zip(pair).any(|(name, file)| has_lost(name, file)))
            && file_id(&entry.token).ok() == Some(entry.file)
            && descriptors::are_token_descriptors_valid(entry.descriptor)
            && !marker_locks::is_used_by_others(entry.descriptor)
    })
}

/// Returns the token file's path, if `name` is that of a WAL or a WAL index.
pub(super) fn token_of_side_file(name: &Path) -> Option<&Path> {
    let strip = |suffix: &&str| name.as_os_str().as_bytes().strip_suffix(suffix.as_bytes());
    WAL_FILE_SUFFIXES.iter().find_map(strip).map(|token| Path::new(OsStr::from_bytes(token)))
}

fn wal_paths_of(file: &Path) -> WalPaths {
    WAL_FILE_SUFFIXES.map(|suffix| {
        let mut name = file.as_os_str().to_owned();
        name.push(suffix);
        name.into()
    })
}

fn read_wal_file_ids(paths: &WalPaths) -> Option<WalFileIds> {
    Some([file_id(&paths[0]).ok()?, file_id(&paths[1]).ok()?])
}

/// Computes the byte-range lock that tells other processes which WAL and WAL index this process uses. The lock also
/// encodes the token file's name and its directory's inode.
fn marker_lock_for(pair: WalFileIds, paths: &WalPaths) -> MarkerLock {
    let directory = paths[0].parent().and_then(|directory| file_id(directory).ok()).unwrap_or_default();
    let name = paths[0].file_name().unwrap_or_default();
    let location = [&directory.0.to_le_bytes()[..], &directory.1.to_le_bytes(), name.as_bytes()].concat();
    MarkerLock::new(&[pair[0].0, pair[0].1, pair[1].0, pair[1].1], &location)
}

/// Searches a process's open descriptors for a WAL and WAL index that match `wanted`. Returns their file ids, and
/// `/proc` paths that work even after the files were unlinked.
fn find_wal_files_open_in_process(
    process: &str,
    wanted: impl Fn(WalFileIds) -> bool,
) -> Option<WalFilesLookup> {
    let mut open = WAL_FILE_SUFFIXES.map(|_| Vec::new());
    for entry in fs::read_dir(format!("/proc/{process}/fd")).ok()?.flatten() {
        let path = entry.path();
        let Ok(link) = fs::read_link(&path) else { continue };
        let link = link.as_os_str().as_bytes();
        let name = link.strip_suffix(b" (deleted)").unwrap_or(link);
        let kind = WAL_FILE_SUFFIXES.iter().position(|suffix| name.ends_with(suffix.as_bytes()));
        if let (Some(kind), Ok(id)) = (kind, file_id(&path)) {
            open[kind].push((id, path));
        }
    }
    let [logs, indexes] = &open;
    let pairs = logs.iter().flat_map(|log| indexes.iter().map(move |index| (log, index)));
    let found = pairs.into_iter().find(|(log, index)| wanted([log.0, index.0]));
    found.map(|(log, index)| (Some([log.0, index.0]), Some([log.1.clone(), index.1.clone()])))
}
