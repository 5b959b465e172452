//! The XKS key operations Encrypt, Decrypt and GetKeyMetadata, performed with keys in the token.
//!
//! AES-GCM authenticates `length of the AAD (2 bytes) | AAD | length of the metadata (1 byte) | metadata`. The metadata
//! is the key's version in 4 bytes, and is empty for version 1.

use crate::accounts::{ServedStore, XksAccount};
use crate::api::{
    DecryptRequest, EncryptRequest, EncryptResponse, PROXY_NOT_LOGGED_IN_ERROR, XksError, XksErrorKind,
};
use crate::store::KeyStoreKey;
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::{Hash, Secret, random};
use strongroom_model::Purpose;
use strongroom_model::key_state::{self, KeyState};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::Value;
use strongroom_model::token::Handle;
use strongroom_session::{Library, OperationOutput};

const TAG_LENGTH: usize = 16;
/// The IV length in bytes. With random 16-byte IVs, collisions are negligible. With 12-byte IVs, a key would have to be
/// rotated after 2^32 encryptions.
const IV_LENGTH: usize = 16;

const UNKNOWN_KEY_ERROR: XksError = XksErrorKind::KeyNotFound.because("this key store has no such key");
const KEY_DELETED_ERROR: XksError = XksErrorKind::KeyNotFound.because("the key is deleted");
const UNKNOWN_KEY_VERSION_ERROR: XksError =
    XksErrorKind::InvalidCiphertext.because("the key has no such version");
const UNRECOGNIZED_METADATA_ERROR: XksError =
    XksErrorKind::InvalidCiphertext.because("ciphertextMetadata was not created by this proxy");
const NO_ACTIVE_KEY_VERSION_ERROR: XksError =
    XksErrorKind::InvalidState.because("the key has no active version for this user, only a pending version");
const GCM_NOT_ALLOWED_ERROR: XksError =
    XksErrorKind::InvalidKeyUsage.because("the key's CKA_ALLOWED_MECHANISMS does not include AES-GCM");

/// The key that a request refers to, with its key store and account.
pub(crate) struct RequestedKey<'a> {
    pub account: &'a XksAccount,
    pub store: &'a ServedStore,
    pub key_id: &'a str,
    key: Arc<KeyStoreKey>,
}

/// Returns whether a key's CKA_ALLOWED_MECHANISMS value permits AES-GCM, which KMS requires. A missing or empty list
/// permits it.
pub fn allows_gcm(allowed: Option<&Result<Value>>) -> bool {
    !matches!(allowed, Some(Ok(Value::Mechanisms(list))) if !list.is_empty() && !list.contains(&CKM_AES_GCM))
}

fn frame_aad(aad: &[u8], length: usize, metadata: &[u8]) -> Vec<u8> {
    [&(length as u16).to_be_bytes()[..], aad, &[metadata.len() as u8], metadata].concat()
}

/// Returns the ciphertext metadata that identifies a key version.
fn encode_key_version_metadata(version: u32) -> Vec<u8> {
    if version == 1 { Vec::new() } else { version.to_be_bytes().to_vec() }
}

fn build_gcm_params(iv: &[u8], aad: Vec<u8>) -> Params {
    Params::Gcm { iv: iv.into(), aad, tag_bits: 8 * TAG_LENGTH }
}

/// Encrypts, and returns the IV and the ciphertext with its tag.
pub fn encrypt(
    library: &Library,
    session: u64,
    key: Handle,
    plaintext: &[u8],
    aad: Vec<u8>,
) -> Result<(Vec<u8>, Vec<u8>)> {
    // Offer an all-zero 12-byte IV, which asks the token to generate the IV. The token does so if the slot has the
    // option `token_ivs`; in FIPS approved mode it accepts no other IV. Otherwise a random IV is generated below.
    let mut params = build_gcm_params(&[0; 12], aad);
    let iv = match library.generate_iv(session, &mut params)? {
        Some(generated) => generated.to_vec(),
        None => {
            let mut generated = vec![0; IV_LENGTH];
            random::fill(&mut generated)?;
            if let Params::Gcm { iv, .. } = &mut params {
                iv.set(&generated);
            }
            generated
        }
    };
    let mechanism = mechanism::find(CKM_AES_GCM)?;
    library.start(session, Purpose::Encrypt, mechanism, &mut params, Some(key))?;
    let mut sealed = vec![0; plaintext.len() + TAG_LENGTH];
    let mut output = OperationOutput { buffer: Some(&mut sealed), length: 0 };
    library.run_single_part(session, Purpose::Encrypt, plaintext, &mut output)?;
    Ok((iv, sealed))
}

