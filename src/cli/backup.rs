//! `strongroom backup`: creates, verifies and restores backups.
//!
//! An officer must log in to create, schedule or prune backups, and to restore over an existing token. If there is no
//! token yet, the backup's passphrase or recovery key is enough to restore. Only a host restores, schedules and prunes.

mod create;
mod download;
#[cfg(unix)]
pub(crate) mod last;
mod list;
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

use crate::Run;
use crate::context::Context;
use crate::output::CommandResult;

#[derive(clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a backup on this machine. Programs can keep using the token. Needs an officer.
    Create(create::BackupCreate),
    /// List the backups in a folder. Needs no login on a host, and an officer or an auditor on a client.
    List(list::List),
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
