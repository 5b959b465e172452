//! Creates online backups: the token stays usable while the file is written.

use super::header::{self, BACKUP_EXTENSION, BackupHeader};
use super::recipients::{
    MAX_RECIPIENTS, Recipient, RecipientSlot, RecoveryKey, build_too_many_recipients_error,
};
use super::rows;
use super::schedule::BackupSchedule;
use super::stream::{HashingFile, StreamEncryptor};
use crate::audit::{Event, PendingAuditEntry};
use crate::store::{
    ExportVerifier, ExportedRow, ReadRecords, Store, TokenIdentity, create_directory, create_file,
    file_error, sync_parent_directory,
};
use crate::token::policy::{self, Operation};
use crate::token::records::host;
use crate::token::records::login::check_login_valid;
use crate::token::records::token::ReadTokenRecord;
use crate::token::records::user::ReadUsers;
use crate::token::transaction::WriteDurability;
use crate::token::{Access, Login, Token};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::path::parent_directory;
use strongroom_crypto::Secret;
use strongroom_model::token::Role;

/// Where a backup is written.
pub enum BackupDestination {
    /// A directory. The file name is built from the token's label and the time.
    Directory(PathBuf),
    File(PathBuf),
}

/// A newly created backup.
pub struct CreatedBackup {
    pub path: PathBuf,
    pub header: BackupHeader,
    pub bytes: u64,
    pub records: u64,
}

/// A temporary file unmodified for this long is assumed to be left over from a crashed process.
const STALE_TEMP_FILE_AGE: Duration = Duration::from_secs(600);

/// The temporary file of an unfinished backup. It is removed on drop unless it has been persisted.
struct TempBackupFile(PathBuf);

impl TempBackupFile {
    /// Creates a temporary file next to `path`, after removing stale ones.
    fn new(path: &Path) -> Result<(TempBackupFile, fs::File)> {
        let temp_file =
            path.with_file_name(format!("{}.draft", path.file_name().unwrap_or_default().to_string_lossy()));
        remove_stale_temp_files(path, &temp_file);
        // If root creates the backup in the service's directory, the file is made readable by the service. In any other
        // directory the file belongs to root.
        let file = create_file(&temp_file, 0o600, Some(parent_directory(&temp_file)));
        let file = file.map_err(|e| match e.kind() {
            ErrorKind::AlreadyExists => Error::ArgumentsBad.because(format_args!(
                "{} exists: another backup to this name is in progress, or crashed within the last {} minutes",
                temp_file.display(),
                STALE_TEMP_FILE_AGE.as_secs() / 60
            )),
            _ => file_error(&temp_file, &e),
        })?;
        Ok((TempBackupFile(temp_file), file))
    }

    /// Renames the temporary file to `path`. Fails if `path` already exists.
    fn persist(self, path: &Path) -> Result<()> {
        let failed = |e: std::io::Error| file_error(path, &e);
        check_path_does_not_exist(path)?;
        fs::rename(&self.0, path).map_err(failed)?;
        sync_parent_directory(path).map_err(failed)
    }
}

