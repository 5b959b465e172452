//! `strongroom backup verify`: decrypts and checks a backup file of this machine. It contacts no host.

use super::create::describe_gaps;
use super::local::resolve_backup_path;
use super::secrets::BackupSecretOptions;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::progress::Progress;
use serde_json::json;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Code, Error};
use strongroom_base::notices::queue_notice;
use strongroom_model::backup::BackupFile;
use strongroom_token::backup::{BackupContents, verify_backup_file};
use strongroom_token::describe_unreadable_restrictions;

#[derive(clap::Args)]
pub(crate) struct BackupVerify {
    /// The backup's file; on a host also its name in `backup list`.
    file: PathBuf,
    #[command(flatten)]
    secret: BackupSecretOptions,
}

impl Run for BackupVerify {
    fn run(&self, context: &mut Context) -> CommandResult {
        let token = context.remote_slot()?.is_none().then(|| context.token()).transpose()?;
        let file = &token.map_or_else(|| self.file.clone(), |token| resolve_backup_path(token, &self.file));
        if token.is_none() && !file.exists() {
            return Err(failure!("There is no backup {} on this machine.", file.display())
                .hint("specify a file of this machine. A backup in a host's directory can be verified only on that host."));
        }
        // Reject a file that is not a backup before prompting for a secret.
        let failed = |error| build_unusable_backup_error(file, error, "the backup failed verification.");
        BackupFile::open(file).map_err(failed)?;
        let secret = self.secret.read()?;
        let mut progress = Progress::new("bytes");
        let on_progress = &mut |done, all| progress.update(done, all);
        let described = match token {
            Some(token) => token
                .verify_backup(file, &secret, on_progress)
                .map(|verified| {
                    let over = match verified.restorable_over_current {
                        None => "there is none".to_owned(),
                        Some(Ok(())) => "would be accepted".to_owned(),
                        Some(Err(reason)) => format!("refused: {reason}"),
                    };
                    describe_contents(&verified.contents, &over)
                })
                .or_else(|error| match error.code() {
                    // The damage may be the token's.
                    Code::DeviceError => verify_backup_file(file, &secret, on_progress).map(|contents| {
                        error.log();
                        describe_contents(&contents, "refused: the current token cannot be used")
                    }),
                    _ => Err(error),
                }),
            None => verify_backup_file(file, &secret, on_progress)
                .map(|contents| describe_contents(&contents, "not checked: only a host can compare the two")),
        };
        progress.finish();
        described.map_err(failed)?
    }
}

/// `over` says whether the backup could be restored over the present token.
fn describe_contents(contents: &BackupContents, over: &str) -> CommandResult {
    for record in &contents.undecodable {
        if record.may_stop_restore() {
            return Err(failure!("The backup failed verification: {record}.")
                .hint("if a newer release has made it, use that release. Otherwise use an earlier backup."));
        }
        queue_notice(format!("Warning: {record}. It stays unusable, and everything else can be restored."));
    }
    let (header, counts) = (&contents.header, &contents.counts);
    for key in &contents.unreadable {
        queue_notice(format!("Warning: after a restore: {}", describe_unreadable_restrictions(key)));
    }
    let record = json!({
        "token": header.label, "made": header.made, "opens": true,
        "officers": counts.officers, "users": counts.users,
        "private_keys": counts.private_keys, "public_keys": counts.public_keys,
        "secret_keys": counts.secret_keys, "certificates": counts.certificates,
        "other_objects": counts.other_objects, "shares": counts.shares,
        "members": counts.members, "audit_entries": counts.entries, "audit_key": contents.fingerprint(), "over_the_present_token": over,
    });
    let output = match counts.auditors {
        0 => Output::record(record),
        auditors => Output::record(record).with("auditors", auditors.into()),
    };
    let table = Output::record(output.data());
    Ok(describe_gaps(output, header).shown_as(table))
}

/// Builds the CLI error for a backup file that cannot be used. `consequence` completes the message, for example "no
/// clone was created."
pub(crate) fn build_unusable_backup_error(file: &Path, error: Error, consequence: &str) -> Failure {
    error.explain(|code| {
    if !file.exists() {
        return failure!("There is no backup {}.", file.display())
            .hint("run `strongroom backup list` to see the backups of this token.");
    }
    let next = match code {
        Code::PinIncorrect => {
            let next = "use the passphrase that the backup was created with, or one of its recovery keys: `strongroom backup \
             list` shows its recipients.";
            return failure!(
                "{}: the backup is intact, but this passphrase or recovery key does not decrypt it.",
                file.display()
            )
            .hint(next);
        }
        Code::EncryptedDataInvalid | Code::DeviceError => {
            "use another backup: `strongroom backup list` shows which are intact."
        }
        Code::ArgumentsBad => {
            "run `strongroom backup list --folder FOLDER` to see which files are backups, and of which token."
        }
        Code::ActionProhibited => {
            "see the reason above; if the token has newer data than the backup, --dry-run shows what a restore would undo, and --force overwrites that data."
        }
        Code::DeviceMemory => "free some disk space, and try again.",
        _ => code.remedy(),
    };
    failure!("{}: {consequence}", file.display()).hint(next)
})
}
