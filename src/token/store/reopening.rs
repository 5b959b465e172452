//! Opens read and write connections to the token file on demand.

use super::connection::{LOG, io, is_for_want_of_an_index, open_watched, sql, wait_for_writer};
use super::draft::{draft_of, no_log_beside, sync_folder};
use super::new_file::{make_file, make_folder};
use super::one_copy::OneCopy;
use super::place::{self, FileId, identity};
use super::reader::{self, Files, Reader, hindrance_to_write};
use super::reserve::Reserve;
use super::{format, vfs};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};
use rustix::io::Errno;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::SlotConfig;

/// Attempt limit and retry interval for a read-only process that is waiting for the files to be readable.
const LOOKS: u32 = 500;
const PAUSE: Duration = Duration::from_millis(2);
/// After this many attempts, read without the WAL index if SQLite rejects it: a writer was killed while updating it.
const MENDED: u32 = 50;

/// Opens and reopens connections to one token file.
pub struct Link {
    path: PathBuf,
    /// The path with symlinks resolved. SQLite puts the WAL next to this one.
    real: PathBuf,
    /// Device and inode of the file that was originally opened.
    file: Option<FileId>,
    /// Whether the most recent reader was opened read-only.
    reads_only: AtomicBool,
    /// Whether the OS denied the last attempt to open the file for writing, regardless of its permission bits.
    denied: AtomicBool,
    /// Makes sure that no other copy of this library has the file open in this process.
    one_copy: OneCopy,
}

impl Link {
    /// Opens the file and checks its format, and returns the reader used for that. Returns `TokenNotRecognized` if it
    /// is not a token file or has a newer format.
    pub fn open(config: &SlotConfig) -> Result<(Link, Reader)> {
        place::check(config)?;
        let mut link = Link::at(&config.path);
        for _ in 0..LOOKS {
            let reader = link.reader().map_err(|error| match error {
                Error::TokenNotRecognized | Error::DeviceRemoved => error,
                _ => Error::TokenNotRecognized
                    .because(format_args!("{}: cannot be opened", link.path.display())),
            })?;
            if let Some(checked) = reader.read(|connection| format::check(connection, &link.path)) {
                checked?;
                link.file = identity(&link.path).ok();
                return Ok((link, reader));
            }
        }
        Err(link.never_at_rest())
    }

