//! The XKS key operations Encrypt, Decrypt and GetKeyMetadata, performed with keys in the token.
//!
//! AES-GCM authenticates `length of the AAD (2 bytes) | AAD | length of the metadata (1 byte) | metadata`. The metadata
//! is the key's version in 4 bytes, and is empty for version 1.

use crate::accounts::{Account, ServedStore};
use crate::api::{Decryption, Encrypted, Encryption, Kind, LOGGED_OUT, Refusal};
use crate::store::ListedKey;
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Hash, Secret, random};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::Value;
use strongroom_model::token::Handle;
use strongroom_model::{Purpose, key_state};
use strongroom_token::session::{Library, Output};

const TAG: usize = 16;
/// The IV length in bytes. With 16 random bytes, collisions are negligible. With 12, a key would have to be rotated
/// after 2^32 encryptions.
const IV: usize = 16;

const UNKNOWN: Refusal = Kind::KeyNotFound.because("this key store has no such key");
const DELETED: Refusal = Kind::KeyNotFound.because("the key is deleted");
const NO_VERSION: Refusal = Kind::InvalidCiphertext.because("the key has no such version");
const FOREIGN: Refusal = Kind::InvalidCiphertext.because("ciphertextMetadata is not this proxy's");
const ONLY_PENDING: Refusal = Kind::InvalidState.because("this user has only a pending version of the key");
const NO_GCM: Refusal = Kind::InvalidKeyUsage.because("the key's CKA_ALLOWED_MECHANISMS lack AES-GCM");

/// The key that a request refers to, with its key store and account.
pub struct Asked<'a> {
    pub account: &'a Account,
    pub store: &'a ServedStore,
    pub key_id: &'a str,
    key: Arc<ListedKey>,
}

/// Whether a key with these CKA_ALLOWED_MECHANISMS works with KMS.
pub fn allows_gcm(allowed: Option<&Result<Value>>) -> bool {
    !matches!(allowed, Some(Ok(Value::Mechanisms(list))) if !list.is_empty() && !list.contains(&CKM_AES_GCM))
}

fn framed(aad: &[u8], length: usize, metadata: &[u8]) -> Vec<u8> {
    [&(length as u16).to_be_bytes()[..], aad, &[metadata.len() as u8], metadata].concat()
}

/// Returns the ciphertext metadata that identifies a key version.
fn metadata_of(version: u32) -> Vec<u8> {
    if version == 1 { Vec::new() } else { version.to_be_bytes().to_vec() }
}

fn gcm(iv: &[u8], aad: Vec<u8>) -> Params {
    Params::Gcm { iv: iv.into(), aad, tag_bits: 8 * TAG }
}

/// Encrypts, and returns the IV and the ciphertext with its tag.
pub fn encrypt(
    library: &Library,
    session: u64,
    key: Handle,
    plaintext: &[u8],
    aad: Vec<u8>,
) -> Result<(Vec<u8>, Vec<u8>)> {
    // A slot with `token_ivs` replaces 12 zero bytes with a generated IV. In approved mode it accepts no other IV.
    let mut params = gcm(&[0; 12], aad);
    let iv = match library.make_iv(session, &mut params)? {
        Some(made) => made.to_vec(),
        None => {
            let mut made = vec![0; IV];
            random::fill(&mut made)?;
            if let Params::Gcm { iv, .. } = &mut params {
                iv.set(&made);
            }
            made
        }
    };
    let mechanism = mechanism::find(CKM_AES_GCM)?;
    library.start(session, Purpose::Encrypt, mechanism, &mut params, Some(key))?;
    let mut sealed = vec![0; plaintext.len() + TAG];
    let mut output = Output { buffer: Some(&mut sealed), length: 0 };
    library.one_shot(session, Purpose::Encrypt, plaintext, &mut output)?;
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
    library.start(session, Purpose::Decrypt, mechanism, &mut gcm(iv, aad), Some(key))?;
    let mut plaintext = Secret::zeroed(sealed.len().saturating_sub(TAG));
    let mut output = Output { buffer: Some(&mut plaintext), length: 0 };
    library.one_shot(session, Purpose::Decrypt, sealed, &mut output)?;
    Ok(plaintext)
}

