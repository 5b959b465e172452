//! Audits the acts of an officer that change a host's service, and no record of the token.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::{Operation, may_manage};
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::Result;

impl Token {
    /// Records that an officer begins or ends a drain of this host.
    pub fn audit_drain(&self, access: Access<'_>, is_draining: bool) -> Result<()> {
        may_manage(access, Operation::ControlService)?;
        self.write_drain_entry(access.login, is_draining)
    }

    /// Like [`Token::audit_drain`], for root or the service's account, who need no login at the socket.
    pub fn audit_drain_at_socket(&self, is_draining: bool) -> Result<()> {
        self.write_drain_entry(None, is_draining)
    }

    fn write_drain_entry(&self, officer: Option<&Arc<Login>>, is_draining: bool) -> Result<()> {
        let entry = PendingAuditEntry::of(Event::Drain).detail("draining", is_draining);
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| change.audit(officer, entry))
    }
}
