//! Open keys and their operations. A key is either a key pair on the token, found by its CKA_UNIQUE_ID or its label, or a
//! new key that has not been finalised yet.

use crate::algorithm::{CngAlgorithm, CngPublicKey};
use crate::padding::TokenOperation;
use crate::token::{RetryPolicy, SessionPool};
use crate::{Result, system};
use cryptoki_sys::*;
use std::sync::{Arc, Mutex};
use strongroom_base::error::{self, Error};
use strongroom_base::lock::locked;
use strongroom_client::admin::Connection;
use strongroom_model::object::{Template, Value};
use strongroom_model::token::AttributeResults;
use strongroom_model::{Purpose, mechanism};
use strongroom_protocol::admin::calls::Calls;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;

pub(crate) struct CngKey {
    /// The name that the application passed: a label or a CKA_UNIQUE_ID. Empty for an ephemeral key, which cannot be
    /// finalised.
    pub name: String,
    /// Whether the application passed `NCRYPT_MACHINE_KEY_FLAG`. The token has no separate machine keys, so this only
    /// affects the `Key Type` property.
    pub is_machine_key: bool,
    pub state: Mutex<CngKeyState>,
}

#[derive(Clone)]
pub(crate) enum CngKeyState {
    Unfinalized(KeyBuilder),
    Finalized(Arc<KeyPair>),
}

/// The properties of a new key, collected until `NCryptFinalizeKey` generates it.
#[derive(Clone)]
pub(crate) struct KeyBuilder {
    /// The token on which the key will be generated, or `None` for an ephemeral (unnamed) key.
    pub token: Option<Arc<SessionPool>>,
    pub algorithm: &'static CngAlgorithm,
    /// Whether the application requested the generic CNG algorithm `ECDSA`, and has not chosen a curve yet.
    pub accepts_any_curve: bool,
    pub bits: u32,
    /// The key usage flags: `NCRYPT_ALLOW_SIGNING_FLAG`, `NCRYPT_ALLOW_DECRYPT_FLAG`, or both.
    pub usage: u32,
    /// Whether the key replaces an existing key of the same name (`NCRYPT_OVERWRITE_KEY_FLAG`).
    pub overwrites: bool,
}

pub(crate) struct KeyPair {
    token: Arc<SessionPool>,
    /// The token's handle of the private key. If the application has not supplied a PIN, it is the handle of the public
    /// key.
    handle: u64,
    pub public: CngPublicKey,
    pub usage: u32,
    pub unique_name: String,
    always_authenticate: bool,
}

/// The attributes that are read from the token when a key is opened. `NCryptEnumKeys` reads only the first three.
const KEY_ATTRIBUTES: [u64; 12] = [
    CKA_LABEL,
    CKA_KEY_TYPE,
    CKA_EC_PARAMS,
    CKA_PUBLIC_EXPONENT,
    CKA_MODULUS,
    CKA_PUBLIC_KEY_INFO,
    CKA_UNIQUE_ID,
    CKA_SIGN,
    CKA_DECRYPT,
    CKA_VERIFY,
    CKA_ENCRYPT,
    CKA_ALWAYS_AUTHENTICATE,
];

/// A key's attribute values, in the order of [`KEY_ATTRIBUTES`].
struct AttributeValues(AttributeResults);

impl AttributeValues {
    fn read(session: &Connection, key: u64, count: usize) -> error::Result<AttributeValues> {
        session.attributes(key, KEY_ATTRIBUTES[..count].to_vec()).map(AttributeValues)
    }

    fn value(&self, attribute: u64) -> Option<&Value> {
        self.0.get(KEY_ATTRIBUTES.iter().position(|read| *read == attribute)?)?.as_ref().ok()
    }

    fn bytes(&self, attribute: u64) -> &[u8] {
        if let Some(Value::Bytes(bytes)) = self.value(attribute) { bytes } else { &[] }
    }

    fn text(&self, attribute: u64) -> String {
        String::from_utf8_lossy(self.bytes(attribute)).into_owned()
    }

    fn flag(&self, attribute: u64) -> bool {
        matches!(self.value(attribute), Some(Value::Bool(true)))
    }

    fn algorithm(&self) -> Option<&'static CngAlgorithm> {
        let Some(Value::Ulong(key_type)) = self.value(CKA_KEY_TYPE) else { return None };
        CngAlgorithm::from_key_type(*key_type, self.bytes(CKA_EC_PARAMS))
    }
}

