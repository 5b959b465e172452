//! Requests for approval, and the local row that stores them. They are neither replicated nor backed up.

use super::{Authority, Registry};
use crate::audit::{AuditProcess, Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::records::marks::Mark;
use crate::records::member::load_members;
use crate::records::token::ReadTokenRecord;
use crate::records::{host, user_keys};
use crate::{Login, Token};
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::unix_now;
use strongroom_model::Id;
use strongroom_model::approval::{Act, Approval, ApproverKey, Named, Statement};
use strongroom_protocol::admin::requests::approvals::MAX_REQUEST_LIFETIME;
use strongroom_protocol::admin::requests::{decode, encode};
use strongroom_store::{ReadRecords, WriteTransaction};

/// The row with this host's requests. Its name is also the label of its key.
const REQUESTS_ROW_NAME: &str = "requests";
/// How many requests one user, or one client or account without a login, may have at a host. There is no common limit,
/// with which one requester could keep out the others.
pub(crate) const MAX_REQUESTS_PER_REQUESTER: usize = 16;
/// The name of a host that is in no cluster.
const STANDALONE_HOST_NAME: &str = "standalone";

/// An approver's signature of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenApproval {
    pub key: ApproverKey,
    pub signature: Vec<u8>,
    /// What the act needs from the approver besides, such as an encrypted share. It is never audited.
    pub attachment: Vec<u8>,
}

impl GivenApproval {
    pub(crate) fn without_attachment(&self) -> Approval {
        Approval { key: self.key.clone(), signature: self.signature.clone() }
    }
}

/// A request that has not been carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRequest {
    pub statement: Statement,
    pub approvals: Vec<GivenApproval>,
    pub(crate) authority: Authority,
    /// The result of [`describe_source`], against whose limit the request counts.
    pub(crate) source: String,
}

/// How far a request has got.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApprovalProgress {
    pub approved_by: Vec<String>,
    /// The approvers whose signatures would help.
    pub waits_for: Vec<String>,
    /// Each unmet condition, such as "1 of bob, carol (the officers' quorum)". It is empty once the request is approved.
    pub missing: Vec<String>,
}

impl PendingRequest {
    pub fn id(&self) -> Id {
        self.statement.nonce
    }

    /// What approvers receive with the request.
    pub fn attachment(&self) -> &[u8] {
        &self.authority.attachment
    }

    pub fn is_approved(&self, registry: &Registry) -> bool {
        self.progress(registry).missing.is_empty()
    }

    /// Counts the approvals of those who are approvers now. It does not verify signatures.
    pub fn progress(&self, registry: &Registry) -> ApprovalProgress {
        let has_signed = |key: &ApproverKey| self.approvals.iter().any(|approval| approval.key == *key);
        let signers =
            self.approvals.iter().filter_map(|given| self.authority.name_signer(registry, &given.key));
        let mut progress = ApprovalProgress {
            approved_by: signers.map(str::to_owned).collect(),
            ..ApprovalProgress::default()
        };
        for group in &self.authority.groups {
            let members = group.keys.iter().filter_map(|key| Some((key, group.name_member(registry, key)?)));
            let (signed, unsigned): (Vec<_>, Vec<_>) = members.partition(|(key, _)| has_signed(key));
            if signed.len() < group.needs {
                let mut names: Vec<_> = unsigned.into_iter().map(|(_, name)| name.to_owned()).collect();
                names.sort_unstable();
                let count = group.needs - signed.len();
                progress.missing.push(match names.len() < count {
                    true => format!(
                        "{count} more of the approvers of {}, too few of whom are registered",
                        group.title
                    ),
                    false => format!("{count} of {} ({})", names.join(", "), group.title),
                });
                progress.waits_for.extend(names);
            }
        }
        for new_approver in
            self.authority.new_approvers.iter().filter(|new_approver| !has_signed(&new_approver.key))
        {
            progress.missing.push(format!("{} (whose key is new to the quorum)", new_approver.name));
            progress.waits_for.push(new_approver.name.clone());
        }
        progress.waits_for.sort_unstable();
        progress.waits_for.dedup();
        progress
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.statement.expires <= unix_now()
    }

