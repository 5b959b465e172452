//! Two-person control: the approvers, the officers' quorum, and the requests that approvers sign.
//!
//! The [`Registry`] of approvers is one replicated record. Requests are local to the host that will carry them out, so
//! they never conflict, and none can be spent twice. [`Token::require_approval`](super::Token::require_approval) is the
//! check that every covered act makes in its own transaction.
//!
//! An act that lacks approval, or is only being requested, has no effect.
#![deny(clippy::cast_possible_truncation)]

mod authority;
mod catch_up;
mod check;
pub(crate) mod registry;
pub(crate) mod request;
pub(crate) mod requesting;

pub(crate) use crate::approvals::registry::{
    find_indispensable, find_readmission, limit_readmission, record_earlier_removal,
};
pub(crate) use authority::{ApproverGroup, Authority};
pub use check::Approved;
pub use registry::{OfficerQuorum, Registry};
pub(crate) use request::remove_request;
pub use request::{ApprovalProgress, GivenApproval, PendingRequest};
pub(crate) use requesting::ApprovalState;

use crate::transaction::WriteDurability;
use crate::{Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::approval::Act;
use strongroom_model::approval::acts::build_no_approval_needed_error;
use strongroom_store::WriteTransaction;

impl Token {
    /// Fails as [`Token::require_approval`] would, but spends nothing. It is for an act that has effects outside the token
    /// file before its transaction, which must check again. It always fails while an act is being requested.
    /// The host must have caught up before `authority` was read.
    pub(crate) fn check_approval(
        &self,
        requester: Option<&Arc<Login>>,
        authority: &Authority,
        act: &Act,
    ) -> Result<Option<Approved>> {
        if authority.is_empty() {
            return self.refuse_while_requesting().map(|()| None);
        }
        let mut approved = None;
        let rolled_back = self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            approved = self.require_approval(change, requester, authority, act)?;
            Err(Error::FunctionCanceled)
        });
        approved.map_or(rolled_back, |approved| Ok(Some(approved)))
    }

    /// Like [`Token::check_approval`], for an act of the officers.
    pub(crate) fn check_officers_approval(&self, requester: Option<&Arc<Login>>, act: &Act) -> Result<()> {
        self.catch_up_for_act()?;
        self.check_approval(requester, &Authority::officers(&*self.store()?)?, act).map(drop)
    }

    /// Fails if an act is being requested. Call it where an act turns out to need no approval.
    pub(crate) fn refuse_while_requesting(&self) -> Result<()> {
        if self.is_requesting() { Err(build_no_approval_needed_error()) } else { Ok(()) }
    }

    /// Rolls back every act while one is being requested, whether it is covered or not. Logins are still recorded.
    pub(crate) fn check_may_commit(&self, change: &WriteTransaction<'_>) -> Result<()> {
        if change.has_act { self.refuse_while_requesting() } else { Ok(()) }
    }
}
