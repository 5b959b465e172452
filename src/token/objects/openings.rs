//! Openings: the closed keys that this service has reconstructed, each for one client and a limited time.
//!
//! ```text
//! key open ──► a request, and a share recipient key ──► M approvals, each with a share ──► an Opening ──► its end
//! ```
//!
//! All of this is in memory only, so a restart closes every key. Sessions never cache an open key: each operation looks it
//! up here, and each step checks its opening. Any change to the key's record or to its restrictions ends its openings,
//! and so does the revocation of one of their approvers, their client or their requester.

mod ending;
mod grounds;
mod guard;
mod opening;
mod shares;

pub use guard::{Guardable, OpeningGuard};
pub(crate) use opening::Opening;
pub use opening::{OpeningClient, OpeningTerms};

use crate::approvals::PendingRequest;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::records::object::DecryptedObject;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use cryptoki_sys::*;
use grounds::{OpeningGrounds, UserStanding, read_standing};
use opening::{EndReason, KeyRevision, build_closed_error};
use shares::ShareRecipient;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_model::approval::{Act, DEFAULT_LIFETIME, Named, Statement, acts};
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, Value};
use strongroom_model::object::closed::is_same_closed_key;
use strongroom_model::token::Handle;
use strongroom_protocol::admin::requests::openings::{MAX_OPENING_TIME, OpeningView};

/// The longest path on Linux.
const MAX_COMMAND_NAME_LENGTH: usize = 4096;

/// A token's openings, shared by all applications of a service.
#[derive(Default)]
pub(crate) struct Openings {
    open: Vec<Arc<Opening>>,
    requested: Vec<Arc<PendingOpening>>,
    recipients: Vec<ShareRecipient>,
}

/// An opening that waits for its approvers. It lasts as long as its request's [`ShareRecipient`].
struct PendingOpening {
    statement: Statement,
    terms: OpeningTerms,
    /// The key in its stored form. The last approver has no login with which to read it.
    closed_key: Arc<Key>,
    revision: KeyRevision,
    requester: Option<UserStanding>,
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
    } else if terms.command.as_ref().is_some_and(|name| name.len() > MAX_COMMAND_NAME_LENGTH) {
        "the command's name is too long"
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
        let authority =
            closed::authority_with_shares(&*self.store()?, record.header.id, record.key.object())?;
        let requester = access.login.map_or(Ok(None), |login| read_standing(&*self.store()?, login.user))?;
        let act = build_act(&closed::key_name(&record), &terms);
        let request = self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            let request =
                self.create_request(change, access.login, &authority, &act, id, DEFAULT_LIFETIME)?;
            self.expect_shares(&authority, id, DEFAULT_LIFETIME).map(|()| request)
        })?;
        if terms.command.is_some() {
            self.own_openings.write().push((record.header.id, id));
        }
        let (statement, closed_key) = (request.statement.clone(), record.key);
        let mut openings = self.openings.write();
        openings.requested.retain(|other| other.statement.nonce != id);
        openings.requested.push(Arc::new(PendingOpening {
            statement,
            terms,
            closed_key,
            revision,
            requester,
        }));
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
            if let Some(requester) = &requested.statement.requester
                && read_standing(change, requester.id)? != requested.requester
            {
                return Err(Error::ActionProhibited
                    .because("the requester was locked or logged out after the request"));
            }
            let mut object = self.reconstruct_approved(&approved, requested.closed_key.object())?;
            if requested.terms.is_audited() {
                object.set(CKA_STRONGROOM_AUDIT_USE, Value::Bool(true));
            }
            let opening = Opening::new(
                &requested.statement,
                Key::new(object),
                requested.terms.clone(),
                requested.revision,
                OpeningGrounds::read(change, &approved, requested.terms.client, requested.revision.key_id())?,
            );
            let until = humantime::format_rfc3339_seconds(opening.until);
            let entry = build_audit_entry(Event::KeyOpened, &opening).detail("until", until);
            change.audit(
                None,
                opening.terms.command.iter().fold(entry, |entry, name| entry.detail("command", name)),
            )?;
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
                    && other.terms.command.is_none()
                    && opening.terms.command.is_none()
            };
            openings.open.iter().filter(is_replaced).for_each(|other| other.end(EndReason::Replaced));
            openings.open.push(Arc::clone(&opening));
        }
        self.remove_ended_openings();
        opening.check_open().map(|()| Some(opening.until))
    }

    fn requested_opening(&self, id: Id) -> Option<Arc<PendingOpening>> {
        self.openings.read().requested.iter().find(|requested| requested.statement.nonce == id).cloned()
    }

    /// Describes a key's openings at this host, for anybody who can see the key.
    pub fn list_openings(&self, access: Access<'_>, handle: Handle) -> Result<Vec<OpeningView>> {
        let key = self.resolve_stored_key(access, handle)?.header.id;
        self.remove_ended_openings();
        let open = self.openings.read().open.clone();
        Ok(open
            .iter()
            .filter(|opening| opening.revision.key_id() == key)
            .map(|opening| opening.describe())
            .collect())
    }

    /// Describes all openings in this process, each with its key's id, for the host's operator.
    pub fn list_all_openings(&self) -> Vec<(Id, OpeningView)> {
        let open = self.openings.read().open.clone();
        let running = open.iter().filter(|opening| opening.end_reason().is_none());
        running.map(|opening| (opening.revision.key_id(), opening.describe())).collect()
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

    pub fn set_served_account(&self, uid: Option<u32>) {
        *self.served_account.write() = uid;
    }

    /// Returns the opening under which this application may use a closed key, which the caller has just looked up.
    pub(super) fn opening_of(&self, key: &Key) -> Result<Arc<Opening>> {
        let (client, id) = (self.served_client(), key.object().unique_id());
        let is_wanted = |opening: &&Arc<Opening>| {
            Some(opening.terms.client) == client
                && opening.key.object().unique_id() == id
                && opening.end_reason().is_none()
        };
        // An opening for a command can overlap others, and goes first so that its uses are audited. Then the newest does.
        let is_for_command = |opening: &&Arc<Opening>| opening.terms.command.is_some();
        let opening = self.openings.read().open.iter().filter(is_wanted).max_by_key(is_for_command).cloned();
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
