//! Describes a host's last backup for `status` and `doctor`. It need not be in the backup directory.

use crate::output::format_timestamp;
use std::path::Path;
use std::time::SystemTime;
use strongroom_base::error::Error;
use strongroom_model::backup::{BackupFile, is_future_dated};
use strongroom_token::Token;
use strongroom_token::backup::{LastBackup, NewestBackups};

/// Returns the backup that the host recorded last, if it is later than `listed`, the newest one in its directory.
pub(crate) fn find_later_backup(
    token: &Token,
    listed: Option<&BackupFile>,
    now: SystemTime,
) -> Option<LastBackup> {
    let last = token.last_backup().ok()??;
    let is_later = listed.and_then(|file| file.header.created_at()) < Some(last.created_at());
    (is_later && !is_future_dated(last.created_at(), now)).then_some(last)
}

/// Returns whether the backup was written to a file of this host that is no longer there.
pub(crate) fn is_missing(backup: &LastBackup) -> bool {
    backup.file.as_ref().is_some_and(|file| matches!(Path::new(file).try_exists(), Ok(false)))
}

/// Says when a backup was made, and where it went.
pub(crate) fn describe(backup: &LastBackup) -> String {
    let place = match &backup.file {
        None => "stored on a client".to_owned(),
        Some(file) if is_missing(backup) => format!("moved or deleted from {file}"),
        Some(file) => format!("written to {file}"),
    };
    format!("last backup {}, {place}", format_timestamp(backup.made))
}

/// Returns the backup line of `strongroom status`, which shows the schedule and the time of the last backup.
pub(crate) fn format_status_line(token: &Token) -> Result<String, Error> {
    let schedule = match token.backup_schedule()? {
        Some(schedule) => format!("every {} hours", schedule.every_hours),
        None => "not scheduled".to_owned(),
    };
    let (folder, now) = (token.backup_directory(), SystemTime::now());
    // Show a read error in the status line instead of failing, because `strongroom status` must work for users who
    // cannot read the backup directory.
    let newest = token.find_newest_backups(&folder, now);
    let listed = newest.as_ref().ok().and_then(|newest| newest.file.as_ref());
    let last = match (find_later_backup(token, listed, now), newest) {
        (Some(later), Ok(NewestBackups { file: Some(_), .. })) => {
            format!("last backup {}", format_timestamp(later.made))
        }
        (Some(later), _) => describe(&later),
        (None, Ok(NewestBackups { file: Some(file), .. })) => format!("last backup {}", file.header.made),
        (None, Ok(NewestBackups { future_dated: Some(_), .. })) => {
            format!("the backups in {} are dated in the future", folder.display())
        }
        (None, Ok(_)) => format!("none in {}", folder.display()),
        (None, Err(_)) => format!("{} cannot be read", folder.display()),
    };
    Ok(format!("{schedule}; {last}"))
}
