//! `strongroom backup create`: writes a backup to a file of the machine where the command is typed.

use super::download::{download_backup, print_backup};
use super::secrets::RecipientOptions;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output};
use serde_json::json;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Code, printable};
use strongroom_base::notices::queue_notice;
use strongroom_base::path::is_standard_stream;
use strongroom_model::backup::BackupHeader;

#[derive(clap::Args)]
pub(crate) struct BackupCreate {
    #[command(flatten)]
    recipients: RecipientOptions,
    /// The file to create, or - for standard output [default: a file in the destination directory, named after the token's label and the time].
    #[arg(long, value_name = "FILE", conflicts_with = "folder")]
    out: Option<PathBuf>,
    /// The destination directory [default: `backups` beside the token's file; on a client, the current directory].
    #[arg(long)]
    folder: Option<PathBuf>,
    /// If the token is damaged, save all that is intact, and name what is left out.
    #[arg(long)]
    partial: bool,
    /// Make the scheduled backup, and remove old ones. Needs no login.
    #[cfg(unix)]
    #[arg(long, conflicts_with_all = ["out", "folder", "recipient", "passphrase_file", "partial"])]
    scheduled: bool,
}

impl Run for BackupCreate {
    fn run(&self, context: &mut Context) -> CommandResult {
        self.create(context).map_err(|failure| {
            let is_damaged = failure.errors.iter().any(|error| error.code() == Code::DeviceError);
            if self.partial && is_damaged { advise_on_complete_backup(context, failure) } else { failure }
        })
    }
}

/// The usual advice for damage is `strongroom verify`, which would advise a partial backup again.
#[cfg_attr(windows, expect(unused_variables, reason = "a Windows machine has no token file"))]
fn advise_on_complete_backup(context: &mut Context, failure: Failure) -> Failure {
    let failure = failure.because("The damage prevents even a partial backup.");
    #[cfg(unix)]
    if let Ok(token) = context.token() {
        return failure.hint(strongroom_admin::wording::advise_on_damaged_token(token));
    }
    failure.hint(
        "back up another member of the cluster, or restore the last complete backup on the token's host.",
    )
}

impl BackupCreate {
    fn create(&self, context: &mut Context) -> CommandResult {
        #[cfg(unix)]
        if self.scheduled {
            return super::local::create_scheduled_backup(context);
        }
        let (recipients, out, folder) =
            (self.recipients.read(context.is_requesting)?, self.out.as_deref(), self.folder.as_deref());
        if out.is_some_and(is_standard_stream) && !context.is_requesting {
            return print_backup(context, recipients, self.partial);
        }
        #[cfg(unix)]
        if context.remote_slot()?.is_none() {
            return super::local::create_backup(context, &recipients, out, folder, self.partial);
        }
        download_backup(context, recipients, out, folder, self.partial)
    }
}

/// Describes a new backup.
pub(super) fn describe_new_backup(path: &Path, header: &BackupHeader, bytes: u64, records: u64) -> Output {
    let recipients: Vec<_> = header.recipients.iter().map(|slot| slot.display_name()).collect();
    let sentence = format!(
        "{}\n{records} records and {} audit entries, encrypted for: {}.",
        path.display(),
        header.sequence,
        recipients.join(", "),
    );
    let data = json!({
        "file": path.to_string_lossy(), "bytes": bytes, "records": records, "entries": header.sequence,
        "made": header.made, "recipients": recipients, "removed": [],
    });
    describe_gaps(Output::message(sentence, data), header)
}

/// Adds what a partial backup lacks.
pub(super) fn describe_gaps(output: Output, header: &BackupHeader) -> Output {
    let Some(gaps) = &header.lacks else { return output };
    queue_notice(format!("Warning: this backup is partial. {}", printable(&gaps.describe().join(" "))));
    output.with("lacks", json!(gaps))
}
