//! Lets an officer set CKA_TRUSTED on a private (CKA_PRIVATE) key, which the officer cannot see and identifies by id.
//!
//! Only grantees can decrypt such a key's record. The officer's decision is therefore stored next to it, as an
//! authenticated term in the blind index. It is applied to CKA_TRUSTED whenever the key is read, and becomes part of
//! the record when a grantee next writes it.
//!
//! Officers cannot vet a key that they cannot see, so this trust only takes effect for a key that was generated in the
//! token and was never extractable. To trust a key that is deliberately known elsewhere, an officer uses a public
//! object.

use crate::audit::{Event, PendingAuditEntry};
use crate::store::{BodyKey, IndexTerm, ReadRecords, RecordHeader, RecordKind, WriteTransaction};
use crate::token::objects::changes::with_attribute_values;
use crate::token::objects::sharing;
use crate::token::policy::{self, Operation, attacks};
use crate::token::records::login::check_login_valid;
use crate::token::transaction::WriteDurability;
use crate::token::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};

/// Returns the blind-index term that records whether an officer trusts a key (CKA_TRUSTED). It is stored in the key
/// owner's part of the index.
pub(crate) fn trust_index_term(trusted: bool) -> IndexTerm {
    (CKA_TRUSTED, vec![u8::from(trusted)])
}

/// Returns whether an officer's CKA_TRUSTED decision for this object is stored in the blind index. That is the case for
/// private wrapping keys, whose records officers cannot decrypt.
fn is_trust_stored_in_index(header: &RecordHeader, object: &Object) -> bool {
    header.owner != Id::NONE && object.class() == CKO_SECRET_KEY && object.flag(CKA_WRAP)
}

/// Sets CKA_TRUSTED according to the officer's decision. The callback `has` checks whether the key has a given index
/// term in its owner's scope.
fn apply_trust_decision(mut object: Object, has: impl Fn(&IndexTerm) -> Result<bool>) -> Result<Object> {
    if has(&trust_index_term(false))? {
        object.set(CKA_TRUSTED, Value::Bool(false));
    } else if attacks::is_confined_to_token(&object) && has(&trust_index_term(true))? {
        object.set(CKA_TRUSTED, Value::Bool(true));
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
    apply_trust_with(header, object, |term| records.has_term(header.id, header.owner, term))
}

/// Withdraws trust from an imported or restored object, whatever its record says. Otherwise, restoring an old record
/// could undo an officer's later decision to stop trusting the key.
pub(crate) fn withdraw_trust(change: &mut WriteTransaction<'_>, id: Id, owner: Id) -> Result<()> {
    if owner == Id::NONE {
        let record = change.load(RecordKind::Object, id)?.ok_or(Error::GeneralError)?;
        let mut object = Object::decode(&change.decrypt_body(&record, BodyKey::Seal)?)?;
        if !object.flag(CKA_TRUSTED) {
            return Ok(());
        }
        object.set(CKA_TRUSTED, Value::Bool(false));
        return sharing::rewrite_public_object(change, id, &object);
    }
    change.remove_term(id, owner, &trust_index_term(true))?;
    change.add_terms(id, owner, &[trust_index_term(false)])
}

impl Token {
    /// Lets an officer grant or withdraw trust in a private secret key, by id. Fails with `ArgumentsBad` if there is no
    /// such key. Officers can see other objects, and set CKA_TRUSTED on them like any attribute.
    pub(crate) fn set_key_trust(&self, access: Access<'_>, id: Id, trusted: bool) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let not_found = || {
            Error::ArgumentsBad
                .because(format_args!("there is no secret key with CKA_PRIVATE set and id {id}"))
        };
        self.write(&*self.store()?, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, login)?;
            let owner = change.load(RecordKind::Object, id)?.ok_or_else(not_found)?.header.owner;
            policy::may_access_record(access, Operation::Trust, owner, owner != Id::NONE)?;
            let class = (CKA_CLASS, CKO_SECRET_KEY.to_le_bytes().to_vec());
            if owner == Id::NONE || !change.has_term(id, owner, &class)? {
                return Err(not_found());
            }
            change.remove_term(id, owner, &trust_index_term(!trusted))?;
            change.add_terms(id, owner, &[trust_index_term(trusted)])?;
            change.bump_version(id)?;
            let note = PendingAuditEntry::of(Event::Modify).object(id).detail("attributes", "CKA_TRUSTED");
            change.audit(Some(login), with_attribute_values(note, &vec![(CKA_TRUSTED, Value::Bool(trusted))]))
        })?;
        self.lock_handles_for_change().evict(id);
        Ok(())
    }
}
