//! `strongroom backup`: creates, verifies and restores backups.
//!
//! An officer must log in to create, schedule or prune backups, and to restore over an existing token. If there is no
//! token yet, the backup's passphrase or recovery key is enough to restore.

mod clients;
mod notices;
mod restore;
mod schedule;
pub(crate) mod secrets;

use crate::Run;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use crate::progress::Progress;
use secrets::{BackupSecretOptions, RecipientOptions};
use serde::Serialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strongroom_base::error::Error;
use strongroom_token::backup::{
    BackupDestination, BackupFile, BackupOrigin, CreatedBackup, ListedBackup, NewestBackups,
};
use strongroom_token::{Access, Token};

/// The access rights passed to token methods for backup operations that need no login.
const ANONYMOUS_ACCESS: Access<'static> = Access { login: None, write: true, session: 0 };

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Create a backup. Programs can keep using the token. Needs an officer.
    Create {
        #[command(flatten)]
        recipients: RecipientOptions,
        /// The file to create [default: a file in the backup directory, named after the token's label and the time].
        #[arg(long, value_name = "FILE", conflicts_with = "folder")]
        out: Option<PathBuf>,
        /// The destination directory [default: `backups` beside the token's file].
        #[arg(long)]
        folder: Option<PathBuf>,
        /// Make the scheduled backup, and remove old ones. Needs no login.
        #[arg(long, conflicts_with_all = ["out", "folder", "recipient", "passphrase_file"])]
        scheduled: bool,
    },
    /// List the backups in a folder. Needs no login.
    List {
        /// The folder [default: the schedule's, or `backups` beside the token's file].
        #[arg(long)]
        folder: Option<PathBuf>,
        /// The same as --folder.
        #[arg(hide = true, conflicts_with = "folder")]
        place: Option<PathBuf>,
    },
    /// Read a whole backup, check it and count what is in it. Needs its passphrase or recovery key, and no login.
    Verify {
        /// The backup's file, or its name in `backup list`.
        file: PathBuf,
        #[command(flatten)]
        secret: BackupSecretOptions,
    },
    /// Restore a backup. Needs its passphrase or recovery key, and an officer if there is a token already.
    Restore(restore::Restore),
    /// Schedule backups. Needs an officer.
    Schedule(schedule::ScheduleArgs),
    /// Remove this token's old backups, never the last good one. Needs an officer.
    Prune(schedule::Prune),
    /// Manage recovery keys, which decrypt backups and are stored off this machine.
    #[command(subcommand)]
    RecoveryKey(secrets::RecoveryKeys),
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            Command::Create { scheduled: true, .. } => create_scheduled_backup(context),
            Command::Create { recipients, out, folder, .. } => {
                create_backup(context, recipients, out.as_deref(), folder.as_deref())
            }
            Command::List { folder, place } => list_backups(context, folder.as_deref().or(place.as_deref())),
            Command::Verify { file, secret } => verify_backup_file(context, file, secret),
            Command::Restore(restore) => restore.run(context),
            Command::Schedule(scheduling) => scheduling.run(context),
            Command::Prune(prune) => prune.run(context),
            Command::RecoveryKey(keys) => keys.run(context),
        }
    }
}

/// Returns the backup directory: `folder` if it is set, otherwise the backup schedule's directory, otherwise `backups`
/// beside the token's file.
pub(crate) fn backup_directory(token: &Token, folder: Option<&Path>) -> PathBuf {
    let beside = || token.path().with_file_name("backups");
    match folder {
        Some(folder) => folder.to_owned(),
        None => token.backup_schedule().ok().flatten().map_or_else(beside, |schedule| schedule.folder),
    }
}

/// Resolves the path of a backup. `backup list` prints bare file names, so the token's backup directory is searched
/// too.
pub(crate) fn resolve_backup_path(token: &Token, file: &Path) -> PathBuf {
    let listed = backup_directory(token, None).join(file);
    if !file.exists() && listed.exists() { listed } else { file.to_owned() }
}

/// Returns the backup line of `strongroom status`, which shows the schedule and the time of the last backup.
pub(crate) fn format_status_line(token: &Token) -> Result<String, Error> {
    let schedule = match token.backup_schedule()? {
        Some(schedule) => format!("every {} hours", schedule.every_hours),
        None => "not scheduled".to_owned(),
    };
    let folder = backup_directory(token, None);
    // Show a read error in the status line instead of failing, because `strongroom status` must work for users who
    // cannot read the backup directory.
    let last = match token.find_newest_backups(&folder, SystemTime::now()) {
        Ok(NewestBackups { file: Some(file), .. }) => format!("last backup {}", file.header.made),
        Ok(NewestBackups { future_dated: Some(_), .. }) => {
            format!("the backups in {} are dated in the future", folder.display())
        }
        Ok(_) => format!("none in {}", folder.display()),
        Err(_) => format!("{} cannot be read", folder.display()),
    };
    Ok(format!("{schedule}; {last}"))
}

