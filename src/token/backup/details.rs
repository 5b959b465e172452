//! Reports what a single-user or single-key restore brought back. A restore can reinstate something that was revoked
//! since the backup (a share, an officer's trust, a password), so the operator is shown the details.

use crate::records::object::{decode_or_empty, record_owner};
use crate::records::user::ReadUsers;
use cryptoki_sys::*;
use serde::Serialize;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::token::KMS_STORE_APPLICATION;
use strongroom_store::{BodyKey, ReadRecords, RecordKind, WriteTransaction};

/// A restored object, described only by what an officer may see.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoredObject {
    pub id: String,
    pub owner: String,
    /// The names of the other users whose access to the object was restored.
    pub shared_with: Vec<String>,
    /// Whether the object is trusted (CKA_TRUSTED) again.
    pub trusted: bool,
    /// Whether the object's owner has suspended the object.
    pub suspended: bool,
    /// The id of the key's active version, if the restored object is not the active version.
    pub in_place: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoreDetails {
    pub objects: Vec<RestoredObject>,
    /// Whether the owner must enter their old password (the one in use when the backup was made) once, before the
    /// objects can be decrypted.
    pub needs_former_password: bool,
    /// Whether officers are unable to reset the user's password until the user changes it.
    pub without_reset: bool,
    /// Whether the AWS KMS credentials were reverted to those in the backup.
    pub kms_credentials: bool,
}

impl RestoreDetails {
    /// Adds a restored object to the report. `users` lists the users whose shared access was restored; `None` means all
    /// users with whom the object is shared. `key_restrictions` holds the limits that the owner set, such as a
    /// suspension.
    pub(super) fn add_object(
        &mut self,
        change: &mut WriteTransaction<'_>,
        id: Id,
        key_restrictions: Option<&Restrictions>,
        users: Option<&[Id]>,
    ) -> Result<()> {
        let Some(record) = change.load(RecordKind::Object, id)? else { return Ok(()) };
        let owner = record_owner(&record, |record| change.decrypt_body(record, BodyKey::Seal))?;
        let is_private = record.header.owner != Id::NONE;
        let trusted = match is_private {
            true => change.has_term(id, owner, &(CKA_TRUSTED, vec![1]))?,
            false => decode_or_empty(&change.decrypt_body(&record, BodyKey::Seal)?).flag(CKA_TRUSTED),
        };
        let grantees = users.map_or_else(|| change.grantees(id), |users| Ok(users.to_vec()))?;
        let mut shared_with = Vec::new();
        for grantee in grantees.into_iter().filter(|grantee| *grantee != owner) {
            shared_with.extend(change.user(grantee)?.map(|user| user.name));
        }
        let owner_name = change.user(owner)?.map_or_else(String::new, |user| user.name);
        let store = (CKA_APPLICATION, KMS_STORE_APPLICATION.as_bytes().to_vec());
        self.kms_credentials |= is_private && users.is_none() && change.has_term(id, owner, &store)?;
        let in_place = key_restrictions
            .and_then(|restrictions| restrictions.active_for(id.0))
            .map(|active| Id(active.id))
            .filter(|in_place| *in_place != id);
        self.objects.push(RestoredObject {
            id: id.to_string(),
            owner: owner_name,
            shared_with,
            trusted,
            suspended: key_restrictions.is_some_and(|key_restrictions| key_restrictions.is_suspended(id.0)),
            in_place: in_place.map(|id| id.to_string()),
        });
        Ok(())
    }

    /// Updates the report for a restored user: notes whether officers are unable to reset that user's password.
    pub(super) fn add_user(
        &mut self,
        change: &mut WriteTransaction<'_>,
        id: Id,
        policy: ResetPolicy,
    ) -> Result<()> {
        let user = change.user(id)?;
        self.without_reset |= policy == ResetPolicy::Keeps
            && user.is_some_and(|user| !user.header.is_auditor() && user.escrowed_keys.is_empty());
        Ok(())
    }
}
