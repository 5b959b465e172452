//! Scheduled backups and retention: stores the schedule in the token record, lists the backups in a directory, and
//! prunes old ones.
//!
//! A client may have stored the last backup. The host has no file of that backup, so it keeps the time in the
//! token file. The record is neither replicated nor part of a backup.
//!
//! Pruning must know which host created a backup. The token id is not enough: clones (independent copies) of a token share it,
//! and may write their backups to the same directory.
//!
//! The backup's header names the creating host by its host identity, which clones do not share. Members of a cluster
//! have the same contents, so each treats the others' backups as its own. Older Strongroom versions did not name the
//! host; for their backups the audit log decides. When in doubt, a backup is attributed to another host, and so is not
//! pruned.

use crate::audit::{AuditEntry, Event, PendingAuditEntry, hash_line};
use crate::audit_log::{WriteAuditLog, for_each_entry};
use crate::policy::{self, Operation};
use crate::records::host::{self, HostIdentity};
use crate::records::login::check_login_valid;
use crate::records::token::{ReadTokenRecord, WriteTokenRecord};
use crate::records::user_keys;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::path::file_error;
use strongroom_base::time::unix_seconds;
use strongroom_model::Id;
use strongroom_model::approval::{Act, acts};
use strongroom_model::backup::{
    BackupFile, BackupOrigin, BackupSource, ListedBackup, MAX_RECIPIENTS, RecoveryKey, assign_origins,
    build_too_many_recipients_error, collect_sources, is_future_dated, list_backup_files, list_backups,
};
use strongroom_model::object::Value;
use strongroom_store::{ReadRecords, RecordKind, Store};

/// The field of the token record that holds the schedule as JSON. See `records/token.rs` for the other fields.
pub(super) const BACKUP_SCHEDULE_FIELD_TAG: u64 = 30;
/// The allowed retention period in days: 7 to 379, as in AWS CloudHSM.
pub const KEEP_DAYS_RANGE: std::ops::RangeInclusive<u32> = 7..=379;
pub const DEFAULT_KEEP_DAYS: u32 = 90;
/// Maximum number of file names listed in one audit entry.
const MAX_AUDITED_FILE_NAMES: usize = 10;

/// The backup schedule set by an officer: interval, retention, directory and recipients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    pub every_hours: u32,
    pub keep_days: u32,
    pub folder: PathBuf,
    /// Recovery public keys.
    pub recipients: Vec<String>,
}

impl BackupSchedule {
    pub(crate) fn recovery_keys(&self) -> Result<Vec<RecoveryKey>> {
        self.recipients.iter().map(|text| text.parse()).collect()
    }

    pub fn interval(&self) -> Duration {
        Duration::from_secs(u64::from(self.every_hours) * 60 * 60)
    }

    /// Returns whether the next backup is overdue if the last one has this age. It allows twice the interval, because the
    /// timer may fire late or the host may have been suspended.
    pub fn is_overdue(&self, age: Duration) -> bool {
        age > self.interval() * 2
    }

    fn validate(&self) -> Result<()> {
        check_keep_days(self.keep_days)?;
        if self.recovery_keys()?.len() > MAX_RECIPIENTS {
            return Err(build_too_many_recipients_error());
        }
        if self.every_hours == 0 || self.recovery_keys()?.is_empty() || !self.folder.is_absolute() {
            return Err(Error::ArgumentsBad
                .because("a backup schedule needs an interval of at least one whole hour, an absolute directory path and a \
                 recovery public key"));
        }
        Ok(())
    }
}

fn check_keep_days(days: u32) -> Result<()> {
    if KEEP_DAYS_RANGE.contains(&days) {
        return Ok(());
    }
    let (min, max) = (KEEP_DAYS_RANGE.start(), KEEP_DAYS_RANGE.end());
    Err(Error::ArgumentsBad.because(format_args!("backups must be kept for {min} to {max} days")))
}

/// The newest backups of a token.
#[derive(Default)]
pub struct NewestBackups {
    pub file: Option<BackupFile>,
    /// The newest backup whose timestamp is in the future, which indicates a wrong clock.
    pub future_dated: Option<BackupFile>,
}

