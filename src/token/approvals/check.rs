//! The check that a covered act makes in its own transaction, and that spends its request.

use super::request::{load_requests, remove_request};
use super::{Authority, GivenApproval, PendingRequest, Registry};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::records::user::ReadUsers;
use crate::{Login, Token};
use std::fmt::Display;
use std::sync::Arc;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::acts::APPROVAL_NEEDED;
use strongroom_model::approval::{Act, Statement, audit_details};
use strongroom_store::WriteTransaction;

/// A request that was spent.
pub struct Approved {
    pub statement: Statement,
    /// The approvals that counted.
    pub approvals: Vec<GivenApproval>,
    entry: PendingAuditEntry,
}

impl Approved {
    /// The entry with the statement and its signatures. An act that replaces the audit log appends it again.
    pub(crate) fn audit_entry(&self) -> PendingAuditEntry {
        self.entry.clone()
    }
}

fn refuse(reason: impl Display) -> Error {
    Error::ActionProhibited.caused_by(Cause::ApprovalNeeded, format_args!("{APPROVAL_NEEDED}: {reason}"))
}

/// Returns why a request does not allow its act now, or `None` if it does.
fn find_objection(
    change: &WriteTransaction<'_>,
    registry: &Registry,
    request: &PendingRequest,
    authority: &Authority,
) -> Result<Option<String>> {
    let (id, missing) = (request.id(), request.progress(registry).missing);
    Ok(request.find_obstacle(change, registry)?.or_else(|| {
        if [request.authority.digest(), request.statement.authority] != [authority.digest(); 2] {
            Some(format!(
                "the approvers who must sign have changed since request {id} was made, or the key has"
            ))
        } else {
            (!missing.is_empty()).then(|| format!("request {id} waits for {}", missing.join(", and for ")))
        }
    }))
}

/// Explains why none of the `requests` is this requester's for this act.
fn explain_absence(requests: &[PendingRequest], requester: Option<Id>, act: &Act) -> String {
    let mut pending = requests.iter().rev().filter(|request| !request.has_expired());
    if let Some(other) = pending.clone().find(|request| request.statement.act == *act) {
        let who = other.statement.requester.as_ref().map_or("the approvers", |requester| &requester.name);
        return format!("only {who} can carry out request {}", other.id());
    }
    match pending
        .find(|request| request.requester_id() == requester && request.statement.act.kind() == act.kind())
    {
        Some(other) => format!("request {} has other arguments ({})", other.id(), other.statement.act),
        None => {
            let suggest = |command| format!("`strongroom quorum request {command} …`");
            let lines: Vec<_> = act.kind().commands.iter().map(suggest).collect();
            format!("this host has no request for it ({act}); make one with {}", lines.join(" or "))
        }
    }
}

impl Token {
    /// Checks that `authority` has approved this requester's act, and spends the request. If the transaction fails later,
    /// the request is not spent. Returns `None` if `authority` is empty. An officer's act runs in [`Token::write_act`].
    ///
    /// Fails with `ActionProhibited` if there is no approved request, or this host is stale. It always fails between
    /// [`Token::begin_requesting`] and [`Token::finish_requesting`].
    pub(crate) fn require_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        requester: Option<&Arc<Login>>,
        authority: &Authority,
        act: &Act,
    ) -> Result<Option<Approved>> {
        if authority.is_empty() && !authority.allows_stale_host {
            self.check_not_behind(change)?;
        }
        self.approval_state.intercept(requester, authority, act)?;
        if authority.is_empty() {
            return Ok(None);
        }
        let (registry, requests) = (Registry::load(change)?, load_requests(change)?);
        let (requester_id, mut objection) = (requester.map(|login| login.user), None);
        for request in &requests {
            if request.statement.act == *act && request.requester_id() == requester_id {
                objection = find_objection(change, &registry, request, authority)?;
                if objection.is_none() {
                    return self.spend(change, requester, &registry, request, authority).map(Some);
                }
            }
        }
        *self.approval_state.refused.lock() =
            Some((requester.map(|login| login.audit_principal()), act.kind().name));
        Err(refuse(objection.unwrap_or_else(|| explain_absence(&requests, requester_id, act))))
    }

    /// Audits the act that [`Token::require_approval`] has refused, if any. Call it outside the transaction.
    #[cold]
    pub(crate) fn audit_missing_approval(&self) {
        let Some((actor, act)) = self.approval_state.refused.lock().take() else { return };
        let person = actor.as_ref().map(|actor| actor.id.clone()).unwrap_or_default();
        self.record_refusal(&person, Some(act), "not-approved", |entry| entry.with_actor(actor));
    }

    /// Like [`Token::require_approval`], with the officers' quorum as the authority.
    pub(crate) fn require_officers_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        requester: Option<&Arc<Login>>,
        act: impl FnOnce() -> Act,
    ) -> Result<()> {
        let authority = Authority::officers(change)?;
        if authority.is_empty() && !self.is_requesting() {
            return self.check_not_behind(change);
        }
        self.require_approval(change, requester, &authority, &act()).map(drop)
    }

    /// Like [`Token::require_approval`], for an act that its last approval sets off, so that its requester is not logged
    /// in. The authority is the one that the request was made with.
    pub(crate) fn spend_request(&self, change: &mut WriteTransaction<'_>, id: Id) -> Result<Approved> {
        let request = load_requests(change)?.into_iter().find(|request| request.id() == id);
        let request = request.ok_or_else(|| refuse(format_args!("this host has no request {id}")))?;
        let registry = Registry::load(change)?;
        if let Some(objection) = find_objection(change, &registry, &request, &request.authority)? {
            return Err(refuse(objection));
        }
        if let Some(requester) = &request.statement.requester
            && change.user(requester.id)?.is_none_or(|user| user.is_locked_by_officer())
        {
            return Err(Error::ActionProhibited
                .because(format_args!("{}, who made request {id}, was locked or deleted", requester.name)));
        }
        self.spend(change, None, &registry, &request, &request.authority)
    }

    fn spend(
        &self,
        change: &mut WriteTransaction<'_>,
        actor: Option<&Arc<Login>>,
        registry: &Registry,
        request: &PendingRequest,
        authority: &Authority,
    ) -> Result<Approved> {
        if !authority.allows_stale_host {
            self.check_not_behind(change)?;
        }
        let (mut approvals, mut signatures) = (Vec::new(), Vec::new());
        for given in &request.approvals {
            let Some(signer) = authority.name_signer(registry, &given.key) else { continue };
            let approval = given.without_attachment();
            approval.verify(&request.statement)?;
            signatures.push((signer, approval));
            approvals.push(given.clone());
        }
        let details =
            audit_details(&request.statement, signatures.iter().map(|(name, signed)| (*name, signed)));
        let entry =
            request.audit_entry(Event::ApprovalUsed).with_actor(actor.map(|login| login.audit_principal()));
        let entry = details.into_iter().fold(entry, |entry, (name, value)| entry.detail(name, value));
        remove_request(change, request.id())?;
        change.append_audit_entry(entry.clone())?;
        Ok(Approved { statement: request.statement.clone(), approvals, entry })
    }
}