impl<'a> Asked<'a> {
    fn find(
        account: &'a Account,
        store: &'a ServedStore,
        key_id: &'a str,
    ) -> std::result::Result<Self, Refusal> {
        let key = store.key(account, key_id)?.ok_or(UNKNOWN)?;
        if key.versions.is_empty() { Err(DELETED) } else { Ok(Asked { account, store, key_id, key }) }
    }

    /// Runs `f` with a key of a store. If that fails because the key was rotated since it was cached, or because the
    /// login ended, looks the key up again and retries, so that a rotation never fails a request.
    pub fn run<T>(
        account: &'a Account,
        store: &'a ServedStore,
        key_id: &'a str,
        work: impl Fn(&Self) -> std::result::Result<T, Refusal>,
    ) -> std::result::Result<T, Refusal> {
        let asked = Asked::find(account, store, key_id)?;
        let done = work(&asked);
        let is_outdated = |refusal: &Refusal| {
            refusal.kind == Kind::InvalidKeyUsage
                || [DELETED, NO_VERSION, ONLY_PENDING, LOGGED_OUT].contains(refusal)
        };
        if !done.as_ref().is_err_and(is_outdated) {
            return done;
        }
        store.forget(key_id);
        // This also logs in again, if the password is known.
        let present = Asked::find(account, store, key_id)?;
        let is_same = present.key == asked.key && !matches!(&done, Err(refusal) if *refusal == LOGGED_OUT);
        if is_same { done } else { work(&present) }
    }

    fn attributes(&self, key: Handle, kinds: &[u64]) -> Result<Vec<Result<Value>>> {
        self.account.with_view(|view| view.token.attributes(view.access(), key, kinds))
    }

    /// Maps a token error from using `key` to an XKS error.
    fn refusal(&self, key: Handle, error: Error) -> Refusal {
        // Invalidate the cache, because the key may have changed.
        self.store.forget(self.key_id);
        match error {
            // After a logout, the handles of the user's keys are invalid.
            Error::KeyHandleInvalid | Error::ObjectHandleInvalid if self.account.is_logged_out() => {
                LOGGED_OUT
            }
            Error::KeyHandleInvalid | Error::ObjectHandleInvalid => DELETED,
            Error::MechanismInvalid => NO_GCM,
            Error::UserNotLoggedIn if !self.account.is_logged_out() => {
                Kind::InvalidKeyUsage.because("the key asks for a password at each use")
            }
            Error::EncryptedDataInvalid | Error::EncryptedDataLenRange => Kind::InvalidCiphertext
                .because("ciphertext, tag, IV, metadata and additional data do not belong together"),
            Error::KeyFunctionNotPermitted => {
                let values = self.attributes(key, &key_state::STATE).unwrap_or_default();
                match key_state::state_of(&values, key_state::day(0)) {
                    "suspended" => Kind::InvalidState.because("the key is suspended"),
                    "not yet valid" => Kind::InvalidState.because("the key is not valid yet"),
                    "expired" => Kind::InvalidState.because("the key's last day is over: it only decrypts"),
                    _ => Kind::InvalidKeyUsage.because("the key may not do that"),
                }
            }
            other => other.into(),
        }
    }

    pub fn encrypt(&self, request: &Encryption) -> std::result::Result<Encrypted, Refusal> {
        let (version, key) = self.key.active.ok_or(ONLY_PENDING)?;
        let (library, metadata) = (self.account.library(), metadata_of(version));
        let aad = request.aad.as_deref().unwrap_or_default();
        let framed = framed(aad, aad.len(), &metadata);
        let seal = |session| encrypt(library, session, key, &request.plaintext, framed.clone());
        let (iv, sealed) = self.account.with_session(seal).map_err(|error| self.refusal(key, error))?;
        let (ciphertext, tag) = sealed.split_at(sealed.len() - TAG);
        if !request.wants_integrity_value {
            return Ok(Encrypted::new(ciphertext, &iv, tag, &metadata, None));
        }
        let value = Hash::Sha256.digest(&[aad, &metadata, &iv, ciphertext, tag].concat());
        // The integrity value guarantees that the ciphertext is decryptable, so test that after computing it.
        let opened =
            self.account.with_session(|session| decrypt(library, session, key, &sealed, &iv, framed));
        if opened.map_err(|error| self.refusal(key, error))? != request.plaintext {
            return Err(Kind::Internal.because("the ciphertext does not open"));
        }
        Ok(Encrypted::new(ciphertext, &iv, tag, &metadata, Some(&value)))
    }