impl Token {
    /// Returns the backup schedule, or `None` if none is set. Requires no login.
    pub fn backup_schedule(&self) -> Result<Option<BackupSchedule>> {
        let text = self.store()?.token_field(BACKUP_SCHEDULE_FIELD_TAG)?;
        if text.is_empty() {
            return Ok(None);
        }
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|_| Error::DeviceError.because("the backup schedule cannot be decoded"))
    }

    /// Returns this host's backup directory: the schedule's, or else `backups` beside the token file.
    pub fn backup_directory(&self) -> PathBuf {
        let schedule = self.backup_schedule().inspect_err(Error::log).ok().flatten();
        schedule.map_or_else(|| self.path().with_file_name("backups"), |schedule| schedule.folder)
    }

    /// Sets the backup schedule, or removes it if `schedule` is `None`. Requires an officer.
    pub fn set_backup_schedule(&self, access: Access<'_>, schedule: Option<&BackupSchedule>) -> Result<()> {
        let officer = Self::require_officer(access, Operation::Backup)?;
        let value = match schedule {
            Some(schedule) => {
                schedule.validate()?;
                Some(serde_json::to_vec(schedule).map_err(|e| Error::GeneralError.because(e))?)
            }
            None => None,
        };
        let (audit_entry, act) = match schedule {
            Some(schedule) => {
                let keys = schedule.recovery_keys()?;
                let keys: Vec<_> = keys.iter().map(RecoveryKey::fingerprint).collect();
                let act = Act::new(&acts::BACKUP_SCHEDULE)
                    .with_each("recipient", schedule.recovery_keys()?)
                    .with("every", format_args!("{}h", schedule.every_hours))
                    .with("kept for", format_args!("{}d", schedule.keep_days))
                    .with("directory", schedule.folder.display());
                let audit_entry = PendingAuditEntry::of(Event::BackupSchedule)
                    .detail("every_hours", schedule.every_hours)
                    .detail("keep_days", schedule.keep_days)
                    .detail("folder", schedule.folder.display())
                    .detail("recipients", keys.join(", "));
                (audit_entry, act)
            }
            None => (
                PendingAuditEntry::of(Event::BackupSchedule).detail("every_hours", "never"),
                acts::BACKUP_SCHEDULE_OFF.with(&[]),
            ),
        };
        self.write_act(&*self.store()?, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            self.require_officers_approval(change, Some(officer), || act)?;
            change.set_token_field(BACKUP_SCHEDULE_FIELD_TAG, value.map(Value::Bytes))?;
            change.audit(Some(officer), audit_entry)
        })
    }

    /// Lists the backups in a directory, newest first, with their origins. See [`list_backups`].
    pub fn list_backups(
        &self,
        directory: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Vec<ListedBackup>> {
        let mut found = list_backups(directory, progress)?;
        let origins = self.classify_backups(&collect_sources(&found))?;
        assign_origins(&mut found, origins);
        Ok(found)
    }

    /// Finds this token's newest complete backups in a directory. Reads only the headers.
    pub fn find_newest_backups(&self, directory: &Path, now: SystemTime) -> Result<NewestBackups> {
        self.find_newest_backups_except(directory, now, |_| false)
    }

    /// Like [`Token::find_newest_backups`], but leaves out the files for which `is_skipped` returns true.
    pub fn find_newest_backups_except(
        &self,
        directory: &Path,
        now: SystemTime,
        is_skipped: impl Fn(&Path) -> bool,
    ) -> Result<NewestBackups> {
        let store = self.store()?;
        let classifier = BackupOriginClassifier::new(self, &store)?;
        let mut found = NewestBackups::default();
        let paths = list_backup_files(directory)?.into_iter().filter(|path| !is_skipped(path));
        for file in paths.filter_map(|path| BackupFile::open(&path).inspect_err(Error::log).ok()) {
            let created_at = file.header.created_at();
            let newest = match created_at.is_some_and(|created_at| is_future_dated(created_at, now)) {
                true => &mut found.future_dated,
                false => &mut found.file,
            };
            let is_newer = newest.as_ref().is_none_or(|newest| created_at >= newest.header.created_at());
            if is_newer
                && file.header.lacks.is_none()
                && classifier.classify(&file.header.source())?.is_of_this_token()
            {
                *newest = Some(file);
            }
        }
        Ok(found)
    }

    /// Removes backups of this host or its cluster that are older than `keep_days`, but never the newest intact one.
    /// Returns the removed paths. Requires an officer.
    pub fn prune_backups(
        &self,
        access: Access<'_>,
        directory: &Path,
        keep_days: u32,
        now: SystemTime,
    ) -> Result<Vec<PathBuf>> {
        policy::may_manage(access, Operation::Backup)?;
        let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let act = acts::BACKUP_PRUNE.with(&[&absolute.display(), &format_args!("{keep_days}d")]);
        self.check_officers_approval(access.login, &act)?;
        self.remove_expired_backups(access, directory, keep_days, None, now, Some(act))
    }

    /// Removes backups older than the schedule's retention period from its directory, provided that newer backups cover
    /// that period. Requires no login.
    pub fn prune_backups_as_scheduled(&self, access: Access<'_>, now: SystemTime) -> Result<Vec<PathBuf>> {
        let schedule = self
            .backup_schedule()?
            .ok_or_else(|| Error::ArgumentsBad.because("no backup schedule is configured"))?;
        let host = Login::for_appliance_user(&*self.store()?)?;
        let access = Access { login: Some(&host), ..access };
        self.remove_expired_backups(
            access,
            &schedule.folder,
            schedule.keep_days,
            Some(schedule.interval()),
            now,
            None,
        )
    }

    /// Returns the backups in `directory` that a retention of `keep_days` no longer keeps. `interval` is the schedule's.
    pub fn list_expired_backups(
        &self,
        directory: &Path,
        keep_days: u32,
        interval: Option<Duration>,
        now: SystemTime,
    ) -> Result<Vec<PathBuf>> {
        check_keep_days(keep_days)?;
        let keep = Duration::from_secs(u64::from(keep_days) * 24 * 60 * 60);
        let mut own_backups = self.list_backups(directory, &mut |_, _| {})?;
        own_backups.retain(|listed| listed.origin == Some(BackupOrigin::Own) && !listed.is_future_dated(now));
        Ok(select_expired_backups(&own_backups, keep, interval, now))
    }

    fn remove_expired_backups(
        &self,
        access: Access<'_>,
        directory: &Path,
        keep_days: u32,
        interval: Option<Duration>,
        now: SystemTime,
        act: Option<Act>,
    ) -> Result<Vec<PathBuf>> {
        let expired = self.list_expired_backups(directory, keep_days, interval, now)?;
        if expired.is_empty() {
            return Ok(expired);
        }
        let name = |path: &PathBuf| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut names: Vec<_> = expired.iter().take(MAX_AUDITED_FILE_NAMES).map(name).collect();
        if expired.len() > MAX_AUDITED_FILE_NAMES {
            names.push("…".into());
        }
        let audit_entry = PendingAuditEntry::of(Event::BackupPruned)
            .detail("removed", expired.len())
            .detail("keep_days", keep_days);
        let audit_entry = audit_entry.detail("folder", directory.display()).detail("files", names.join(" "));
        self.audit_backup_event(&*self.store()?, access, audit_entry, act)?;
        for path in &expired {
            fs::remove_file(path).map_err(|e| file_error(path, &e))?;
        }
        Ok(expired)
    }

    /// Returns the time in the header of the last backup that a client has stored, or `None` if this host has no authentic
    /// record of one. Reads one row of the token file, and requires no login.
    pub fn last_client_backup(&self) -> Result<Option<SystemTime>> {
        let store = self.store()?;
        let Some(sealed) = store.local_value(LAST_BACKUP_ROW)? else { return Ok(None) };
        let made = user_keys::unwrap(&store.derived_secret(LAST_BACKUP_LABEL), &store.token_id().0, &sealed);
        let made = made.ok().and_then(|bytes| <[u8; 8]>::try_from(&bytes[..]).ok()).map(u64::from_be_bytes);
        Ok(made.and_then(|made| UNIX_EPOCH.checked_add(Duration::from_secs(made))))
    }

    /// Records that a client has stored the [staged backup](Token::stage_backup) whose header has the Unix time `made`.
    /// Requires an officer. A time after `now` counts as `now`.
    pub fn confirm_backup_on_client(&self, access: Access<'_>, made: u64, now: SystemTime) -> Result<()> {
        policy::may_manage(access, Operation::Backup)?;
        let now = unix_seconds(now);
        // A slow download can end after a newer backup.
        if self.last_client_backup()?.map(unix_seconds).is_some_and(|last| made < last && last <= now) {
            return Ok(());
        }
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            let key = change.derived_secret(LAST_BACKUP_LABEL);
            let sealed = user_keys::wrap(&key, &change.token_id().0, &made.min(now).to_be_bytes())?;
            change.set_local_value(LAST_BACKUP_ROW, &sealed)
        })
    }

    /// Returns the origin of each backup. If this host has no token, all belong to another one.
    pub fn classify_backups(&self, sources: &[BackupSource]) -> Result<Vec<BackupOrigin>> {
        if !self.file_exists() {
            return Ok(vec![BackupOrigin::OtherToken; sources.len()]);
        }
        let store = self.store()?;
        let classifier = BackupOriginClassifier::new(self, &store)?;
        sources.iter().map(|source| classifier.classify(source)).collect()
    }
}

