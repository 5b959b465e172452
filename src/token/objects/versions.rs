//! Looks up the versions of a key, and its related public keys and certificates.
//!
//! A key's *family* consists of its active version, its retired versions, and possibly a pending one
//! ([`Token::find_key_versions`]). A change to the active version applies to the whole family. A change to any other
//! version applies only to that version.

use crate::policy::{self, Operation};
use crate::records::object::{DecryptedObject, owner_of, source_of, source_with_owner};
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::CKA_STRONGROOM_SERIES;
use strongroom_model::object::family::{KeyFamily, KeyVersion};
use strongroom_model::object::{Object, Template, Value, version};
use strongroom_model::token::Handle;

/// The most bytes of other users' objects that a rotation renames. That is about 500 ordinary certificates.
const MAX_FOREIGN_BYTES: usize = 1 << 20;

/// Collects objects for a rotation to rename. Anybody can store objects that seem to belong to a key. So those of other users
/// are left out beyond [`MAX_FOREIGN_BYTES`], or they could make the rotation fail for lack of memory.
pub(super) fn limit_foreign_objects(
    access: Access<'_>,
    objects: impl Iterator<Item = Result<DecryptedObject>>,
) -> Result<Vec<DecryptedObject>> {
    let (mut kept, mut budget, mut left_out) = (Vec::new(), MAX_FOREIGN_BYTES, 0);
    for object in objects {
        let object = object?;
        let is_own = access.login.is_some_and(|login| source_of(&object).is_stored_by(&login.user));
        match budget.checked_sub(if is_own { 0 } else { object.key.object().encoded_length() }) {
            Some(rest) => {
                budget = rest;
                kept.push(object);
            }
            None => left_out += 1,
        }
    }
    if left_out > 0 {
        log::warn!(
            "the rotation does not rename {left_out} objects of other users, because they are too large"
        );
    }
    Ok(kept)
}

/// Returns a search template for a key's certificates, regardless of CKA_ID. Returns `None` if the key has no
/// CKA_PUBLIC_KEY_INFO.
pub(super) fn certificate_search_template(key: &Key) -> Option<Template> {
    let info = key.object().bytes(CKA_PUBLIC_KEY_INFO).to_vec();
    let terms = [(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)), (CKA_TOKEN, Value::Bool(true))];
    (!info.is_empty()).then(|| [&terms[..], &[(CKA_PUBLIC_KEY_INFO, Value::Bytes(info))]].concat())
}

fn family_of(versions: &[DecryptedObject]) -> KeyFamily {
    KeyFamily::of(versions.iter().map(|one| KeyVersion::of(one.key.object())))
}

/// Returns whether `key` is pending, and `earlier` is one of the versions that it is to replace.
pub(super) fn is_pending_successor_of(key: &Object, earlier: &Object) -> bool {
    KeyFamily::of([earlier, key].map(KeyVersion::of)).is_pending(KeyVersion::of(key))
}

/// Returns whether the owner of `key` and of `found` has stored `found`, or has received both from the same user.
pub(super) fn belongs_with_key(found: &DecryptedObject, key: &Object) -> bool {
    source_of(found).belongs_with(&source_with_owner(owner_of(found), key))
}

impl Token {
    /// Returns all existing versions of a key that the caller can see, oldest first.
    pub(crate) fn find_key_versions(
        &self,
        access: Access<'_>,
        object: &Object,
    ) -> Result<Vec<DecryptedObject>> {
        let (series, class) = (version::series(object), (CKA_CLASS, Value::Ulong(object.class())));
        let mut key_versions: Vec<DecryptedObject> = Vec::new();
        // The first version of a key only gets CKA_STRONGROOM_SERIES when it is rotated. A first version restored from
        // a backup may lack that attribute, so search by CKA_UNIQUE_ID as well.
        for kind in [CKA_STRONGROOM_SERIES, CKA_UNIQUE_ID] {
            for handle in self.find(access, &vec![(kind, Value::Bytes(series.clone())), class.clone()])? {
                let found = self.resolve_handle(access, handle)?.0;
                let known =
                    |found: &DecryptedObject| key_versions.iter().any(|one| one.header.id == found.header.id);
                key_versions.extend(found.filter(|found| !known(found)));
            }
        }
        key_versions.sort_by_key(|one| (version::number(one.key.object()), one.header.id));
        Ok(key_versions)
    }

