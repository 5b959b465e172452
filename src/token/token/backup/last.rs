//! The time of this host's last completed backup, wherever it is stored. It is kept in the token file, and is neither
//! replicated nor part of a backup.

use crate::store::{ReadRecords, Store};
use crate::token::policy::{self, Operation};
use crate::token::records::user_keys;
use crate::token::transaction::WriteDurability;
use crate::token::{Access, Token};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};

const LAST_BACKUP_ROW_NAME: &str = "last-backup";
const WRAPPING_KEY_LABEL: &[u8] = b"last backup";

/// The backup that this host completed last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// The time in the backup's header, as a Unix time.
    pub made: u64,
    /// The absolute path to which it was written on this host, or `None` if a client stored it.
    pub file: Option<String>,
}

impl LastBackup {
    pub(super) fn on_host(made: SystemTime, file: &Path) -> LastBackup {
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        LastBackup { made: unix_time(made), file: Some(file.display().to_string()) }
    }

    pub fn created_at(&self) -> SystemTime {
        UNIX_EPOCH.checked_add(Duration::from_secs(self.made)).unwrap_or(UNIX_EPOCH)
    }
}

fn unix_time(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl Token {
    /// Returns the backup that this host completed last, or `None` if it has no authentic record of one. Reads one row of
    /// the token file, and requires no login. Earlier releases did not record their backups.
    pub fn last_backup(&self) -> Result<Option<LastBackup>> {
        let store = self.store()?;
        let Some(sealed) = store.local_value(LAST_BACKUP_ROW_NAME)? else { return Ok(None) };
        let json = user_keys::unwrap(&store.derived_secret(WRAPPING_KEY_LABEL), &store.token_id().0, &sealed);
        Ok(json.ok().and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Records that a client has stored the [staged backup](Token::stage_backup) whose header has the Unix time `made`.
    /// Requires an officer. A time after `now` counts as `now`.
    pub fn confirm_backup_on_client(&self, access: Access<'_>, made: u64, now: SystemTime) -> Result<()> {
        policy::may_manage(access, Operation::Backup)?;
        let now = unix_time(now);
        // A slow download can end after a newer backup.
        if self.last_backup()?.is_some_and(|last| made < last.made && last.made <= now) {
            return Ok(());
        }
        self.record_last_backup(&*self.store()?, &LastBackup { made: made.min(now), file: None })
    }

    pub(super) fn record_last_backup(&self, store: &Store, backup: &LastBackup) -> Result<()> {
        let json = serde_json::to_vec(backup).map_err(|e| Error::GeneralError.because(e))?;
        self.write(store, WriteDurability::OnDisk, |change| {
            let sealed =
                user_keys::wrap(&change.derived_secret(WRAPPING_KEY_LABEL), &change.token_id().0, &json)?;
            change.set_local_value(LAST_BACKUP_ROW_NAME, &sealed)
        })
    }
}
