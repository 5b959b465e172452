//! Opens read and write connections to the token file on demand.

use super::connection::{
    CONNECTION_FLAGS, CheckpointFailure, OpenError, build_sqlite_uri, io_error, is_wal_unavailable,
    open_for_writing, open_with_vfs, open_without_locks, sql_error, truncate_wal, wait_for_writer,
};
use super::inspection::{InspectedFile, exclude_inspections};
use super::leftover_wal::{self, WalRemedy, WalState};
use super::library_claim::LibraryClaim;
use super::location::{self, FileId, file_id};
use super::new_file::{create_directory, create_file};
use super::reader::{self, ReadConnection, TokenFilesSnapshot, write_access_error};
use super::reserve::DiskReserve;
use super::temp_file::check_no_leftover_wal;
use super::vfs::WalConflict;
use super::{checkpoints, format, hard_links, side_files, vfs};
use crate::Draft;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};
use rustix::io::Errno;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::directory::HeldDirectory;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::path::parent_directory;
use strongroom_model::config::SlotConfig;

/// The maximum number of attempts to open the token file. A read-only process retries while other processes are
/// changing the file.
const MAX_OPEN_ATTEMPTS: u32 = 500;
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The number of attempts to use SQLite's WAL index before reading the token file without it. The index can stay
/// unusable if a writer was killed while updating it.
const MAX_WAL_INDEX_ATTEMPTS: u32 = 50;

/// How long a reader waits for a hard-linked file that is in use under another name to become complete, or free.
const OTHER_NAME_TIMEOUT: Duration = Duration::from_secs(3);

static IS_SERVICE: AtomicBool = AtomicBool::new(false);

/// Makes this process keep the WAL, and refuse a token that it could only read because it is open under another name. A
/// read-only token logs nothing, counts no wrong password and accepts no suspension.
pub fn become_service() {
    IS_SERVICE.store(true, Ordering::Relaxed);
    checkpoints::keep_wal_until_close();
}

/// Opens and reopens connections to one token file.
pub(crate) struct Connector {
    config: SlotConfig,
    /// The token file's path with symlinks resolved. SQLite creates the WAL next to this path.
    resolved_path: PathBuf,
    /// Device and inode of the file that was originally opened.
    file: Option<FileId>,
    /// Whether the most recently opened read connection lacks write access to the token file.
    is_reader_read_only: AtomicBool,
    /// Whether the last attempt to open the file for writing failed, regardless of its permission bits.
    write_denied: AtomicBool,
    /// This library's claim on the token file. It prevents a second copy of the library, loaded into the same process,
    /// from opening the file.
    claim: LibraryClaim,
}

impl Connector {
    /// Opens the token file and checks its format. Returns the connector and an open read connection, or
    /// `TokenNotRecognized` if the file is not a token file or has a newer format.
    pub(crate) fn open(config: &SlotConfig) -> Result<(Connector, ReadConnection)> {
        location::check_location_is_safe(config)?;
        let mut connector = Connector::for_slot(config);
        leftover_wal::check_none_beside_link(&config.path, &connector.resolved_path)?;
        for _ in 0..MAX_OPEN_ATTEMPTS {
            let reader = connector.reader().map_err(|error| match error.code() {
                Code::TokenNotRecognized | Code::DeviceRemoved => error,
                _ => Error::TokenNotRecognized
                    .because(format_args!(
                        "{}: the token file cannot be opened",
                        connector.config.path.display()
                    ))
                    .after(error),
            })?;
            if let Some(checked) =
                reader.read(|connection| format::check_format_supported(connection, &connector.config.path))
            {
                checked?;
                connector.file = file_id(&connector.config.path).ok();
                return Ok((connector, reader));
            }
        }
        Err(connector.build_too_many_retries_error())
    }

