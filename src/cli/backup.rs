//! `strongroom backup`: creates, verifies and restores backups.
//!
//! An officer must log in to create, schedule or prune backups, and to restore over an existing token. If there is no
//! token yet, the backup's passphrase or recovery key is enough to restore. Only a host restores, schedules and prunes.

mod create;
mod download;
#[cfg(unix)]
pub(crate) mod last;
#[cfg(unix)]
mod local;
#[cfg(unix)]
mod restore;
#[cfg(unix)]
mod schedule;
pub(crate) mod secrets;
#[cfg(unix)]
mod verify;

#[cfg(unix)]
pub(crate) use verify::build_unusable_backup_error;

use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, FailureText};
use crate::progress::Progress;
use std::path::{Path, PathBuf};
use strongroom_base::notices::queue_notice;
use strongroom_base::text::printable;
use strongroom_model::backup::{BackupOrigin, BackupSource, assign_origins, collect_sources};
use strongroom_protocol::admin::backup_listing::{describe_backups, read_backup_directory};
use strongroom_protocol::admin::requests::backup::{ClassifyBackups, ListBackups};

#[derive(clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a backup on this machine. Programs can keep using the token. Needs an officer.
    Create(create::BackupCreate),
    /// List the backups in a folder. Needs no login on a host, and an officer or an auditor on a client.
    List(List),
    /// Read a whole backup, check it and count what is in it. Needs its passphrase or recovery key, and no login.
    #[cfg(unix)]
    Verify(verify::BackupVerify),
    /// Restore a backup. Needs its passphrase or recovery key, and an officer if there is a token already.
    #[cfg(unix)]
    Restore(restore::Restore),
    /// Schedule backups. Needs an officer.
    #[cfg(unix)]
    Schedule(schedule::ScheduleArgs),
    /// Remove this token's old backups, never the last good one. Needs an officer.
    #[cfg(unix)]
    Prune(schedule::Prune),
    /// Manage recovery keys, which decrypt backups and are stored off this machine.
    #[command(subcommand)]
    RecoveryKey(secrets::RecoveryKeys),
}

impl Run for BackupCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            BackupCommand::Create(create) => create.run(context),
            BackupCommand::List(list) => list.run(context),
            #[cfg(unix)]
            BackupCommand::Verify(verify) => verify.run(context),
            #[cfg(unix)]
            BackupCommand::Restore(restore) => restore.run(context),
            #[cfg(unix)]
            BackupCommand::Schedule(scheduling) => scheduling.run(context),
            #[cfg(unix)]
            BackupCommand::Prune(prune) => prune.run(context),
            BackupCommand::RecoveryKey(keys) => keys.run(context),
        }
    }
}

/// The number of backups that one request asks about, so that it fits in a message.
const BACKUPS_PER_REQUEST: usize = 2000;

#[derive(clap::Args)]
pub(crate) struct List {
    /// A folder of this machine [default: the host's, which is the schedule's, or `backups` beside the token's file].
    #[arg(long)]
    folder: Option<PathBuf>,
    /// The same as --folder.
    #[arg(hide = true, conflicts_with = "folder")]
    place: Option<PathBuf>,
    /// Fail if a backup is damaged, or if none is complete.
    #[arg(long)]
    check: bool,
}

impl Run for List {
    fn run(&self, context: &mut Context) -> CommandResult {
        let output = self.list(context)?;
        let rows = output.data()["backups"].as_array().map_or(&[][..], Vec::as_slice);
        let damaged = rows.iter().filter(|row| row["state"] == "damaged" || row["state"] == "no backup");
        let names: Vec<_> = damaged.filter_map(|row| row["file"].as_str().map(printable)).collect();
        let problem = match names.is_empty() {
            false => format!("These files cannot be restored: {}.", names.join(", ")),
            true if self.check && rows.is_empty() => {
                "There is no file whose name ends in .strongroom-backup.".into()
            }
            true if self.check && rows.iter().all(|row| row["state"] == "partial") => {
                "No backup is complete.".into()
            }
            true => return Ok(output),
        };
        if self.check {
            return Err(Failure::new(problem)
                .hint("make a new one with `strongroom backup create`.")
                .with_output(output));
        }
        queue_notice(format!("{problem} With --check, that fails the command."));
        Ok(output)
    }
}

impl List {
    fn list(&self, context: &mut Context) -> CommandResult {
        if let Some(folder) = self.folder.as_deref().or(self.place.as_deref()) {
            return list_own_directory(context, folder);
        }
        #[cfg(unix)]
        if is_token_missing(context)? {
            let folder = context.token()?.backup_directory();
            return match folder.is_dir() {
                true => list_own_directory(context, &folder),
                false => Ok(strongroom_protocol::admin::backup_listing::describe_missing_directory(&folder)),
            };
        }
        Progress::follow_host_request(context, ListBackups {}, "backups")
    }
}

/// Returns whether the slot is local and has no token yet, as on a new host before a restore.
#[cfg(unix)]
fn is_token_missing(context: &mut Context) -> Result<bool, Failure> {
    Ok(context.remote_slot()?.is_none() && !context.token()?.file_exists())
}

fn list_own_directory(context: &mut Context, directory: &Path) -> CommandResult {
    let mut progress = Progress::new("backups");
    let backups = read_backup_directory(directory, &mut |done, all| progress.update(done, all));
    progress.finish();
    let mut backups = backups?;
    let origins = find_origins(context, &collect_sources(&backups))?;
    assign_origins(&mut backups, origins);
    Ok(describe_backups(backups))
}

/// Asks the token whose the backups are. Returns no origins if no host answers: that is when backups are needed.
fn find_origins(context: &mut Context, sources: &[BackupSource]) -> Result<Vec<BackupOrigin>, Failure> {
    #[cfg(unix)]
    if is_token_missing(context)? {
        return Ok(Vec::new());
    }
    let mut origins = Vec::new();
    for sources in sources.chunks(BACKUPS_PER_REQUEST) {
        if context.remote_slot()?.is_some()
            && let Err(failure) = context.session().inspect_err(Failure::log)
        {
            let (reason, _) = failure.message_and_advice();
            queue_notice(format!("{reason}. So it is unknown whether the intact backups are of this token."));
            break;
        }
        origins.extend(
            context
                .administer_damaged(ClassifyBackups { sources: sources.to_vec() }, &mut |_: &[u8]| Ok(()))?,
        );
    }
    Ok(origins)
}
