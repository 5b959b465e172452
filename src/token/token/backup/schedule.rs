//! Scheduled backups and retention: stores the schedule in the token record, lists the backups in a directory, and
//! prunes old ones.

use super::header::{BackupFile, Header, SUFFIX};
use super::maker::{Maker, Makers};
use super::recipients::{MOST_SLOTS, RecoveryKey, too_many};
use crate::audit::{Event, Note};
use crate::store::file_error;
use crate::token::policy::{self, Operation};
use crate::token::records::login::still_good;
use crate::token::records::token::ReadOwnRecord;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_model::object::Value;

/// The field of the token record that holds the schedule as JSON. See `records/token.rs` for the other fields.
const SCHEDULE: u64 = 30;
/// The allowed retention period in days: 7 to 379, as in AWS CloudHSM.
pub const KEEP_DAYS: std::ops::RangeInclusive<u32> = 7..=379;
pub const DEFAULT_KEEP_DAYS: u32 = 90;
/// A backup dated further in the future than this is attributed to a wrong clock. The tolerance is large because the
/// clocks of cluster hosts differ, and some are set to local time.
const AHEAD: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of file names listed in one audit entry.
const MOST_NAMES: usize = 10;

/// The backup schedule set by an officer: interval, retention, directory and recipients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub every_hours: u32,
    pub keep_days: u32,
    pub folder: PathBuf,
    /// Recovery public keys.
    pub recipients: Vec<String>,
}

impl Schedule {
    pub fn recovery_keys(&self) -> Result<Vec<RecoveryKey>> {
        self.recipients.iter().map(|text| text.parse()).collect()
    }

    pub fn every(&self) -> Duration {
        Duration::from_secs(u64::from(self.every_hours) * 60 * 60)
    }

    fn check(&self) -> Result<()> {
        check_days(self.keep_days)?;
        if self.recovery_keys()?.len() > MOST_SLOTS {
            return Err(too_many());
        }
        if self.every_hours == 0 || self.recovery_keys()?.is_empty() || !self.folder.is_absolute() {
            return Err(Error::ArgumentsBad
                .because("a schedule needs a whole number of hours, an absolute directory path and a recovery public key"));
        }
        Ok(())
    }
}

fn check_days(days: u32) -> Result<()> {
    if KEEP_DAYS.contains(&days) {
        return Ok(());
    }
    let (least, most) = (KEEP_DAYS.start(), KEEP_DAYS.end());
    Err(Error::ArgumentsBad.because(format_args!("backups must be kept for {least} to {most} days")))
}

/// The newest backups of a token.
#[derive(Default)]
pub struct Newest {
    pub file: Option<BackupFile>,
    /// The newest future-dated backup.
    pub ahead: Option<BackupFile>,
}

/// One file in a backup directory.
pub struct Listed {
    pub path: PathBuf,
    pub bytes: u64,
    /// `None` if the file is not a backup, or its header is damaged.
    pub header: Option<Header>,
    /// Whether the file matches its checksum. Only `verify`, with the secret, can show that it decrypts.
    pub intact: bool,
    /// The backup's origin. `None` if the file has no header, or this host has no token.
    pub maker: Option<Maker>,
}

impl Listed {
    /// When the backup was made, according to its header. Files without a header come last.
    fn made(&self) -> Option<SystemTime> {
        self.header.as_ref().and_then(Header::made_at)
    }

    /// Returns whether the backup is dated in the future, which means that a clock was or is wrong.
    pub fn is_ahead(&self, now: SystemTime) -> bool {
        self.made().is_some_and(|made| is_ahead(made, now))
    }
}

fn is_ahead(made: SystemTime, now: SystemTime) -> bool {
    made.duration_since(now).is_ok_and(|ahead| ahead > AHEAD)
}