/// Finds the token's keys, optionally only those with the attribute value in `term`. Searches private keys if a PIN is
/// available, and public keys otherwise. The user's own keys come first.
fn find(token: &SessionPool, session: &Connection, term: Option<(u64, &[u8])>) -> error::Result<Vec<u64>> {
    find_in_class(session, if token.has_pin() { CKO_PRIVATE_KEY } else { CKO_PUBLIC_KEY }, term)
}

fn find_in_class(session: &Connection, class: u64, term: Option<(u64, &[u8])>) -> error::Result<Vec<u64>> {
    let mut template = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_TOKEN, Value::Bool(true))];
    template.extend(term.map(|(attribute, value)| (attribute, Value::Bytes(value.into()))));
    session.find(template)
}

/// Finds a key by its CKA_UNIQUE_ID, or else by its label. Certificates refer to their keys by that ID. So the ID takes
/// precedence, or an attacker could substitute a key by using the ID as its label.
fn find_by_name(token: &SessionPool, session: &Connection, name: &str) -> error::Result<Option<u64>> {
    let first =
        |attribute, value: &[u8]| Ok(find(token, session, Some((attribute, value)))?.first().copied());
    let is_uuid = name.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    if is_uuid {
        if let Some(key) = first(CKA_UNIQUE_ID, name.as_bytes())? {
            return Ok(Some(key));
        }
        if let Some(info) = public_key_info_of_counterpart(token, session, name)?
            && let Some(key) = first(CKA_PUBLIC_KEY_INFO, &info)?
        {
            return Ok(Some(key));
        }
    }
    first(CKA_LABEL, name.as_bytes())
}

/// Returns the SubjectPublicKeyInfo of the key pair that has a key with the CKA_UNIQUE_ID `id`.
///
/// The provider searches for private keys if it has a PIN, and for public keys otherwise. The two keys of a pair have
/// different IDs, so `id` may name the key that the search cannot find. This happens with applications such as .NET,
/// which open a key before they set its PIN. The caller then searches by SubjectPublicKeyInfo.
fn public_key_info_of_counterpart(
    token: &SessionPool,
    session: &Connection,
    id: &str,
) -> error::Result<Option<Vec<u8>>> {
    if !token.has_pin() {
        // Without a login the private key is not visible. Take the public key from a certificate in the Windows store
        // that refers to this private key.
        return Ok(system::linked_public_key(id));
    }
    let public_keys = find_in_class(session, CKO_PUBLIC_KEY, Some((CKA_UNIQUE_ID, id.as_bytes())))?;
    let public = public_keys
        .first()
        .map(|key| AttributeValues::read(session, *key, KEY_ATTRIBUTES.len()))
        .transpose()?;
    Ok(public.map(|key| key.bytes(CKA_PUBLIC_KEY_INFO).to_vec()))
}

