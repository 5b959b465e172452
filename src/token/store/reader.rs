//! The connection that reads the token's file, and how it notices what others write.
//!
//! SQLite keeps an index beside the log (`-shm`), which shows each commit. A process that may read the files but not
//! write them can use this index, but cannot create one. Where there is none, SQLite shows it no commits. So it
//! compares the files themselves: if one of them changed during a read, it reads again.

use super::connection::sql;
use super::place::{FileId, identity};
use rusqlite::Connection;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};

/// Two changes of a file within one tick of the kernel's clock have the same time; a tick takes up to 10 ms.
const TICK: Duration = Duration::from_millis(20);

/// The suffixes of SQLite's log and of the log's index.
pub const LOG: &str = "-wal";
const INDEX: &str = "-shm";

pub fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.to_owned().into_os_string();
    name.push(suffix);
    name.into()
}

/// The error that this process gets for such an access to a file. `None` if the access is allowed, or there is no such
/// file.
fn hindrance(path: &Path, access: Access) -> Option<Errno> {
    accessat(CWD, path, access, AtFlags::EACCESS).err().filter(|error| *error != Errno::NOENT)
}

/// The error that keeps this process from writing the token now, if there is one: `ROFS` is a read-only mount or disk.
/// Later the answer may be another.
pub fn hindrance_to_write(path: &Path) -> Option<Errno> {
    let files = [LOG, INDEX].map(|suffix| beside(path, suffix));
    let mut found = hindrance(path, Access::WRITE_OK);
    for file in &files {
        found = found.or_else(|| hindrance(file, Access::WRITE_OK));
    }
    let folder = path.parent().filter(|_| files.iter().any(|file| !file.exists()));
    found.or_else(|| folder.and_then(|folder| hindrance(folder, Access::WRITE_OK)))
}

/// A file as it was at some moment: device, inode, length, and the time of its last change.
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

    /// Whether the next change of the file will have another time than the last one, and so be noticed.
    fn is_settled(&self) -> bool {
        let (seconds, part) = self.changed;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let changed =
            Duration::new(seconds.try_into().unwrap_or_default(), part.try_into().unwrap_or_default());
        now.abs_diff(changed) > TICK
    }
}

/// The token's file, its log and the log's index.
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

    /// Whether there is a log with an index.
    pub fn have_index(&self) -> bool {
        self.log.is_some() && self.index.is_some()
    }

    /// Whether the log may have commits that the token's file does not have.
    pub fn have_log(&self) -> bool {
        self.log.is_some_and(|log| log.length > 0)
    }

    /// Whether the next change of any of the files will be noticed.
    pub fn are_settled(&self) -> bool {
        [self.token, self.log, self.index].iter().flatten().all(Mark::is_settled)
    }
}

/// The log or index that this process may not read, if there is one. The newest changes are there.
pub fn hidden_beside(path: &Path) -> Option<PathBuf> {
    let files = [LOG, INDEX].map(|suffix| beside(path, suffix));
    files.into_iter().find(|file| hindrance(file, Access::READ_OK).is_some())
}

/// The error for such a hidden file: without it the token's own file may be out of date, so the token is refused.
pub fn refuse(path: &Path, hidden: &Path) -> Error {
    Error::DeviceError.because(format_args!(
        "{}: this user may not read it, and the newest changes are there: give it the group and the mode of {} (chgrp, chmod)",
        hidden.display(),
        path.display()
    ))
}

/// How a reader notices changes.
enum Hears {
    /// By an index that it can create itself.
    AsWriter,
    /// By the index that the writing processes keep. Has the ids of the token's file and of the index as they were
    /// opened.
    ByIndex([Option<FileId>; 2]),
    /// By the files themselves, which were like this when the reader was opened.
    ByFiles(Files),
}

/// A connection that reads.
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

    /// Whether the program has closed a descriptor that this reader depends on.
    pub fn is_revoked(&self) -> bool {
        super::vfs::is_revoked(&self.connection)
    }

    /// Whether this reader still notices changes, and has missed none.
    pub fn is_current(&self) -> bool {
        match &self.hears {
            Hears::AsWriter => true,
            Hears::ByIndex(opened) => with_index(&self.path) == *opened,
            Hears::ByFiles(files) => Files::of(&self.path) == *files,
        }
    }

    /// Runs `work` in one read transaction. `None` if the files changed in a way that SQLite cannot see: open a new
    /// reader and read again.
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

    /// SQLite's number for the state that this connection sees. It changes with each commit of another connection.
    /// `None` as for `read`.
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

/// A read transaction. SQLite parses its commands once.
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

/// Whether SQLite can use the index. It cannot while a writer creates or repairs it.
fn begins(transaction: &Connection) -> bool {
    let look = transaction.prepare_cached("PRAGMA schema_version");
    look.and_then(|mut look| look.query_row([], |row| row.get::<_, i64>(0))).is_ok()
}
