//! Describes a host's last backup for `status` and `doctor`: the newest in its directory, or a later one on a client.

use std::time::SystemTime;
use strongroom_base::error::Error;
use strongroom_model::backup::{BackupFile, format_timestamp, is_future_dated};
use strongroom_token::Token;
use strongroom_token::backup::NewestBackups;

/// Describes the last backup that a client has stored, if it is later than `listed`, the newest one in the host's directory.
pub(crate) fn describe_later_client_backup(
    token: &Token,
    listed: Option<&BackupFile>,
    now: SystemTime,
) -> Option<String> {
    let made = token.last_client_backup().ok()??;
    let is_later = listed.and_then(|file| file.header.created_at()) < Some(made);
    (is_later && !is_future_dated(made, now))
        .then(|| format!("last backup {}, stored on a client", format_timestamp(made)))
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
    let last = match (describe_later_client_backup(token, listed, now), newest) {
        (Some(on_client), _) => on_client,
        (None, Ok(NewestBackups { file: Some(file), .. })) => format!("last backup {}", file.header.made),
        (None, Ok(NewestBackups { future_dated: Some(_), .. })) => {
            format!("the backups in {} are dated in the future", folder.display())
        }
        (None, Ok(_)) => format!("none in {}", folder.display()),
        (None, Err(error)) => {
            error.log();
            format!("{} cannot be read", folder.display())
        }
    };
    Ok(format!("{schedule}; {last}"))
}