    /// The versions of a key that belong to the caller.
    pub(super) fn find_own_key_versions(
        &self,
        access: Access<'_>,
        object: &Object,
    ) -> Result<Vec<DecryptedObject>> {
        let mut family = self.find_key_versions(access, object)?;
        family.retain(|one| {
            policy::check_object_permission(access, Operation::Rotate, &one.key, Some(one)).is_ok()
        });
        Ok(family)
    }

    /// Returns handles to all existing versions of a key, oldest first.
    pub fn key_version_handles(&self, access: Access<'_>, key: Handle) -> Result<Vec<Handle>> {
        let (found, known) = self.resolve_handle(access, key)?;
        match found {
            Some(_) => Ok(self
                .find_key_versions(access, known.object())?
                .iter()
                .map(|one| self.handle_of(one))
                .collect()),
            None => Ok(vec![key]),
        }
    }

    /// Returns whether a change to the key version `found` must also be applied to the key's other versions. That is
    /// the case if it is the active version, unless the session limits changes to one version.
    pub(super) fn should_apply_change_to_all_versions(
        &self,
        access: Access<'_>,
        found: &DecryptedObject,
    ) -> Result<bool> {
        if !version::is_rotatable_key(found.key.object())
            || self.index.read().is_single_version(access.session)
        {
            return Ok(false);
        }
        let family = self.find_own_key_versions(access, found.key.object())?;
        Ok(family_of(&family).active.is_some_and(|active| active.id == found.header.id.0))
    }

    /// The other versions of a key that belong to the caller.
    pub(super) fn find_other_own_versions(
        &self,
        access: Access<'_>,
        found: &DecryptedObject,
    ) -> Result<Vec<DecryptedObject>> {
        if !version::is_rotatable_key(found.key.object()) {
            return Ok(Vec::new());
        }
        let mut others = self.find_own_key_versions(access, found.key.object())?;
        others.retain(|one| one.header.id != found.header.id);
        Ok(others)
    }

    /// Returns the versions affected by a change to this one, oldest first.
    pub fn affected_versions(&self, access: Access<'_>, key: Handle) -> Result<Vec<Handle>> {
        let (found, _) = self.resolve_handle(access, key)?;
        let Some(found) = found else { return Ok(vec![key]) };
        if !self.should_apply_change_to_all_versions(access, &found)? {
            return Ok(vec![key]);
        }
        let family = self.find_own_key_versions(access, found.key.object())?;
        Ok(family.iter().map(|one| self.handle_of(one)).collect())
    }

    /// Returns a key's pending versions (created but not yet activated), which are newer than `object` and not retired.
    /// The newest is last. One that was transferred apart from `object` does not count.
    pub(super) fn pending_versions_of(
        &self,
        access: Access<'_>,
        object: &Object,
    ) -> Result<Vec<DecryptedObject>> {
        let mut later = self.find_own_key_versions(access, object)?;
        // A retired version, too, has the later ones as its successors.
        let family = KeyFamily::of([KeyVersion { is_marked_retired: false, ..KeyVersion::of(object) }]);
        later.retain(|one| family.is_pending(KeyVersion::of(one.key.object())));
        later.retain(|one| belongs_with_key(one, object));
        Ok(later)
    }

    /// Returns the pending version that will replace this key, if any.
    pub fn find_pending_successor(&self, access: Access<'_>, key: Handle) -> Result<Option<Handle>> {
        let (_, key) = self.resolve_handle(access, key)?;
        let next = self.pending_versions_of(access, key.object())?.pop();
        Ok(next.filter(|_| !version::is_retired(key.object())).map(|next| self.handle_of(&next)))
    }

    /// Returns the key that this pending version will replace, if any.
    pub fn find_predecessor(&self, access: Access<'_>, key: Handle) -> Result<Option<Handle>> {
        let (found, key) = self.resolve_handle(access, key)?;
        let before = |one: &&DecryptedObject| {
            is_pending_successor_of(key.object(), one.key.object())
                && found.as_ref().is_none_or(|found| belongs_with_key(found, one.key.object()))
        };
        Ok(self
            .find_own_key_versions(access, key.object())?
            .iter()
            .rfind(before)
            .map(|one| self.handle_of(one)))
    }

