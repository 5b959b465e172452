//! The time of the last backup that a client has stored. The host has no file of that backup, so it keeps the time in the
//! token file. The record is neither replicated nor part of a backup.

use crate::policy::{self, Operation};
use crate::records::user_keys;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strongroom_base::error::Result;
use strongroom_base::time::unix_seconds;
use strongroom_store::ReadRecords;

const ROW_NAME: &str = "last-client-backup";
const WRAPPING_KEY_LABEL: &[u8] = b"last client backup";

impl Token {
    /// Returns the time in the header of the last backup that a client has stored, or `None` if this host has no authentic
    /// record of one. Reads one row of the token file, and requires no login.
    pub fn last_client_backup(&self) -> Result<Option<SystemTime>> {
        let store = self.store()?;
        let Some(sealed) = store.local_value(ROW_NAME)? else { return Ok(None) };
        let made = user_keys::unwrap(&store.derived_secret(WRAPPING_KEY_LABEL), &store.token_id().0, &sealed);
        let made = made.ok().and_then(|bytes| <[u8; 8]>::try_from(&bytes[..]).ok()).map(u64::from_be_bytes);
        Ok(made.and_then(|made| UNIX_EPOCH.checked_add(Duration::from_secs(made))))
    }

    /// Records that a client has stored the [staged backup](Token::stage_backup) whose header has the Unix time `made`.
    /// Requires an officer. A time after `now` counts as `now`.
    pub fn confirm_backup_on_client(&self, access: Access<'_>, made: u64, now: SystemTime) -> Result<()> {
        policy::may_manage(access, Operation::Backup)?;
        let now = unix_seconds(now);
        // A slow download can end after a newer backup.
        if self.last_client_backup()?.map(unix_seconds).is_some_and(|last| made < last && last <= now) {
            return Ok(());
        }
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            let key = change.derived_secret(WRAPPING_KEY_LABEL);
            let sealed = user_keys::wrap(&key, &change.token_id().0, &made.min(now).to_be_bytes())?;
            change.set_local_value(ROW_NAME, &sealed)
        })
    }
}