/// Returns the backups that are older than `keep`, never including the newest complete and intact one, or a
/// partial one that is newer than that. `backups` is sorted newest
/// first.
///
/// A backup's age is the sum of the gaps between the newer backups. If the schedule's `interval` is given, each gap
/// counts as at most that long. So after a clock jump or a long shutdown, nothing expires until new backups cover the
/// whole retention period.
fn select_expired_backups(
    backups: &[ListedBackup],
    keep: Duration,
    interval: Option<Duration>,
    now: SystemTime,
) -> Vec<PathBuf> {
    let mut last_good: Option<(SystemTime, Duration)> = None;
    let mut expired = Vec::new();
    for listed in backups {
        let Some(created_at) = listed.created_at() else { continue };
        let (next, age) = last_good.unwrap_or((now, Duration::ZERO));
        let gap = next.duration_since(created_at).unwrap_or_default();
        let age = age + interval.map_or(gap, |interval| gap.min(interval));
        if age > keep && (last_good.is_some() || !listed.intact) {
            expired.push(listed.path.clone());
        }
        if listed.intact && !listed.is_partial() {
            last_good = Some((created_at, age));
        }
    }
    if last_good.is_some() { expired } else { Vec::new() }
}

const LAST_BACKUP_ROW: &str = "last-client-backup";
const LAST_BACKUP_LABEL: &[u8] = b"last client backup";

