//! Decides whether a filled WAL that no process is using may be applied to the token file beside it.
//!
//! Such a WAL normally holds acknowledged changes, so it is applied unless it is provably *foreign*: the token file is
//! sound by itself, and with the WAL it is unsound or lacks some of its own history. That happens when a file tool has
//! replaced only one of the two. The token then does not open, because either file may hold a withdrawal that the other
//! lacks, and a person chooses between them. Checking writes nothing.

use super::connection::{self, OpenError, io_error, read_meta, sql_error};
use super::digest::StateRow;
use super::encryption::{StoreKeys, decrypt_audit_line};
use super::inspection::InspectedFile;
use super::location::file_id;
use super::new_file::find_unused_set_aside_path;
use super::reader::{WAL_SUFFIX, access_error, is_wal_empty, sidecar_path};
use super::{Draft, audit_table, change_log, key_slot, lineage, location, sync_parent_directory, verify};
use rusqlite::Connection;
use rustix::fs::Access;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::path::{parent_directory, quoted};
use strongroom_model::audit::{AuditEntry, AuditTip, hash_line};
use strongroom_model::config::SlotConfig;

/// How often a check is repeated if other processes change the files while it runs.
const MAX_CHECK_ATTEMPTS: u32 = 20;

/// What a process finds before it opens a token file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalState {
    /// The WAL is empty, or running processes are using it.
    Current,
    /// A process has left the WAL, and it may be applied.
    LeftOver,
}

/// Fails if the token file was replaced by a symbolic link, and its filled WAL was left beside that link. SQLite looks only
/// beside the link's `target`.
pub(crate) fn check_none_beside_link(link: &Path, target: &Path) -> Result<()> {
    let [left, used] = [link, target].map(|token| sidecar_path(token, WAL_SUFFIX));
    let is_used = || file_id(&left).is_ok_and(|left| file_id(&used).is_ok_and(|used| left == used));
    if !link.is_symlink() || !fs::metadata(&left).is_ok_and(|wal| wal.len() > 0) || is_used() {
        return Ok(());
    }
    let reason = format!(
        "{} may hold the token's newest changes, but is not beside the file to which {} leads. Stop the token's programs, \
         and move it to {} unless a filled file has that name. To give up its keys and suspensions, rename it instead",
        left.display(),
        link.display(),
        used.display()
    );
    Err(location::report_setup_error(Error::TokenNotRecognized, reason))
}

/// Returns `TokenNotRecognized`, with the command that helps, if the WAL is foreign.
pub(crate) fn check(
    file: &InspectedFile<'_>,
    config: &SlotConfig,
) -> std::result::Result<WalState, OpenError> {
    for _ in 0..MAX_CHECK_ATTEMPTS {
        let before = list_modifications(file.path);
        // Opening the token reports an unreadable WAL.
        if is_wal_empty(file.path)
            || access_error(&sidecar_path(file.path, WAL_SUFFIX), Access::READ_OK).is_some()
        {
            return Ok(WalState::Current);
        }
        if file.is_wal_in_use()? {
            return Ok(WalState::Current);
        }
        let verdict = judge(file.path, config);
        // The check holds no lock, so another process may have applied the WAL in the middle of it.
        let is_settled = || file.is_wal_in_use() == Ok(false) && list_modifications(file.path) == before;
        match verdict {
            Ok(WalVerdict::MayBeApplied) => return Ok(WalState::LeftOver),
            _ if !is_settled() => {}
            Ok(WalVerdict::Foreign(evidence)) => {
                return Err(build_foreign_wal_error(file.path, config, evidence).into());
            }
            Err(error) => return Err(error.into()),
        }
    }
    let reason = format!("{}: other programs keep changing the token's files", file.path.display());
    Err(Error::FunctionFailed.because(reason).into())
}

/// Writes a left-over WAL to the token file, unless it is foreign, or another process has the file open.
pub(crate) fn try_apply(file: &InspectedFile<'_>, config: &SlotConfig) -> bool {
    judge(file.path, config) == Ok(WalVerdict::MayBeApplied) && file.try_lock() && apply(file.path).is_ok()
}

/// Returns whether the token file opens without a WAL, but fails verification.
pub(crate) fn is_unsound_alone(file: &InspectedFile<'_>, config: &SlotConfig) -> bool {
    let is_sound = || {
        let connection = connection::open_without_locks(file.path, false)?;
        TokenView::open(&connection, &key_slot::unseal(&connection, config)?)?.is_sound()
    };
    is_sound() == Ok(false)
}

/// Returns whether the WAL certainly continues the token file. This needs no key. No connection of this process may have
/// the file open.
pub(crate) fn is_known_to_continue(token: &Path) -> bool {
    open_views(token).is_ok_and(|[alone, with_wal]| lineage::proves_continuation(&alone, &with_wal))
}

