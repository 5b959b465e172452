//! The objects that say what this token conforms to: CKO_PROFILE (PKCS#11 Profiles 3.1), and in the `fips` build one
//! CKO_VALIDATION that names the module.

use crate::store::{Kind, ReadRecords, Store};
use crate::token::Token;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::{Object, Template, Value, search};

const PROFILES: &[(CK_PROFILE_ID, &str)] = &[
    (CKP_BASELINE_PROVIDER, "baseline provider"),
    (CKP_EXTENDED_PROVIDER, "extended provider"),
    (CKP_AUTHENTICATION_TOKEN, "authentication token"),
    (CKP_PUBLIC_CERTIFICATES_TOKEN, "public certificates token"),
];

/// CKA_VALIDATION_FLAG of [`validation`]. C_GetSessionValidationFlags returns it after an approved service.
pub const VALIDATION_FLAG: u64 = 1;

/// An object of the token itself, which nobody can change.
fn own(class: u64, id: String, label: &str, more: Template) -> Object {
    let no = [CKA_PRIVATE, CKA_MODIFIABLE, CKA_COPYABLE, CKA_DESTROYABLE];
    let mut attributes = vec![
        (CKA_CLASS, Value::Ulong(class)),
        (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
        (CKA_UNIQUE_ID, Value::Bytes(id.into_bytes())),
        (CKA_TOKEN, Value::Bool(true)),
    ];
    attributes.extend(no.map(|kind| (kind, Value::Bool(false))));
    attributes.extend(more);
    Object::new(attributes)
}

/// Whether an object is the profile that the token does not always claim: [`Token::shows_keys_of_certificates`].
pub fn is_public_certificates(object: &Object) -> bool {
    object.number(CKA_PROFILE_ID) == Some(CKP_PUBLIC_CERTIFICATES_TOKEN)
}

impl Token {
    /// Whether the token keeps the promise of CKP_PUBLIC_CERTIFICATES_TOKEN: for each public certificate, a program
    /// that is not logged in can find out by the CKA_ID whether there is a key. NSS relies on that, and does not look
    /// again after the login. A private key without a public half in the token, as Java makes them, breaks the promise.
    pub fn shows_keys_of_certificates(&self) -> Result<bool> {
        let store = self.looked()?;
        let certificates = self.ids_of_certificates(&store)?;
        // Each search that matches the profile asks, and a token may have thousands of users.
        let owners = if certificates.is_empty() { Vec::new() } else { owners(&store)? };
        for id in certificates {
            let seen = !halves(&store, &[Id::NONE], CKO_PUBLIC_KEY, Some(&id))?.is_empty()
                || !halves(&store, &[Id::NONE], CKO_PRIVATE_KEY, Some(&id))?.is_empty();
            if !seen && !halves(&store, &owners, CKO_PRIVATE_KEY, Some(&id))?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The private keys, of all users, that have no public certificate with their CKA_ID beside them.
    pub fn keys_without_certificate(&self) -> Result<Vec<Id>> {
        let store = self.looked()?;
        let owners = owners(&store)?;
        let mut keys = halves(&store, &owners, CKO_PRIVATE_KEY, None)?;
        for id in self.ids_of_certificates(&store)? {
            let beside = halves(&store, &owners, CKO_PRIVATE_KEY, Some(&id))?;
            keys.retain(|key| !beside.contains(key));
        }
        Ok(keys)
    }

    /// CKA_ID of each public certificate that has one.
    fn ids_of_certificates(&self, store: &Store) -> Result<Vec<Value>> {
        let mut ids = Vec::new();
        for certificate in halves(store, &[Id::NONE], CKO_CERTIFICATE, None)? {
            let opened = match self.open_record(store, None, certificate) {
                // A damaged one is named in the log, and shown to nobody.
                Err(Error::DeviceError) => None,
                other => other?,
            };
            let id = opened.and_then(|opened| opened.key.object().get(CKA_ID).cloned());
            ids.extend(id.filter(|id| id.bytes() != Some(&[])));
        }
        Ok(ids)
    }
}

/// All possible owners of objects: nobody, and each user.
fn owners(store: &Store) -> Result<Vec<Id>> {
    let users = store.list(Kind::User)?;
    Ok([Id::NONE].into_iter().chain(users.iter().map(|header| header.id)).collect())
}

/// The objects of a class, found by the index, which needs no login. With `id`, only those with this CKA_ID.
fn halves(store: &Store, owners: &[Id], class: u64, id: Option<&Value>) -> Result<Vec<Id>> {
    let mut template = vec![(CKA_CLASS, Value::Ulong(class))];
    template.extend(id.map(|id| (CKA_ID, id.clone())));
    store.ids(Kind::Object, owners, &search::query(&template))
}

/// One object for each profile, and one about validation if there is any.
pub fn objects() -> impl Iterator<Item = Object> {
    let profiles = PROFILES.iter().map(|(profile, label)| {
        own(CKO_PROFILE, format!("profile-{profile}"), label, vec![(CKA_PROFILE_ID, Value::Ulong(*profile))])
    });
    profiles.chain(validation())
}

/// Gives the flag its meaning and claims no more: it names no authority and no certificate.
fn validation() -> Option<Object> {
    let version = strongroom_crypto::fips_module_version()?;
    let text = |text: &str| Value::Bytes(text.as_bytes().to_vec());
    let more = vec![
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
    Some(own(CKO_VALIDATION, "validation".into(), "FIPS module", more))
}