/// Classifies backups by their origin.
pub(super) struct BackupOriginClassifier<'a> {
    store: &'a Store,
    own: Option<HostIdentity>,
    /// The ids of this host and of the other members of its cluster.
    hosts: BTreeSet<String>,
    is_member: bool,
    /// Cached sequence number of the audit entry that created this host's identity.
    identity_start: OnceCell<Option<u64>>,
}

impl<'a> BackupOriginClassifier<'a> {
    pub(super) fn new(token: &Token, store: &'a Store) -> Result<BackupOriginClassifier<'a>> {
        let own = host::load_host_identity(store).inspect_err(Error::log).ok().flatten();
        let is_member = store.member_id()?.is_some() && !token.was_removed_from_cluster()?;
        let members = if is_member { store.list(RecordKind::Member)? } else { Vec::new() };
        let ids = members.iter().map(|member| member.id).chain(own.map(|host| host.id));
        // A removed host has a new identity, but its earlier backups are still its own.
        let ids = ids.chain(store.member_id()?);
        let hosts = ids.map(|id: Id| id.to_string()).collect();
        Ok(BackupOriginClassifier { store, own, hosts, is_member, identity_start: OnceCell::new() })
    }

    pub(crate) fn classify(&self, source: &BackupSource) -> Result<BackupOrigin> {
        if source.token != self.store.token_id().to_string() {
            return Ok(BackupOrigin::OtherToken);
        }
        if let Some(host) = &source.host
            && self.hosts.contains(host)
        {
            return Ok(BackupOrigin::Own);
        }
        // Whether the local log contains the backup's last entry. `None` if it has no entry with that sequence number.
        let line = self.store.audit_lines(source.sequence, 1)?.pop().filter(|(at, _)| *at == source.sequence);
        let same = line.map(|(_, line)| line.is_some_and(|line| hex(&hash_line(&line)) == source.hash));
        Ok(match (&source.host, same) {
            (None, Some(true)) if self.host_creation_sequence()?.is_some_and(|at| at <= source.sequence) => {
                BackupOrigin::Own
            }
            (_, Some(true)) => BackupOrigin::Ancestor,
            // Each cluster member has a separate audit log. So on a member, a backup whose log does not match may still
            // come from this cluster, and not from a diverged copy of the token.
            (None, same) if self.is_member || same.is_none() => BackupOrigin::Ancestor,
            _ => BackupOrigin::Clone,
        })
    }

    /// Returns the sequence number of the audit entry that created this host's identity, or `None` if the log has no
    /// such entry. Entries from that point on exist only on this host.
    fn host_creation_sequence(&self) -> Result<Option<u64>> {
        if let Some(known) = self.identity_start.get() {
            return Ok(*known);
        }
        let found = self.own.map_or(Ok(None), |own| self.find_host_creation_entry(own))?;
        Ok(*self.identity_start.get_or_init(|| found))
    }

    fn find_host_creation_entry(&self, own: HostIdentity) -> Result<Option<u64>> {
        let (fingerprint, id) = (own.fingerprint(), own.id.to_string());
        let identity_start = |entry: &AuditEntry| {
            entry.details.get("appliance") == Some(&fingerprint)
                || entry.event == Event::ClusterJoined.name() && entry.objects.contains(&id)
        };
        let mut found = None;
        for_each_entry(self.store, 1, &mut |at, entry| {
            found = identity_start(entry).then_some(at);
            found.is_none()
        })?;
        Ok(found)
    }
}