    pub(crate) fn requester_id(&self) -> Option<Id> {
        self.statement.requester.as_ref().map(|requester| requester.id)
    }

    /// Returns why no further approval can make the request usable, if that is so.
    pub(crate) fn find_obstacle(
        &self,
        records: &impl ReadRecords,
        registry: &Registry,
    ) -> Result<Option<String>> {
        let (Statement { token, host, .. }, id) = (&self.statement, self.id());
        let this_host = this_host_id(records)?;
        Ok(if self.has_expired() {
            Some(format!("request {id} expired at {}", self.statement.format_expiry()))
        } else if token.id != records.token_id() || Some(host.id) != this_host {
            Some(format!("request {id} is for another token or host"))
        } else if self.authority.is_outdated(registry) {
            Some(format!("the officers' quorum has changed since request {id} was made"))
        } else {
            None
        })
    }

    /// Starts an audit entry about this request.
    pub(crate) fn audit_entry(&self, event: Event) -> PendingAuditEntry {
        PendingAuditEntry::of(event).detail("id", self.id()).detail("act", self.statement.act.kind().name)
    }
}

/// Names the requester, or without a login the client or account that this thread acts for.
pub(crate) fn describe_source(requester: Option<&Arc<Login>>) -> String {
    match (requester, AuditProcess::caller()) {
        (Some(login), _) => format!("user {}", login.user),
        (None, AuditProcess { client: Some(client), .. }) => format!("client {client}"),
        (None, AuditProcess { account, .. }) => format!("account {}", account.unwrap_or_default()),
    }
}

fn this_host_id(records: &impl ReadRecords) -> Result<Option<Id>> {
    Ok(host::load_signing_key(records)?.map(|key| host::HostIdentity::from_public_key(key.public()).id))
}

/// Returns the mark that outdates this host's earlier rows, and its value.
fn read_row_revision(records: &impl ReadRecords) -> Result<(Mark<'static>, u64)> {
    let mark = Mark::EndedRequests(this_host_id(records)?.unwrap_or_default());
    Ok((mark, mark.read(records)?))
}

/// The row's first item. Earlier releases drop it like any item that is not a request.
fn encode_row_revision(revision: u64) -> Vec<u8> {
    [&b"revision"[..], &revision.to_le_bytes()].concat()
}

/// Loads the requests, oldest first, including those that can no longer be used. A request for an act that only another
/// release knows is dropped.
///
/// The state digest does not cover the row, but it covers the mark. A row holds no requests if it has another revision
/// than the mark, or cannot be decrypted.
pub(crate) fn load_requests(records: &impl ReadRecords) -> Result<Vec<PendingRequest>> {
    let Some(row) = records.local_value(REQUESTS_ROW_NAME)? else { return Ok(Vec::new()) };
    let (key, (_, revision)) =
        (records.derived_secret(REQUESTS_ROW_NAME.as_bytes()), read_row_revision(records)?);
    let plain = user_keys::unwrap(&key, &records.token_id().0, &row).ok();
    let items: Option<Vec<Vec<u8>>> = plain.and_then(|plain| decode(&plain, plain.len()).ok());
    let items = items.filter(|items| revision == 0 || items.first() == Some(&encode_row_revision(revision)));
    Ok(items.iter().flatten().filter_map(|request| decode(request, request.len()).ok()).collect())
}

/// Loads the requests that can still be approved and carried out.
pub(crate) fn load_usable_requests(records: &impl ReadRecords) -> Result<Vec<PendingRequest>> {
    let (requests, mut usable) = (load_requests(records)?, Vec::new());
    let registry = if requests.is_empty() { Registry::default() } else { Registry::load(records)? };
    for request in requests {
        if request.find_obstacle(records, &registry)?.is_none() {
            usable.push(request);
        }
    }
    Ok(usable)
}

