//! What a host gives up when it learns that it was reverted to a snapshot.

use super::invitations;
use crate::Token;
use crate::approvals::request::{load_requests, save_requests};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::transaction::WriteDurability;
use strongroom_base::error::{Error, Result};

impl Token {
    /// Audits the revert, and cancels this host's requests for approval and its unused join lines. No other host has them,
    /// so nothing tells whether they were used or cancelled after the snapshot.
    pub fn record_revert(&self) -> Result<()> {
        // A host with a full disk must still heal.
        let _ = self.record_audit_entry(PendingAuditEntry::of(Event::RolledBack)).inspect_err(Error::log);
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            let requests = load_requests(change)?;
            for request in &requests {
                change.append_audit_entry(request.audit_entry(Event::ApprovalCanceled))?;
            }
            if !requests.is_empty() {
                // The approvals may carry encrypted shares.
                change.purge_overwritten_data();
                save_requests(change, &[])?;
            }
            invitations::cancel_unused(change)
        })
    }
}