/// Root's SQLite gives the WAL its owner again whenever it opens it, so the times of the last status change are no use.
fn list_modifications(token: &Path) -> [Option<(u64, std::time::SystemTime)>; 2] {
    ["", WAL_SUFFIX].map(|suffix| {
        let file = fs::metadata(sidecar_path(token, suffix)).ok()?;
        Some((file.len(), file.modified().ok()?))
    })
}

/// Opens the token file without its WAL, and with it.
fn open_views(token: &Path) -> Result<[Connection; 2]> {
    Ok([connection::open_without_locks(token, false)?, connection::open_without_locks(token, true)?])
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WalVerdict {
    MayBeApplied,
    Foreign(WalHarm),
}

/// What is wrong with the token if a foreign WAL is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WalHarm {
    Damage,
    LostHistory,
}

/// Fails if the seal key opens the token neither with the WAL nor without it.
fn judge(token: &Path, config: &SlotConfig) -> Result<WalVerdict> {
    let [alone, with_wal] = open_views(token)?;
    if lineage::proves_continuation(&alone, &with_wal) {
        return Ok(WalVerdict::MayBeApplied);
    }
    let (alone_keys, wal_keys) = (key_slot::unseal(&alone, config), key_slot::unseal(&with_wal, config));
    let with_wal = wal_keys.as_ref().map_err(Error::clone).and_then(|keys| TokenView::open(&with_wal, keys));
    // If the seal key was rotated, it opens only one of the two, but the keys behind it are the same.
    let keys = alone_keys.as_ref().or(wal_keys.as_ref()).map_err(Error::clone)?;
    let evidence = match TokenView::open(&alone, keys) {
        Ok(alone) => compare(&alone, with_wal.as_ref().ok())?,
        Err(_) => compare_without_keys(&alone, with_wal.as_ref().map_err(Error::clone)?)?,
    };
    match evidence {
        Some(evidence) => Ok(WalVerdict::Foreign(evidence)),
        None => with_wal.map(|_| WalVerdict::MayBeApplied),
    }
}

/// `with_wal` is `None` if the token cannot be opened with the WAL.
fn compare(alone: &TokenView<'_>, with_wal: Option<&TokenView<'_>>) -> Result<Option<WalHarm>> {
    let evidence = match with_wal {
        Some(with_wal) if with_wal.is_sound()? => {
            with_wal.lacks_history_of(alone)?.then_some(WalHarm::LostHistory)
        }
        _ => Some(WalHarm::Damage),
    };
    // An interrupted checkpoint leaves a token file that is sound only with its WAL.
    Ok(if evidence.is_some() && alone.is_sound()? { evidence } else { None })
}

/// For a token file that opens only with the WAL. Either a checkpoint was interrupted, or the WAL has come from another
/// token together with its seal key.
fn compare_without_keys(alone: &Connection, with_wal: &TokenView<'_>) -> Result<Option<WalHarm>> {
    let structure = alone.pragma_query_value(None, "quick_check", |row| row.get::<_, String>(0));
    if !structure.is_ok_and(|verdict| verdict == "ok") {
        return Ok(None);
    }
    if !with_wal.is_sound()? {
        return Ok(Some(WalHarm::Damage));
    }
    let is_same_token = read_meta(alone, "token")? == read_meta(with_wal.connection, "token")?;
    let continues = is_same_token || with_wal.was_reset_after(&change_log::positions(alone)?);
    Ok((!continues).then_some(WalHarm::LostHistory))
}

/// An unsealed token, with or without its WAL.
struct TokenView<'a> {
    connection: &'a Connection,
    keys: &'a StoreKeys,
    log: AuditTip,
    /// The positions in the change log, which keep growing when the token is reinitialised or restored.
    changes: RangeInclusive<u64>,
}

impl<'a> TokenView<'a> {
    fn open(connection: &'a Connection, keys: &'a StoreKeys) -> Result<TokenView<'a>> {
        let log = StateRow::load(connection, keys)?.log;
        Ok(TokenView { connection, keys, log, changes: change_log::positions(connection)? })
    }

    /// A reinitialisation or a restore replaces the audit log, and clears the change log.
    fn was_reset_after(&self, changes: &RangeInclusive<u64>) -> bool {
        self.changes.start() > changes.end()
    }

    fn is_sound(&self) -> Result<bool> {
        let report = verify::verify(self.connection, self.keys, &mut |_, _| {});
        match report.and_then(|report| Ok(report.faults.is_empty() && self.is_audit_log_whole()?)) {
            Err(error) if error == Error::HostMemory => Err(Error::HostMemory),
            is_sound => Ok(is_sound.unwrap_or(false)),
        }
    }

    /// Returns whether the entries that were not pruned form one chain, which ends where the state row says.
    fn is_audit_log_whole(&self) -> Result<bool> {
        let mut end: Option<AuditTip> = None;
        let mut is_chained = true;
        audit_table::export_audit_lines(self.connection, &mut |sequence, body| {
            let line = decrypt_audit_line(self.keys, sequence, &body).ok_or(Error::DeviceError)?;
            let follows = |end: AuditTip| {
                sequence == end.sequence + 1
                    && AuditEntry::parse(&line).is_none_or(|entry| entry.previous == hex(&end.hash))
            };
            is_chained &= end.is_none_or(follows);
            end = Some(AuditTip { sequence, hash: hash_line(&line) });
            Ok(())
        })?;
        Ok(is_chained && end.unwrap_or_default() == self.log)
    }

    /// Returns whether something that has happened to `earlier` has provably not happened to this token.
    fn lacks_history_of(&self, earlier: &TokenView<'_>) -> Result<bool> {
        if self.was_reset_after(&earlier.changes) {
            return Ok(false);
        }
        // The entry is missing if the log was pruned.
        let line = audit_table::read_audit_line(self.connection, self.keys, earlier.log.sequence)?;
        Ok(self.changes.end() < earlier.changes.end()
            || self.log.sequence < earlier.log.sequence
            || line.is_some_and(|line| hash_line(&line) != earlier.log.hash))
    }
}