    /// Creates a file under a temporary name, calls `fill` to write its content, and moves it into place atomically.
    /// Opens no connection afterwards, because nothing may fail once the file exists. Returns `DeviceError` if an
    /// earlier file's WAL is still next to the path.
    pub(crate) fn create(
        config: &SlotConfig,
        fill: impl FnOnce(&Connection) -> Result<()>,
    ) -> Result<Connector> {
        location::check_location_is_safe(config)?;
        let path = &config.path;
        let failed = |e: std::io::Error| io_error(path, &e);
        if let Some(directory) = path.parent() {
            create_directory(directory, None)?;
        }
        check_no_leftover_wal(path)?;
        let draft = Draft::beside(path);
        let result = (|| {
            // Give the new token file the same owner as the seal key file (the key that unlocks it). The token then
            // stays accessible to that owner when root restores it from a backup.
            let file = create_file(&draft.0, 0o600, config.seal.file()).map_err(failed)?;
            // That owner could replace the draft by a link, which SQLite does not follow in a pinned path.
            let directory = HeldDirectory::open(parent_directory(path)).map_err(failed)?;
            let pinned = directory.join(draft.0.file_name().unwrap_or_default());
            let connection = open_with_vfs(&pinned, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
            // No syncs or on-disk journal are needed: an incomplete temporary file is discarded, and a complete one is
            // synced at the end.
            connection
                .execute_batch(
                    "PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY; PRAGMA secure_delete = ON;",
                )
                .map_err(sql_error)?;
            format::create_schema(&connection)?;
            fill(&connection)?;
            connection.pragma_update(None, "journal_mode", "WAL").map_err(sql_error)?;
            connection.close().map_err(|(_, e)| sql_error(e))?;
            file.sync_all().map_err(failed)?;
            drop(file);
            // Remove any empty file at the destination, such as one created by `mktemp`, so that the new token file can
            // be linked there.
            if fs::metadata(path).is_ok_and(|file| file.len() == 0) {
                fs::remove_file(path).map_err(failed)?;
            }
            check_no_leftover_wal(path)?;
            draft.link(path).map_err(failed)
        })();
        for suffix in ["-wal", "-shm", "-journal"] {
            let mut leftover = draft.0.clone().into_os_string();
            leftover.push(suffix);
            let _ = fs::remove_file(leftover);
        }
        result.map(|()| Connector { file: file_id(path).ok(), ..Connector::for_slot(config) })
    }

    fn for_slot(config: &SlotConfig) -> Connector {
        let path = &config.path;
        let resolved_path = strongroom_base::real_path::real_path(path).unwrap_or_else(|_| path.to_owned());
        let (is_reader_read_only, write_denied) = (AtomicBool::new(false), AtomicBool::new(false));
        Connector {
            config: config.clone(),
            resolved_path,
            file: None,
            is_reader_read_only,
            write_denied,
            claim: LibraryClaim::new(config.drop_in.is_some()),
        }
    }

    /// Checks that the path still refers to the file that was opened. See [`location::check_not_moved`].
    pub(crate) fn check_not_moved(&self) -> Result<()> {
        location::check_not_moved(&self.config.path, self.file)
    }

    /// If the WAL file in use has been deleted or replaced, returns two paths: where the WAL should be, and a path
    /// through which the deleted file can still be read.
    pub(crate) fn unlinked_wal(&self) -> Option<(PathBuf, PathBuf)> {
        vfs::find_unlinked_wal(self.file?)
    }

    /// Returns whether the WAL or WAL index has been unlinked and no other process uses the file.
    pub(crate) fn is_sole_user_of_unlinked_wal(&self) -> bool {
        self.file.is_some_and(|file| vfs::is_only_user_of_unlinked_wal(|one| one == file))
    }

    /// Returns whether this process currently lacks write access to the file.
    pub(crate) fn read_only(&self) -> bool {
        match write_access_error(&self.resolved_path) {
            None => self.write_denied.load(Ordering::Relaxed),
            Some(Errno::ROFS) => true,
            // The permissions deny writing, but a process that has dropped privileges can still write through
            // descriptors that it opened earlier.
            Some(_) => self.is_reader_read_only(),
        }
    }

    pub(crate) fn is_drop_in(&self) -> bool {
        self.config.drop_in.is_some()
    }

    /// The path as it is configured, next to which the token's other files are.
    pub(crate) fn configured_path(&self) -> &Path {
        &self.config.path
    }

    /// The file's path with symlinks resolved. SQLite's sidecar files and the [`DiskReserve`] are next to it.
    pub(crate) fn resolved_path(&self) -> &Path {
        &self.resolved_path
    }

    /// Returns the disk space that is set aside so that essential writes to this token still succeed on a full disk.
    pub(crate) fn disk_reserve(&self) -> DiskReserve {
        DiskReserve::of(&self.resolved_path)
    }

    /// Returns whether the most recently opened read connection lacks write access. If so, no connection in this
    /// process can write, because they all share that connection's read-only mapping of the WAL index.
    pub(crate) fn is_reader_read_only(&self) -> bool {
        self.is_reader_read_only.load(Ordering::Relaxed)
    }

    /// Carries out `remedy` if the WAL is foreign. See [`leftover_wal::resolve`].
    pub(crate) fn resolve_foreign_wal(config: &SlotConfig, remedy: WalRemedy) -> Result<Option<PathBuf>> {
        location::check_location_is_safe(config)?;
        let connector = Connector::for_slot(config);
        connector.inspect()?.map_or(Ok(None), |file| leftover_wal::resolve(&file, config, remedy))
    }

    /// Claims the token file for this copy of the library.
    fn claim(&self) -> Result<()> {
        // Detect file descriptors that the application has closed, so that SQLite does not reuse one from its cache.
        vfs::check_descriptors();
        self.claim.acquire(&self.config.path)
    }

    /// Returns the token file, unless this process is using it already.
    fn inspect(&self) -> Result<Option<InspectedFile<'_>>> {
        self.claim()?;
        Ok(InspectedFile::open(&self.resolved_path))
    }

