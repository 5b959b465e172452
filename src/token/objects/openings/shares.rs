//! Receives approvers' shares of a closed key, for an opening or for a change of its approvers.
//!
//! Each such request has an X25519 key that exists only in this process's memory. An approver encrypts their share for it,
//! with the statement as associated data. The ciphertext is stored with the approval, and is useless once the key is gone.

use super::Openings;
use crate::Token;
use crate::approvals::{Approved, Authority, GivenApproval, PendingRequest};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, hpke};
use strongroom_model::Id;
use strongroom_model::approval::Statement;
use strongroom_model::object::Object;
use strongroom_model::object::closed::{self, Dealing, Share};
use strongroom_protocol::admin::requests::openings::decrypt_share;
use strongroom_store::sync_time::boot_clock;

pub(super) struct ShareRecipient {
    request: Id,
    private: Secret,
    public: [u8; 32],
    /// When the request expires, on the boot clock.
    deadline: Duration,
}

impl Openings {
    pub(super) fn forget_request(&mut self, id: Id) {
        self.recipients.retain(|recipient| recipient.request != id);
        self.requested.retain(|requested| requested.statement.nonce != id);
    }

    pub(super) fn forget_expired_requests(&mut self) {
        let now = boot_clock();
        let expired = self.recipients.iter().filter(|recipient| recipient.deadline <= now);
        for id in expired.map(|recipient| recipient.request).collect::<Vec<_>>() {
            self.forget_request(id);
        }
    }
}

impl Token {
    /// Creates the recipient key of a new request, if its approvals carry shares.
    pub(crate) fn expect_shares(&self, authority: &Authority, request: Id, lifetime: Duration) -> Result<()> {
        if authority.attachment.is_empty() {
            return Ok(());
        }
        let (private, public) = hpke::generate_key_pair()?;
        let mut openings = self.openings.write();
        openings.forget_expired_requests();
        openings.forget_request(request);
        openings.recipients.push(ShareRecipient {
            request,
            private,
            public,
            deadline: boot_clock() + lifetime,
        });
        Ok(())
    }

    /// Wipes the recipient key of a request that is no longer pending.
    pub(crate) fn forget_shares(&self, request: Id) {
        self.openings.write().forget_request(request);
    }

    /// Returns the key for which approvers encrypt their shares, if this process has recorded the request.
    pub fn share_recipient(&self, request: Id) -> Option<[u8; 32]> {
        let openings = self.openings.read();
        openings.recipients.iter().find(|recipient| recipient.request == request).map(|found| found.public)
    }

    /// Fails if a request collects shares, and this approval lacks that of its approver.
    pub(crate) fn check_share(&self, request: &PendingRequest, approval: &GivenApproval) -> Result<()> {
        if request.attachment().is_empty() {
            return Ok(());
        }
        let dealing = Dealing::decode(request.attachment())?;
        if dealing.approvers.keys().contains(&approval.key) {
            self.open_share(&request.statement, &dealing, approval)?;
        }
        Ok(())
    }

    /// Decrypts the share in an approval, and checks that it is the one that its approver was dealt.
    fn open_share(
        &self,
        statement: &Statement,
        dealing: &Dealing,
        approval: &GivenApproval,
    ) -> Result<Share> {
        let is_wanted = |recipient: &&ShareRecipient| recipient.request == statement.nonce;
        let private =
            self.openings.read().recipients.iter().find(is_wanted).map(|found| found.private.clone());
        let private = private.ok_or_else(|| {
            Error::ActionProhibited.because(
                "only the process that recorded this request can receive shares for it, and that has ended or is \
                 another one: cancel the request, and make it again through a service",
            )
        })?;
        let share = decrypt_share(&private, statement, &approval.attachment)
            .and_then(|share| dealing.check_share(&approval.key, &share).map(|()| share));
        share.map_err(|_| Error::ActionProhibited.because("it lacks the approver's share of this key"))
    }

    /// Returns the open form of a closed key, from the shares in the approvals of an act on it.
    pub(crate) fn reconstruct_approved(&self, approved: &Approved, key: &Object) -> Result<Object> {
        let dealing = Dealing::of(key)?;
        let holders = approved.approvals.iter().filter(|one| dealing.approvers.keys().contains(&one.key));
        let shares = holders.map(|approval| self.open_share(&approved.statement, &dealing, approval));
        closed::reconstruct(key, &shares.collect::<Result<Vec<_>>>()?)
    }
}
