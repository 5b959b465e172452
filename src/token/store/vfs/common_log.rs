//! Ensures that all processes with a token file open use the same WAL and WAL index.
//!
//! SQLite finds both by appending `-wal` and `-shm` to the database path. Two processes can end up with different files
//! if one was deleted while in use, or if the database has a second name. Neither would then see the other's writes.
//!
//! So before opening them, a process checks which *pair* of WAL and index the others use ([`marks`]). If the paths no
//! longer refer to that pair, it opens the pair through /proc from a process that still has it open. If that is
//! impossible, opening the token fails.

use super::marks::{self, Mark};
use super::{descriptors, index};
use crate::store::busy::users_of;
use crate::store::place::{FileId, identity};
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
type Pair = [FileId; 2];
type Names = [PathBuf; 2];
/// The pair to use, and alternative paths to it if its normal paths no longer refer to it.
type Found = (Option<Pair>, Option<Names>);

/// What SQLite adds to the name of the file.
const SUFFIXES: [&str; 2] = ["-wal", "-shm"];

/// How long to wait for a non-dumpable service to release a deleted pair, and how often to poll.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A connection to a token's file.
struct User {
    /// The address of SQLite's structure.
    connection: usize,
    /// The [`descriptors::generation`] in which it was opened.
    generation: u32,
    file: FileId,
    descriptor: RawFd,
    token: PathBuf,
    /// The normal paths of the WAL and WAL index.
    names: Names,
    /// The WAL and index in use. `None` until both are open, unless another connection already uses a pair.
    pair: Option<Pair>,
    /// Alternative paths to the pair, for when `paths` no longer refer to it.
    elsewhere: Option<Names>,
}

static USERS: Mutex<Vec<User>> = Mutex::new(Vec::new());

/// Locks the connection list, dropping connections whose descriptors were revoked.
fn users() -> MutexGuard<'static, Vec<User>> {
    let mut users = locked(&USERS);
    let generation = descriptors::generation();
    users.retain(|user| user.generation == generation);
    users
}

/// Why a token file cannot be opened. Holds the PID of the process that has it open, or 0 if that is in another
/// container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The WAL or its index was deleted, and cannot be reached through that process.
    Removed(i32),
    /// The file is open under another name, or on another host.
    OtherName(i32),
}

impl Refusal {
    fn of(mark: Mark, theirs: (Mark, i32)) -> Refusal {
        if theirs.0.has_place_of(mark) { Refusal::Removed(theirs.1) } else { Refusal::OtherName(theirs.1) }
    }
}

/// Determines which pair to use, before a connection opens its WAL and index. The connection already holds SQLite's
/// shared lock on the database, so an exiting process cannot delete the pair.
pub fn begin(connection: usize, file: RawFd, log: &Path) -> Result<(), Refusal> {
    let Some(name) = log.as_os_str().as_bytes().strip_suffix(SUFFIXES[0].as_bytes()) else { return Ok(()) };
    let Some(id) = index::identity(file) else { return Ok(()) };
    let token = Path::new(OsStr::from_bytes(name)).to_owned();
    let names = names_of(&token);
    let mut users = users();
    users.retain(|user| user.connection != connection);
    // `F_GETLK` does not report this process's own locks, so check the list first.
    let (pair, elsewhere) = match users.iter().find(|user| user.file == id && user.pair.is_some()) {
        Some(user) => pair_of_this_process(user, &names)?,
        None => await_pair_of_others(file, &token, &names)?,
    };
    let generation = descriptors::generation();
    users.push(User { connection, generation, file: id, descriptor: file, token, names, pair, elsewhere });
    Ok(())
}

fn pair_of_this_process(user: &User, names: &Names) -> Result<Found, Refusal> {
    if pair_of(names) == user.pair {
        return Ok((user.pair, None));
    }
    if user.names != *names {
        return Err(Refusal::OtherName(std::process::id() as i32));
    }
    open_in("self", |pair| Some(pair) == user.pair).ok_or(Refusal::Removed(0))
}

