//! Audits the acts of an officer that change a host's service, and no record of the token.

use crate::audit::{Event, PendingAuditEntry};
use crate::token::policy::{Operation, may_manage};
use crate::token::transaction::WriteDurability;
use crate::token::{Access, Token};
use strongroom_base::error::Result;

impl Token {
    /// Records that an officer begins or ends a drain of this host.
    pub fn audit_drain(&self, access: Access<'_>, is_draining: bool) -> Result<()> {
        may_manage(access, Operation::ControlService)?;
        let entry = PendingAuditEntry::of(Event::Drain).detail("draining", is_draining);
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| change.audit(access.login, entry))
    }
}
