//! Creates online backups: the token stays usable while the file is written.

use super::header::{self, Header, SUFFIX};
use super::recipients::{MOST_SLOTS, Recipient, RecoveryKey, Slot, too_many};
use super::rows;
use super::schedule::Schedule;
use super::stream::{HashingFile, Sealer};
use crate::audit::{Event, Note};
use crate::store::{
    Check, Identity, ReadRecords, Row, Store, file_error, make_file, make_folder, sync_folder,
};
use crate::token::policy::{self, Operation};
use crate::token::records::host;
use crate::token::records::login::still_good;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::ReadUsers;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::path::folder_of;
use strongroom_crypto::Secret;
use strongroom_model::token::Role;

/// Where a backup is written.
pub enum Place {
    /// In this directory, with a file name built from the token's label and the time.
    Folder(PathBuf),
    File(PathBuf),
}

/// A newly created backup.
pub struct Made {
    pub path: PathBuf,
    pub header: Header,
    pub bytes: u64,
    pub records: u64,
}

/// A temporary file unmodified for this long is assumed to be left over from a crashed process.
const STALE: Duration = Duration::from_secs(600);

/// The temporary file of an unfinished backup. It is removed on drop unless it has been persisted.
struct Draft(PathBuf);

impl Draft {
    /// Creates a temporary file next to `path`, after removing stale ones.
    fn new(path: &Path) -> Result<(Draft, fs::File)> {
        let draft =
            path.with_file_name(format!("{}.draft", path.file_name().unwrap_or_default().to_string_lossy()));
        remove_stale_drafts(path, &draft);
        // Backups that root creates in the service's directory are readable by the service. Elsewhere they belong to
        // root.
        let file = make_file(&draft, 0o600, Some(folder_of(&draft)));
        let file = file.map_err(|e| match e.kind() {
            ErrorKind::AlreadyExists => Error::ArgumentsBad.because(format_args!(
                "{} exists: another backup to this name is in progress, or crashed within the last {} minutes",
                draft.display(),
                STALE.as_secs() / 60
            )),
            _ => file_error(&draft, &e),
        })?;
        Ok((Draft(draft), file))
    }

