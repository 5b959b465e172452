//! Finds certificates that programs would pair with the wrong key. Programs match a certificate to its key by CKA_ID or
//! by label, and rarely compare the public keys. The search needs no login.

use super::undecrypted::{PrivateKeyRecord, find_first_version_id};
use crate::objects::certified_rotation::extract_public_key_attribute;
use crate::objects::profile::list_scopes_with_private_keys;
use crate::objects::restrictions::active_version;
use crate::records::object::{DecryptedObject, is_version_of, public_object_creator};
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::{AttributeType, Object, Value, search, version};
use strongroom_store::{RecordKind, Store};

const ANONYMOUS_ACCESS: Access<'static> = Access { login: None, write: false, session: 0 };

/// A certificate that shares its CKA_ID or label with a key, but certifies a different public key.
pub struct MismatchedCertificate {
    pub id: Id,
    pub label: String,
    /// The attribute that the certificate shares with the key: `CKA_ID` or `CKA_LABEL`.
    pub shared_attribute: AttributeType,
}

impl Token {
    /// Returns the public certificates that share a `CKA_ID` or label with one or more keys, but certify none of those
    /// keys. If a certificate's creator has its key, only the keys that this user can see count.
    pub fn mismatched_certificates(&self) -> Result<Vec<MismatchedCertificate>> {
        let store = self.refresh_and_get_store()?;
        let all_scopes = list_scopes_with_private_keys(&store)?;
        let mut mismatched = Vec::new();
        for decrypted in self.find_and_decrypt_token_objects(ANONYMOUS_ACCESS, CKO_CERTIFICATE, None)? {
            let decrypted = decrypted?;
            let certificate = decrypted.key.object();
            if certificate.bytes(CKA_PUBLIC_KEY_INFO).is_empty() {
                continue;
            }
            let names = [CKA_ID, CKA_LABEL].into_iter().filter(|kind| !certificate.bytes(*kind).is_empty());
            let names: Vec<_> =
                names.map(|kind| (kind, Value::Bytes(certificate.bytes(kind).to_vec()))).collect();
            // Each user has an index of their own, and whoever stored the certificate usually has its key.
            let mut creator_scopes = vec![Id::NONE, public_object_creator(certificate)];
            creator_scopes.dedup();
            let mut scopes = &all_scopes;
            for name in &names {
                let keys = self.find_private_key_records(&store, &creator_scopes, name)?;
                if keys.iter().any(|key| key.has_public_key_of(&store, certificate)) {
                    scopes = &creator_scopes;
                    break;
                }
            }
            for name in names {
                if self.name_belongs_to_other_key(&store, scopes, certificate, &name)?
                    && !self.is_issuer_in_chain(certificate, &name)?
                {
                    let label = String::from_utf8_lossy(certificate.bytes(CKA_LABEL)).into_owned();
                    mismatched.push(MismatchedCertificate {
                        id: decrypted.header.id,
                        label,
                        shared_attribute: name.0,
                    });
                    break;
                }
            }
        }
        Ok(mismatched)
    }

    /// Decrypts the visible token objects of a class one by one, optionally filtered by one attribute. Other users choose
    /// the number and the size of public objects, so the caller keeps only those that it needs.
    pub(crate) fn find_and_decrypt_token_objects<'a>(
        &'a self,
        access: Access<'a>,
        class: u64,
        attribute: Option<&(AttributeType, Value)>,
    ) -> Result<impl Iterator<Item = Result<DecryptedObject>> + use<'a>> {
        let mut template = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_TOKEN, Value::Bool(true))];
        template.extend(attribute.cloned());
        let resolved =
            self.find(access, &template)?.into_iter().map(move |handle| self.resolve_handle(access, handle));
        Ok(resolved.filter_map(|result| result.map(|(found, _)| found).transpose()))
    }

    fn find_private_key_records(
        &self,
        store: &Store,
        scopes: &[Id],
        name: &(AttributeType, Value),
    ) -> Result<Vec<PrivateKeyRecord>> {
        let template = vec![name.clone(), (CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))];
        let ids =
            store.find_ids(RecordKind::Object, scopes, &search::search_terms_for_template(&template))?;
        ids.into_iter()
            .filter_map(|id| self.load_private_key_record(store, ANONYMOUS_ACCESS, id).transpose())
            .collect()
    }

    /// Returns whether `name` (the certificate's label or `CKA_ID`) leads to the wrong key: some keys have that name,
    /// but `certificate` certifies no active one among them.
    fn name_belongs_to_other_key(
        &self,
        store: &Store,
        scopes: &[Id],
        certificate: &Object,
        name: &(AttributeType, Value),
    ) -> Result<bool> {
        let keys = self.find_private_key_records(store, scopes, name)?;
        // The blind index has no public value for post-quantum keys, so compare their public key objects instead.
        if keys.is_empty() || extract_public_key_attribute(certificate).is_none() {
            let mut has_keys = false;
            for key in self.find_and_decrypt_token_objects(ANONYMOUS_ACCESS, CKO_PUBLIC_KEY, Some(name))? {
                if is_same_key(certificate, key?.key.object()) {
                    return Ok(false);
                }
                has_keys = true;
            }
            return Ok(has_keys);
        }
        let (certified, others): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| key.has_public_key_of(store, certificate));
        match &certified[..] {
            [] => Ok(true),
            [key] if !others.is_empty() => is_replaced_by_one_of(store, key, &others),
            _ => Ok(false),
        }
    }

    /// Returns whether this certificate is the issuer of another certificate with the same label or `CKA_ID`. Some
    /// programs give every certificate in a chain the label and `CKA_ID` of the leaf key.
    fn is_issuer_in_chain(&self, certificate: &Object, name: &(AttributeType, Value)) -> Result<bool> {
        let subject = certificate.bytes(CKA_SUBJECT);
        let is_issued =
            |other: &Object| other.bytes(CKA_ISSUER) == subject && other.bytes(CKA_SUBJECT) != subject;
        for other in self.find_and_decrypt_token_objects(ANONYMOUS_ACCESS, CKO_CERTIFICATE, Some(name))? {
            if is_issued(other?.key.object()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn is_same_key(certificate: &Object, public_key: &Object) -> bool {
    let same_value = |value| search::matches(public_key, &vec![value]);
    version::has_same_public_key(certificate, public_key)
        || extract_public_key_attribute(certificate).is_some_and(same_value)
}

/// Returns whether one of `others` is the active version of `key`. This check is needed because a version that was
/// retired only in the restrictions record is still in the blind index under its former label and `CKA_ID`.
fn is_replaced_by_one_of(store: &Store, key: &PrivateKeyRecord, others: &[PrivateKeyRecord]) -> Result<bool> {
    let series = find_first_version_id(store, &key.row)?.unwrap_or(key.id());
    let active = active_version(store, series)?;
    Ok(others.iter().any(|other| Some(other.id()) == active && is_version_of(store, &other.row, series)))
}