/// Decrypts a ciphertext with its tag.
pub fn decrypt(
    library: &Library,
    session: u64,
    key: Handle,
    sealed: &[u8],
    iv: &[u8],
    aad: Vec<u8>,
) -> Result<Secret> {
    let mechanism = mechanism::find(CKM_AES_GCM)?;
    library.start(session, Purpose::Decrypt, mechanism, &mut build_gcm_params(iv, aad), Some(key))?;
    let mut plaintext = Secret::zeroed(sealed.len().saturating_sub(TAG_LENGTH));
    let mut output = OperationOutput { buffer: Some(&mut plaintext), length: 0 };
    library.run_single_part(session, Purpose::Decrypt, sealed, &mut output)?;
    Ok(plaintext)
}

impl<'a> RequestedKey<'a> {
    fn find(
        account: &'a XksAccount,
        store: &'a ServedStore,
        key_id: &'a str,
    ) -> std::result::Result<Self, XksError> {
        let key = store.key(account, key_id)?.ok_or(UNKNOWN_KEY_ERROR)?;
        if key.versions.is_empty() {
            Err(KEY_DELETED_ERROR)
        } else {
            Ok(RequestedKey { account, store, key_id, key })
        }
    }

    /// Looks up a key and runs `f` with it. If `f` fails because the cached key is outdated or the proxy was logged
    /// out, looks the key up again and retries once. This way a key rotation does not make requests fail.
    pub(crate) fn with_key_and_retry<T>(
        account: &'a XksAccount,
        store: &'a ServedStore,
        key_id: &'a str,
        f: impl Fn(&Self) -> std::result::Result<T, XksError>,
    ) -> std::result::Result<T, XksError> {
        let requested = RequestedKey::find(account, store, key_id)?;
        let result = f(&requested);
        let is_outdated = |refusal: &XksError| {
            refusal.kind == XksErrorKind::InvalidKeyUsage
                || [
                    KEY_DELETED_ERROR,
                    UNKNOWN_KEY_VERSION_ERROR,
                    NO_ACTIVE_KEY_VERSION_ERROR,
                    PROXY_NOT_LOGGED_IN_ERROR,
                ]
                .contains(refusal)
        };
        if !result.as_ref().is_err_and(is_outdated) {
            return result;
        }
        store.invalidate_key(key_id);
        // If the proxy was logged out, this lookup also logs in again, provided that the configured password is still
        // correct.
        let refreshed = RequestedKey::find(account, store, key_id)?;
        let is_same = refreshed.key == requested.key
            && !matches!(&result, Err(refusal) if *refusal == PROXY_NOT_LOGGED_IN_ERROR);
        if is_same { result } else { f(&refreshed) }
    }

    fn attributes(&self, key: Handle, kinds: &[u64]) -> Result<Vec<Result<Value>>> {
        self.account.with_user_view(|view| view.token.attributes(view.access(), key, kinds))
    }