    /// Checks the side files before a connection is opened, because SQLite would apply any WAL.
    fn prepare_side_files(&self) -> std::result::Result<WalState, OpenError> {
        self.apply_wal_of_other_name()?;
        if self.is_wal_empty() && side_files::list_unusable(&self.resolved_path).is_empty() {
            return Ok(WalState::Current);
        }
        let Some(file) = self.inspect()? else { return Ok(WalState::Current) };
        let state = leftover_wal::check(&file, &self.config)?;
        side_files::replace_unusable(&file);
        Ok(state)
    }

    /// Completes the token file, if a process has left a filled WAL beside another hard link of it.
    fn apply_wal_of_other_name(&self) -> std::result::Result<(), OpenError> {
        let deadline = Instant::now() + OTHER_NAME_TIMEOUT;
        while let Some(other) = hard_links::find_name_with_filled_wal(&self.resolved_path) {
            if Instant::now() > deadline {
                return Err(hard_links::build_filled_wal_error(&self.resolved_path, &other).into());
            }
            // This fails if processes are still using that WAL.
            self.inspect()?.map(|file| file.is_wal_in_use()).transpose()?;
            let config = SlotConfig { path: other, ..self.config.clone() };
            location::check_location_is_safe(&config)?;
            // Another process may be doing the same.
            if !InspectedFile::open(&config.path).is_some_and(|file| leftover_wal::try_apply(&file, &config))
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
        // A write to a half-checkpointed file would make the WAL that can complete it useless.
        if let Some(other) = hard_links::find_lost_name(&self.resolved_path)
            && let Some(file) = self.inspect()?
            && file.try_lock()
            && self.is_wal_empty()
            && leftover_wal::is_unsound_alone(&file, &self.config)
        {
            return Err(hard_links::build_lost_name_error(&self.resolved_path, &other).into());
        }
        Ok(())
    }

    fn connect_for_writing(&self) -> Result<Connection> {
        let keeps_side_files = side_files::are_kept(&self.resolved_path, self.is_drop_in());
        self.connect(|| open_for_writing(&self.config.path, keeps_side_files))
    }

    fn connect(&self, open: impl FnOnce() -> Result<Connection>) -> Result<Connection> {
        self.claim()?;
        let mut connection = open()?;
        connection.busy_handler(Some(wait_for_writer)).map_err(sql_error)?;
        connection.set_prepared_statement_cache_capacity(64);
        // Enable the query planner stability guarantee. Without it, SQLite would replan a prepared statement each time
        // a value is bound.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map_err(sql_error)?;
        Ok(connection)
    }

    /// Opens a read connection to the token file, with write access if possible and read-only otherwise. It also works
    /// on a full or read-only disk.
    pub(crate) fn reader(&self) -> Result<ReadConnection> {
        let deadline = Instant::now() + OTHER_NAME_TIMEOUT;
        let reader = loop {
            match self.open_reader_under_own_name() {
                Err(OpenError::Conflict(conflict))
                    if self.may_read_despite(conflict) && Instant::now() < deadline => {}
                opened => break opened.map_err(OpenError::into_error)?,
            }
            if let Some(reader) = self.try_open_reader_beside_other_name()? {
                break reader;
            }
            // Two programs that start at the same moment make each other back off.
            let mut pause = [0];
            let _ = strongroom_crypto::random::fill(&mut pause);
            std::thread::sleep(Duration::from_micros(u64::from(pause[0]) * 16));
        };
        super::reader::limit_page_cache(reader.connection(), super::reader::PAGE_CACHE_KIB);
        Ok(reader)
    }

    fn may_read_despite(&self, conflict: WalConflict) -> bool {
        // A process does not see its own locks.
        matches!(conflict, WalConflict::OtherName(process) if process.unsigned_abs() != std::process::id())
            && self.has_several_links()
            && !IS_SERVICE.load(Ordering::Relaxed)
    }

    /// Opens the token file alone, if it is complete although others use it under another name.
    fn try_open_reader_beside_other_name(&self) -> Result<Option<ReadConnection>> {
        let files = TokenFilesSnapshot::of(&self.resolved_path);
        let connection = self.connect(|| open_without_locks(&self.resolved_path, false))?;
        let reader = ReadConnection::under_other_name(&self.resolved_path, connection, files);
        if files.has_wal_content() || !files.is_next_change_detectable() || !reader.is_up_to_date() {
            return Ok(None);
        }
        self.is_reader_read_only.store(true, Ordering::Relaxed);
        if !self.write_denied.swap(true, Ordering::Relaxed) {
            log::warn!("{} is read-only while it is open under another name", self.config.path.display());
        }
        Ok(Some(reader))
    }

    fn open_reader_under_own_name(&self) -> std::result::Result<ReadConnection, OpenError> {
        let wal = self.prepare_side_files()?;
        let may_write = write_access_error(&self.resolved_path).is_none();
        if may_write
            && !self.config.audits_logins()
            && let Some(reader) = self.try_open_unused_file()?
        {
            return Ok(reader);
        }
        let as_writer = if may_write { self.open_reader_with_write_access(wal)? } else { None };
        self.is_reader_read_only.store(as_writer.is_none(), Ordering::Relaxed);
        Ok(as_writer.map_or_else(|| self.open_read_only_reader(), Ok)?)
    }

    /// Opens the token file alone if nobody is using it, for a program that will probably not write. Unlike a reader with
    /// write access, this leaves even the WAL index untouched.
    fn try_open_unused_file(&self) -> Result<Option<ReadConnection>> {
        let files = TokenFilesSnapshot::of(&self.resolved_path);
        if files.has_wal_content() || self.is_open_in_this_process() {
            return Ok(None);
        }
        let connection = self.connect(|| open_without_locks(&self.resolved_path, false))?;
        let reader = ReadConnection::of_unused_file(&self.resolved_path, connection, files);
        if reader.is_up_to_date() && !files.is_next_change_detectable() {
            std::thread::sleep(reader::TIMESTAMP_GRANULARITY);
        }
        if !reader.is_up_to_date() {
            return Ok(None);
        }
        self.is_reader_read_only.store(false, Ordering::Relaxed);
        self.write_denied.store(false, Ordering::Relaxed);
        Ok(Some(reader))
    }

    fn is_open_in_this_process(&self) -> bool {
        file_id(&self.resolved_path).is_ok_and(vfs::is_open_in_this_process)
    }

    /// Opens a reader with write access. Returns `None` if SQLite lacks the space or permission to create the WAL
    /// index.
    fn open_reader_with_write_access(
        &self,
        wal: WalState,
    ) -> std::result::Result<Option<ReadConnection>, OpenError> {
        let is_first = !self.is_open_in_this_process();
        let mut connection = self.connect_for_writing()?;
        let probe = first_read(&connection);
        if probe.is_err()
            && let Some(conflict) = vfs::take_wal_conflict()
        {
            return Err(conflict.into());
        }
        if probe.is_ok() && is_first {
            hard_links::record_name(&self.resolved_path, &connection)?;
            // This process may never write, and the next one should not have to check the WAL again.
            if wal == WalState::LeftOver {
                let _ = self.empty_wal(&mut connection, checkpoints::READER_TIMEOUT);
            }
        }
        let refused = probe.is_err_and(|error| is_wal_unavailable(&error));
        let write_denied = connection.is_readonly("main").unwrap_or(true);
        self.write_denied.store(write_denied, Ordering::Relaxed);
        Ok((!refused && !write_denied)
            .then(|| ReadConnection::with_write_access(&self.resolved_path, connection)))
    }

    fn open_read_only_reader(&self) -> Result<ReadConnection> {
        for attempt in 0..MAX_OPEN_ATTEMPTS {
            if let Some(reader) = self.try_open_read_only_reader(attempt)? {
                return Ok(reader);
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        Err(self.build_too_many_retries_error())
    }

    /// Opens a read-only reader that uses other processes' WAL index, or no index if the files are idle. Returns `None`
    /// if neither is possible right now.
    fn try_open_read_only_reader(&self, attempt: u32) -> Result<Option<ReadConnection>> {
        if let Some(unreadable) = reader::find_unreadable_wal_file(&self.resolved_path) {
            // Retry for a while before failing, because another process may have just created the WAL file and not yet
            // set its permissions.
            return if attempt < MAX_WAL_INDEX_ATTEMPTS {
                Ok(None)
            } else {
                Err(reader::build_unreadable_wal_error(&self.resolved_path, &unreadable))
            };
        }
        let files = TokenFilesSnapshot::of(&self.resolved_path);
        let needs_index =
            files.has_wal_content() && files.has_wal_index() && attempt < MAX_WAL_INDEX_ATTEMPTS;
        if !needs_index && files.is_next_change_detectable() {
            return Ok(Some(ReadConnection::with_metadata_snapshot(
                &self.resolved_path,
                self.connect(|| open_without_locks(&self.resolved_path, files.has_wal_content()))?,
                files,
            )));
        }
        if files.has_wal_index() { self.open_reader_with_shared_index() } else { Ok(None) }
    }

    pub(crate) fn build_too_many_retries_error(&self) -> Error {
        Error::FunctionFailed.because(format_args!(
            "{}: cannot get a consistent read of the token file: this process has no write access to the \
             directory, and other processes change the file too often",
            self.config.path.display()
        ))
    }

    /// Opens a read-only reader that uses the existing WAL index. Returns `None` if SQLite cannot use that index right
    /// now.
    fn open_reader_with_shared_index(&self) -> Result<Option<ReadConnection>> {
        // `readonly_shm=1` stops SQLite from creating a WAL index file, which other users' processes might lack
        // permission to write.
        let file = build_sqlite_uri(&self.resolved_path, "readonly_shm=1");
        let connection =
            self.connect(|| open_with_vfs(&file, OpenFlags::SQLITE_OPEN_READ_ONLY | CONNECTION_FLAGS))?;
        let _guard = exclude_inspections();
        let reader = ReadConnection::with_shared_index(&self.resolved_path, connection);
        Ok(reader.read(|_| Ok(())).is_some().then_some(reader))
    }

    /// Returns whether the WAL is empty or absent. If so, it cannot contain data left behind by a killed process.
    pub(crate) fn is_wal_empty(&self) -> bool {
        reader::is_wal_empty(&self.resolved_path)
    }

    pub(crate) fn has_several_links(&self) -> bool {
        location::count_links(&self.resolved_path) > 1
    }

    /// Checkpoints and truncates the WAL. `wait` is how long to wait for active readers.
    pub(crate) fn empty_wal(
        &self,
        connection: &mut Connection,
        wait: Duration,
    ) -> std::result::Result<(), CheckpointFailure> {
        if self.has_several_links() {
            hard_links::empty_wal(&self.resolved_path, connection, wait)
        } else {
            truncate_wal(connection, wait)
        }
    }

    /// Opens a write connection. Returns `TokenWriteProtected` if this process has no write access.
    ///
    /// Its page cache is smaller than a reader's, because SQLite walks the whole cache at the end of a transaction. It
    /// writes pages only at commit (`cache_spill` is off), which `vfs::frames` relies on.
    pub(crate) fn writer(&self) -> Result<Connection> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        self.prepare_side_files().map_err(OpenError::into_error)?;
        let connection = self.connect_for_writing()?;
        first_read(&connection).map_err(sql_error)?;
        hard_links::record_name(&self.resolved_path, &connection)?;
        connection
            .execute_batch(&format!(
                "PRAGMA cache_size = -4000; PRAGMA cache_spill = OFF; PRAGMA synchronous = FULL; \
                 PRAGMA secure_delete = ON; \
                 PRAGMA trusted_schema = OFF; \
                 PRAGMA max_page_count = {};",
                vfs::MAX_DATABASE_PAGES
            ))
            .map_err(sql_error)?;
        format::prepare_writer(&connection)?;
        Ok(connection)
    }
}

/// Makes a new connection take its locks, and open the WAL.
fn first_read(connection: &Connection) -> rusqlite::Result<()> {
    let _guard = exclude_inspections();
    connection.pragma_query_value(None, "schema_version", |_| Ok(()))
}