fn build_backup_creation_error(error: Error) -> Failure {
    let next = match error {
        Error::DeviceMemory => "free some disk space, or choose another directory with --folder.",
        Error::DeviceError => {
            "run `strongroom verify` to find out what is wrong with the token; no backup file was left behind."
        }
        Error::UserNotLoggedIn => {
            "specify the user with --user NAME; scheduled backups must be encrypted for a recovery key."
        }
        _ => "fix the error above; no file was left behind.",
    };
    Failure::new("No backup was created.").next(next)
}

fn create_backup(
    context: &mut Context,
    recipients: &RecipientOptions,
    out: Option<&Path>,
    folder: Option<&Path>,
) -> CommandResult {
    let recipients = recipients.read()?;
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let destination = match out {
        Some(file) => BackupDestination::File(file.to_owned()),
        None => BackupDestination::Directory(backup_directory(token, folder)),
    };
    let mut progress = Progress::new("rows");
    let on_progress = &mut |done, all| progress.update(done, all);
    let created = token.back_up(officer.access(), &destination, &recipients, SystemTime::now(), on_progress);
    progress.finish();
    Ok(build_backup_output(&created.map_err(build_backup_creation_error)?, &[]))
}

fn create_scheduled_backup(context: &mut Context) -> CommandResult {
    let token = context.require_ready_token()?;
    let mut progress = Progress::new("rows");
    let on_progress = &mut |done, all| progress.update(done, all);
    let created = token.back_up_as_scheduled(ANONYMOUS_ACCESS, SystemTime::now(), on_progress);
    progress.finish();
    let created = created.map_err(|error| match error {
        Error::ArgumentsBad => Failure::new("No backup was created.")
            .next("have an officer run `strongroom backup schedule --every 24h --recipient KEY`."),
        other => build_backup_creation_error(other),
    })?;
    let pruned = token.prune_backups_as_scheduled(ANONYMOUS_ACCESS, SystemTime::now()).map_err(|_| {
        Failure::new(format!("{} was created; old backups were not removed.", created.path.display()))
            .next("check the directory's permissions, or run `strongroom backup prune`.")
    })?;
    Ok(build_backup_output(&created, &pruned))
}

/// Formats the message that lists pruned backups.
fn format_pruned_message(backups: &[PathBuf]) -> String {
    let names: Vec<_> = backups.iter().map(|path| path.display().to_string()).collect();
    format!("Removed {} backups:\n{}", names.len(), names.join("\n"))
}

fn build_backup_output(created: &CreatedBackup, pruned: &[PathBuf]) -> Output {
    let recipients: Vec<_> = created.header.recipients.iter().map(|slot| slot.display_name()).collect();
    let sentence = format!(
        "{}\n{} records and {} audit entries, encrypted for: {}.\n{}Next: run `strongroom backup verify` with the \
         passphrase or recovery key, and copy the backup to another machine.",
        created.path.display(),
        created.records,
        created.header.sequence,
        recipients.join(", "),
        if pruned.is_empty() { String::new() } else { format_pruned_message(pruned) + "\n" }
    );
    let data = json!({
        "file": created.path, "bytes": created.bytes, "records": created.records, "entries": created.header.sequence,
        "made": created.header.made, "recipients": recipients, "removed": pruned,
    });
    Output::message(sentence, data)
}

#[derive(Serialize)]
struct BackupRow {
    file: String,
    made: String,
    token: String,
    bytes: u64,
    audit_entries: Option<u64>,
    recipients: Vec<String>,
    state: &'static str,
}

