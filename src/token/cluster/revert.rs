//! What a host gives up when it learns that it was reverted to a snapshot.

use super::invitations;
use crate::Token;
use crate::approvals::request::{load_requests, save_requests};
use crate::audit::Event;
use crate::audit_log::WriteAuditLog;
use crate::transaction::WriteDurability;
use strongroom_base::error::Result;

impl Token {
    /// Cancels this host's requests for approval and its unused join lines. No other host has them, so nothing tells
    /// whether they were used or cancelled after the snapshot.
    pub fn cancel_requests_and_invitations(&self) -> Result<()> {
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
