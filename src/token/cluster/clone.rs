//! Cluster cloning. A clone is a second cluster with the same content, but separate members and a separate etcd.
//!
//! Both clusters have the same token id and secrets, so each can decrypt the other's records (`replicate.rs`). They
//! share no member, so each rejects what the other's members sign. Nothing is replicated between them automatically.

use crate::Token;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::cluster::members::{add_first_member, remove_former_cluster_records, validate_member_name};
use crate::objects::closed;
use crate::records::{client, host};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_store::{Store, WriteTransaction};

/// Removes this token file from its cluster, and gives the host a new identity that the former members do not know.
pub(crate) fn leave_cluster(change: &mut WriteTransaction<'_>) -> Result<()> {
    change.leave_cluster()?;
    remove_former_cluster_records(change)?;
    let counters = client::load_logout_counters(change)?;
    client::replace_client_rows(change, &[])?;
    client::raise_logout_counters(change, &counters)?;
    let host = host::generate_identity(change)?;
    // No key is as old as the new identity.
    closed::closed_keys(change)?
        .iter()
        .try_for_each(|key| closed::record_restored_hosts(change, key.record.header.id))?;
    change.append_audit_entry(
        PendingAuditEntry::of(Event::ApplianceMade).detail("appliance", host.fingerprint()),
    )
}

/// Makes this host the first member of a new cluster, in a token file that has left its previous cluster.
pub(crate) fn create_cloned_cluster(change: &mut WriteTransaction<'_>, name: &str) -> Result<()> {
    let host = host::load_or_generate_identity(change)?;
    add_first_member(change, host, name)?;
    change.append_audit_entry(PendingAuditEntry::of(Event::ClusterCloned).object(host.id))
}

impl Token {
    /// Creates this token as a copy of another token file. This host, called `name`, becomes the first member of a new
    /// cluster.
    ///
    /// No approval is needed: a caller that has opened the other file already has its seal key. If that file was
    /// downloaded from a cluster, an officer of that cluster approved it ([`Token::approve_clone`]). Fails with
    /// `ActionProhibited` if this token already exists.
    pub fn create_as_clone_of(&self, other: &Token, name: &str) -> Result<()> {
        validate_member_name(name)?;
        if self.file_exists() {
            return Err(Error::ActionProhibited.because("a token already exists in this slot"));
        }
        let new_store = Store::copy(&self.config, &*other.store()?, |change| {
            leave_cluster(change)?;
            create_cloned_cluster(change, name)
        })?;
        self.replace_store(Some(Arc::new(new_store)));
        Ok(())
    }
}
