//! Global logout: ends all logins of a user, in every process and on every host.
//!
//! Every operation that ends logins increments the user's logout counter (`records/client.rs`), and each login stores
//! the value that it started with. So a program that was idle while the user was locked is logged out too, and a
//! restore cannot revive a login.

use crate::Token;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::records::client;
use crate::records::user::ReadUsers;
use crate::transaction::WriteDurability;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, Store};

impl Token {
    /// Ends all logins of a user, in every process and on every host. The account is not locked, so the user can log in
    /// again.
    pub fn log_out_everywhere(&self, user: Id) -> Result<()> {
        self.prune_resumable_logins(Some(user));
        let store = self.store()?;
        // Logging out must also work on a host that is partitioned from the cluster, so this write does not wait for a
        // quorum.
        self.write(&store, WriteDurability::OnDisk, |change| {
            let Some(user) = change.user(user)? else { return Ok(()) };
            client::increment_logout_counter(change, user.header.id)?;
            change.append_audit_entry(
                PendingAuditEntry::of(Event::Logout).user(user.audit_principal()).detail("logins", "all"),
            )
        })?;
        self.check_revocation_precedes_fence(&store)?;
        self.refresh_cache(&store)
    }

    /// Ends this process's logins to the previous token, after the token was reinitialised.
    pub(crate) fn end_logins_of_previous_token(&self, store: &Store) {
        let logins = self.verifiers.read().logins();
        logins.iter().filter(|login| login.token != store.token_id()).for_each(|login| login.end());
    }
}
