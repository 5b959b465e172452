//! Recording, approving and cancelling requests.

use crate::approvals::request::{
    describe_source, load_requests, load_usable_requests, remove_request, save_requests,
};
use crate::approvals::requesting::InterceptedAct;
use crate::approvals::{GivenApproval, PendingRequest, Registry};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::Operation;
use crate::records::login::check_login_valid;
use crate::transaction::WriteDurability;
use crate::{Access, Requirement, Token};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::DEFAULT_LIFETIME;
use strongroom_store::ReadRecords;

const MAX_ATTACHMENT_LENGTH: usize = 4 << 10;

/// Why an approval is refused.
struct Rejection {
    /// The name in audit entries.
    name: &'static str,
    reason: String,
}

fn describe_unknown_request(id: Id) -> String {
    format!("this host has no request {id}; it may have been carried out or cancelled, or be at another host")
}

/// Returns the approver's name if the approval counts for `request`, which is the one with this `id`.
fn examine(
    records: &impl ReadRecords,
    id: Id,
    request: Option<&PendingRequest>,
    approval: &GivenApproval,
) -> Result<std::result::Result<String, Rejection>> {
    let reject = |name, reason| Ok(Err(Rejection { name, reason }));
    let Some(request) = request else { return reject("unknown-request", describe_unknown_request(id)) };
    let registry = Registry::load(records)?;
    if let Some(obstacle) = request.find_obstacle(records, &registry)? {
        return reject(if request.has_expired() { "expired" } else { "outdated" }, obstacle);
    }
    let Some(name) = request.authority.name_signer(&registry, &approval.key) else {
        let reason = match registry.with_key(&approval.key) {
            Some(other) => format!("{} is not among the approvers of request {id}", other.name),
            None => {
                format!("the key {} is not the key of an approver of this token", approval.key.fingerprint())
            }
        };
        return reject("not-an-approver", reason);
    };
    if approval.without_attachment().verify(&request.statement).is_err() {
        let reason = format!(
            "the signature of {name} is not valid for request {id}: it is for other arguments, or for another request, \
             host or token"
        );
        return reject("invalid-signature", reason);
    }
    if request.approvals.iter().any(|earlier| earlier.key.overlaps(&approval.key)) {
        return reject(
            "repeated",
            format!("{name} has already approved request {id}, and each approver counts once"),
        );
    }
    let max_length = if request.attachment().is_empty() { 0 } else { MAX_ATTACHMENT_LENGTH };
    if approval.attachment.len() > max_length {
        return reject(
            "invalid-share",
            format!("the approval of {name} carries data that request {id} does not take"),
        );
    }
    Ok(Ok(name.to_owned()))
}

impl Token {
    /// Adds an approval to a request, and returns the request. The signature is the only authentication, so that no
    /// officer can keep an approver out by locking an account.
    ///
    /// Fails with `ActionProhibited`, and audits the refusal, if the approval does not count.
    pub fn approve_request(&self, id: Id, approval: GivenApproval) -> Result<PendingRequest> {
        let store = self.store()?;
        let entry = |event| {
            PendingAuditEntry::of(event).detail("id", id).detail("fingerprint", approval.key.fingerprint())
        };
        // An approval that does not count must not take the file's write lock.
        let stored = load_requests(&*store)?.into_iter().find(|request| request.id() == id);
        if let Err(Rejection { name, reason }) = examine(&*store, id, stored.as_ref(), &approval)? {
            let refused = entry(Event::ApprovalRefused).detail("reason", name);
            // The refusal stands even if the entry cannot be written.
            let _ =
                self.record_rejection(&store, format!("approval {name}"), refused).inspect_err(Error::log);
            return Err(Error::ActionProhibited.because(reason));
        }
        stored.iter().try_for_each(|request| self.check_share(request, &approval))?;
        self.write(&store, WriteDurability::OnDisk, |change| {
            let mut requests = load_requests(change)?;
            let request = requests.iter_mut().find(|request| request.id() == id);
            let name = examine(change, id, request.as_deref(), &approval)?
                .map_err(|rejection| Error::ActionProhibited.because(rejection.reason))?;
            let request = request.ok_or(Error::GeneralError)?;
            request.approvals.push(approval.clone());
            let request = request.clone();
            save_requests(change, &requests)?;
            let given = entry(Event::ApprovalGiven).detail("act", request.statement.act.kind().name);
            change.append_audit_entry(given.detail("approver", name))?;
            Ok(request)
        })
    }

    /// Withdraws a request. Its requester may, and so may an officer. A request that was made without a login can be
    /// withdrawn only where it was made, because it may be the approvers' remedy against an officer.
    ///
    /// Fails with `ArgumentsBad` if this host has no such request, and with `ActionProhibited` for anybody else.
    pub fn cancel_request(&self, access: Access<'_>, id: Id) -> Result<()> {
        let (store, login) = (self.store()?, access.login.ok_or(Error::UserNotLoggedIn)?);
        let build_unknown_error = || Error::ArgumentsBad.because(describe_unknown_request(id));
        let request = load_requests(&*store)?.into_iter().find(|request| request.id() == id);
        let request = request.ok_or_else(build_unknown_error)?;
        let as_officer = Requirement::Administrator(Operation::ManageUsers);
        match &request.statement.requester {
            Some(requester) if requester.id == login.user => {}
            Some(_) if self.admit_request(access.login, "cancel_request", as_officer)?.is_ok() => {}
            Some(requester) => {
                return Err(Error::ActionProhibited.because(format_args!(
                    "only {}, or an officer on a host or on a client that names them, can cancel request {id}",
                    requester.name
                )));
            }
            None if request.source == describe_source(None) => {}
            None => {
                return Err(Error::ActionProhibited.because(format_args!(
                    "request {id} was made without a login, and only the {} can cancel it",
                    request.source
                )));
            }
        }
        self.write(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, login)?;
            if !remove_request(change, id)? {
                return Err(build_unknown_error());
            }
            self.forget_shares(id);
            change.audit(access.login, request.audit_entry(Event::ApprovalCanceled))
        })
    }

    /// Ends the mode, and stores a request for the first act that needed approval, if any did. If the requester has
    /// requested the same before, that request is returned with its approvals.
    pub fn finish_requesting(&self, lifetime: Duration) -> Result<Option<PendingRequest>> {
        let Some(InterceptedAct { requester, authority, act }) = self.approval_state.switch(false) else {
            return Ok(None);
        };
        let (requester, source) = (requester.as_ref(), describe_source(requester.as_ref()));
        // Short lifetimes would let a caller without a login fill the audit log.
        let lifetime = if requester.is_some() { lifetime } else { lifetime.max(DEFAULT_LIFETIME) };
        let request = self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            requester.map_or(Ok(()), |login| check_login_valid(change, login))?;
            let mut earlier = load_usable_requests(change)?.into_iter();
            match earlier.find(|request| request.source == source && request.statement.act == act) {
                // Shares are encrypted for a key that a restart loses, so a request that collects them starts again.
                Some(same)
                    if same.authority == authority
                        && same.statement.authority == authority.digest()
                        && same.attachment().is_empty() =>
                {
                    return Ok(same);
                }
                Some(superseded) => {
                    remove_request(change, superseded.id())?;
                    self.forget_shares(superseded.id());
                }
                None => {}
            }
            let request =
                self.create_request(change, requester, &authority, &act, Id::random()?, lifetime)?;
            self.expect_shares(&authority, request.id(), lifetime).map(|()| request)
        });
        request.map(Some)
    }
}
