//! Making a backup while everybody goes on working.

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

/// Where a backup goes.
pub enum Place {
    /// Into a folder, under a name with the token's label and the time.
    Folder(PathBuf),
    File(PathBuf),
}

/// A backup that was made.
pub struct Made {
    pub path: PathBuf,
    pub header: Header,
    pub bytes: u64,
    pub records: u64,
}

/// A draft that nobody wrote to for so long was left by a process that died.
const STALE: Duration = Duration::from_secs(600);

/// An unfinished backup. The file is removed on drop, unless it was moved to its place.
struct Draft(PathBuf);

impl Draft {
    /// Makes a new file beside `path`, and removes what processes that died left there.
    fn new(path: &Path) -> Result<(Draft, fs::File)> {
        let draft =
            path.with_file_name(format!("{}.draft", path.file_name().unwrap_or_default().to_string_lossy()));
        remove_stale_drafts(path, &draft);
        // In the service's folder, root makes backups that the service can read; elsewhere they are root's.
        let file = make_file(&draft, 0o600, Some(folder_of(&draft)));
        let file = file.map_err(|e| match e.kind() {
            ErrorKind::AlreadyExists => Error::ArgumentsBad.because(format_args!(
                "{} is there: another backup to this name is being made, or died within the last {} minutes",
                draft.display(),
                STALE.as_secs() / 60
            )),
            _ => file_error(&draft, &e),
        })?;
        Ok((Draft(draft), file))
    }

    /// Moves the file to its place, but never over another one.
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

/// Removes drafts that processes left when they died: those of backups in this folder, and `own`, whatever its name.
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

/// The path itself; or one with a number, if another backup made in the same second has it.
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
    /// Whether the caller may make a backup for these recipients. An officer may for anyone. Without an officer, only
    /// the schedule's recovery keys are allowed, which an officer registered. No other place decides this.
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

    /// Makes a backup of the token as it is at one moment; needs an officer. `watch` gets the rows that are done, and
    /// all. `DeviceMemory` when the disk is full, `ArgumentsBad` for a place that is taken, `DeviceError` when the
    /// token is damaged. After an error, no file is left.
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

    /// Makes the scheduled backup; needs no login. `ArgumentsBad` when there is no schedule.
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
        // The audit log names the host itself (AU).
        let host = Login::of_host(&*self.store()?)?;
        let access = Access { login: Some(&host), ..access };
        self.write_backup(access, &Place::Folder(schedule.folder.clone()), &recipients, now, watch)
    }

    /// Checks the officer against the token's file as it is now: another process may have deleted them.
    /// `UserNotLoggedIn`.
    fn still_may_back_up(&self, store: &Store, access: Access<'_>) -> Result<()> {
        let Some(officer) = officer_of(access) else { return Ok(()) };
        let now = store.user(officer.user)?;
        let same = officer.token == store.token_id()
            && now.is_some_and(|user| user.role == Role::Officer && user.public == officer.keys.public);
        if same { Ok(()) } else { Err(Error::UserNotLoggedIn) }
    }

    /// Records what was done with backups, if whoever did it may still do it.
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
            return Err(Error::ArgumentsBad.because("a backup is for a passphrase or a recovery key"));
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
        // This comes before the token is read, because stretching a passphrase takes a while.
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
        // Data that somebody deleted while the backup read the file is still in SQLite's write-ahead log.
        store.empty_log();
        let (header, stream, records) = written?;
        let bytes = stream.finish()?;
        let note = Note::of(Event::Backup).detail("file", path.display()).detail("sequence", header.sequence);
        let told: Vec<_> = recipients.iter().map(Recipient::audit_name).collect();
        let note = note.detail("hash", &header.hash).detail("records", records);
        // It is recorded before it has its name, so there is no backup that the log does not know.
        self.record_backup(&store, access, note.detail("recipients", told.join(", ")))?;
        draft.into_place(&path)?;
        Ok(Made { path, header, bytes, records })
    }
}

/// The officer who acts; `None` for the schedule, where the host itself acts.
fn officer_of(access: Access<'_>) -> Option<&Arc<Login>> {
    access.login.filter(|login| login.role != Role::Appliance)
}

/// Writes all rows into the stream that `begin` opens. Answers the stream, still open, and the number of records.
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
