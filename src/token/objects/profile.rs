//! The built-in objects that advertise conformance: a CKO_PROFILE object per supported profile (PKCS#11 Profiles 3.1)
//! and, in the `fips` build, a CKO_VALIDATION object that names the cryptographic module.

use crate::Token;
use crate::objects::listing::Search;
use crate::records::object::public_object_creator;
use cryptoki_sys::*;
use std::collections::HashSet;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::{Object, Template, Value, search};
use strongroom_store::{ReadRecords, RecordKind, Store};

const PROFILES: &[(CK_PROFILE_ID, &str)] = &[
    (CKP_BASELINE_PROVIDER, "baseline provider"),
    (CKP_EXTENDED_PROVIDER, "extended provider"),
    (CKP_AUTHENTICATION_TOKEN, "authentication token"),
    (CKP_PUBLIC_CERTIFICATES_TOKEN, "public certificates token"),
];

/// The value of `CKA_VALIDATION_FLAG` in the token's `CKO_VALIDATION` object. `C_GetSessionValidationFlags` returns it
/// after a FIPS-approved operation.
pub const VALIDATION_FLAG: u64 = 1;

/// Creates a read-only built-in object.
fn create_built_in_object(class: u64, id: String, label: &str, extra: Template) -> Object {
    let false_attributes = [CKA_PRIVATE, CKA_MODIFIABLE, CKA_COPYABLE, CKA_DESTROYABLE];
    let mut attributes = vec![
        (CKA_CLASS, Value::Ulong(class)),
        (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
        (CKA_UNIQUE_ID, Value::Bytes(id.into_bytes())),
        (CKA_TOKEN, Value::Bool(true)),
    ];
    attributes.extend(false_attributes.map(|kind| (kind, Value::Bool(false))));
    attributes.extend(extra);
    Object::new(attributes)
}

/// Returns whether `object` is the public certificates profile, which is advertised only if
/// [`Token::meets_public_certificates_profile`].
pub(crate) fn is_public_certificates_profile(object: &Object) -> bool {
    object.number(CKA_PROFILE_ID) == Some(CKP_PUBLIC_CERTIFICATES_TOKEN)
}

impl Token {
    /// Returns whether the token conforms to `CKP_PUBLIC_CERTIFICATES_TOKEN`. The profile requires that, for each
    /// public certificate, a program can tell from the `CKA_ID` whether the key exists, without logging in. NSS relies
    /// on this, and does not search again after login. A private key that has no public key object, as Java creates,
    /// violates the profile.
    pub fn meets_public_certificates_profile(&self) -> Result<bool> {
        let store = self.refresh_and_get_store()?;
        let has = |scopes: &[Id], class, id: &Value| {
            find_by_class(&store, scopes, class, Some(id)).map(|found| !found.is_empty())
        };
        let (mut unmatched, mut conforms) = (Vec::new(), true);
        self.for_each_certified_id(
            &store,
            list_certificates(&store)?,
            |CertifiedId { record, id, creator }| {
                if conforms
                    && !has(&[Id::NONE], CKO_PUBLIC_KEY, id)?
                    && !has(&[Id::NONE], CKO_PRIVATE_KEY, id)?
                {
                    conforms = !has(&[creator], CKO_PRIVATE_KEY, id)?;
                    unmatched.push(record);
                }
                Ok(())
            },
        )?;
        // Every search that matches the profile object gets here, and a token may have thousands of users.
        if conforms && !unmatched.is_empty() {
            let scopes = list_scopes_with_private_keys(&store)?;
            self.for_each_certified_id(&store, unmatched, |CertifiedId { id, .. }| {
                conforms = conforms && !has(&scopes, CKO_PRIVATE_KEY, id)?;
                Ok(())
            })?;
        }
        Ok(conforms)
    }

    /// Returns the private keys of all users that have no public certificate with the same CKA_ID.
    pub fn find_keys_without_certificate(&self) -> Result<Vec<Id>> {
        let store = self.refresh_and_get_store()?;
        // Whoever stored a certificate usually has its key. Only a user with other keys needs a search for each ID.
        let (mut certificates, mut settled) = (Vec::new(), HashSet::new());
        self.for_each_certified_id(
            &store,
            list_certificates(&store)?,
            |CertifiedId { record, id, creator }| {
                certificates.push(record);
                settled.extend(find_by_class(&store, &[creator], CKO_PRIVATE_KEY, Some(id))?);
                Ok(())
            },
        )?;
        let (mut scopes, mut keys) = (Vec::new(), Vec::new());
        for scope in list_scopes_with_private_keys(&store)? {
            let own = find_by_class(&store, &[scope], CKO_PRIVATE_KEY, None)?;
            if !own.iter().all(|key| settled.contains(key)) {
                scopes.push(scope);
                keys.extend(own);
            }
        }
        if !scopes.is_empty() {
            self.for_each_certified_id(&store, certificates, |CertifiedId { id, .. }| {
                settled.extend(find_by_class(&store, &scopes, CKO_PRIVATE_KEY, Some(id))?);
                Ok(())
            })?;
        }
        keys.retain(|key| settled.insert(*key));
        Ok(keys)
    }

    /// Visits those of the public `certificates` that have a CKA_ID, one at a time, because it may be large. A damaged one is
    /// logged, and is not visible to any caller.
    fn for_each_certified_id(
        &self,
        store: &Store,
        certificates: Vec<Id>,
        mut visit: impl FnMut(CertifiedId<'_>) -> Result<()>,
    ) -> Result<()> {
        let listing = Search { store, login: None, template: &Template::new() };
        self.decrypt_records(listing, certificates, &mut |record, cached| {
            let Some(object) = cached.map(|cached| cached.opened.key.object()) else { return Ok(()) };
            let Some(id) = object.get(CKA_ID).filter(|id| id.bytes() != Some(&[])) else { return Ok(()) };
            visit(CertifiedId { record, id, creator: public_object_creator(object) })
        })
    }
}

/// The `CKA_ID` of a public certificate, and the user who stored the certificate.
struct CertifiedId<'a> {
    record: Id,
    id: &'a Value,
    creator: Id,
}

fn list_certificates(store: &Store) -> Result<Vec<Id>> {
    find_by_class(store, &[Id::NONE], CKO_CERTIFICATE, None)
}

/// Returns the indexes that have a private key: `Id::NONE` for public objects, and one for each user.
pub(super) fn list_scopes_with_private_keys(store: &Store) -> Result<Vec<Id>> {
    let users = store.list(RecordKind::User)?.into_iter().map(|header| header.id);
    let mut scopes = Vec::new();
    for scope in [Id::NONE].into_iter().chain(users) {
        if !find_by_class(store, &[scope], CKO_PRIVATE_KEY, None)?.is_empty() {
            scopes.push(scope);
        }
    }
    Ok(scopes)
}

/// Finds the objects of a class in the blind index, which needs no login. `id` optionally filters by CKA_ID.
fn find_by_class(store: &Store, owners: &[Id], class: u64, id: Option<&Value>) -> Result<Vec<Id>> {
    let mut template = vec![(CKA_CLASS, Value::Ulong(class))];
    template.extend(id.map(|id| (CKA_ID, id.clone())));
    store.find_ids(RecordKind::Object, owners, &search::search_terms_for_template(&template))
}

/// Returns the built-in objects: one per profile, and the validation object if there is one.
pub(crate) fn create_built_in_objects() -> impl Iterator<Item = Object> {
    let profiles = PROFILES.iter().map(|(profile, label)| {
        create_built_in_object(
            CKO_PROFILE,
            format!("profile-{profile}"),
            label,
            vec![(CKA_PROFILE_ID, Value::Ulong(*profile))],
        )
    });
    profiles.chain(create_validation_object())
}

/// Returns the `CKO_VALIDATION` object of a FIPS build. The object only defines the validation flag; it names no
/// validation authority or certificate.
fn create_validation_object() -> Option<Object> {
    let version = strongroom_crypto::fips_module_version()?;
    let text = |text: &str| Value::Bytes(text.as_bytes().to_vec());
    let extra = vec![
        (CKA_VALIDATION_TYPE, Value::Ulong(CKV_TYPE_SOFTWARE)),
        (CKA_VALIDATION_VERSION, Value::Bytes(vec![0, 0])),
        (CKA_VALIDATION_LEVEL, Value::Ulong(0)),
        (CKA_VALIDATION_MODULE_ID, text(&version)),
        (CKA_VALIDATION_FLAG, Value::Ulong(VALIDATION_FLAG)),
        (CKA_VALIDATION_AUTHORITY_TYPE, Value::Ulong(CKV_AUTHORITY_TYPE_UNSPECIFIED)),
        (CKA_VALIDATION_COUNTRY, text("")),
        (CKA_VALIDATION_CERTIFICATE_IDENTIFIER, text("")),
        (CKA_VALIDATION_CERTIFICATE_URI, text("")),
        (CKA_VALIDATION_VENDOR_URI, text("")),
        (CKA_VALIDATION_PROFILE, text("approved services of this module; no certificate covers this build")),
    ];
    Some(create_built_in_object(CKO_VALIDATION, "validation".into(), "FIPS module", extra))
}
