//! The output of `strongroom backup list`, for a directory of the host or of the machine where the command is typed.

use super::report::{Failure, Output, failure};
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use std::time::SystemTime;
use strongroom_model::backup::{BackupOrigin, ListedBackup, list_backups};

/// Lists the backups in a directory that must exist, without their origins.
pub fn read_backup_directory(
    directory: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Vec<ListedBackup>, Failure> {
    if !directory.is_dir() {
        return Err(failure!("There is no directory {}.", directory.display())
            .hint("specify the directory with the backups: --folder FOLDER."));
    }
    list_backups(directory, progress).map_err(|error| {
        failure!("The backup directory {} cannot be read.", directory.display())
            .caused_by(error)
            .hint("check the directory's permissions.")
    })
}

/// Describes a default backup directory that the first backup has yet to create.
pub fn describe_missing_directory(directory: &Path) -> Output {
    Output::message(
        format!("No backups yet: there is no directory {}.", directory.display()),
        json!({ "backups": [] }),
    )
}

pub fn describe_backups(backups: Vec<ListedBackup>) -> Output {
    Output::rows("backups", backups.into_iter().map(build_backup_row).collect())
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
        (Some(_), true, None | Some(BackupOrigin::Own | BackupOrigin::Ancestor)) if listed.is_partial() => {
            "partial"
        }
        (Some(_), true, Some(BackupOrigin::Own | BackupOrigin::Ancestor)) if is_ahead => {
            "good, with a wrong date"
        }
        (Some(_), true, Some(BackupOrigin::Own | BackupOrigin::Ancestor)) => "good",
        (Some(_), true, Some(BackupOrigin::Clone)) => "of a clone",
        (Some(_), true, Some(BackupOrigin::OtherToken)) => "of another token",
        (Some(_), true, None) => "intact",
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
