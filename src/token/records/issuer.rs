//! Who has issued an invitation for a host or a client. The invitation ends with that officer's login and client, so
//! nothing that a thief has prepared outlives the remedy.

use crate::records::client;
use crate::records::login::Login;
use crate::records::user::{ReadUsers, User};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::ReadRecords;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Issuer {
    pub(crate) officer: Id,
    /// The officer's [`User::last_lock`] at the time.
    pub(crate) last_lock: u64,
    /// The officer's logout counter at the time. Release 0.4.0 did not record it.
    pub(crate) logouts: Option<u64>,
    /// The enrolled client at which the officer worked.
    pub(crate) client: Option<Id>,
}

impl Issuer {
    pub(crate) fn new(officer: &Login, client: Option<Id>) -> Issuer {
        Issuer { officer: officer.user, last_lock: officer.last_lock, logouts: Some(officer.logouts), client }
    }

    /// Returns the officer, unless they were deleted, locked or logged out by force, or their client was revoked.
    pub(crate) fn find_officer(&self, records: &impl ReadRecords) -> Result<Option<User>> {
        let logouts = client::logout_count(records, self.officer)?;
        let was_revoked = match self.client {
            Some(client) => records.load_current(client)?.is_none(),
            None => false,
        };
        if was_revoked || self.logouts.is_some_and(|then| logouts > then) {
            return Ok(None);
        }
        Ok(records.user(self.officer)?.filter(|officer| {
            !officer.is_locked_by_officer() && officer.last_lock.unwrap_or_default() <= self.last_lock
        }))
    }
}

strongroom_base::records! {
    Issuer {
        officer as "officer", last_lock as "last_lock", logouts as "logouts", client as "client"
    }
}