fn build_foreign_wal_error(token: &Path, config: &SlotConfig, evidence: WalHarm) -> Error {
    let selection = match (&config.drop_in, &config.source) {
        (Some(_), _) => format!("--softhsm2-token {}", quoted(parent_directory(token))),
        (None, Some(source)) => format!("--config {} --slot {}", quoted(source), config.id),
        (None, None) => format!("--slot {}", config.id),
    };
    let (effect, alternative) = match evidence {
        WalHarm::Damage => ("damage the token", ""),
        WalHarm::LostHistory => ("undo some of its changes", ", or add --apply to keep those instead"),
    };
    let reason = format!(
        "{0}{WAL_SUFFIX} belongs to another state of the token than {0}, and would {effect}; both are unchanged. Run \
         `strongroom {selection} slot resolve-wal` to set the WAL's changes aside{alternative}. If you have copied only one \
         of them, you can instead copy both to a new directory: overwriting the other here would lose its keys and \
         suspensions",
        token.display()
    );
    location::report_setup_error(Error::TokenNotRecognized, reason)
}

/// Which of the two files of a foreign pair prevails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WalRemedy {
    SetAside,
    /// Possible only if the token is sound with the WAL.
    Apply,
}

/// Carries out `remedy` if the WAL is foreign. Returns the file that keeps what was given up, or `None` if the WAL is
/// not foreign.
pub(crate) fn resolve(
    file: &InspectedFile<'_>,
    config: &SlotConfig,
    remedy: WalRemedy,
) -> Result<Option<PathBuf>> {
    let token = file.path;
    if is_wal_empty(token) || file.is_wal_in_use() == Ok(true) {
        return Ok(None);
    }
    let Ok(WalVerdict::Foreign(evidence)) = judge(token, config) else {
        return check(file, config).map(|_| None).map_err(OpenError::into_error);
    };
    if !file.try_lock() {
        return Err(Error::TokenWriteProtected.because(format_args!(
            "{}: the file is read-only, or a program has it open under another name",
            token.display()
        )));
    }
    let wal = sidecar_path(token, WAL_SUFFIX);
    match (remedy, evidence) {
        (WalRemedy::SetAside, _) => {
            let alone = connection::open_without_locks(token, false)?;
            if key_slot::unseal(&alone, config).is_err() {
                return Err(Error::FunctionFailed.because(format_args!(
                    "the seal key belongs to the WAL, and would not open {} without it: put that file's own seal key back, \
                     which `seal rotate` may have kept beside the new one. Replacing that file would lose its keys and suspensions",
                    token.display()
                )));
            }
            let kept = choose_unused_name(&wal);
            let moved = fs::rename(&wal, &kept).and_then(|()| sync_parent_directory(&kept));
            moved.map(|()| Some(kept)).map_err(|error| io_error(&wal, &error))
        }
        (WalRemedy::Apply, WalHarm::Damage) => {
            Err(Error::FunctionFailed.because("the WAL would damage the token, so it can only be set aside"))
        }
        (WalRemedy::Apply, WalHarm::LostHistory) => {
            let kept = choose_unused_name(token);
            Draft::copy_of(file.file(), token)
                .and_then(|copy| copy.link(&kept))
                .map_err(|error| io_error(&kept, &error))?;
            apply(token).map(|()| Some(kept))
        }
    }
}

fn choose_unused_name(path: &Path) -> PathBuf {
    find_unused_set_aside_path(|suffix| path.with_added_extension(suffix))
}

fn apply(token: &Path) -> Result<()> {
    let mut connection = connection::open_for_writing(token, true)?;
    connection.pragma_query_value(None, "schema_version", |_| Ok(())).map_err(sql_error)?;
    connection::truncate_wal(&mut connection, Duration::ZERO).map_err(|_| {
        Error::FunctionFailed.because("the WAL cannot be written to the token file: check the free space")
    })
}