    /// Renames the file to `path`. Fails if that already exists.
    fn into_place(self, path: &Path) -> Result<()> {
        let failed = |e: std::io::Error| file_error(path, &e);
        not_there(path)?;
        fs::rename(&self.0, path).map_err(failed)?;
        sync_folder(path).map_err(failed)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Removes stale temporary files: those of any backup in the directory of `path`, and `own` whatever its name.
fn remove_stale_drafts(path: &Path, own: &Path) {
    let Ok(entries) = fs::read_dir(folder_of(path)) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let is_draft = name.to_string_lossy().ends_with(&format!(".{SUFFIX}.draft"))
            || Some(name.as_os_str()) == own.file_name();
        let modified = entry.metadata().and_then(|file| file.modified()).ok();
        let stale = modified.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > STALE);
        if is_draft && stale {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Returns `path`, with a numeric suffix if another backup from the same second already uses it.
fn free_name(path: &Path) -> PathBuf {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let numbered = (2..).map(|number| path.with_file_name(format!("{stem}-{number}.{SUFFIX}")));
    let taken = |path: &PathBuf| path.exists() || path.with_extension(format!("{SUFFIX}.draft")).exists();
    std::iter::once(path.to_owned()).chain(numbered).find(|path| !taken(path)).unwrap_or_default()
}

fn not_there(path: &Path) -> Result<()> {
    match fs::symlink_metadata(path) {
        Ok(_) => Err(Error::ArgumentsBad.because(format_args!("{} is there already", path.display()))),
        Err(_) => Ok(()),
    }
}

impl Token {
    /// Checks that the caller may create a backup for these recipients. An officer may choose any recipient. Without an
    /// officer, only the recovery keys that an officer registered in the schedule are allowed.
    fn may_back_up(
        &self,
        access: Access<'_>,
        recipients: &[Recipient],
        schedule: Option<&Schedule>,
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
        place: &Place,
        recipients: &[Recipient],
        now: SystemTime,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Made> {
        self.may_back_up(access, recipients, None)?;
        self.write_backup(access, place, recipients, now, watch)
    }

    /// Creates the scheduled backup. Requires no login. Fails with `ArgumentsBad` if there is no schedule.
    pub fn back_up_as_scheduled(
        &self,
        access: Access<'_>,
        now: SystemTime,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Made> {
        let schedule = self.schedule()?.ok_or_else(|| Error::ArgumentsBad.because("nothing is scheduled"))?;
        let keys: Vec<RecoveryKey> = schedule.recovery_keys()?;
        let recipients: Vec<_> = keys.into_iter().map(Recipient::Recovery).collect();
        self.may_back_up(access, &recipients, Some(&schedule))?;
        // The audit log records the host's appliance user (AU) as the actor.
        let host = Login::of_host(&*self.store()?)?;
        let access = Access { login: Some(&host), ..access };
        self.write_backup(access, &Place::Folder(schedule.folder.clone()), &recipients, now, watch)
    }

    /// Rechecks the officer against the token file, since another process may have deleted the account. Fails with
    /// `UserNotLoggedIn`.
    fn still_may_back_up(&self, store: &Store, access: Access<'_>) -> Result<()> {
        let Some(officer) = officer_of(access) else { return Ok(()) };
        let now = store.user(officer.user)?;
        let same = officer.token == store.token_id()
            && now.is_some_and(|user| user.role == Role::Officer && user.public == officer.keys.public);
        if same { Ok(()) } else { Err(Error::UserNotLoggedIn) }
    }

    /// Writes an audit entry for a backup operation, after checking that the caller is still authorised.
    pub(super) fn record_backup(&self, store: &Store, access: Access<'_>, note: Note) -> Result<()> {
        if store.read_only() {
            return self.still_may_back_up(store, access);
        }
        self.write(store, Durable::OnDisk, |change| {
            officer_of(access).map_or(Ok(()), |officer| still_good(change, officer))?;
            change.audit(access.login, note)
        })
    }

    fn write_backup(
        &self,
        access: Access<'_>,
        place: &Place,
        recipients: &[Recipient],
        now: SystemTime,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Made> {
        if recipients.is_empty() {
            return Err(Error::ArgumentsBad.because("a backup needs a passphrase or a recovery key"));
        }
        if recipients.len() > MOST_SLOTS {
            return Err(too_many());
        }
        let store = self.store()?;
        let label = store.label()?;
        let path = match place {
            Place::File(path) => path.clone(),
            Place::Folder(folder) => {
                make_folder(folder, Some(&self.config.path))?;
                free_name(&folder.join(Header::file_name(&label, now)))
            }
        };
        not_there(&path)?;
        self.still_may_back_up(&store, access)?;
        let (draft, file) = Draft::new(&path)?;
        // Do this before reading the token, because deriving a key from a passphrase is slow.
        let backup_key = Secret::random(32)?;
        let slot =
            |recipient: &Recipient| Slot::new(recipient, self.config.kdf, store.token_id(), &backup_key);
        let slots = recipients.iter().map(slot).collect::<Result<Vec<_>>>()?;
        let host = host::load(&store).ok().flatten();
        let begin = |identity: &Identity| {
            let tip = Check::new(identity)?.tip();
            let header = Header {
                token: identity.token.to_string(),
                label,
                made: header::moment(now),
                sequence: tip.sequence,
                hash: hex(&tip.hash),
                host: host.map(|host| host.id.to_string()),
                recipients: slots,
            };
            let mut out = HashingFile::new(file, &path);
            out.write(&header.encode()?)?;
            Ok((header, Sealer::new(out, &backup_key)?))
        };
        let written = export(&store, begin, watch);
        // Data deleted while the backup was reading the file is still in SQLite's write-ahead log.
        store.empty_log();
        let (header, stream, records) = written?;
        let bytes = stream.finish()?;
        let note = Note::of(Event::Backup).detail("file", path.display()).detail("sequence", header.sequence);
        let told: Vec<_> = recipients.iter().map(Recipient::audit_name).collect();
        let note = note.detail("hash", &header.hash).detail("records", records);
        // Write the audit entry before the rename, so that no backup exists without one.
        self.record_backup(&store, access, note.detail("recipients", told.join(", ")))?;
        draft.into_place(&path)?;
        Ok(Made { path, header, bytes, records })
    }
}

/// Returns the logged-in officer, or `None` for a scheduled backup, which runs as the host.
fn officer_of(access: Access<'_>) -> Option<&Arc<Login>> {
    access.login.filter(|login| login.role != Role::Appliance)
}

/// Writes all rows to the stream that `begin` opens. Returns the header, the unfinished stream and the number of
/// records.
fn export(
    store: &Store,
    begin: impl FnOnce(&Identity) -> Result<(Header, Sealer)>,
    watch: &mut dyn FnMut(u64, u64),
) -> Result<(Header, Sealer, u64)> {
    let (mut begin, mut started) = (Some(begin), None);
    let (mut all, mut done, mut records) = (0, 0, 0);
    store.export(&mut |row| {
        if let (Row::Identity(identity), Some(begin)) = (&row, begin.take()) {
            let check = Check::new(identity)?;
            all = check.records() + check.tip().sequence;
            started = Some(begin(identity)?);
        }
        let (_, stream) = started.as_mut().ok_or(Error::GeneralError)?;
        rows::write(stream, &row)?;
        match row {
            Row::Identity(_) => return Ok(()),
            Row::Record(_) => records += 1,
            Row::Line(..) => {}
        }
        done += 1;
        watch(done, all);
        Ok(())
    })?;
    let (header, stream) = started.ok_or(Error::GeneralError)?;
    Ok((header, stream, records))
}