    /// Returns whether a key is a pending version, that is, whether the caller can see an older version that is not yet
    /// retired. The two versions may have different owners.
    pub(super) fn has_active_predecessor(&self, access: Access<'_>, key: &Key) -> Result<bool> {
        let family = self.find_key_versions(access, key.object())?;
        Ok(family.iter().any(|one| is_pending_successor_of(key.object(), one.key.object())))
    }

    fn handle_of(&self, opened: &DecryptedObject) -> Handle {
        self.index.write().get_or_assign_handle(opened.header.id)
    }

    /// Returns the caller's public key objects for a private key, including retired ones. A public key with the same
    /// CKA_ID as the private key comes first.
    pub(super) fn find_public_keys(&self, access: Access<'_>, private: &Key) -> Result<Vec<DecryptedObject>> {
        let object = private.object();
        let value = version::pair_identifying_attribute(private.key_type());
        let same = |kind| (kind, Value::Bytes(object.bytes(kind).to_vec()));
        let wanted =
            vec![(CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)), (CKA_TOKEN, Value::Bool(true)), same(value)];
        let mut public_keys = self.find_own_objects(access, private, &wanted)?;
        public_keys.retain(|public_key| public_key.key.key_type() == private.key_type());
        public_keys.sort_by_key(|public_key| public_key.key.object().bytes(CKA_ID) != object.bytes(CKA_ID));
        Ok(public_keys)
    }

    /// Returns the caller's public key objects for a private key, except those that are already retired.
    pub(super) fn unretired_public_keys(
        &self,
        access: Access<'_>,
        private: &Key,
    ) -> Result<Vec<DecryptedObject>> {
        let mut public_keys = self.find_public_keys(access, private)?;
        public_keys.retain(|public_key| !version::is_retired(public_key.key.object()));
        Ok(public_keys)
    }

    /// Returns handles to the caller's public key objects for a private key.
    pub fn public_key_handles(&self, access: Access<'_>, key: Handle) -> Result<Vec<Handle>> {
        let (_, key) = self.resolve_handle(access, key)?;
        if key.class() != CKO_PRIVATE_KEY {
            return Ok(Vec::new());
        }
        let public_keys = self.find_public_keys(access, &key)?;
        Ok(public_keys.iter().map(|public_key| self.handle_of(public_key)).collect())
    }

    /// Returns the matching objects that the caller may rotate, except those that were transferred apart from `private`.
    fn find_own_objects(
        &self,
        access: Access<'_>,
        private: &Key,
        template: &Template,
    ) -> Result<Vec<DecryptedObject>> {
        let mut own = Vec::new();
        for handle in self.find(access, template)? {
            let (found, key) = self.resolve_handle(access, handle)?;
            own.extend(found.filter(|found| {
                policy::check_object_permission(access, Operation::Rotate, &key, Some(found)).is_ok()
                    && belongs_with_key(found, private.object())
            }));
        }
        Ok(own)
    }

    /// Returns a private key's certificates, also those that others have imported, as far as [`limit_foreign_objects`] allows.
    pub(super) fn find_certificates(
        &self,
        access: Access<'_>,
        private: &Key,
    ) -> Result<Vec<DecryptedObject>> {
        let Some(wanted) = certificate_search_template(private) else { return Ok(Vec::new()) };
        let found = self.find(access, &wanted)?;
        let opened = found.into_iter().map(|handle| self.resolve_handle(access, handle));
        limit_foreign_objects(access, opened.filter_map(|one| one.map(|(found, _)| found).transpose()))
    }

    /// Returns the caller's public keys and certificates, which are transferred along with these key versions.
    pub(super) fn find_related_objects<'a>(
        &self,
        access: Access<'_>,
        versions: impl Iterator<Item = &'a DecryptedObject>,
    ) -> Result<Vec<DecryptedObject>> {
        let mut belongings = Vec::new();
        for version in versions.filter(|version| version.key.class() == CKO_PRIVATE_KEY) {
            belongings.extend(self.find_public_keys(access, &version.key)?);
            if let Some(certificates) = certificate_search_template(&version.key) {
                belongings.extend(self.find_own_objects(access, &version.key, &certificates)?);
            }
        }
        Ok(belongings)
    }
}
