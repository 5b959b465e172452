//! Lets an officer set CKA_TRUSTED on a private (CKA_PRIVATE) key, which the officer cannot see and identifies by id.
//!
//! Only grantees can decrypt such a key's record. The officer's decision is therefore stored next to it, as an
//! authenticated term in the blind index. It is applied to CKA_TRUSTED whenever the key is read, and becomes part of
//! the record when a grantee next writes it.
//!
//! Officers cannot vet a key that they cannot see, so this trust only takes effect for a key that was generated in the
//! token and was never extractable. To trust a key that is deliberately known elsewhere, an officer uses a public
//! object.
//!
//! A copy loses its trust with its original. For a key that the officer can see, a mark holds its fingerprint. A copy of a
//! private key names its ancestors, back to the key that the officer has trusted.

use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::changes::with_attribute_values;
use crate::objects::session_copies::fingerprint_key;
use crate::objects::{restrictions, sharing};
use crate::policy::{self, Operation, attacks};
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::object::{DecryptedObject, decode_or_empty};
use crate::records::user::ReadUsers;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::mechanism::Key;
use strongroom_model::object::trust::grants_trust;
use strongroom_model::object::{AttributeType, Object, Template, Value, attribute};
use strongroom_model::token::Role;
use strongroom_store::{BodyKey, IndexTerm, ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// In a stored copy of a trusted private key: the CKA_UNIQUE_ID of each ancestor, one after another.
/// Programs can neither read nor set it.
const CKA_STRONGROOM_TRUSTED_AS: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0017;
const UNIQUE_ID_LENGTH: usize = 36;
/// A more distant copy is refused, because each ancestor costs a lookup.
const MAX_ANCESTORS: usize = 16;

/// Makes a new token copy of `original` obey a later withdrawal of trust from it.
pub(super) fn link_copy_to_trust(original: &Key, copy: &mut Object) -> Result<()> {
    if !original.flag(CKA_TRUSTED) || !original.is_private() {
        return Ok(());
    }
    let ancestors = [copy.bytes(CKA_STRONGROOM_TRUSTED_AS), original.audit_id().as_bytes()].concat();
    if ancestors.len() > MAX_ANCESTORS * UNIQUE_ID_LENGTH {
        return Err(Error::ActionProhibited
            .because("a trusted key has too many generations of copies: copy its original"));
    }
    copy.set(CKA_STRONGROOM_TRUSTED_AS, Value::Bytes(ancestors));
    Ok(())
}

/// Clears CKA_TRUSTED of an object that was just read, if an officer has withdrawn trust from its original or a copy.
pub(crate) fn obey_withdrawals(records: &impl ReadRecords, mut object: Object) -> Result<Object> {
    if object.flag(CKA_TRUSTED) {
        let fingerprint = object.content_fingerprint(&fingerprint_key(records));
        let ancestors: Vec<_> =
            object.bytes(CKA_STRONGROOM_TRUSTED_AS).chunks(UNIQUE_ID_LENGTH).filter_map(Id::parse).collect();
        for mark in ancestors.into_iter().map(Mark::Distrust).chain([Mark::DistrustedContent(&fingerprint)]) {
            if mark.is_on(records)? {
                object.set(CKA_TRUSTED, Value::Bool(false));
            }
        }
    }
    Ok(object)
}

/// Records an officer's decision for all objects with the content of `object`.
pub(super) fn record_trust_in_content(change: &mut WriteTransaction<'_>, object: &Object) -> Result<()> {
    let fingerprint = object.content_fingerprint(&fingerprint_key(change));
    let (mark, is_withdrawn) = (Mark::DistrustedContent(&fingerprint), !object.flag(CKA_TRUSTED));
    if mark.is_on(change)? == is_withdrawn { Ok(()) } else { mark.switch(change, is_withdrawn) }
}

/// Call this when an object is deleted. The copies of a trusted one stay trusted, and an officer needs its content to end that.
pub(super) fn remember_trusted_content(
    change: &mut WriteTransaction<'_>,
    found: &DecryptedObject,
) -> Result<()> {
    let (id, object) = (found.header.id, found.key.object());
    if object.is_private() || !object.flag(CKA_TRUSTED) {
        return Ok(());
    }
    let fingerprint = object.content_fingerprint(&fingerprint_key(change));
    let series = restrictions::first_version_id(object, id).unwrap_or(id);
    restrictions::update(change, series, |recorded, author| {
        recorded.record_trusted_content(author, id.0, &fingerprint)
    })
}

/// Ends the trust in the copies of a deleted object. Returns false if it is not known to have been trusted.
fn withdraw_trust_from_deleted(change: &mut WriteTransaction<'_>, id: Id) -> Result<bool> {
    let all = restrictions::load_all(change)?;
    let contents: Vec<_> = all.values().flat_map(|recorded| recorded.trusted_contents(id.0)).collect();
    if contents.is_empty() && Mark::TrustedById(id).read(change)? == 0 {
        return Ok(false);
    }
    contents
        .into_iter()
        .try_for_each(|fingerprint| Mark::DistrustedContent(fingerprint).switch(change, true))?;
    record_trust(change, id, false).map(|()| true)
}

/// Returns the blind-index term that records whether an officer trusts a key (CKA_TRUSTED). It is stored in the key
/// owner's part of the index.
pub(crate) fn trust_index_term(trusted: bool) -> IndexTerm {
    (CKA_TRUSTED, vec![u8::from(trusted)])
}

/// Returns whether an officer's CKA_TRUSTED decision for this object is stored in the blind index. That is the case for
/// private wrapping keys, whose records officers cannot decrypt, and for every private object that is trusted.
fn is_trust_stored_in_index(header: &RecordHeader, object: &Object) -> bool {
    header.owner != Id::NONE
        && (object.class() == CKO_SECRET_KEY && object.flag(CKA_WRAP) || object.flag(CKA_TRUSTED))
}

/// Sets CKA_TRUSTED according to the officer's decision. The callback `has` checks whether the key has a given index
/// term in its owner's scope.
fn apply_trust_decision(mut object: Object, has: impl Fn(&IndexTerm) -> Result<bool>) -> Result<Object> {
    if has(&trust_index_term(false))? {
        object.set(CKA_TRUSTED, Value::Bool(false));
    } else if attacks::is_confined_to_token(&object) && has(&trust_index_term(true))? {
        object.set(CKA_TRUSTED, Value::Bool(true));
        object.take(CKA_STRONGROOM_TRUSTED_AS);
    }
    Ok(object)
}

/// Applies the officer's trust decision, if any, to an object that was just read. The callback `has` checks whether the
/// key has a given index term in its owner's scope.
pub(crate) fn apply_trust_with(
    header: &RecordHeader,
    object: Object,
    has: impl Fn(&IndexTerm) -> Result<bool>,
) -> Result<Object> {
    if is_trust_stored_in_index(header, &object) { apply_trust_decision(object, has) } else { Ok(object) }
}

/// Sets CKA_TRUSTED on an object that was just decrypted, if an officer has granted or withdrawn trust in it.
pub(crate) fn apply_trust(
    records: &impl ReadRecords,
    header: &RecordHeader,
    object: Object,
) -> Result<Object> {
    apply_trust_with(header, obey_withdrawals(records, object)?, |term| {
        records.has_term(header.id, header.owner, term)
    })
}

/// Withdraws trust from an imported or restored object, whatever its record says. Otherwise, restoring an old record
/// could undo an officer's later decision to stop trusting the key.
pub(crate) fn withdraw_trust(change: &mut WriteTransaction<'_>, id: Id, owner: Id) -> Result<()> {
    if owner == Id::NONE {
        let record = change.load(RecordKind::Object, id)?.ok_or(Error::GeneralError)?;
        let mut object = decode_or_empty(&change.decrypt_body(&record, BodyKey::Seal)?);
        if !object.flag(CKA_TRUSTED) {
            return Ok(());
        }
        object.set(CKA_TRUSTED, Value::Bool(false));
        return sharing::rewrite_public_object(change, id, &object);
    }
    change.remove_term(id, owner, &trust_index_term(true))?;
    change.add_terms(id, owner, &[trust_index_term(false)])
}

/// Returns whether an object exists and is trusted. A damaged one is not.
pub(crate) fn is_stored_as_trusted(records: &impl ReadRecords, id: Id) -> bool {
    let Ok(Some(record)) = records.load(RecordKind::Object, id).inspect_err(Error::log) else { return false };
    match record.header.owner {
        Id::NONE => records
            .decrypt_body(&record, BodyKey::Seal)
            .and_then(|body| Object::decode(&body))
            .inspect_err(Error::log)
            .is_ok_and(|object| object.flag(CKA_TRUSTED)),
        owner => records.has_term(id, owner, &trust_index_term(true)).inspect_err(Error::log) == Ok(true),
    }
}

/// Records a withdrawal of trust, or its end, so that no restore undoes it.
fn record_trust(change: &mut WriteTransaction<'_>, id: Id, is_trusted: bool) -> Result<()> {
    Mark::Distrust(id).switch(change, !is_trusted)
}

/// Returns whether an officer who turns `before` into `after`, or creates `after`, extends the trust in anything.
fn extends_trust(login: Option<&Arc<Login>>, before: Option<&Object>, after: &Object) -> bool {
    if login.is_none_or(|login| login.role != Role::Officer) {
        return false;
    }
    if after.class() == CKO_TRUST {
        return after.is_token() && !after.is_private() && grants_trust(after);
    }
    let is_new =
        |kind: &AttributeType| after.has_usage(*kind) && before.is_none_or(|before| !before.has_usage(*kind));
    after.flag(CKA_TRUSTED) && (is_new(&CKA_TRUSTED) || attribute::USAGES.iter().any(is_new))
}

impl Token {
    /// Under an officers' quorum, refuses trust that no request can describe: in a new object, a session object or a trust
    /// object.
    pub(super) fn refuse_trust_without_request(
        &self,
        access: Access<'_>,
        before: Option<&Object>,
        after: &Object,
    ) -> Result<()> {
        let is_requestable = before.is_some() && after.is_token() && after.class() != CKO_TRUST;
        if !extends_trust(access.login, before, after) {
            return Ok(());
        }
        self.catch_up_for_act()?;
        if is_requestable || Authority::officers(&*self.store()?)?.is_empty() {
            return Ok(());
        }
        Err(Error::ActionProhibited.because(
            "under an officers' quorum, only an existing token key or certificate can become trusted: create it without \
             CKA_TRUSTED, and request `strongroom key set-attribute ID --name trusted --value true`",
        ))
    }

    /// Spends the approval that an officer needs to trust a public object, or to add a usage to a trusted one. Also marks
    /// a withdrawal of trust.
    pub(super) fn apply_trust_rules(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        found: &DecryptedObject,
        after: &Object,
        changes: &Template,
    ) -> Result<()> {
        let has_changed = found.key.flag(CKA_TRUSTED) != after.flag(CKA_TRUSTED);
        if has_changed {
            record_trust(change, found.header.id, after.flag(CKA_TRUSTED))?;
        }
        // Copies can be trusted although this object is not: after a restore, or a withdrawal by an earlier release.
        let withdraws = login.role == Role::Officer && changes.contains(&(CKA_TRUSTED, Value::Bool(false)));
        if has_changed || withdraws {
            record_trust_in_content(change, after)?;
        }
        if !extends_trust(Some(login), Some(found.key.object()), after) {
            return Ok(());
        }
        let label = String::from_utf8_lossy(after.bytes(CKA_LABEL));
        let usages =
            attribute::USAGES.into_iter().filter(|kind| after.flag(*kind)).filter_map(attribute::name);
        let act = acts::KEY_TRUST
            .with(&[&acts::name_and_id(&label, found.header.id), &usages.collect::<Vec<_>>().join(", ")]);
        let authority =
            Authority::officers(change)?.for_content(&after.fingerprint(&fingerprint_key(change)));
        self.require_approval(change, Some(login), &authority, &act).map(drop)
    }

    /// Lets an officer grant or withdraw trust in a private secret key, by id. Fails with `ArgumentsBad` if there is no
    /// such key. Officers can see other objects, and set CKA_TRUSTED on them like any attribute.
    pub fn set_key_trust(&self, access: Access<'_>, id: Id, trusted: bool) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let not_found = || {
            Error::ArgumentsBad
                .because(format_args!("there is no secret key with CKA_PRIVATE set and id {id}"))
        };
        if trusted {
            self.catch_up_for_act()?;
        }
        self.write(&*self.store()?, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, login)?;
            let note = PendingAuditEntry::of(Event::Modify).object(id).detail("attributes", "CKA_TRUSTED");
            let note = with_attribute_values(note, &vec![(CKA_TRUSTED, Value::Bool(trusted))]);
            let Some(record) = change.load(RecordKind::Object, id)? else {
                // The owner must not be able to keep the copies trusted by deleting the original.
                if trusted || !withdraw_trust_from_deleted(change, id)? {
                    return Err(not_found());
                }
                policy::may_access_record(access, Operation::Trust, Id::NONE, true)?;
                return change.audit(Some(login), note);
            };
            let owner = record.header.owner;
            policy::may_access_record(access, Operation::Trust, owner, owner != Id::NONE)?;
            let class = (CKA_CLASS, CKO_SECRET_KEY.to_le_bytes().to_vec());
            let is_trusted_copy = !trusted && Mark::TrustedById(id).read(change)? > 0;
            if owner == Id::NONE || !is_trusted_copy && !change.has_term(id, owner, &class)? {
                return Err(not_found());
            }
            if trusted {
                let owner =
                    change.user(owner)?.map_or_else(|| owner.to_string(), |owner| owner.name_and_id());
                let act = acts::KEY_TRUST
                    .with(&[&format!("the secret key {id} of {owner}"), &"visible only to its owner"]);
                // An officer cannot decrypt the key, so the approval is for its record as it is now.
                let authority = Authority::officers(change)?.for_content(&Hash::Sha256.digest(&record.body));
                self.require_approval(change, Some(login), &authority, &act)?;
                Mark::TrustedById(id).raise(change, 1)?;
            }
            record_trust(change, id, trusted)?;
            change.remove_term(id, owner, &trust_index_term(!trusted))?;
            change.add_terms(id, owner, &[trust_index_term(trusted)])?;
            change.bump_version(id)?;
            change.audit(Some(login), note)
        })?;
        self.lock_handles_for_change().invalidate_restrictions();
        Ok(())
    }
}
