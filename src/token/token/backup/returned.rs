//! What a restore of one user or one key gives back, by name. It may give back what was taken away since: a share, an
//! officer's trust, a password. So whoever restores is told.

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

/// An object that came back, as far as officers see it: nothing of what is private in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReturnedObject {
    pub id: String,
    pub owner: String,
    /// The other users who may use it again.
    pub shared_with: Vec<String>,
    /// An officer trusts it (CKA_TRUSTED) again.
    pub trusted: bool,
    /// Its owner suspended it.
    pub suspended: bool,
    /// The version that is in the key's place, if it is another one.
    pub in_place: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Returned {
    pub objects: Vec<ReturnedObject>,
    /// The owner opens them after trying the password of the backup's time once.
    pub needs_former_password: bool,
    /// No officer can reset the user's password until the user changes it.
    pub without_reset: bool,
    /// AWS KMS's credentials are those of the backup's time.
    pub kms_credentials: bool,
}

impl Returned {
    /// Adds an object that is in the file again. `users`: whom it is shared with again, if not everybody who has it.
    /// `said`: what its owner said of it.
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

    /// Adds a user who is in the file again.
    pub(super) fn add_user(&mut self, change: &mut Change<'_>, id: Id, policy: ResetPolicy) -> Result<()> {
        let user = change.user(id)?;
        self.without_reset |=
            policy == ResetPolicy::Keeps && user.is_some_and(|user| user.keys_for_reset.is_empty());
        Ok(())
    }
}