fn build_backup_row(listed: ListedBackup) -> BackupRow {
    let is_ahead = listed.is_future_dated(SystemTime::now());
    let state = match (&listed.header, listed.intact, listed.origin) {
        (None, ..) => "no backup",
        (Some(_), false, _) => "damaged",
        (Some(_), true, Some(BackupOrigin::Own | BackupOrigin::Ancestor)) if is_ahead => {
            "good, with a wrong date"
        }
        (Some(_), true, Some(BackupOrigin::Own | BackupOrigin::Ancestor)) => "good",
        (Some(_), true, Some(BackupOrigin::Clone)) => "of a clone",
        (Some(_), true, Some(BackupOrigin::OtherToken) | None) => "of another token",
    };
    let header = listed.header.as_ref();
    BackupRow {
        file: listed.path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        made: header.map(|header| header.made.clone()).unwrap_or_default(),
        token: header.map(|header| header.label.clone()).unwrap_or_default(),
        bytes: listed.bytes,
        audit_entries: header.map(|header| header.sequence),
        recipients: header
            .map(|header| header.recipients.iter().map(|slot| slot.display_name()).collect())
            .unwrap_or_default(),
        state,
    }
}

fn list_backups(context: &mut Context, folder: Option<&Path>) -> CommandResult {
    let token = context.token()?;
    let (named, folder) = (folder.is_some(), backup_directory(token, folder));
    if !folder.is_dir() {
        return match named || token.backup_schedule().is_ok_and(|schedule| schedule.is_some()) {
            true => Err(Failure::new(format!("There is no directory {}.", folder.display()))
                .next("specify the directory with the backups: --folder FOLDER.")),
            false => Ok(Output::message(
                format!("No backups yet: there is no directory {}.", folder.display()),
                json!({ "backups": [] }),
            )),
        };
    }
    let mut progress = Progress::new("backups");
    let listed = token.list_backups(&folder, &mut |done, all| progress.update(done, all));
    progress.finish();
    let listed = listed.map_err(|_| {
        Failure::new(format!("The backup directory {} cannot be read.", folder.display()))
            .next("check the directory's permissions.")
    })?;
    Ok(Output::rows("backups", listed.into_iter().map(build_backup_row).collect()))
}

/// Builds the CLI error for a backup file that cannot be used. `consequence` completes the message, for example "no
/// clone was created." The underlying cause is logged separately.
pub(crate) fn build_unusable_backup_error(file: &Path, error: Error, consequence: &str) -> Failure {
    if !file.exists() {
        return Failure::new(format!("There is no backup {}.", file.display()))
            .next("run `strongroom backup list` to see the backups of this token.");
    }
    let next = match error {
        Error::PinIncorrect => {
            let next = "use the passphrase that the backup was created with, or one of its recovery keys: `strongroom backup \
             list` shows its recipients.";
            return Failure::new(format!(
                "{}: the backup is intact, but this passphrase or recovery key does not decrypt it.",
                file.display()
            ))
            .next(next);
        }
        Error::EncryptedDataInvalid | Error::DeviceError => {
            "use another backup: `strongroom backup list` shows which are intact."
        }
        Error::ArgumentsBad => {
            "run `strongroom backup list --folder FOLDER` to see which files are backups, and of which token."
        }
        Error::ActionProhibited => {
            "see the reason above; if the token has newer data than the backup, use --force to overwrite that data."
        }
        Error::DeviceMemory => "free some disk space, and try again.",
        other => other.remedy(),
    };
    Failure::new(format!("{}: {consequence}", file.display())).next(next)
}

fn verify_backup_file(context: &mut Context, file: &Path, secret: &BackupSecretOptions) -> CommandResult {
    let token = context.token()?;
    let file = &resolve_backup_path(token, file);
    // Reject a file that is not a backup before prompting for a secret.
    let failed = |error| build_unusable_backup_error(file, error, "the backup failed verification.");
    BackupFile::open(file).map_err(failed)?;
    let secret = secret.read()?;
    let mut progress = Progress::new("bytes");
    let verified = token.verify_backup(file, &secret, &mut |done, all| progress.update(done, all));
    progress.finish();
    let verified = verified.map_err(failed)?;
    let (header, counts) = (&verified.contents.header, &verified.contents.counts);
    let over = match &verified.restorable_over_current {
        None => "there is none".to_owned(),
        Some(Ok(())) => "would be accepted".to_owned(),
        Some(Err(reason)) => format!("refused: {reason}"),
    };
    let record = json!({
        "token": header.label, "made": header.made, "opens": true,
        "officers": counts.officers, "users": counts.users,
        "private_keys": counts.private_keys, "public_keys": counts.public_keys,
        "secret_keys": counts.secret_keys, "certificates": counts.certificates,
        "other_objects": counts.other_objects, "shares": counts.shares,
        "members": counts.members, "audit_entries": counts.entries, "audit_key": verified.contents.fingerprint(), "over_the_present_token": over,
    });
    Ok(Output::record(record))
}
