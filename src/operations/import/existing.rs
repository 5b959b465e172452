//! Decides whether the token already has a key pair or a certificate that is being imported.
//!
//! Any user can store a copy of a public key or a certificate, under names of their choice. Such a copy must not keep the
//! importer from storing their own.

use super::renewal::Renewal;
use super::{ImportPlanner, find_stored, label_of, search_template};
use crate::key::namesakes::{read_source, select_own};
use crate::key::state::AttributeReader;
use cryptoki_sys::*;
use strongroom_keyfile::validation::{ValidatedPublicKey, validate_public_key};
use strongroom_model::object::AttributeEntry;
use strongroom_model::token::{Handle, Role};
use strongroom_model::x509::Certificate;
use strongroom_protocol::admin::report::Failure;

impl ImportPlanner<'_> {
    /// Returns the label of a token object with these attributes: the importer's own, or else one that `serves` accepts.
    /// If nothing matches, remembers the search, so that the token can repeat it atomically when it creates the objects.
    fn find_existing_label(
        &mut self,
        class: u64,
        terms: &[AttributeEntry],
        serves: impl Fn(Handle) -> Result<bool, Failure>,
    ) -> Result<Option<String>, Failure> {
        let stored = find_stored(self.session, class, terms)?;
        if stored.is_empty() {
            self.absent_templates.push(search_template(class, terms));
        }
        let own = select_own(self.session, &stored)?;
        for object in stored {
            if own.contains(&object) || serves(object)? {
                return Ok(Some(label_of(self.session, object)));
            }
        }
        Ok(None)
    }

    /// Only somebody who has the private key can have stored it.
    pub(super) fn find_existing_private_key(
        &mut self,
        key: &ValidatedPublicKey,
    ) -> Result<Option<String>, Failure> {
        self.find_existing_label(CKO_PRIVATE_KEY, std::slice::from_ref(&key.search_attribute), |_| Ok(true))
    }

    /// Another user's copy serves no new private key. Alone, it must have the requested `label`.
    pub(super) fn find_existing_public_key(
        &mut self,
        key: &ValidatedPublicKey,
        label: &str,
    ) -> Result<Option<String>, Failure> {
        let ImportPlanner { session, has_new_key, .. } = *self;
        let has_stored_key = !self.existing_key_labels.is_empty();
        self.find_existing_label(CKO_PUBLIC_KEY, std::slice::from_ref(&key.search_attribute), |copy| {
            let is_same = AttributeReader { session, key: copy }.bytes(CKA_PUBLIC_KEY_INFO) == key.info;
            Ok(is_same && !has_new_key && (has_stored_key || label_of(session, copy) == label))
        })
    }

    /// Whoever has the certificate's private key needs a copy with the key's `id`. For a CA, it must also be from the key's
    /// owner, or it would name no issuer.
    pub(super) fn find_existing_certificate(
        &mut self,
        certificate: &Certificate,
        renewal: &Renewal,
        terms: &[AttributeEntry],
        id: &[u8],
    ) -> Result<Option<String>, Failure> {
        let session = self.session;
        let key = validate_public_key(&certificate.public_key_info).ok();
        let is_imported =
            |key: &ValidatedPublicKey| self.processed_keys.iter().any(|(info, ..)| *info == key.info);
        let is_key_new = self.has_new_key && key.as_ref().is_some_and(is_imported);
        self.find_existing_label(CKO_CERTIFICATE, terms, |copy| {
            if renewal.needs_own_copy() {
                return Ok(false);
            }
            let Some(key) = &key else { return Ok(true) };
            let fits = !certificate.is_ca() && AttributeReader { session, key: copy }.bytes(CKA_ID) == id;
            match find_stored(session, CKO_PRIVATE_KEY, std::slice::from_ref(&key.search_attribute))?.first()
            {
                Some(private) => {
                    Ok(fits || read_source(session, copy)?.belongs_with(&read_source(session, *private)?))
                }
                None => Ok(fits || !is_key_new),
            }
        })
    }

    /// Plans to set an existing certificate's `CKA_ID` to the ID of its key, because another program may have stored
    /// the certificate with a different ID. Only an officer can change another user's.
    pub(super) fn link_to_key(&mut self, terms: &[AttributeEntry], id: &[u8]) -> Result<(), Failure> {
        let session = self.session;
        for existing in find_stored(session, CKO_CERTIFICATE, terms)? {
            if (AttributeReader { session, key: existing }).bytes(CKA_ID) != id
                && let Some(user) = session.current_user()?
                && (user.role == Role::Officer || *read_source(session, existing)?.owner() == user.name)
            {
                self.id_updates.push((existing, id.to_vec()));
            }
        }
        Ok(())
    }
}
