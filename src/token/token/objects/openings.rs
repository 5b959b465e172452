//! Openings: the closed keys that this service has reconstructed, each for one client and a limited time.
//!
//! ```text
//! key open ──► a request, and a share recipient key ──► M approvals, each with a share ──► an Opening ──► its end
//! ```
//!
//! All of this is in memory only, so a restart closes every key. Sessions never cache an open key: each operation looks it
//! up here, and each step checks its opening. Any change to the key's record or to its restrictions ends its openings.

mod guard;
mod opening;
mod shares;

pub(crate) use guard::{Guardable, OpeningGuard};
pub(crate) use opening::Opening;
pub use opening::{OpeningClient, OpeningTerms};

use crate::audit::{Event, PendingAuditEntry};
use crate::token::approvals::{Authority, PendingRequest, remove_request};
use crate::token::objects::closed;
use crate::token::records::object::DecryptedObject;
use crate::token::transaction::WriteDurability;
use crate::token::{Access, Login, Token};
use cryptoki_sys::*;
use opening::{EndReason, KeyRevision, build_closed_error};
use shares::ShareRecipient;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_client::admin::requests::openings::{ClosedOpenings, MAX_OPENING_TIME};
use strongroom_model::Id;
use strongroom_model::approval::{Act, DEFAULT_LIFETIME, Named, Statement, acts};
use strongroom_model::mechanism::Key;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::CKA_STRONGROOM_AUDIT_USE;
use strongroom_model::object::closed::{Dealing, is_same_closed_key};
use strongroom_model::token::Handle;

/// A token's openings, shared by all applications of a service.
#[derive(Default)]
pub(in crate::token) struct Openings {
    open: Vec<Arc<Opening>>,
    requested: Vec<Arc<RequestedOpening>>,
    recipients: Vec<ShareRecipient>,
}

/// An opening that waits for its approvers. It lasts as long as its request's [`ShareRecipient`].
struct RequestedOpening {
    statement: Statement,
    terms: OpeningTerms,
    /// The key in its stored form. The last approver has no login with which to read it.
    closed_key: Arc<Key>,
    revision: KeyRevision,
}

fn check_terms(key: &Key, terms: &OpeningTerms) -> Result<()> {
    let reason = if !(Duration::from_secs(1)..=MAX_OPENING_TIME).contains(&terms.duration) {
        "a key can be opened for at least a second, and at most a year"
    } else if terms.uses == Some(0) {
        "the number of uses must be at least 1"
    } else if terms.digest.as_ref().is_some_and(|digest| guard::hash_of_digest(digest).is_none()) {
        "the digest must be a SHA-256, SHA-384 or SHA-512"
    } else if terms.digest.is_some() && !(key.class() == CKO_PRIVATE_KEY && key.has_usage(CKA_SIGN)) {
        "only a private key that signs can be opened for a digest"
    } else {
        return Ok(());
    };
    Err(Error::ArgumentsBad.because(reason))
}

fn build_act(key: &Named, terms: &OpeningTerms) -> Act {
    Act::new(&acts::KEY_OPEN)
        .with_named("key", key)
        .with("client", terms.describe_client())
        .with("time", humantime::format_duration(terms.duration))
        .with_each("uses", terms.uses)
        .with_each("digest", terms.digest.as_deref().map(hex))
}

fn build_audit_entry(event: Event, opening: &Opening) -> PendingAuditEntry {
    PendingAuditEntry::of(event)
        .object(opening.revision.key_id())
        .detail("opening", opening.id)
        .detail("for", opening.terms.describe_client())
}