    /// Creates a file under a temporary name, calls `fill` to write its content, and moves it into place atomically.
    /// Opens no connection afterwards, because nothing may fail once the file exists. Returns `DeviceError` if an
    /// earlier file's WAL is still next to the path.
    pub fn make(config: &SlotConfig, fill: impl FnOnce(&Connection) -> Result<()>) -> Result<Link> {
        place::check(config)?;
        let path = &config.path;
        let failed = |e: std::io::Error| io(path, &e);
        if let Some(folder) = path.parent() {
            make_folder(folder, None)?;
        }
        no_log_beside(path)?;
        let draft = draft_of(path);
        let made = (|| {
            // Use the seal key file's owner, so that they can still use the token after a restore by root.
            make_file(&draft, 0o600, config.seal.file()).map_err(failed)?;
            let connection = open_watched(&draft, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            // No syncs or on-disk journal are needed: an incomplete temporary file is discarded, and a complete one is
            // synced at the end.
            connection
                .execute_batch(
                    "PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY; PRAGMA secure_delete = ON;",
                )
                .map_err(sql)?;
            format::make(&connection)?;
            fill(&connection)?;
            connection.pragma_update(None, "journal_mode", "WAL").map_err(sql)?;
            connection.close().map_err(|(_, e)| sql(e))?;
            fs::File::open(&draft).and_then(|file| file.sync_all()).map_err(failed)?;
            // An empty file may be in the way, for example from `mktemp`. It holds no data.
            if fs::metadata(path).is_ok_and(|file| file.len() == 0) {
                fs::remove_file(path).map_err(failed)?;
            }
            no_log_beside(path)?;
            fs::hard_link(&draft, path).map_err(failed)?;
            sync_folder(path).map_err(failed)
        })();
        for suffix in ["", "-wal", "-shm", "-journal"] {
            let mut leftover = draft.clone().into_os_string();
            leftover.push(suffix);
            let _ = fs::remove_file(leftover);
        }
        made.map(|()| Link { file: identity(path).ok(), ..Link::at(path) })
    }

    fn at(path: &Path) -> Link {
        let real = super::real_path(path).unwrap_or_else(|_| path.to_owned());
        let (reads_only, denied) = (AtomicBool::new(false), AtomicBool::new(false));
        Link { path: path.to_owned(), real, file: None, reads_only, denied, one_copy: OneCopy::default() }
    }

    /// As [`place::still_there`], for the file that was opened.
    pub fn in_place(&self) -> Result<()> {
        place::still_there(&self.path, self.file)
    }

    /// If the WAL in use has been unlinked or replaced, returns its proper path and a path through which it can still
    /// be read.
    pub fn stray_log(&self) -> Option<(PathBuf, PathBuf)> {
        vfs::stray_log(self.file?)
    }

    /// Returns whether the WAL or WAL index has been unlinked and no other process uses the file.
    pub fn holds_removed_log_alone(&self) -> bool {
        self.file.is_some_and(|file| vfs::is_removed_and_held_alone(|one| one == file))
    }

    /// Returns whether this process currently lacks write access to the file.
    pub fn read_only(&self) -> bool {
        match hindrance_to_write(&self.real) {
            None => self.denied.load(Ordering::Relaxed),
            Some(Errno::ROFS) => true,
            // A process that has dropped privileges continues with the files that it opened earlier.
            Some(_) => self.reads_only(),
        }
    }

    /// The file's path with symlinks resolved. SQLite's sidecar files and the [`Reserve`] are next to it.
    pub fn real(&self) -> &Path {
        &self.real
    }

    /// The disk space reserved for this token.
    pub fn reserve(&self) -> Reserve {
        Reserve::of(&self.real)
    }

    /// Returns whether the most recent reader was opened read-only. SQLite shares the WAL index among a process's
    /// connections, so none of them can write in that case.
    pub fn reads_only(&self) -> bool {
        self.reads_only.load(Ordering::Relaxed)
    }

    /// Opens a connection. `vfs` names the built-in SQLite VFS to use when the file is read without locks.
    fn connect(&self, file: &Path, mode: OpenFlags, vfs: Option<&str>) -> Result<Connection> {
        let flags = OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI | mode;
        // This also installs the descriptor checks, which lock-free connections need too.
        vfs::name()?;
        // Otherwise SQLite could reuse a cached descriptor that the application has closed.
        vfs::check_descriptors();
        self.one_copy.take(&self.path)?;
        let mut connection = match vfs {
            Some(vfs) => Connection::open_with_flags_and_vfs(file, flags, vfs).map_err(sql)?,
            None => open_watched(file, flags)?,
        };
        connection.busy_handler(Some(wait_for_writer)).map_err(sql)?;
        connection.set_prepared_statement_cache_capacity(64);
        // Otherwise SQLite would replan a prepared statement each time a value is bound.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map_err(sql)?;
        Ok(connection)
    }

    /// Opens the most capable read connection available to this process. Also works on a full or read-only disk.
    pub fn reader(&self) -> Result<Reader> {
        let may_write = hindrance_to_write(&self.real).is_none();
        let as_writer = if may_write { self.reader_as_writer()? } else { None };
        self.reads_only.store(as_writer.is_none(), Ordering::Relaxed);
        let reader = as_writer.map_or_else(|| self.reader_only(), Ok)?;
        // Page cache limit in KiB. The cache grows on demand and holds ten thousand keys. This statement reads the
        // file; if it fails, `format::check` will give a better error.
        let _ = reader.connection().pragma_update(None, "cache_size", -16_000);
        Ok(reader)
    }

    /// Opens a reader with write access. Returns `None` if SQLite lacks the space or permission to create the WAL
    /// index.
    fn reader_as_writer(&self) -> Result<Option<Reader>> {
        let connection = self.connect(&self.path, OpenFlags::SQLITE_OPEN_READ_WRITE, None)?;
        let looked = connection.pragma_query_value(None, "schema_version", |row| row.get::<_, i64>(0));
        if looked.is_err()
            && let Some(refusal) = vfs::refusal()
        {
            return Err(refusal);
        }
        let refused = looked.is_err_and(|error| is_for_want_of_an_index(&error));
        let denied = connection.is_readonly("main").unwrap_or(true);
        self.denied.store(denied, Ordering::Relaxed);
        Ok((!refused && !denied).then(|| Reader::as_writer(&self.real, connection)))
    }

    fn reader_only(&self) -> Result<Reader> {
        for look in 0..LOOKS {
            if let Some(reader) = self.try_reader_only(look)? {
                return Ok(reader);
            }
            std::thread::sleep(PAUSE);
        }
        Err(self.never_at_rest())
    }

    /// Opens a read-only reader that uses other processes' WAL index, or no index if the files are idle. Returns `None`
    /// if neither is possible right now.
    fn try_reader_only(&self, look: u32) -> Result<Option<Reader>> {
        if let Some(hidden) = reader::hidden_beside(&self.real) {
            // Another process may have just created this file and not yet set its mode.
            return if look < MENDED { Ok(None) } else { Err(reader::refuse(&self.real, &hidden)) };
        }
        let files = Files::of(&self.real);
        let needs_index = files.have_log() && files.have_index() && look < MENDED;
        if !needs_index && files.are_settled() {
            return Ok(Some(Reader::by_files(&self.real, self.connect_alone(files.have_log())?, files)));
        }
        if files.have_index() { self.reader_by_index() } else { Ok(None) }
    }

    pub fn never_at_rest(&self) -> Error {
        Error::FunctionFailed.because(format_args!(
            "{}: other processes change it too often for a process that cannot write to its directory",
            self.path.display()
        ))
    }

    /// Returns `None` if SQLite cannot use the WAL index right now.
    fn reader_by_index(&self) -> Result<Option<Reader>> {
        // This parameter stops SQLite from creating a WAL index, which other processes might be unable to write.
        let file = uri(&self.real, "readonly_shm=1");
        let connection = self.connect(&file, OpenFlags::SQLITE_OPEN_READ_ONLY, None)?;
        let reader = Reader::by_index(&self.real, connection);
        Ok(reader.read(|_| Ok(())).is_some().then_some(reader))
    }

    /// Opens a connection without locks or a WAL index. It still reads the WAL, if any, which holds the latest commits.
    fn connect_alone(&self, with_log: bool) -> Result<Connection> {
        let mode = OpenFlags::SQLITE_OPEN_READ_ONLY;
        if !with_log {
            return self.connect(&uri(&self.real, "immutable=1"), mode, None);
        }
        let connection = self.connect(&self.real, mode, Some("unix-none"))?;
        connection.query_row("PRAGMA locking_mode = EXCLUSIVE", [], |_| Ok(())).map_err(sql)?;
        Ok(connection)
    }

    /// Returns whether the WAL is empty or absent, so that it holds nothing left by a killed process.
    pub fn log_is_empty(&self) -> bool {
        match fs::metadata(reader::beside(&self.real, reader::LOG)) {
            Ok(log) => log.len() == 0,
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
    }

    /// Opens a write connection. Returns `TokenWriteProtected` if this process has no write access.
    ///
    /// Its page cache is smaller than a reader's, because SQLite walks the whole cache at the end of a transaction. It
    /// writes pages only at commit (`cache_spill` is off), which `vfs::frames` relies on.
    pub fn writer(&self) -> Result<Connection> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        let connection = self.connect(&self.path, OpenFlags::SQLITE_OPEN_READ_WRITE, None)?;
        connection
            .execute_batch(&format!(
                "PRAGMA cache_size = -4000; PRAGMA cache_spill = OFF; PRAGMA synchronous = FULL; \
                 PRAGMA secure_delete = ON; \
                 PRAGMA trusted_schema = OFF; \
                 PRAGMA journal_size_limit = {}; PRAGMA max_page_count = {};",
                LOG * 4096,
                vfs::MOST_PAGES
            ))
            .map_err(sql)?;
        format::migrate(&connection)?;
        Ok(connection)
    }
}

/// Builds a SQLite URI from a path and a query parameter.
fn uri(path: &Path, parameter: &str) -> PathBuf {
    let mut name = b"file:".to_vec();
    for byte in path.as_os_str().as_bytes() {
        match byte {
            b'%' | b'?' | b'#' => name.extend(format!("%{byte:02x}").bytes()),
            _ => name.push(*byte),
        }
    }
    name.push(b'?');
    name.extend(parameter.bytes());
    OsString::from_vec(name).into()
}