    /// Maps a token error from using `key` to an XKS error.
    fn to_xks_error(&self, key: Handle, error: Error) -> XksError {
        let (code, other) = (error.code(), XksError::from(error));
        // Invalidate the cache, because the key may have changed.
        self.store.invalidate_key(self.key_id);
        match code {
            // After a logout, the handles of the user's keys are invalid.
            Code::KeyHandleInvalid | Code::ObjectHandleInvalid if self.account.is_logged_out() => {
                PROXY_NOT_LOGGED_IN_ERROR
            }
            Code::KeyHandleInvalid | Code::ObjectHandleInvalid => KEY_DELETED_ERROR,
            Code::MechanismInvalid => GCM_NOT_ALLOWED_ERROR,
            Code::UserNotLoggedIn if !self.account.is_logged_out() => {
                XksErrorKind::InvalidKeyUsage.because("the key requires a password for each use")
            }
            Code::EncryptedDataInvalid | Code::EncryptedDataLenRange => XksErrorKind::InvalidCiphertext
                .because(
                    "authentication failed: the ciphertext, tag, IV, metadata or additional data is wrong",
                ),
            Code::KeyFunctionNotPermitted => {
                let values = self.attributes(key, &key_state::STATE_ATTRIBUTES).unwrap_or_default();
                match key_state::compute_key_state(&values, key_state::date_days_from_now(0)) {
                    KeyState::Suspended => XksErrorKind::InvalidState.because("the key is suspended"),
                    KeyState::NotYetValid => XksErrorKind::InvalidState.because("the key is not valid yet"),
                    KeyState::Expired => {
                        XksErrorKind::InvalidState.because("the key has expired: it can only decrypt")
                    }
                    _ => XksErrorKind::InvalidKeyUsage.because("the key does not permit this operation"),
                }
            }
            _ => other,
        }
    }

    pub(crate) fn encrypt(&self, request: &EncryptRequest) -> std::result::Result<EncryptResponse, XksError> {
        let (version, key) = self.key.active.ok_or(NO_ACTIVE_KEY_VERSION_ERROR)?;
        let (library, metadata) = (self.account.library(), encode_key_version_metadata(version));
        let aad = request.aad.as_deref().unwrap_or_default();
        let frame_aad = frame_aad(aad, aad.len(), &metadata);
        let seal = |session| encrypt(library, session, key, &request.plaintext, frame_aad.clone());
        let (iv, sealed) = self.account.with_session(seal).map_err(|error| self.to_xks_error(key, error))?;
        let (ciphertext, tag) = sealed.split_at(sealed.len() - TAG_LENGTH);
        if !request.wants_integrity_value {
            return Ok(EncryptResponse::new(ciphertext, &iv, tag, &metadata, None));
        }
        let value = Hash::Sha256.digest(&[aad, &metadata, &iv, ciphertext, tag].concat());
        // By returning an integrity value, the proxy guarantees that the ciphertext can be decrypted. So do a trial
        // decryption after computing the value.
        let decrypted =
            self.account.with_session(|session| decrypt(library, session, key, &sealed, &iv, frame_aad));
        if decrypted.map_err(|error| self.to_xks_error(key, error))? != request.plaintext {
            return Err(XksErrorKind::Internal.because("the new ciphertext failed its decryption check"));
        }
        Ok(EncryptResponse::new(ciphertext, &iv, tag, &metadata, Some(&value)))
    }

    pub(crate) fn decrypt(&self, request: &DecryptRequest) -> std::result::Result<Secret, XksError> {
        let decrypted = match request.metadata[..] {
            [] => return self.decrypt_with_version(1, request),
            [a, b, c, d] => self.decrypt_with_version(u32::from_be_bytes([a, b, c, d]), request),
            _ => Err(UNRECOGNIZED_METADATA_ERROR),
        };
        match decrypted {
            // Fall back to key version 1 for ciphertexts from AWS's sample XKS proxy. That proxy has no key versions,
            // and fills the metadata with a fixed setting (`ciphertext_metadata_b64`).
            Err(refusal)
                if refusal.kind == XksErrorKind::InvalidCiphertext
                    && self.store.store.settings.opens_sample_proxy =>
            {
                let fallback = self.decrypt_with_version(1, request);
                fallback.map_err(|other| if other.kind == refusal.kind { refusal } else { other })
            }
            decrypted => decrypted,
        }
    }

