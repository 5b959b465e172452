//! Creates backups on a host, where the token writes the file itself.

use super::create::describe_new_backup;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::progress::Progress;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strongroom_admin::build_backup_creation_error;
use strongroom_base::error::{Code, Error};
use strongroom_model::backup::Recipient;
use strongroom_token::backup::{BackupDestination, CreatedBackup};
use strongroom_token::{Access, Token};

/// The access rights passed to token methods for backup operations that need no login.
pub(super) const ANONYMOUS_ACCESS: Access<'static> = Access { login: None, write: true, session: 0 };

/// Returns `folder` if it is set, and otherwise the token's backup directory.
pub(super) fn backup_directory(token: &Token, folder: Option<&Path>) -> PathBuf {
    folder.map_or_else(|| token.backup_directory(), Path::to_owned)
}

/// Resolves the path of a backup. `backup list` prints bare file names, so the token's backup directory is searched
/// too.
pub(super) fn resolve_backup_path(token: &Token, file: &Path) -> PathBuf {
    let listed = token.backup_directory().join(file);
    if !file.exists() && listed.exists() { listed } else { file.to_owned() }
}

pub(super) fn create_backup(
    context: &mut Context,
    recipients: &[Recipient],
    out: Option<&Path>,
    folder: Option<&Path>,
    is_partial: bool,
) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let destination = match out {
        Some(file) => BackupDestination::File(file.to_owned()),
        None => BackupDestination::Directory(backup_directory(token, folder)),
    };
    let mut progress = Progress::new("rows");
    let on_progress = &mut |done, all| progress.update(done, all);
    let back_up = if is_partial { Token::back_up_what_is_intact } else { Token::back_up };
    let created = back_up(token, officer.access(), &destination, recipients, SystemTime::now(), on_progress);
    progress.finish();
    Ok(build_backup_output(&created.map_err(build_backup_creation_error)?, &[]))
}

pub(super) fn create_scheduled_backup(context: &mut Context) -> CommandResult {
    let token = context.require_ready_token()?;
    let mut progress = Progress::new("rows");
    let on_progress = &mut |done, all| progress.update(done, all);
    let created = token.back_up_as_scheduled(ANONYMOUS_ACCESS, SystemTime::now(), on_progress);
    progress.finish();
    let created = created.map_err(|error| {
        error.explain(|code| match code {
            Code::ArgumentsBad => Failure::new("No backup was created.")
                .hint("have an officer run `strongroom backup schedule --every 24h --recipient KEY`."),
            _ => build_backup_creation_error(Error::new(code)),
        })
    })?;
    if let Some(gaps) = &created.header.lacks {
        let failure = failure!(
            "The token is damaged, so {} is only a partial backup. No old backup was removed.",
            created.path.display()
        )
        .hint("run `strongroom verify`, which says how to get a sound token.");
        return Err(gaps.describe().into_iter().fold(failure, Failure::because));
    }
    let pruned = token.prune_backups_as_scheduled(ANONYMOUS_ACCESS, SystemTime::now()).map_err(|error| {
        failure!("{} was created; old backups were not removed.", created.path.display())
            .caused_by(error)
            .hint("check the directory's permissions, or run `strongroom backup prune`.")
    })?;
    Ok(build_backup_output(&created, &pruned))
}

/// Formats the message that lists pruned backups.
pub(super) fn format_pruned_message(backups: &[PathBuf]) -> String {
    let names: Vec<_> = backups.iter().map(|path| path.display().to_string()).collect();
    format!("Removed {} backups:\n{}", names.len(), names.join("\n"))
}

fn build_backup_output(created: &CreatedBackup, pruned: &[PathBuf]) -> Output {
    let mut output = describe_new_backup(&created.path, &created.header, created.bytes, created.records);
    if !pruned.is_empty() {
        let removed = pruned.iter().map(|path| path.to_string_lossy()).collect();
        output = output.append_line(format_pruned_message(pruned)).with("removed", removed);
    }
    output.append_line(
        "Next: run `strongroom backup verify` with the passphrase or recovery key, and copy the backup to another machine.",
    )
}
