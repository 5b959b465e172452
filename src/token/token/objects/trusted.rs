//! CKA_TRUSTED for a private key, which an officer does not see and names by its id.
//!
//! Only its holders can open a private key's record. So the officer's decision lies beside it, as a term of the blind
//! index, and is authenticated with it. Whoever opens the key reads CKA_TRUSTED accordingly, and the next version that
//! a holder writes contains it.
//!
//! Officers cannot judge what they cannot see. So their trust counts only for a key that was made here, and that nobody
//! can ever have read or exported. (An officer makes or trusts a key that is known elsewhere on purpose as a public
//! object.)

use crate::audit::{Event, Note};
use crate::store::{BodyKey, Change, Header, Kind, ReadRecords, Term};
use crate::token::objects::changes::with_values;
use crate::token::objects::sharing;
use crate::token::policy::{self, Operation, attacks};
use crate::token::records::login::still_good;
use crate::token::transaction::Durable;
use crate::token::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};

/// An officer's decision, in the scope of the key's owner.
pub fn term(trusted: bool) -> Term {
    (CKA_TRUSTED, vec![u8::from(trusted)])
}

/// Whether an officer's trust in this object lies beside its record.
fn concerns(header: &Header, object: &Object) -> bool {
    header.owner != Id::NONE && object.class() == CKO_SECRET_KEY && object.flag(CKA_WRAP)
}

/// An object with CKA_TRUSTED as an officer decided. `has`: whether this term is in the owner's scope.
fn as_decided(mut object: Object, has: impl Fn(&Term) -> Result<bool>) -> Result<Object> {
    if has(&term(false))? {
        object.set(CKA_TRUSTED, Value::Bool(false));
    } else if attacks::is_known_to_nobody(&object) && has(&term(true))? {
        object.set(CKA_TRUSTED, Value::Bool(true));
    }
    Ok(object)
}

/// An object as it was read, with CKA_TRUSTED as an officer decided. `has` looks up a term in the scope of the owner.
pub fn seen_by(header: &Header, object: Object, has: impl Fn(&Term) -> Result<bool>) -> Result<Object> {
    if concerns(header, &object) { as_decided(object, has) } else { Ok(object) }
}

/// An object as it was read, with CKA_TRUSTED as an officer decided.
pub fn seen(records: &impl ReadRecords, header: &Header, object: Object) -> Result<Object> {
    seen_by(header, object, |term| records.has_term(header.id, header.owner, term))
}

/// An officer's distrust goes on for an object that comes from elsewhere, whatever its record says.
pub fn distrust(change: &mut Change<'_>, id: Id, owner: Id) -> Result<()> {
    if owner == Id::NONE {
        let record = change.load(Kind::Object, id)?.ok_or(Error::GeneralError)?;
        let mut object = Object::decode(&change.open_body(&record, BodyKey::Seal)?)?;
        if !object.flag(CKA_TRUSTED) {
            return Ok(());
        }
        object.set(CKA_TRUSTED, Value::Bool(false));
        return sharing::rewrite_public(change, id, &object);
    }
    change.remove_term(id, owner, &term(true))?;
    change.add_terms(id, owner, &[term(false)])
}

impl Token {
    /// An officer trusts a secret key by its id, or ends that trust. `ArgumentsBad`: there is no private secret key
    /// with this id. Officers see other objects, and change CKA_TRUSTED there like any attribute.
    pub fn trust(&self, access: Access<'_>, id: Id, trusted: bool) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let nothing = || Error::ArgumentsBad.because(format_args!("there is no private secret key {id}"));
        self.write(&*self.store()?, Durable::AsConfigured, |change| {
            still_good(change, login)?;
            let owner = change.load(Kind::Object, id)?.ok_or_else(nothing)?.header.owner;
            policy::may_to_record(access, Operation::Trust, owner, owner != Id::NONE)?;
            let class = (CKA_CLASS, CKO_SECRET_KEY.to_le_bytes().to_vec());
            if owner == Id::NONE || !change.has_term(id, owner, &class)? {
                return Err(nothing());
            }
            change.remove_term(id, owner, &term(!trusted))?;
            change.add_terms(id, owner, &[term(trusted)])?;
            change.next_version(id)?;
            let note = Note::of(Event::Modify).object(id).detail("attributes", "CKA_TRUSTED");
            change.audit(Some(login), with_values(note, &vec![(CKA_TRUSTED, Value::Bool(trusted))]))
        })?;
        self.index_for_change().forget(id);
        Ok(())
    }
}