    /// Decrypts with this version of the key.
    fn decrypt_with_version(
        &self,
        version: u32,
        request: &DecryptRequest,
    ) -> std::result::Result<Secret, XksError> {
        // If two hosts rotated the key concurrently, two versions have the same number. Try each.
        let mut found = self.key.versions.iter().filter(|(number, _)| *number == version);
        let first = found.next().ok_or(UNKNOWN_KEY_VERSION_ERROR)?.1;
        let decrypted = self.decrypt_with_key(first, request);
        found.fold(decrypted, |decrypted, (_, other)| match decrypted {
            Err(refusal) if refusal.kind == XksErrorKind::InvalidCiphertext => {
                self.decrypt_with_key(*other, request)
            }
            decrypted => decrypted,
        })
    }

    fn decrypt_with_key(
        &self,
        key: Handle,
        request: &DecryptRequest,
    ) -> std::result::Result<Secret, XksError> {
        let sealed = [&request.ciphertext[..], &request.tag].concat();
        let open = |aad: Vec<u8>| {
            let library = self.account.library();
            self.account.with_session(|session| decrypt(library, session, key, &sealed, &request.iv, aad))
        };
        let aad = request.aad.as_deref();
        let aad_bytes = aad.unwrap_or_default();
        let mut decrypted = open(frame_aad(aad_bytes, aad_bytes.len(), &request.metadata));
        if decrypted == Err(Error::EncryptedDataInvalid) && self.store.store.settings.opens_sample_proxy {
            // Retry in the format of AWS's sample XKS proxy, which authenticates the length of the AAD and its SHA-256
            // hash instead of the AAD itself.
            let digest = aad.map(|aad| Hash::Sha256.digest(aad)).unwrap_or_default();
            decrypted = open(frame_aad(&digest, aad_bytes.len(), &request.metadata));
        }
        decrypted.map_err(|error| self.to_xks_error(key, error))
    }

    /// Builds the response to a GetKeyMetadata request.
    pub(crate) fn describe_key(&self) -> std::result::Result<Json, XksError> {
        const XKS_KEY_USAGES: [(u64, &str); 7] = [
            (CKA_ENCRYPT, "ENCRYPT"),
            (CKA_DECRYPT, "DECRYPT"),
            (CKA_SIGN, "SIGN"),
            (CKA_VERIFY, "VERIFY"),
            (CKA_WRAP, "WRAP"),
            (CKA_UNWRAP, "UNWRAP"),
            (CKA_DERIVE, "DERIVE"),
        ];
        let (_, key) = self.key.active.unwrap_or(self.key.versions[0]);
        let read_attributes = || {
            let uses = self.attributes(key, &XKS_KEY_USAGES.map(|(kind, _)| kind))?;
            let state = self.attributes(key, &key_state::STATE_ATTRIBUTES)?;
            let gcm = allows_gcm(self.attributes(key, &[CKA_ALLOWED_MECHANISMS])?.first());
            Ok((uses, key_state::compute_key_state(&state, key_state::date_days_from_now(0)), gcm))
        };
        let (uses, state, gcm) = read_attributes().map_err(|error| self.to_xks_error(key, error))?;
        let uses: Vec<&str> = XKS_KEY_USAGES
            .iter()
            .zip(&uses)
            .filter(|((kind, _), may)| {
                **may == Ok(Value::Bool(true)) && (gcm || ![CKA_ENCRYPT, CKA_DECRYPT].contains(kind))
            })
            .map(|((_, name), _)| *name)
            .collect();
        let status =
            if state == KeyState::InUse && self.key.active.is_some() { "ENABLED" } else { "DISABLED" };
        Ok(json!({ "keySpec": "AES_256", "keyUsage": uses, "keyStatus": status }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aad_and_metadata_framing_is_unambiguous() {
        assert_eq!(frame_aad(b"", 0, b""), [0, 0, 0]);
        assert_eq!(frame_aad(b"ab", 2, &encode_key_version_metadata(258)), [0, 2, b'a', b'b', 4, 0, 0, 1, 2]);
        assert!(encode_key_version_metadata(1).is_empty());
    }
}
