//! Creates online backups: the token stays usable while the file is written.
//!
//! A backup reads one snapshot of the token file, and SQLite's WAL grows for as long as that snapshot is open. A backup
//! for a client is therefore written to an anonymous file first, so that the client's speed has no effect on the token.

use super::key_slots::wrap_backup_key;
use super::schedule::BackupSchedule;
use super::stream::HashingFile;
use super::writer::{BackupWriter, WrittenBackup};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::{self, Operation};
use crate::records::host;
use crate::records::login::check_login_valid;
use crate::records::token::ReadTokenRecord;
use crate::records::user::ReadUsers;
use crate::replica::formats;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::fs;
use std::io::{ErrorKind, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_base::directory::HeldPath;
use strongroom_base::error::{Error, Result};
use strongroom_base::path::{file_error, parent_directory};
use strongroom_crypto::Secret;
use strongroom_model::approval::{Act, acts};
use strongroom_model::backup::{
    BACKUP_EXTENSION, BackupFormat, BackupHeader, MAX_RECIPIENTS, Recipient, RecoveryKey,
    build_too_many_recipients_error, find_unused_path, format_timestamp,
};
use strongroom_model::token::Role;
use strongroom_store::{Draft, ReadRecords, Store, create_anonymous_file, create_directory, create_file};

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

/// A backup for a client, in a file that has no name. Only [`Token::release_backup`] gives access to its contents.
pub struct StagedBackup {
    file: fs::File,
    audit_entry: PendingAuditEntry,
    act: Option<Act>,
    pub bytes: u64,
    pub records: u64,
}

/// Whether a backup may leave out what is damaged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Completeness {
    Required,
    /// The backup is a partial one only if anything is damaged.
    IfPossible,
}

impl WrittenBackup {
    /// Completes an audit entry that already names the backup's destination.
    fn describe(&self, audit_entry: PendingAuditEntry, recipients: &[Recipient]) -> PendingAuditEntry {
        let recipient_names: Vec<_> = recipients.iter().map(Recipient::audit_name).collect();
        let audit_entry =
            if self.header.lacks.is_some() { audit_entry.detail("partial", true) } else { audit_entry };
        audit_entry
            .detail("sequence", self.header.sequence)
            .detail("hash", &self.header.hash)
            .detail("records", self.records)
            .detail("recipients", recipient_names.join(", "))
    }
}

/// The disk space in bytes that staged backups leave free for changes to the token.
const STAGING_FREE_SPACE_MARGIN: u64 = 16 << 20;

/// A temporary file unmodified for this long is assumed to be left over from a crashed process.
const STALE_TEMP_FILE_AGE: Duration = Duration::from_secs(600);

