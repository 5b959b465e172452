//! Opens the token's file for reading and for writing, each time that a connection is needed.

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

/// How often a process that cannot write tries to find a moment at which the files can be read, and the pause between
/// tries.
const LOOKS: u32 = 500;
const PAUSE: Duration = Duration::from_millis(2);
/// After this many tries, it reads without the index if SQLite refuses that: a writer was killed while writing it.
const MENDED: u32 = 50;

/// What is needed to open the file again and again.
pub struct Link {
    path: PathBuf,
    /// The same path without symbolic links: SQLite's log lies beside this one.
    real: PathBuf,
    /// Device and inode of the file that was opened there.
    file: Option<FileId>,
    /// The last reader was opened for reading only.
    reads_only: AtomicBool,
    /// Whether the system refused to open the file for writing the last time, whatever the file's mode says.
    denied: AtomicBool,
    /// Makes sure that no other copy of this library has the file open in this process.
    one_copy: OneCopy,
}

impl Link {
    /// Opens the file and checks its format. `TokenNotRecognized` if it is not ours or of a newer format. Also gives
    /// the connection that was used for this.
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

    /// Makes a new file under a temporary name, lets `fill` write its content, and then puts it in its place whole.
    /// Nothing is opened after that: once the file is there, nothing may fail. `DeviceError` if a log of a former file
    /// still lies beside the place.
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
            // After a restore by root, whoever has the seal key goes on with the token.
            make_file(&draft, 0o600, config.seal.file()).map_err(failed)?;
            let connection = open_watched(&draft, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            // No syncs and no journal on disk are needed: a draft that is not finished is thrown away, and a finished
            // one is synced whole.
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
            // A file of length zero may lie there (made by mktemp, say); it holds nothing.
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

    /// The log in use, if its name does not lead to it any more: this name, and a path to read the log at.
    pub fn stray_log(&self) -> Option<(PathBuf, PathBuf)> {
        vfs::stray_log(self.file?)
    }

    /// Whether this process alone uses the file, with a log or an index that has lost its name.
    pub fn holds_removed_log_alone(&self) -> bool {
        self.file.is_some_and(|file| vfs::is_removed_and_held_alone(|one| one == file))
    }

    /// Whether this process may not write the file, as of now.
    pub fn read_only(&self) -> bool {
        match hindrance_to_write(&self.real) {
            None => self.denied.load(Ordering::Relaxed),
            Some(Errno::ROFS) => true,
            // A process that gave up its rights goes on with the files that it opened before.
            Some(_) => self.reads_only(),
        }
    }

    /// The file's path without symbolic links. The files of SQLite and the [`Reserve`] lie beside it.
    pub fn real(&self) -> &Path {
        &self.real
    }

    /// The room on the disk that is reserved for this token.
    pub fn reserve(&self) -> Reserve {
        Reserve::of(&self.real)
    }

    /// Whether the last reader was opened for reading only. SQLite shares its index among the connections of a process,
    /// and then none of them can write.
    pub fn reads_only(&self) -> bool {
        self.reads_only.load(Ordering::Relaxed)
    }

    /// `vfs`: for a file that is read without locks, the name of SQLite's own VFS for this.
    fn connect(&self, file: &Path, mode: OpenFlags, vfs: Option<&str>) -> Result<Connection> {
        let flags = OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI | mode;
        // Also installs the checks of descriptors, which a connection without locks needs as well.
        vfs::name()?;
        // Otherwise SQLite could hand out a spare descriptor that the program has closed.
        vfs::check_descriptors();
        self.one_copy.take(&self.path)?;
        let mut connection = match vfs {
            Some(vfs) => Connection::open_with_flags_and_vfs(file, flags, vfs).map_err(sql)?,
            None => open_watched(file, flags)?,
        };
        connection.busy_handler(Some(wait_for_writer)).map_err(sql)?;
        connection.set_prepared_statement_cache_capacity(64);
        // Or SQLite would plan a prepared statement anew each time a value is bound to it.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map_err(sql)?;
        Ok(connection)
    }

    /// A connection for reading, the best that this process can have. Works on a full or read-only disk too.
    pub fn reader(&self) -> Result<Reader> {
        let may_write = hindrance_to_write(&self.real).is_none();
        let as_writer = if may_write { self.reader_as_writer()? } else { None };
        self.reads_only.store(as_writer.is_none(), Ordering::Relaxed);
        let reader = as_writer.map_or_else(|| self.reader_only(), Ok)?;
        // The cache for what was read, in KiB. It grows as it is used, and ten thousand keys fit into it. This
        // statement reads the file. If it fails, `format::check` will report the reason better.
        let _ = reader.connection().pragma_update(None, "cache_size", -16_000);
        Ok(reader)
    }

    /// `None` when SQLite has no room for its index, or may not make it.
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

    /// A reader by the index that other processes keep, or without one while nobody changes the files. `None` if
    /// neither works now.
    fn try_reader_only(&self, look: u32) -> Result<Option<Reader>> {
        if let Some(hidden) = reader::hidden_beside(&self.real) {
            // Another process may have just made this file, and not set its mode yet.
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
            "{}: others change it too fast for a process that may not write beside it",
            self.path.display()
        ))
    }

    /// `None` when SQLite cannot use the index now.
    fn reader_by_index(&self) -> Result<Option<Reader>> {
        // With this parameter SQLite makes no index, which other processes might not be able to write.
        let file = uri(&self.real, "readonly_shm=1");
        let connection = self.connect(&file, OpenFlags::SQLITE_OPEN_READ_ONLY, None)?;
        let reader = Reader::by_index(&self.real, connection);
        Ok(reader.read(|_| Ok(())).is_some().then_some(reader))
    }

    /// A connection without locks and without an index. It reads the log, if there is one, because that holds the
    /// latest commits.
    fn connect_alone(&self, with_log: bool) -> Result<Connection> {
        let mode = OpenFlags::SQLITE_OPEN_READ_ONLY;
        if !with_log {
            return self.connect(&uri(&self.real, "immutable=1"), mode, None);
        }
        let connection = self.connect(&self.real, mode, Some("unix-none"))?;
        connection.query_row("PRAGMA locking_mode = EXCLUSIVE", [], |_| Ok(())).map_err(sql)?;
        Ok(connection)
    }

    /// Whether SQLite's log has nothing, so that no process that was killed left anything there.
    pub fn log_is_empty(&self) -> bool {
        match fs::metadata(reader::beside(&self.real, reader::LOG)) {
            Ok(log) => log.len() == 0,
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
    }

    /// A connection for writing. `TokenWriteProtected` if this process may not write.
    ///
    /// It caches less than a reader, because SQLite walks over the whole cache at the end of a change. It writes only
    /// when it commits (`cache_spill`), and `vfs::frames` relies on that.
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

/// A path with a parameter, as a URI for SQLite.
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