/// Lists the labels and algorithms of all supported keys, sorted and without duplicates.
pub(crate) fn list(token: &SessionPool) -> Result<Vec<(String, &'static CngAlgorithm)>> {
    let mut all = token.run(RetryPolicy::Always, |session| {
        let mut all = Vec::new();
        for key in find(token, session, None)? {
            match AttributeValues::read(session, key, 3) {
                Ok(key) => all.extend(key.algorithm().map(|algorithm| (key.text(CKA_LABEL), algorithm))),
                Err(error) if error == Error::ObjectHandleInvalid => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    })?;
    all.retain(|(name, _)| !name.is_empty());
    all.sort_by(|one, other| one.0.cmp(&other.0));
    all.dedup_by(|one, other| one.0 == other.0);
    Ok(all)
}

impl KeyPair {
    pub(crate) fn open(token: Arc<SessionPool>, name: &str) -> Result<KeyPair> {
        let found = token.run(RetryPolicy::Always, |session| find_by_name(&token, session, name))?;
        KeyPair::read(token, found.ok_or(NTE_BAD_KEYSET)?)
    }

    fn read(token: Arc<SessionPool>, handle: u64) -> Result<KeyPair> {
        let key = token.run(RetryPolicy::Always, |session| {
            AttributeValues::read(session, handle, KEY_ATTRIBUTES.len())
        })?;
        let numbers = (key.bytes(CKA_PUBLIC_EXPONENT), key.bytes(CKA_MODULUS));
        let public = key
            .algorithm()
            .and_then(|algorithm| CngPublicKey::new(algorithm, numbers, key.bytes(CKA_PUBLIC_KEY_INFO)));
        // Without a PIN only the public key is visible, so infer signing from CKA_VERIFY and decryption from
        // CKA_ENCRYPT.
        let (signs, decrypts) =
            if token.has_pin() { (CKA_SIGN, CKA_DECRYPT) } else { (CKA_VERIFY, CKA_ENCRYPT) };
        let usage_if = |attribute, flag| if key.flag(attribute) { flag } else { 0 };
        Ok(KeyPair {
            token,
            handle,
            public: public.ok_or(NTE_NOT_SUPPORTED)?,
            usage: usage_if(signs, NCRYPT_ALLOW_SIGNING_FLAG) | usage_if(decrypts, NCRYPT_ALLOW_DECRYPT_FLAG),
            unique_name: key.text(CKA_UNIQUE_ID),
            always_authenticate: key.flag(CKA_ALWAYS_AUTHENTICATE),
        })
    }

    /// Signs or decrypts with the private key.
    pub(crate) fn run_private_operation(
        &self,
        purpose: Purpose,
        operation: &TokenOperation,
    ) -> Result<Vec<u8>> {
        require_pin(&self.token)?;
        self.token.run(RetryPolicy::Always, |session| {
            start(session, purpose, operation, self.handle)?;
            if self.always_authenticate {
                self.token.confirm(session)?;
            }
            session.one_shot(purpose, operation.data.clone())
        })
    }

    pub(crate) fn encrypt(&self, operation: &TokenOperation) -> Result<Vec<u8>> {
        self.run_public_operation(Purpose::Encrypt, operation, |session| {
            session.one_shot(Purpose::Encrypt, operation.data.clone())
        })
    }

    pub(crate) fn verify(&self, operation: &TokenOperation, signature: Vec<u8>) -> Result<()> {
        self.run_public_operation(Purpose::Verify, operation, |session| {
            session.verify_whole(operation.data.clone(), signature.clone())
        })
    }

    /// Runs a public key operation with a temporary session object, because the token may store only the private key.
    fn run_public_operation<T>(
        &self,
        purpose: Purpose,
        operation: &TokenOperation,
        finish: impl Fn(&Connection) -> error::Result<T>,
    ) -> Result<T> {
        self.token.run(RetryPolicy::Always, |session| {
            let created = session.create(vec![self.public.template()], Vec::new())?.unwrap_or_default();
            let key = *created.first().ok_or(Error::GeneralError)?;
            let result = start(session, purpose, operation, key).and_then(|()| finish(session));
            session.destroy(created).and(result)
        })
    }

    /// Destroys the private key and its public key. Deleting the active version destroys all versions. Deleting a retired or
    /// pending version destroys only that version, so that removing an old certificate with its key does not affect the key
    /// in use.
    pub(crate) fn delete(&self) -> Result<()> {
        require_pin(&self.token)?;
        delete(&self.token, self.handle)
    }
}

fn require_pin(token: &SessionPool) -> Result<()> {
    // The provider has no user interface with which to prompt for a PIN.
    if token.has_pin() { Ok(()) } else { Err(NTE_SILENT_CONTEXT) }
}

fn start(session: &Connection, purpose: Purpose, operation: &TokenOperation, key: u64) -> error::Result<()> {
    session
        .start(purpose, mechanism::find(operation.mechanism)?, operation.parameters.clone(), Some(key))
        .map(drop)
}

fn delete(token: &SessionPool, key: u64) -> Result<()> {
    token.run(RetryPolicy::Always, |session| {
        let mut all = session.affected_versions(key)?;
        for version in all.clone() {
            all.extend(session.public_keys_of(version)?);
        }
        session.destroy(all)
    })
}

impl CngKeyState {
    pub(crate) fn token(&self) -> Option<&SessionPool> {
        match self {
            CngKeyState::Unfinalized(builder) => builder.token.as_deref(),
            CngKeyState::Finalized(pair) => Some(&pair.token),
        }
    }
}

impl KeyBuilder {
    /// Returns the token on which the key will be generated. Fails with `NTE_NOT_SUPPORTED` for an unnamed key, because
    /// the provider does not generate ephemeral keys.
    fn token(&self) -> Result<&Arc<SessionPool>> {
        self.token.as_ref().ok_or(NTE_NOT_SUPPORTED)
    }

    /// Returns the existing keys with this name. Fails with `NTE_EXISTS` if there are any and overwriting was not requested.
    pub(crate) fn conflicting_keys(&self, name: &str) -> Result<Vec<u64>> {
        let (token, label) = (self.token()?, (CKA_LABEL, name.as_bytes()));
        let found = token.run(RetryPolicy::Always, |session| find(token, session, Some(label)))?;
        if found.is_empty() || self.overwrites { Ok(found) } else { Err(NTE_EXISTS) }
    }

    /// Generates the key pair on the token. Keys that it overwrites are deleted only after the new key exists.
    pub(crate) fn finalize(&self, name: &str) -> Result<KeyPair> {
        let token = self.token()?;
        require_pin(token)?;
        let conflicting_keys = self.conflicting_keys(name)?;
        let (mechanism_id, size) = self.algorithm.generation_mechanism(self.bits);
        let usage_if = |flag| Value::Bool(self.usage & flag != 0);
        let (signs, decrypts) = (usage_if(NCRYPT_ALLOW_SIGNING_FLAG), usage_if(NCRYPT_ALLOW_DECRYPT_FLAG));
        let key_template = |extra: Template| {
            [vec![(CKA_TOKEN, Value::Bool(true)), (CKA_LABEL, Value::Bytes(name.into()))], extra].concat()
        };
        let public = key_template(vec![size, (CKA_VERIFY, signs.clone()), (CKA_ENCRYPT, decrypts.clone())]);
        let protection =
            [(CKA_PRIVATE, true), (CKA_SENSITIVE, true), (CKA_EXTRACTABLE, false), (CKA_UNWRAP, false)];
        let protection = protection.map(|(attribute, flag)| (attribute, Value::Bool(flag)));
        let private = key_template([&protection[..], &[(CKA_SIGN, signs), (CKA_DECRYPT, decrypts)]].concat());
        let (_, created) = token.run(RetryPolicy::Never, |session| {
            session.generate_key_pair(mechanism::find(mechanism_id)?, public.clone(), private.clone())
        })?;
        for old_key in conflicting_keys {
            match delete(token, old_key) {
                // Ignore a failure to delete another user's key with the same name. That key stays, but searches return
                // this user's own key first.
                Ok(()) | Err(NTE_PERM | NTE_BAD_KEYSET) => {}
                Err(error) => return Err(error),
            }
        }
        KeyPair::read(Arc::clone(token), created)
    }
}

impl CngKey {
    pub(crate) fn new(name: String, flags: u32, state: CngKeyState) -> CngKey {
        CngKey { name, is_machine_key: flags & NCRYPT_MACHINE_KEY_FLAG != 0, state: Mutex::new(state) }
    }

    /// Returns the key pair, or `NTE_BAD_KEY_STATE` if the key is not finalised.
    pub(crate) fn pair(&self) -> Result<Arc<KeyPair>> {
        match &*locked(&self.state) {
            CngKeyState::Finalized(pair) => Ok(Arc::clone(pair)),
            CngKeyState::Unfinalized(_) => Err(NTE_BAD_KEY_STATE),
        }
    }

    pub(crate) fn finalize(&self) -> Result<()> {
        let mut state = locked(&self.state);
        let CngKeyState::Unfinalized(builder) = &*state else { return Err(NTE_BAD_KEY_STATE) };
        *state = CngKeyState::Finalized(Arc::new(builder.finalize(&self.name)?));
        Ok(())
    }

    /// Sets the PIN for later operations. A finalised key is reopened, so a wrong PIN is reported immediately.
    pub(crate) fn set_pin(&self, pin: Option<String>) -> Result<()> {
        match &mut *locked(&self.state) {
            CngKeyState::Unfinalized(KeyBuilder { token: None, .. }) => {}
            CngKeyState::Unfinalized(builder) => builder.token = Some(SessionPool::from_config(pin)?),
            CngKeyState::Finalized(pair) => {
                *pair = Arc::new(KeyPair::open(SessionPool::from_config(pin)?, &self.name)?)
            }
        }
        Ok(())
    }
}