/// Creates a temporary file next to `path`, which is `held`, after removing stale ones.
fn create_draft(path: &Path, held: &HeldPath) -> Result<(Draft, fs::File)> {
    let name = format!("{}.draft", path.file_name().unwrap_or_default().to_string_lossy());
    let (temp_file, shown) = (held.as_path().with_file_name(&name), path.with_file_name(&name));
    remove_stale_temp_files(held.as_path(), &temp_file);
    // If root creates the backup in the service's directory, the file is made readable by the service. In any other
    // directory the file belongs to root.
    let file = create_file(&temp_file, 0o600, Some(parent_directory(&temp_file)));
    let file = file.map_err(|e| match e.kind() {
        ErrorKind::AlreadyExists => Error::ArgumentsBad.because(format_args!(
            "{} exists: another backup to this name is in progress, or crashed within the last {} minutes",
            shown.display(),
            STALE_TEMP_FILE_AGE.as_secs() / 60
        )),
        _ => file_error(&shown, &e),
    })?;
    Ok((Draft(temp_file), file))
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
        self.write_backup(access, destination, recipients, Completeness::Required, now, progress)
    }

    /// Like [`Token::back_up`], but makes a partial backup of a damaged token. Its header says what it lacks.
    pub fn back_up_what_is_intact(
        &self,
        access: Access<'_>,
        destination: &BackupDestination,
        recipients: &[Recipient],
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<CreatedBackup> {
        self.authorize_backup(access, recipients, None)?;
        self.write_backup(access, destination, recipients, Completeness::IfPossible, now, progress)
    }

    /// Creates a backup for a client, in an anonymous file beside the token file. Requires an officer.
    ///
    /// Errors are those of [`Token::back_up`].
    pub fn stage_backup(
        &self,
        access: Access<'_>,
        recipients: &[Recipient],
        completeness: Completeness,
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<StagedBackup> {
        self.authorize_backup(access, recipients, None)?;
        check_recipient_count(recipients)?;
        let store = self.store()?;
        self.recheck_officer(&store, access)?;
        // A stale host's schedule may have a recovery key that was withdrawn.
        self.catch_up_for_act()?;
        let act = self.check_backup_approval(access, recipients)?;
        let directory = parent_directory(self.path());
        let failed = |e| file_error(directory, &e);
        let mut file = create_anonymous_file(self.path()).map_err(failed)?;
        let out = HashingFile::new(file.try_clone().map_err(failed)?, directory)
            .leaving_free(STAGING_FREE_SPACE_MARGIN);
        let written = self.encrypt_token(&store, out, recipients, completeness, now, progress)?;
        file.rewind().map_err(failed)?;
        let audit_entry = PendingAuditEntry::of(Event::Backup).detail("destination", "client");
        let audit_entry = written.describe(audit_entry, recipients);
        Ok(StagedBackup { file, audit_entry, act, bytes: written.bytes, records: written.records })
    }

    /// Writes the audit entry of a staged backup, and returns its file, positioned at the start. Requires an officer.
    ///
    /// The entry precedes the transfer, because even a backup's first bytes hold the token's secrets. So this fails with
    /// `TokenWriteProtected` if the token is read-only.
    pub fn release_backup(&self, access: Access<'_>, staged: StagedBackup) -> Result<fs::File> {
        policy::may_manage(access, Operation::Backup)?;
        let store = self.store()?;
        if store.read_only() {
            return Err(Error::TokenWriteProtected
                .because("the token is read-only, so the audit log cannot record a backup for a client"));
        }
        self.audit_backup_event(&store, access, staged.audit_entry, staged.act).map(|()| staged.file)
    }

    /// Creates the scheduled backup, which is a partial one if the token is damaged. Requires no login. Fails with `ArgumentsBad` if there is no schedule.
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
        let destination = BackupDestination::Directory(schedule.folder.clone());
        let mut write =
            |completeness| self.write_backup(access, &destination, &recipients, completeness, now, progress);
        match write(Completeness::Required) {
            Err(error) if error == Error::DeviceError => {
                write(Completeness::IfPossible).map_err(|again| again.after(error))
            }
            written => written,
        }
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

    /// Fails if a backup for these recipients lacks approval. Returns its act, or `None` if it goes only to the schedule's
    /// recovery keys, and so needs none.
    fn check_backup_approval(&self, access: Access<'_>, recipients: &[Recipient]) -> Result<Option<Act>> {
        let schedule = self.backup_schedule().inspect_err(Error::log).ok().flatten();
        if schedule.is_some_and(|schedule| self.authorize_backup(access, recipients, Some(&schedule)).is_ok())
        {
            return self.refuse_while_requesting().map(|()| None);
        }
        let describe = |recipient: &Recipient| match recipient {
            Recipient::Recovery(key) => key.to_string(),
            Recipient::Passphrase(_) => "a passphrase that the requester chooses".to_owned(),
        };
        let act = Act::new(&acts::BACKUP_CREATE).with_each("recipient", recipients.iter().map(describe));
        self.check_officers_approval(access.login, &act).map(|()| Some(act))
    }

    /// Writes an audit entry for a backup operation, after checking that the caller is still authorised. It spends the
    /// approval of `act`, which must have been checked before.
    pub(super) fn audit_backup_event(
        &self,
        store: &Store,
        access: Access<'_>,
        audit_entry: PendingAuditEntry,
        act: Option<Act>,
    ) -> Result<()> {
        if store.read_only() {
            return self.recheck_officer(store, access);
        }
        if act.is_some() {
            self.catch_up_for_act()?;
        }
        self.write(store, WriteDurability::OnDisk, |change| {
            logged_in_officer(access).map_or(Ok(()), |officer| check_login_valid(change, officer))?;
            act.map_or(Ok(()), |act| self.require_officers_approval(change, access.login, || act))?;
            change.audit(access.login, audit_entry)
        })
    }

    fn write_backup(
        &self,
        access: Access<'_>,
        destination: &BackupDestination,
        recipients: &[Recipient],
        completeness: Completeness,
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<CreatedBackup> {
        check_recipient_count(recipients)?;
        let store = self.store()?;
        let act = self.check_backup_approval(access, recipients)?;
        let path = match destination {
            BackupDestination::File(path) => path.clone(),
            BackupDestination::Directory(directory) => {
                create_directory(directory, Some(&self.config.path))?;
                find_unused_path(&directory.join(BackupHeader::file_name(&store.label()?, now)))
            }
        };
        check_path_does_not_exist(&path)?;
        self.recheck_officer(&store, access)?;
        let held = HeldPath::of_name(&path).map_err(|e| file_error(&path, &e))?;
        let (temp_file, file) = create_draft(&path, &held)?;
        let written = self.encrypt_token(
            &store,
            HashingFile::new(file, &path),
            recipients,
            completeness,
            now,
            progress,
        )?;
        // Write the audit entry before the temporary file gets its final name, so that no backup exists without an
        // audit entry.
        let audit_entry = PendingAuditEntry::of(Event::Backup).detail("file", path.display());
        self.audit_backup_event(&store, access, written.describe(audit_entry, recipients), act)?;
        check_path_does_not_exist(&path)?;
        temp_file.replace(held.as_path()).map_err(|e| file_error(&path, &e))?;
        let WrittenBackup { header, bytes, records } = written;
        Ok(CreatedBackup { path, header, bytes, records })
    }

    /// Writes an encrypted snapshot of the token to the empty file `out`.
    fn encrypt_token(
        &self,
        store: &Store,
        out: HashingFile,
        recipients: &[Recipient],
        completeness: Completeness,
        now: SystemTime,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<WrittenBackup> {
        if let Some(reason) = self.freshness().stale_reason {
            log::warn!("this host is stale, so its backup may lack changes made on other hosts: {reason}");
        }
        // Wrap the backup key before starting to read the token, because deriving a key from a passphrase is slow.
        let backup_key = Secret::random(32)?;
        let slot = |recipient| wrap_backup_key(recipient, self.config.kdf, store.token_id(), &backup_key);
        let slots = recipients.iter().map(slot).collect::<Result<Vec<_>>>()?;
        let (label, host) =
            (store.label()?, host::load_host_identity(store).inspect_err(Error::log).ok().flatten());
        // If the marker is damaged, a complete backup fails, and older builds refuse a partial one anyway.
        let are_formats_raised = || {
            formats::are_raised(store).or_else(|error| if error.is_damage() { Ok(true) } else { Err(error) })
        };
        let is_raised = are_formats_raised()?;
        let header = BackupHeader {
            format: if is_raised { BackupFormat::V2 } else { BackupFormat::V1 },
            token: store.token_id().to_string(),
            label,
            made: format_timestamp(now),
            sequence: 0,
            hash: String::new(),
            host: host.map(|host| host.id.to_string()),
            recipients: slots,
            lacks: None,
        };
        let writer = BackupWriter::new(store, header, &backup_key, self.audit_key()?, out, progress);
        let written = match completeness {
            Completeness::Required => writer.write_complete(),
            Completeness::IfPossible => writer.write_intact(match self.verify_audit_log(None) {
                Ok(verified) => verified.chain_report.faults,
                Err(error) if error.is_damage() => vec!["a part of it cannot be read".to_owned()],
                Err(error) => return Err(error),
            }),
        };
        // Purge SQLite's write-ahead log, which still contains any data that was deleted while the backup was reading
        // the file.
        store.purge_wal();
        if written.as_ref().is_err_and(|error| *error == Error::DeviceError) {
            // The status and the alert must show what the backup has met.
            let _ = self.check_for_damage(&mut || {}).inspect_err(Error::log);
        }
        let written = written?;
        if are_formats_raised()? != is_raised {
            return Err(Error::FunctionFailed
                .because("two-person control was turned on during the backup: try again"));
        }
        Ok(written)
    }
}

fn check_recipient_count(recipients: &[Recipient]) -> Result<()> {
    match recipients.len() {
        0 => Err(Error::ArgumentsBad.because("a backup needs a passphrase or a recovery key")),
        1..=MAX_RECIPIENTS => Ok(()),
        _ => Err(build_too_many_recipients_error()),
    }
}

/// Returns the logged-in officer, or `None` for a scheduled backup, which runs as the host.
fn logged_in_officer(access: Access<'_>) -> Option<&Arc<Login>> {
    access.login.filter(|login| login.role != Role::Appliance)
}