impl Token {
    /// The schedule, if there is one. Anyone may read it.
    pub fn schedule(&self) -> Result<Option<Schedule>> {
        let text = self.store()?.own_field(SCHEDULE)?;
        if text.is_empty() {
            return Ok(None);
        }
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|_| Error::DeviceError.because("the backup schedule cannot be decoded"))
    }

    /// Sets or removes the schedule; needs an officer.
    pub fn set_schedule(&self, access: Access<'_>, schedule: Option<&Schedule>) -> Result<()> {
        let officer = Self::officer(access, Operation::Backup)?;
        let value = match schedule {
            Some(schedule) => {
                schedule.check()?;
                Some(serde_json::to_vec(schedule).map_err(|e| Error::GeneralError.because(e))?)
            }
            None => None,
        };
        let note = match schedule {
            Some(schedule) => {
                let keys = schedule.recovery_keys()?;
                let keys: Vec<_> = keys.iter().map(RecoveryKey::fingerprint).collect();
                Note::of(Event::BackupSchedule)
                    .detail("every_hours", schedule.every_hours)
                    .detail("keep_days", schedule.keep_days)
                    .detail("folder", schedule.folder.display())
                    .detail("recipients", keys.join(", "))
            }
            None => Note::of(Event::BackupSchedule).detail("every_hours", "never"),
        };
        self.write(&*self.store()?, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            change.set_own_field(SCHEDULE, value.map(Value::Bytes))?;
            change.audit(Some(officer), note)
        })
    }

    /// Lists the files with the backup extension in a directory, newest first. Reads each one completely to verify its
    /// checksum.
    pub fn list_backups(&self, folder: &Path, watch: &mut dyn FnMut(u64, u64)) -> Result<Vec<Listed>> {
        let store = if self.is_made() { Some(self.store()?) } else { None };
        let makers = store.as_ref().map(|store| Makers::of(self, store)).transpose()?;
        let paths = backups_in(folder)?;
        let all = paths.len() as u64;
        let mut found = Vec::new();
        for (done, path) in paths.into_iter().enumerate() {
            watch(done as u64, all);
            let bytes = fs::metadata(&path).map_or(0, |file| file.len());
            // A damaged file is listed rather than treated as an error.
            let file = BackupFile::open(&path).ok();
            let header = file.as_ref().map(|file| file.header.clone());
            let maker = header.as_ref().zip(makers.as_ref()).map(|(header, makers)| makers.maker(header));
            let (maker, intact) = (maker.transpose()?, file.is_some_and(BackupFile::is_intact));
            found.push(Listed { path, bytes, header, intact, maker });
        }
        found.sort_by(|a, b| b.made().cmp(&a.made()).then_with(|| a.path.cmp(&b.path)));
        Ok(found)
    }

    /// Finds this token's newest backups in a directory. Reads only the headers.
    pub fn newest_backup(&self, folder: &Path, now: SystemTime) -> Result<Newest> {
        let store = self.store()?;
        let makers = Makers::of(self, &store)?;
        let mut found = Newest::default();
        for file in backups_in(folder)?.into_iter().filter_map(|path| BackupFile::open(&path).ok()) {
            let made = file.header.made_at();
            let newest = match made.is_some_and(|made| is_ahead(made, now)) {
                true => &mut found.ahead,
                false => &mut found.file,
            };
            let is_newer = newest.as_ref().is_none_or(|newest| made >= newest.header.made_at());
            if is_newer && makers.maker(&file.header)?.is_of_this_token() {
                *newest = Some(file);
            }
        }
        Ok(found)
    }

    /// Removes backups of this host or its cluster that are older than `keep_days`, but never the newest intact one.
    /// Returns the removed paths. Requires an officer.
    pub fn prune(
        &self,
        access: Access<'_>,
        folder: &Path,
        keep_days: u32,
        now: SystemTime,
    ) -> Result<Vec<PathBuf>> {
        policy::may_manage(access, Operation::Backup)?;
        self.remove_old(access, folder, (keep_days, None), now)
    }

    /// Removes backups older than the schedule's retention period from its directory, provided that newer backups cover
    /// that period. Requires no login.
    pub fn prune_as_scheduled(&self, access: Access<'_>, now: SystemTime) -> Result<Vec<PathBuf>> {
        let schedule = self.schedule()?.ok_or_else(|| Error::ArgumentsBad.because("nothing is scheduled"))?;
        let host = Login::of_host(&*self.store()?)?;
        let access = Access { login: Some(&host), ..access };
        self.remove_old(access, &schedule.folder, (schedule.keep_days, Some(schedule.every())), now)
    }

    fn remove_old(
        &self,
        access: Access<'_>,
        folder: &Path,
        (keep_days, every): (u32, Option<Duration>),
        now: SystemTime,
    ) -> Result<Vec<PathBuf>> {
        check_days(keep_days)?;
        let keep = Duration::from_secs(u64::from(keep_days) * 24 * 60 * 60);
        let mut ours = self.list_backups(folder, &mut |_, _| {})?;
        ours.retain(|listed| listed.maker == Some(Maker::Own) && !listed.is_ahead(now));
        let gone = older(&ours, keep, every, now);
        if gone.is_empty() {
            return Ok(gone);
        }
        let name = |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut names: Vec<_> = gone.iter().take(MOST_NAMES).map(name).collect();
        if gone.len() > MOST_NAMES {
            names.push("…".into());
        }
        let note = Note::of(Event::BackupPruned).detail("removed", gone.len()).detail("keep_days", keep_days);
        let note = note.detail("folder", folder.display()).detail("files", names.join(" "));
        self.record_backup(&*self.store()?, access, note)?;
        for path in &gone {
            fs::remove_file(path).map_err(|e| file_error(path, &e))?;
        }
        Ok(gone)
    }
}

/// Returns the backups that are older than `keep`, never including the newest intact one. `backups` is sorted newest
/// first.
///
/// If the schedule's interval `every` is given, a gap between two backups adds at most that much to their age. A clock
/// jump or a long shutdown then expires nothing until new backups cover the whole retention period.
fn older(backups: &[Listed], keep: Duration, every: Option<Duration>, now: SystemTime) -> Vec<PathBuf> {
    let mut last_good: Option<(SystemTime, Duration)> = None;
    let mut gone = Vec::new();
    for listed in backups {
        let Some(made) = listed.made() else { continue };
        let (next, age) = last_good.unwrap_or((now, Duration::ZERO));
        let gap = next.duration_since(made).unwrap_or_default();
        let age = age + every.map_or(gap, |every| gap.min(every));
        if age > keep && (last_good.is_some() || !listed.intact) {
            gone.push(listed.path.clone());
        }
        if listed.intact {
            last_good = Some((made, age));
        }
    }
    if last_good.is_some() { gone } else { Vec::new() }
}

fn backups_in(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(file_error(folder, &error)),
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry.map_err(|e| file_error(folder, &e))?.path();
        if path.extension().is_some_and(|extension| extension == SUFFIX) {
            paths.push(path);
        }
    }
    Ok(paths)
}
