//! The read connection to the token file, and how it detects writes by other processes.
//!
//! SQLite announces commits through the WAL index (`-shm`). A process with read-only access can use an existing index,
//! but cannot create one. Without an index it would see no new commits, so it compares file metadata instead, and
//! repeats a read if any of the files changed during it.

use super::connection::sql;
use super::place::{FileId, identity};
use rusqlite::Connection;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};

/// Upper bound on the granularity of file timestamps. Two writes within one kernel tick (up to 10 ms) get the same
/// time.
const TICK: Duration = Duration::from_millis(20);

/// The file name suffixes of SQLite's WAL and WAL index.
pub const LOG: &str = "-wal";
const INDEX: &str = "-shm";

pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.to_owned().into_os_string();
    name.push(suffix);
    name.into()
}

/// Returns the error that this process would get for this kind of access. `None` if it is allowed, or the file does not
/// exist.
fn hindrance(path: &Path, access: Access) -> Option<Errno> {
    accessat(CWD, path, access, AtFlags::EACCESS).err().filter(|error| *error != Errno::NOENT)
}

/// Returns the error that currently prevents this process from writing to the token, if any. `ROFS` means a read-only
/// mount or disk. The result may change over time.
pub fn hindrance_to_write(path: &Path) -> Option<Errno> {
    let files = [LOG, INDEX].map(|suffix| beside(path, suffix));
    let mut found = hindrance(path, Access::WRITE_OK);
    for file in &files {
        found = found.or_else(|| hindrance(file, Access::WRITE_OK));
    }
    let folder = path.parent().filter(|_| files.iter().any(|file| !file.exists()));
    found.or_else(|| folder.and_then(|folder| hindrance(folder, Access::WRITE_OK)))
}

/// A snapshot of a file's metadata: device, inode, length and ctime.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Mark {
    file: FileId,
    length: u64,
    changed: (i64, i64),
}

impl Mark {
    fn of(path: &Path) -> Option<Mark> {
        let found = std::fs::metadata(path).ok()?;
        let file = (found.dev(), found.ino());
        Some(Mark { file, length: found.len(), changed: (found.ctime(), found.ctime_nsec()) })
    }

    /// Returns whether the last change is old enough that the next one will get a different timestamp.
    fn is_settled(&self) -> bool {
        let (seconds, part) = self.changed;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let changed =
            Duration::new(seconds.try_into().unwrap_or_default(), part.try_into().unwrap_or_default());
        now.abs_diff(changed) > TICK
    }
}

/// A metadata snapshot of the token file, the WAL and the WAL index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Files {
    token: Option<Mark>,
    log: Option<Mark>,
    index: Option<Mark>,
}

impl Files {
    pub fn of(path: &Path) -> Files {
        let [log, index] = [LOG, INDEX].map(|suffix| Mark::of(&beside(path, suffix)));
        Files { token: Mark::of(path), log, index }
    }

    /// Returns whether both the WAL and its index exist.
    pub fn have_index(&self) -> bool {
        self.log.is_some() && self.index.is_some()
    }

    /// Returns whether the WAL may hold commits that are not in the token file yet.
    pub fn have_log(&self) -> bool {
        self.log.is_some_and(|log| log.length > 0)
    }

    /// Returns whether the next change to any of the files will be detectable.
    pub fn are_settled(&self) -> bool {
        [self.token, self.log, self.index].iter().flatten().all(Mark::is_settled)
    }
}

/// Returns the path of the WAL or WAL index if this process may not read it. The latest commits are stored there.
pub fn hidden_beside(path: &Path) -> Option<PathBuf> {
    let files = [LOG, INDEX].map(|suffix| beside(path, suffix));
    files.into_iter().find(|file| hindrance(file, Access::READ_OK).is_some())
}

/// Returns the error for an unreadable WAL or WAL index. Without it the token file may be stale, so the token is
/// rejected.
pub fn refuse(path: &Path, hidden: &Path) -> Error {
    Error::DeviceError.because(format_args!(
        "{}: this user may not read it, and the newest changes are there: give it the group and the mode of {} (chgrp, chmod)",
        hidden.display(),
        path.display()
    ))
}

