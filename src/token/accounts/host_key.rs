//! Host key renewal for a standalone token, so that an earlier copy of the token file can no longer impersonate the
//! host.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::policy::{Operation, may_manage};
use crate::records::client::Client;
use crate::records::host::{self, HOST_IDENTITY_ROW_NAME, generate_identity};
use crate::records::login::check_login_valid;
use crate::transaction::{WriteDurability, ignore_disk_full};
use crate::{Access, Token};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_store::{ReadRecords, Store};

impl Token {
    /// Generates a new identity key for this host. Requires an officer. Fails with `ActionProhibited` on a cluster
    /// member.
    ///
    /// Clients stay enrolled. The secrets that encrypt their login tickets are replaced, because a copy of the token
    /// file has the old ones. Open invitations are cancelled, because they are bound to the old host key.
    pub fn renew_host_key(&self, access: Access<'_>) -> Result<()> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            if change.member_id().is_some() {
                return Err(Error::ActionProhibited.because("a cluster member's host key cannot be renewed"));
            }
            closed::record_original_hosts(change)?;
            let (old, new) = (host::load_or_generate_identity(change)?, host::generate_identity(change)?);
            for mut client in Client::all(change)? {
                if client.invited_until.is_some() {
                    client.discard(change)?;
                    let audit_entry = PendingAuditEntry::of(Event::ClientRevoked)
                        .marked()
                        .object(client.id)
                        .detail("client", &client.name);
                    change.audit(access.login, audit_entry)?;
                } else {
                    client.ticket_secret = Secret::random(32)?.to_vec();
                    client.save(change)?;
                }
            }
            let audit_entry =
                PendingAuditEntry::of(Event::ApplianceMade).detail("appliance", new.fingerprint());
            change.audit(access.login, audit_entry.detail("replaces", old.fingerprint()))
        })
    }

    /// Generates a host identity if the token file has none. Strongroom 0.1.0 did not generate one when it restored a
    /// backup.
    pub(crate) fn ensure_host_identity(&self, store: &Store) -> Result<()> {
        if store.read_only() || store.local_value(HOST_IDENTITY_ROW_NAME)?.is_some() {
            return Ok(());
        }
        let written = self.write(store, WriteDurability::OnDisk, |change| {
            if change.local_value(HOST_IDENTITY_ROW_NAME)?.is_some() {
                return Ok(());
            }
            let identity = generate_identity(change)?;
            change.append_audit_entry(
                PendingAuditEntry::of(Event::ApplianceMade).detail("appliance", identity.fingerprint()),
            )
        });
        ignore_disk_full(written)
    }
}