    pub fn decrypt(&self, request: &Decryption) -> std::result::Result<Secret, Refusal> {
        let opened = match request.metadata[..] {
            [] => return self.decrypt_as(1, request),
            [a, b, c, d] => self.decrypt_as(u32::from_be_bytes([a, b, c, d]), request),
            _ => Err(FOREIGN),
        };
        match opened {
            // AWS's sample proxy adds fixed metadata from its settings (`ciphertext_metadata_b64`), and has only one
            // version of each key.
            Err(refusal)
                if refusal.kind == Kind::InvalidCiphertext
                    && self.store.store.settings.opens_sample_proxy =>
            {
                let is_theirs = self.decrypt_as(1, request);
                is_theirs.map_err(|other| if other.kind == refusal.kind { refusal } else { other })
            }
            opened => opened,
        }
    }

    /// Decrypts with this version of the key.
    fn decrypt_as(&self, version: u32, request: &Decryption) -> std::result::Result<Secret, Refusal> {
        // If two hosts rotated the key concurrently, two versions have the same number. Try each.
        let mut found = self.key.versions.iter().filter(|(number, _)| *number == version);
        let first = found.next().ok_or(NO_VERSION)?.1;
        let opened = self.decrypt_with(first, request);
        found.fold(opened, |opened, (_, other)| match opened {
            Err(refusal) if refusal.kind == Kind::InvalidCiphertext => self.decrypt_with(*other, request),
            opened => opened,
        })
    }

    fn decrypt_with(&self, key: Handle, request: &Decryption) -> std::result::Result<Secret, Refusal> {
        let sealed = [&request.ciphertext[..], &request.tag].concat();
        let open = |aad: Vec<u8>| {
            let library = self.account.library();
            self.account.with_session(|session| decrypt(library, session, key, &sealed, &request.iv, aad))
        };
        let aad = request.aad.as_deref();
        let given = aad.unwrap_or_default();
        let mut opened = open(framed(given, given.len(), &request.metadata));
        if opened == Err(Error::EncryptedDataInvalid) && self.store.store.settings.opens_sample_proxy {
            // AWS's sample proxy authenticates the SHA-256 hash of the AAD, together with the length of the original
            // AAD.
            let digest = aad.map(|aad| Hash::Sha256.digest(aad)).unwrap_or_default();
            opened = open(framed(&digest, given.len(), &request.metadata));
        }
        opened.map_err(|error| self.refusal(key, error))
    }

    /// Builds the response to a GetKeyMetadata request.
    pub fn describe(&self) -> std::result::Result<Json, Refusal> {
        const USES: [(u64, &str); 7] = [
            (CKA_ENCRYPT, "ENCRYPT"),
            (CKA_DECRYPT, "DECRYPT"),
            (CKA_SIGN, "SIGN"),
            (CKA_VERIFY, "VERIFY"),
            (CKA_WRAP, "WRAP"),
            (CKA_UNWRAP, "UNWRAP"),
            (CKA_DERIVE, "DERIVE"),
        ];
        let (_, key) = self.key.active.unwrap_or(self.key.versions[0]);
        let described = || {
            let uses = self.attributes(key, &USES.map(|(kind, _)| kind))?;
            let state = self.attributes(key, &key_state::STATE)?;
            let gcm = allows_gcm(self.attributes(key, &[CKA_ALLOWED_MECHANISMS])?.first());
            Ok((uses, key_state::state_of(&state, key_state::day(0)), gcm))
        };
        let (uses, state, gcm) = described().map_err(|error| self.refusal(key, error))?;
        let uses: Vec<&str> = USES
            .iter()
            .zip(&uses)
            .filter(|((kind, _), may)| {
                **may == Ok(Value::Bool(true)) && (gcm || ![CKA_ENCRYPT, CKA_DECRYPT].contains(kind))
            })
            .map(|((_, name), _)| *name)
            .collect();
        let status = if state == "in use" && self.key.active.is_some() { "ENABLED" } else { "DISABLED" };
        Ok(json!({ "keySpec": "AES_256", "keyUsage": uses, "keyStatus": status }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additional_data_and_metadata_cannot_be_taken_for_each_other() {
        assert_eq!(framed(b"", 0, b""), [0, 0, 0]);
        assert_eq!(framed(b"ab", 2, &metadata_of(258)), [0, 2, b'a', b'b', 4, 0, 0, 1, 2]);
        assert!(metadata_of(1).is_empty());
    }
}