impl Token {
    /// Asks the approvers of a closed key to open it at this host. The caller must be allowed to use the key. `id` names
    /// the request, and is the same at all hosts.
    pub fn request_opening(
        &self,
        access: Access<'_>,
        handle: Handle,
        terms: OpeningTerms,
        id: Id,
    ) -> Result<PendingRequest> {
        let (record, revision) = self.read_key_to_open(access, handle)?;
        check_terms(&record.key, &terms)?;
        let object = record.key.object();
        let authority =
            Authority::of(closed::approver_group(object)?).with_attachment(Dealing::of(object)?.encode());
        let act = build_act(&closed::key_name(&record), &terms);
        let request = self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            self.create_request(change, access.login, &authority, &act, id, DEFAULT_LIFETIME)
        })?;
        let (statement, closed_key) = (request.statement.clone(), record.key);
        let mut openings = self.openings.write();
        openings.requested.retain(|other| other.statement.nonce != id);
        openings.requested.push(Arc::new(RequestedOpening { statement, terms, closed_key, revision }));
        Ok(request)
    }

    /// Returns a key that the caller may use, and a revision that is not newer than it.
    fn read_key_to_open(&self, access: Access<'_>, handle: Handle) -> Result<(DecryptedObject, KeyRevision)> {
        let first = self.resolve_stored_key(access, handle)?;
        let revision = KeyRevision::read(&*self.store()?, &first.key, first.header.id)?;
        let record = self.resolve_stored_key(access, handle)?;
        self.key(access, handle)?;
        Ok((record, revision))
    }

    fn resolve_stored_key(&self, access: Access<'_>, handle: Handle) -> Result<DecryptedObject> {
        let record = self.resolve_handle(access, handle)?.0.filter(|record| record.key.is_closed());
        record.ok_or_else(|| Error::ArgumentsBad.because("the key has no approvers, so it is always open"))
    }

    /// Carries out a request that has all its approvals, if it is for an opening. Returns when the opening ends.
    pub fn complete_opening(&self, id: Id) -> Result<Option<SystemTime>> {
        let Some(requested) = self.requested_opening(id) else { return Ok(None) };
        let store = self.store()?;
        if !requested.revision.is_current(&store)? {
            return Err(Error::ActionProhibited
                .because("the key has changed since the request was made; run `strongroom key open` again"));
        }
        let opening = self.write(&store, WriteDurability::OnDisk, |change| {
            let approved = self.spend_request(change, id)?;
            if approved.statement != requested.statement {
                return Err(Error::ActionProhibited.because("the request was altered in the token's file"));
            }
            let mut object = self.reconstruct_approved(&approved, requested.closed_key.object())?;
            if requested.terms.is_limited() {
                object.set(CKA_STRONGROOM_AUDIT_USE, Value::Bool(true));
            }
            let opening = Opening::new(id, Key::new(object), requested.terms.clone(), requested.revision);
            let until = humantime::format_rfc3339_seconds(opening.until);
            change.audit(None, build_audit_entry(Event::KeyOpened, &opening).detail("until", until))?;
            Ok(Arc::new(opening))
        })?;
        {
            let mut openings = self.openings.write();
            // `key close` may have withdrawn the request in the meantime.
            if !openings.requested.iter().any(|other| Arc::ptr_eq(other, &requested)) {
                opening.end(EndReason::Closed);
            }
            openings.forget_request(id);
            let is_replaced = |other: &&Arc<Opening>| {
                (other.revision.key_id(), other.terms.client)
                    == (opening.revision.key_id(), opening.terms.client)
            };
            openings.open.iter().filter(is_replaced).for_each(|other| other.end(EndReason::Replaced));
            openings.open.push(Arc::clone(&opening));
        }
        self.remove_ended_openings();
        opening.check_open().map(|()| Some(opening.until))
    }

    fn requested_opening(&self, id: Id) -> Option<Arc<RequestedOpening>> {
        self.openings.read().requested.iter().find(|requested| requested.statement.nonce == id).cloned()
    }

    /// Closes a key at this host for all clients, and withdraws the requests to open it. Anybody who can see the key may
    /// do so. The key is closed even if the audit log cannot be written.
    pub fn close_key(&self, access: Access<'_>, handle: Handle) -> Result<ClosedOpenings> {
        let key = self.resolve_stored_key(access, handle)?.header.id;
        let (ended, requests) = {
            let mut openings = self.openings.write();
            let of_key = openings.requested.iter().filter(|requested| requested.revision.key_id() == key);
            let requests: Vec<_> = of_key.map(|requested| requested.statement.nonce).collect();
            requests.iter().for_each(|id| openings.forget_request(*id));
            let ended = openings.open.extract_if(.., |opening| opening.revision.key_id() == key);
            (ended.collect::<Vec<_>>(), requests)
        };
        let openings = ended.iter().filter(|opening| opening.end_reason().is_none()).count();
        ended.iter().for_each(|opening| opening.end(EndReason::Closed));
        self.audit_ended_openings(access.login, &ended)?;
        if !requests.is_empty() {
            self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
                for id in &requests {
                    if remove_request(change, *id)? {
                        let entry = PendingAuditEntry::of(Event::ApprovalCanceled).detail("id", id);
                        change.audit(access.login, entry.detail("act", acts::KEY_OPEN.name))?;
                    }
                }
                Ok(())
            })?;
        }
        Ok(ClosedOpenings { openings, requests: requests.len() })
    }

    /// Wipes the keys whose opening has ended, and the recipient keys of expired requests. A service calls this every
    /// second. The limits of an opening do not depend on that: each use checks them.
    pub fn remove_ended_openings(&self) {
        let open = {
            let mut openings = self.openings.write();
            openings.forget_expired_requests();
            openings.open.clone()
        };
        if open.is_empty() {
            return;
        }
        if let Ok(store) = self.store() {
            // An unreadable file has been logged, and also fails the key's next use.
            for opening in &open {
                let _ = opening.confirm_revision(&store, None);
            }
        }
        let has_ended = |opening: &mut Arc<Opening>| opening.end_reason().is_some();
        let ended: Vec<_> = self.openings.write().open.extract_if(.., has_ended).collect();
        if let Err(error) = self.audit_ended_openings(None, &ended) {
            log::warn!("a key was closed, but the audit log could not record that: {error}");
        }
    }

    fn audit_ended_openings(&self, actor: Option<&Arc<Login>>, ended: &[Arc<Opening>]) -> Result<()> {
        ended.iter().try_for_each(|opening| {
            let reason = opening.end_reason().unwrap_or(EndReason::Closed).name();
            let mut entry = build_audit_entry(Event::KeyClosed, opening).detail("reason", reason);
            if opening.terms.is_limited() {
                entry = entry.detail("uses", opening.counted_uses());
            }
            self.record_audit_entry(entry.with_actor(actor.map(|login| login.audit_principal())))
        })
    }

    /// Returns the number of keys that are open in this process, for any client.
    pub fn open_key_count(&self) -> usize {
        let openings = self.openings.read();
        let open = openings.open.iter().filter(|opening| opening.end_reason().is_none());
        open.map(|opening| opening.revision.key_id()).collect::<BTreeSet<_>>().len()
    }

    /// Returns the client or account that this application serves. A program that has loaded the library is neither.
    pub fn served_client(&self) -> Option<OpeningClient> {
        let enrolled = *self.enrolled_client.read();
        enrolled
            .map(OpeningClient::Enrolled)
            .or_else(|| self.served_account.read().map(OpeningClient::Account))
    }

    pub(crate) fn set_served_account(&self, uid: Option<u32>) {
        *self.served_account.write() = uid;
    }

    /// Returns the opening under which this application may use a closed key, which the caller has just looked up.
    pub(super) fn opening_of(&self, key: &Key) -> Result<Arc<Opening>> {
        let (client, id) = (self.served_client(), key.object().unique_id());
        let is_wanted = |opening: &&Arc<Opening>| {
            Some(opening.terms.client) == client && opening.key.object().unique_id() == id
        };
        // An opening that was replaced precedes its replacement.
        let opening = self.openings.read().open.iter().rfind(is_wanted).cloned();
        let opening = opening.ok_or_else(|| build_closed_error(key))?;
        let (file, position) = {
            let index = self.index.read();
            (index.file, index.change_log_position)
        };
        if !opening.is_confirmed_at(file, position) {
            opening.confirm_revision(&*self.store()?, Some(position))?;
        }
        // Two hosts can hold different keys under one id. An officer's trust is in a record of its own.
        if !is_same_closed_key(opening.key.object(), key.object())
            || opening.key.flag(CKA_TRUSTED) && !key.flag(CKA_TRUSTED)
        {
            opening.end(EndReason::KeyChanged);
        }
        opening.check_open().map(|()| opening)
    }
}