/// As [`pair_of_others`], but gives a process whose descriptors are hidden time to release a removed pair.
fn await_pair_of_others(file: RawFd, token: &Path, names: &Names) -> Result<Found, Refusal> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let is_hidden = |process: i32| {
        fs::read_link(format!("/proc/{process}/cwd"))
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    loop {
        match pair_of_others(file, token, names) {
            Err(Refusal::Removed(process)) if is_hidden(process) && Instant::now() < deadline => {}
            found => return found,
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the pair that other processes use. If there are none, returns no pair, and the files at the normal paths are
/// used.
fn pair_of_others(file: RawFd, token: &Path, names: &Names) -> Result<Found, Refusal> {
    let Some(theirs) = marks::of_others(file, None) else { return Ok((None, None)) };
    let is_theirs = |pair: Pair| mark_of(pair, names).has_pair_of(theirs.0);
    if let Some(pair) = pair_of(names).filter(|pair| is_theirs(*pair)) {
        return Ok((Some(pair), None));
    }
    match Refusal::of(mark_of(Pair::default(), names), theirs) {
        Refusal::Removed(process) if process > 0 => {
            // That process may hide its descriptors, as the service does, so try the others too.
            let open = |process: u32| open_in(&process.to_string(), is_theirs);
            let found = open(process.unsigned_abs()).or_else(|| users_of(token).into_iter().find_map(open));
            found.ok_or(Refusal::Removed(process))
        }
        refusal => Err(refusal),
    }
}

/// Advertises this connection's pair to other processes, and checks again that none has meanwhile opened a different
/// pair. Called after the WAL index is opened and before it is read.
pub fn join(connection: usize, file: RawFd) -> Result<(), Refusal> {
    let mut users = users();
    let Some(user) = users.iter_mut().find(|user| user.connection == connection) else { return Ok(()) };
    let pair = user.pair.or_else(|| pair_of(&user.names)).ok_or(Refusal::Removed(0))?;
    let mark = mark_of(pair, &user.names);
    if let Err(error) = marks::leave(file, mark) {
        log::warn!("{}: cannot be marked: {error}", user.names[0].display());
    }
    match marks::of_others(file, Some(mark)) {
        Some(theirs) => Err(Refusal::of(mark, theirs)),
        None => {
            user.pair = Some(pair);
            Ok(())
        }
    }
}

/// Unregisters a connection that has closed its WAL and index.
pub fn end(connection: usize) {
    users().retain(|user| user.connection != connection);
}

/// Returns the path to open instead of `name`, or `None` if `name` is correct.
pub fn elsewhere(name: &Path) -> Option<PathBuf> {
    let users = users();
    let place = |user: &User| {
        let at = user.names.iter().position(|known| known == name)?;
        user.elsewhere.as_ref().map(|places| places[at].clone())
    };
    // The most recently registered connection with this path is the one opening its files. Any other would need the
    // same files.
    users.iter().rev().find(|user| user.names.iter().any(|known| known == name)).and_then(place)
}

/// If this process's WAL for `file` has been unlinked or replaced, returns its normal path and a path through which it
/// can be read. Usually costs one `stat`. Returns `None` if the token file itself has moved, since its WAL is then
/// still next to it.
pub fn stray(file: FileId) -> Option<(PathBuf, PathBuf)> {
    let mut users = users();
    let user = users.iter_mut().find(|user| user.file == file && user.pair.is_some())?;
    let pair = user.pair?;
    match identity(&user.names[0]) {
        Ok(log) if log == pair[0] => return None,
        // A process that has changed its uid may lack permission to check.
        Err(error) if error.kind() != ErrorKind::NotFound => return None,
        _ if identity(&user.token).ok() != Some(file) => return None,
        _ => {}
    }
    // If the application closed a descriptor, the locks were released, and another process deleted the WAL
    // legitimately.
    descriptors::check_all();
    if user.generation != descriptors::generation() {
        return None;
    }
    // This scans all descriptors of the process, so the result is cached.
    let leads_there = |places: &Names| identity(&places[0]).is_ok_and(|log| log == pair[0]);
    if !user.elsewhere.as_ref().is_some_and(leads_there) {
        user.elsewhere = open_in("self", |found| found == pair)?.1;
    }
    Some((user.names[0].clone(), user.elsewhere.as_ref()?[0].clone()))
}

/// Returns whether this process is the only user of a `wanted` file whose WAL or WAL index has been unlinked.
pub fn is_removed_and_held_alone(wanted: impl Fn(FileId) -> bool) -> bool {
    let has_lost = |name: &PathBuf, file: FileId| {
        identity(name).map_or_else(|error| error.kind() == ErrorKind::NotFound, |now| now != file)
    };
    users().iter().filter(|user| wanted(user.file)).any(|user| {
        user.pair.is_some_and(|pair| user.names.iter().zip(pair).any(|(name, file)| has_lost(name, file)))
            && identity(&user.token).ok() == Some(user.file)
            && descriptors::is_intact(user.descriptor)
            && !marks::is_used_by_others(user.descriptor)
    })
}

fn names_of(file: &Path) -> Names {
    SUFFIXES.map(|suffix| {
        let mut name = file.as_os_str().to_owned();
        name.push(suffix);
        name.into()
    })
}

fn pair_of(names: &Names) -> Option<Pair> {
    Some([identity(&names[0]).ok()?, identity(&names[1]).ok()?])
}

/// Computes the marker lock for a pair. It also encodes the file's location: the directory's inode, which is
/// independent of the path used, and the file name.
fn mark_of(pair: Pair, names: &Names) -> Mark {
    let folder = names[0].parent().and_then(|folder| identity(folder).ok()).unwrap_or_default();
    let name = names[0].file_name().unwrap_or_default();
    let place = [&folder.0.to_le_bytes()[..], &folder.1.to_le_bytes(), name.as_bytes()].concat();
    Mark::new(&[pair[0].0, pair[0].1, pair[1].0, pair[1].1], &place)
}

/// Finds a `wanted` pair among a process's open descriptors, and returns it with /proc paths that work even after
/// unlinking.
fn open_in(process: &str, wanted: impl Fn(Pair) -> bool) -> Option<Found> {
    let mut open = SUFFIXES.map(|_| Vec::new());
    for entry in fs::read_dir(format!("/proc/{process}/fd")).ok()?.flatten() {
        let path = entry.path();
        let Ok(link) = fs::read_link(&path) else { continue };
        let link = link.as_os_str().as_bytes();
        let name = link.strip_suffix(b" (deleted)").unwrap_or(link);
        let kind = SUFFIXES.iter().position(|suffix| name.ends_with(suffix.as_bytes()));
        if let (Some(kind), Ok(id)) = (kind, identity(&path)) {
            open[kind].push((id, path));
        }
    }
    let [logs, indexes] = &open;
    let pairs = logs.iter().flat_map(|log| indexes.iter().map(move |index| (log, index)));
    let found = pairs.into_iter().find(|(log, index)| wanted([log.0, index.0]));
    found.map(|(log, index)| (Some([log.0, index.0]), Some([log.1.clone(), index.1.clone()])))
}