pub(crate) fn save_requests(change: &mut WriteTransaction<'_>, requests: &[PendingRequest]) -> Result<()> {
    let mut items = vec![encode_row_revision(read_row_revision(change)?.1)];
    items.extend(requests.iter().map(|request| encode(request).to_vec()));
    let plain = encode(&items);
    let key = change.derived_secret(REQUESTS_ROW_NAME.as_bytes());
    change.set_local_value(REQUESTS_ROW_NAME, &user_keys::wrap(&key, &change.token_id().0, &plain)?)
}

/// Removes a request, and returns whether this host had it.
pub(crate) fn remove_request(change: &mut WriteTransaction<'_>, id: Id) -> Result<bool> {
    let (removed, kept): (Vec<_>, Vec<_>) =
        load_requests(change)?.into_iter().partition(|request| request.id() == id);
    if removed.is_empty() {
        return Ok(false);
    }
    // Anybody can make a request, so one without approvals must not cause a replicated change.
    if removed.iter().any(|request| !request.approvals.is_empty()) {
        read_row_revision(change)?.0.increment(change)?;
    }
    // The approvals may carry encrypted shares.
    change.purge_overwritten_data();
    save_requests(change, &kept).map(|()| true)
}

pub(crate) fn name_this_host(change: &mut WriteTransaction<'_>) -> Result<Named> {
    let id = host::load_or_generate_identity(change)?.id;
    let member = load_members(change)?.into_iter().find(|member| member.id == id);
    Ok(Named::new(member.as_ref().map_or(STANDALONE_HOST_NAME, |member| &member.name), id))
}

impl Token {
    /// Returns this host's requests that can still be approved and carried out, oldest first. This needs no login.
    pub fn pending_requests(&self) -> Result<Vec<PendingRequest>> {
        load_usable_requests(&*self.store()?)
    }

    /// Stores and audits a request. The caller has checked that the requester may carry out the act.
    ///
    /// Fails with `ArgumentsBad` for an invalid lifetime or an `id` that is in use, and with `ActionProhibited` if the
    /// requester has too many requests.
    pub(crate) fn create_request(
        &self,
        change: &mut WriteTransaction<'_>,
        requester: Option<&Arc<Login>>,
        authority: &Authority,
        act: &Act,
        id: Id,
        lifetime: Duration,
    ) -> Result<PendingRequest> {
        if lifetime.as_secs() == 0 || lifetime > MAX_REQUEST_LIFETIME {
            return Err(
                Error::ArgumentsBad.because("a request must be valid for between a second and 30 days")
            );
        }
        let (mut requests, source) = (load_usable_requests(change)?, describe_source(requester));
        if requests.iter().any(|request| request.id() == id) {
            return Err(Error::ArgumentsBad.because(format_args!("there is already a request {id}")));
        }
        if requests.iter().filter(|request| request.source == source).count() >= MAX_REQUESTS_PER_REQUESTER {
            return Err(Error::ActionProhibited.because(format_args!(
                "you already have {MAX_REQUESTS_PER_REQUESTER} requests at this host; withdraw one with `strongroom \
                 quorum cancel`"
            )));
        }
        let statement = Statement {
            act: act.clone(),
            token: Named::new(&change.label()?, change.token_id()),
            host: name_this_host(change)?,
            requester: requester.map(|login| Named::new(&login.name, login.user)),
            expires: unix_now() + lifetime.as_secs(),
            nonce: id,
            authority: authority.digest(),
        };
        statement.validate()?;
        let request =
            PendingRequest { statement, approvals: Vec::new(), authority: authority.clone(), source };
        requests.push(request.clone());
        save_requests(change, &requests)?;
        let entry = request.audit_entry(Event::ApprovalRequested);
        change.audit(requester, entry.detail("expires", request.statement.format_expiry()))?;
        Ok(request)
    }
}

strongroom_base::records! {
    PendingRequest {
        statement as "statement", approvals as "approvals", authority as "authority", source as "source"
    }
}

strongroom_base::records! {
    GivenApproval {
        key as "key", signature as "signature", attachment as "attachment"
    }
}
