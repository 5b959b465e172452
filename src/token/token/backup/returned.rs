//! Reports what a single-user or single-key restore brought back. A restore can reinstate something that was revoked
//! since the backup (a share, an officer's trust, a password), so the operator is shown the details.

use crate::store::{BodyKey, Change, Kind, ReadRecords};
use crate::token::records::object::whose;
use crate::token::records::user::ReadUsers;
use cryptoki_sys::*;
use serde::Serialize;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Object;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::token::KMS_STORE;

/// A restored object, described only by what an officer may see.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReturnedObject {
    pub id: String,
    pub owner: String,
    /// The other users who may use it again.
    pub shared_with: Vec<String>,
    /// Whether the object is trusted (CKA_TRUSTED) again.
    pub trusted: bool,
    /// Its owner suspended it.
    pub suspended: bool,
    /// The key's active version, if that is a different object.
    pub in_place: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Returned {
    pub objects: Vec<ReturnedObject>,
    /// Whether the owner must enter the password from the time of the backup once before the objects can be decrypted.
    pub needs_former_password: bool,
    /// No officer can reset the user's password until the user changes it.
    pub without_reset: bool,
    /// Whether the AWS KMS credentials were reverted to those in the backup.
    pub kms_credentials: bool,
}

impl Returned {
    /// Adds a restored object. `users` lists the grantees whose access was restored; `None` means all of them.
    /// `key_restrictions` are the restrictions that its owner set.
    pub(super) fn add(
        &mut self,
        change: &mut Change<'_>,
        (id, said): (Id, Option<&Restrictions>),
        users: Option<&[Id]>,
    ) -> Result<()> {
        let Some(record) = change.load(Kind::Object, id)? else { return Ok(()) };
        let owner = whose(&record, |record| change.open_body(record, BodyKey::Seal))?;
        let is_private = record.header.owner != Id::NONE;
        let trusted = match is_private {
            true => change.has_term(id, owner, &(CKA_TRUSTED, vec![1]))?,
            false => Object::decode(&change.open_body(&record, BodyKey::Seal)?)?.flag(CKA_TRUSTED),
        };
        let holders = users.map_or_else(|| change.holders(id), |users| Ok(users.to_vec()))?;
        let mut shared_with = Vec::new();
        for holder in holders.into_iter().filter(|holder| *holder != owner) {
            shared_with.extend(change.user(holder)?.map(|user| user.name));
        }
        let owner_name = change.user(owner)?.map_or_else(String::new, |user| user.name);
        let store = (CKA_APPLICATION, KMS_STORE.as_bytes().to_vec());
        self.kms_credentials |= is_private && users.is_none() && change.has_term(id, owner, &store)?;
        let in_place = said.and_then(Restrictions::in_place).map(Id).filter(|in_place| *in_place != id);
        self.objects.push(ReturnedObject {
            id: id.to_string(),
            owner: owner_name,
            shared_with,
            trusted,
            suspended: said.is_some_and(|said| said.is_suspended(id.0)),
            in_place: in_place.map(|id| id.to_string()),
        });
        Ok(())
    }

    /// Adds a restored user.
    pub(super) fn add_user(&mut self, change: &mut Change<'_>, id: Id, policy: ResetPolicy) -> Result<()> {
        let user = change.user(id)?;
        self.without_reset |=
            policy == ResetPolicy::Keeps && user.is_some_and(|user| user.keys_for_reset.is_empty());
        Ok(())
    }
}