/// How a reader detects commits by other connections.
enum Hears {
    /// Through the WAL index, which this process can create.
    AsWriter,
    /// Through a WAL index maintained by other processes. Holds the ids of the token file and the index at the time of
    /// opening.
    ByIndex([Option<FileId>; 2]),
    /// By comparing file metadata with this snapshot, taken when the reader was opened.
    ByFiles(Files),
}

/// A read connection to the token file.
pub struct Reader {
    connection: Connection,
    path: PathBuf,
    hears: Hears,
}

impl Reader {
    pub fn as_writer(path: &Path, connection: Connection) -> Reader {
        Reader { connection, path: path.to_owned(), hears: Hears::AsWriter }
    }

    pub fn by_index(path: &Path, connection: Connection) -> Reader {
        Reader { connection, path: path.to_owned(), hears: Hears::ByIndex(with_index(path)) }
    }

    pub fn by_files(path: &Path, connection: Connection, files: Files) -> Reader {
        Reader { connection, path: path.to_owned(), hears: Hears::ByFiles(files) }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    pub fn connection_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }

    pub fn into_connection(self) -> Connection {
        self.connection
    }

    /// Returns whether the application has closed a descriptor that this reader depends on.
    pub fn is_revoked(&self) -> bool {
        super::vfs::is_revoked(&self.connection)
    }

    /// Returns whether this reader can still detect commits, and has missed none.
    pub fn is_current(&self) -> bool {
        match &self.hears {
            Hears::AsWriter => true,
            Hears::ByIndex(opened) => with_index(&self.path) == *opened,
            Hears::ByFiles(files) => Files::of(&self.path) == *files,
        }
    }

    /// Runs `f` in one read transaction. Returns `None` if the files changed in a way that SQLite cannot detect; the
    /// caller must then retry with a new reader.
    pub fn read<T>(&self, work: impl FnOnce(&Connection) -> Result<T>) -> Option<Result<T>> {
        let reading = match Reading::begin(&self.connection) {
            Ok(reading) => reading,
            Err(error) => return Some(Err(sql(error))),
        };
        if matches!(self.hears, Hears::ByIndex(_)) && !begins(&self.connection) {
            return None;
        }
        let result = work(&self.connection);
        drop(reading);
        self.is_current().then_some(result)
    }

    /// Returns SQLite's `data_version`, which changes with each commit by another connection. `None` has the same
    /// meaning as for `read`.
    pub fn data_version(&self) -> Option<Result<i64>> {
        let version = (|| {
            let mut statement = self.connection.prepare_cached("PRAGMA data_version")?;
            statement.query_row([], |row| row.get(0))
        })();
        match &self.hears {
            Hears::ByIndex(_) if version.is_err() => None,
            _ => self.is_current().then(|| version.map_err(sql)),
        }
    }
}

/// Guard for a read transaction. Uses cached statements, so that `BEGIN` and `COMMIT` are parsed only once.
struct Reading<'a>(&'a Connection);

impl Reading<'_> {
    fn begin(connection: &Connection) -> rusqlite::Result<Reading<'_>> {
        connection.prepare_cached("BEGIN")?.execute([])?;
        Ok(Reading(connection))
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let _ = self.0.prepare_cached("COMMIT").and_then(|mut end| end.execute([]));
    }
}

fn with_index(path: &Path) -> [Option<FileId>; 2] {
    [identity(path).ok(), identity(&beside(path, INDEX)).ok()]
}

/// Returns whether SQLite can use the WAL index. It cannot while a writer is creating or recovering the index.
fn begins(transaction: &Connection) -> bool {
    let look = transaction.prepare_cached("PRAGMA schema_version");
    look.and_then(|mut look| look.query_row([], |row| row.get::<_, i64>(0))).is_ok()
}