impl Drop for TempBackupFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Removes stale temporary backup files from the directory of `path`. `own` is this backup's temporary file name, which
/// is considered even if it lacks the standard extension.
fn remove_stale_temp_files(path: &Path, own: &Path) {
    let Ok(entries) = fs::read_dir(parent_directory(path)) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let is_temp_file = name.to_string_lossy().ends_with(&format!(".{BACKUP_EXTENSION}.draft"))
            || Some(name.as_os_str()) == own.file_name();
        let modified = entry.metadata().and_then(|file| file.modified()).ok();
        let stale = modified.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > STALE_TEMP_FILE_AGE);
        if is_temp_file && stale {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Returns `path`, with a numeric suffix if another backup from the same second already uses it.
fn find_unused_path(path: &Path) -> PathBuf {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let numbered = (2..).map(|number| path.with_file_name(format!("{stem}-{number}.{BACKUP_EXTENSION}")));
    let taken =
        |path: &PathBuf| path.exists() || path.with_extension(format!("{BACKUP_EXTENSION}.draft")).exists();
    std::iter::once(path.to_owned()).chain(numbered).find(|path| !taken(path)).unwrap_or_default()
}

fn check_path_does_not_exist(path: &Path) -> Result<()> {
    match fs::symlink_metadata(path) {
        Ok(_) => Err(Error::ArgumentsBad.because(format_args!("{} already exists", path.display()))),
        Err(_) => Ok(()),
    }
}

impl Token {
    /// Checks that the caller may create a backup for these recipients. An officer may choose any recipient. A
    /// scheduled backup runs without an officer, and may only use the recovery keys that an officer registered in the
    /// schedule.
    fn authorize_backup(
        &self,
        access: Access<'_>,
        recipients: &[Recipient],
        schedule: Option<&BackupSchedule>,
    ) -> Result<()> {
        let Some(schedule) = schedule else { return policy::may_manage(access, Operation::Backup) };
        let registered = schedule.recovery_keys()?;
        let is_registered = |recipient: &Recipient| match recipient {
            Recipient::Recovery(key) => registered.contains(key),
            Recipient::Passphrase(_) => false,
        };
        if recipients.iter().all(is_registered) { Ok(()) } else { Err(Error::UserNotLoggedIn) }
    }

    /// Creates a point-in-time backup of the token. Requires an officer. `progress` receives the rows written and the
    /// total.
    ///
    /// Fails with `DeviceMemory` if the disk is full, `ArgumentsBad` if the destination exists, and `DeviceError` if
    /// the token is damaged. No file is left behind on failure.
    pub fn back_up(
        &self,
        access: Access<'_>,
        destination: &BackupDestination,
        recipients: &[Recipient],
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<CreatedBackup> {
        self.authorize_backup(access, recipients, None)?;
        self.write_backup(access, destination, recipients, now, progress)
    }

    /// Creates the scheduled backup. Requires no login. Fails with `ArgumentsBad` if there is no schedule.
    pub fn back_up_as_scheduled(
        &self,
        access: Access<'_>,
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<CreatedBackup> {
        let schedule = self
            .backup_schedule()?
            .ok_or_else(|| Error::ArgumentsBad.because("no backup schedule is configured"))?;
        let keys: Vec<RecoveryKey> = schedule.recovery_keys()?;
        let recipients: Vec<_> = keys.into_iter().map(Recipient::Recovery).collect();
        self.authorize_backup(access, &recipients, Some(&schedule))?;
        // A scheduled backup has no logged-in user, so the audit log names the host's own identity (the appliance user)
        // as the actor.
        let host = Login::for_appliance_user(&*self.store()?)?;
        let access = Access { login: Some(&host), ..access };
        self.write_backup(
            access,
            &BackupDestination::Directory(schedule.folder.clone()),
            &recipients,
            now,
            progress,
        )
    }

    /// Checks that the logged-in officer's account is still valid in the token file, since another process may have
    /// deleted it. Fails with `UserNotLoggedIn` otherwise.
    fn recheck_officer(&self, store: &Store, access: Access<'_>) -> Result<()> {
        let Some(officer) = logged_in_officer(access) else { return Ok(()) };
        let now = store.user(officer.user)?;
        let same = officer.token == store.token_id()
            && now.is_some_and(|user| user.role == Role::Officer && user.public == officer.keys.public);
        if same { Ok(()) } else { Err(Error::UserNotLoggedIn) }
    }

    /// Writes an audit entry for a backup operation, after checking that the caller is still authorised.
    pub(super) fn audit_backup_event(
        &self,
        store: &Store,
        access: Access<'_>,
        audit_entry: PendingAuditEntry,
    ) -> Result<()> {
        if store.read_only() {
            return self.recheck_officer(store, access);
        }
        self.write(store, WriteDurability::OnDisk, |change| {
            logged_in_officer(access).map_or(Ok(()), |officer| check_login_valid(change, officer))?;
            change.audit(access.login, audit_entry)
        })
    }

    fn write_backup(
        &self,
        access: Access<'_>,
        destination: &BackupDestination,
        recipients: &[Recipient],
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<CreatedBackup> {
        if recipients.is_empty() {
            return Err(Error::ArgumentsBad.because("a backup needs a passphrase or a recovery key"));
        }
        if recipients.len() > MAX_RECIPIENTS {
            return Err(build_too_many_recipients_error());
        }
        let store = self.store()?;
        let label = store.label()?;
        let path = match destination {
            BackupDestination::File(path) => path.clone(),
            BackupDestination::Directory(directory) => {
                create_directory(directory, Some(&self.config.path))?;
                find_unused_path(&directory.join(BackupHeader::file_name(&label, now)))
            }
        };
        check_path_does_not_exist(&path)?;
        self.recheck_officer(&store, access)?;
        let (temp_file, file) = TempBackupFile::new(&path)?;
        // Wrap the backup key before starting to read the token, because deriving a key from a passphrase is slow.
        let backup_key = Secret::random(32)?;
        let slot = |recipient: &Recipient| {
            RecipientSlot::new(recipient, self.config.kdf, store.token_id(), &backup_key)
        };
        let slots = recipients.iter().map(slot).collect::<Result<Vec<_>>>()?;
        let host = host::load_host_identity(&store).ok().flatten();
        let begin = |identity: &TokenIdentity| {
            let tip = ExportVerifier::new(identity)?.expected_audit_tip();
            let header = BackupHeader {
                token: identity.token.to_string(),
                label,
                made: header::format_timestamp(now),
                sequence: tip.sequence,
                hash: hex(&tip.hash),
                host: host.map(|host| host.id.to_string()),
                recipients: slots,
            };
            let mut out = HashingFile::new(file, &path);
            out.write(&header.encode()?)?;
            Ok((header, StreamEncryptor::new(out, &backup_key)?))
        };
        let written = export_rows(&store, begin, progress);
        // Purge SQLite's write-ahead log, which still contains any data that was deleted while the backup was reading
        // the file.
        store.purge_wal();
        let (header, stream, records) = written?;
        let bytes = stream.finish()?;
        let audit_entry = PendingAuditEntry::of(Event::Backup)
            .detail("file", path.display())
            .detail("sequence", header.sequence);
        let recipient_names: Vec<_> = recipients.iter().map(Recipient::audit_name).collect();
        let audit_entry = audit_entry.detail("hash", &header.hash).detail("records", records);
        // Write the audit entry before the temporary file gets its final name, so that no backup exists without an
        // audit entry.
        self.audit_backup_event(
            &store,
            access,
            audit_entry.detail("recipients", recipient_names.join(", ")),
        )?;
        temp_file.persist(&path)?;
        Ok(CreatedBackup { path, header, bytes, records })
    }
}

/// Returns the logged-in officer, or `None` for a scheduled backup, which runs as the host.
fn logged_in_officer(access: Access<'_>) -> Option<&Arc<Login>> {
    access.login.filter(|login| login.role != Role::Appliance)
}

/// Writes all rows to the stream that `begin` opens. Returns the header, the unfinished stream and the number of
/// records.
fn export_rows(
    store: &Store,
    begin: impl FnOnce(&TokenIdentity) -> Result<(BackupHeader, StreamEncryptor)>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(BackupHeader, StreamEncryptor, u64)> {
    let (mut begin, mut started) = (Some(begin), None);
    let (mut total, mut done, mut records) = (0, 0, 0);
    store.export(&mut |row| {
        if let (ExportedRow::TokenIdentity(identity), Some(begin)) = (&row, begin.take()) {
            let check = ExportVerifier::new(identity)?;
            total = check.expected_record_count() + check.expected_audit_tip().sequence;
            started = Some(begin(identity)?);
        }
        let (_, stream) = started.as_mut().ok_or(Error::GeneralError)?;
        rows::write_row(stream, &row)?;
        match row {
            ExportedRow::TokenIdentity(_) => return Ok(()),
            ExportedRow::Record(_) => records += 1,
            ExportedRow::Line(..) => {}
        }
        done += 1;
        progress(done, total);
        Ok(())
    })?;
    let (header, stream) = started.ok_or(Error::GeneralError)?;
    Ok((header, stream, records))
}
