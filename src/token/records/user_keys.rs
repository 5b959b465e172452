//! The key hierarchy from a password to a user's objects, and key escrow for password resets.
//!
//! * The key-encryption key (KEK) is derived from the password with Argon2id, then HKDF with the token's pepper. A
//!   user's second factor is a further input of HKDF.
//! * The KEK encrypts the user keys: a symmetric wrapping key U and an X25519 private key.
//! * U wraps the data keys of the user's own objects. For an object shared with or transferred to another user, the
//!   data key is encrypted with HPKE to that user's public key.
//! * With reset policy `keeps`, the keys of users (but not of officers) are also escrowed under the token's reset key
//!   R, which each officer holds as an HPKE ciphertext.
//! * With `quorum`, they are escrowed under a per-user reset key, of which officers hold shares.

use crate::records::second_factor::FactorVerifier;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::{Secret, argon2id, derive, hpke, random};
use strongroom_model::Id;
use strongroom_model::config::KdfCost;
use strongroom_model::generated_password::is_generated;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;

const NONCE_LENGTH: usize = 12;
const GCM_TAG_LENGTH: usize = 16;
const RESET_KEY_HPKE_INFO: &[u8] = b"strongroom reset key";
const RESET_SHARE_HPKE_INFO: &[u8] = b"strongroom share of a reset key";
const SHARED_DATA_KEY_HPKE_INFO: &[u8] = b"strongroom shared data key";
const ESCROW_HPKE_INFO: &[u8] = b"strongroom user keys for reset";
const EARLIER_KEYS_HPKE_INFO: &[u8] = b"strongroom earlier user keys";
/// The length in bytes of a data key that is wrapped under the user's own wrapping key. A longer value is an HPKE
/// ciphertext.
pub(crate) const SELF_WRAPPED_DATA_KEY_LENGTH: usize = NONCE_LENGTH + 32 + GCM_TAG_LENGTH;
/// The length in bytes of user keys that are wrapped under the secret reset key (the escrow key for password resets). A
/// longer value is an HPKE ciphertext.
const WRAPPED_USER_KEYS_LENGTH: usize = NONCE_LENGTH + 64 + GCM_TAG_LENGTH;

/// Returns whether a data key was wrapped by the user who holds it. Otherwise someone else may have encrypted it to the
/// user's public key, when transferring or sharing the object.
pub(crate) fn is_self_wrapped(wrapped: &[u8]) -> bool {
    wrapped.len() == SELF_WRAPPED_DATA_KEY_LENGTH
}

/// Returns whether escrowed keys were wrapped with the secret reset key, rather than encrypted to its public key. Only
/// the first form proves that the keys are authentic, because anyone can encrypt to a public key.
pub(crate) fn is_under_reset_key(wrapped: &[u8]) -> bool {
    wrapped.len() == WRAPPED_USER_KEYS_LENGTH
}

/// Encrypts a key with AES-GCM, using `purpose` as the associated data. The result consists of nonce, ciphertext and
/// tag.
pub(crate) fn wrap(key: &Secret, purpose: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let mut wrapped = vec![0; NONCE_LENGTH + plain.len() + GCM_TAG_LENGTH];
    let (nonce, sealed) = wrapped.split_at_mut(NONCE_LENGTH);
    random::fill(nonce)?;
    GcmKey::new(key)?.seal(nonce, purpose, GCM_TAG_LENGTH, plain, sealed)?;
    Ok(wrapped)
}

/// Decrypts the output of [`wrap`]. Fails with `EncryptedDataInvalid` if authentication fails.
pub(crate) fn unwrap(key: &Secret, purpose: &[u8], wrapped: &[u8]) -> Result<Secret> {
    let (nonce, sealed) = wrapped.split_at_checked(NONCE_LENGTH).ok_or(Error::EncryptedDataInvalid)?;
    let length = sealed.len().checked_sub(GCM_TAG_LENGTH).ok_or(Error::EncryptedDataInvalid)?;
    let mut plain = Secret::zeroed(length);
    GcmKey::new(key)?.open(nonce, purpose, GCM_TAG_LENGTH, sealed, &mut plain)?;
    Ok(plain)
}

/// Returns the associated data of a wrapped data key.
fn data_key_aad(object: Id, grantee: Id) -> Vec<u8> {
    [&b"data key"[..], &object.0, &grantee.0].concat()
}

/// Encrypts the data key of an object for another user, who has this public key.
pub(crate) fn encrypt_data_key_for(
    public: &[u8; 32],
    object: Id,
    grantee: Id,
    data_key: &Secret,
) -> Result<Vec<u8>> {
    hpke::seal(public, SHARED_DATA_KEY_HPKE_INFO, &data_key_aad(object, grantee), data_key)
}

/// Encrypts a Shamir share of a user's escrow key for an officer: either the officer who holds the share, or the one
/// who requested a password reset. `purpose` is the associated data.
pub(crate) fn encrypt_reset_share(officer: &[u8; 32], purpose: &[u8], share: &Secret) -> Result<Vec<u8>> {
    hpke::seal(officer, RESET_SHARE_HPKE_INFO, purpose, share)
}

/// Derives an HPKE key pair from a reset key (the escrow key for password resets).
fn derive_reset_key_pair(reset: &Secret) -> (Secret, [u8; 32]) {
    hpke::key_pair_from_seed(&derive::hkdf_sha256(b"", reset, b"strongroom reset key pair", 32))
}

/// Returns the public key of a reset key (the escrow key for password resets). Users do not have the secret reset key,
/// so they escrow their keys to this public key.
pub(crate) fn reset_public_key(reset: &Secret) -> [u8; 32] {
    derive_reset_key_pair(reset).1
}

/// The Argon2id salt and cost parameters of a password, and the second factor that goes with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KdfParams {
    pub salt: [u8; 16],
    pub memory_kib: u32,
    pub passes: u32,
    pub second_factor: Option<FactorVerifier>,
}

/// Begins the salt of a generated password. Earlier releases see an ordinary salt.
const SALT_OF_GENERATED: &[u8] = b"random";

impl KdfParams {
    pub(crate) fn with_random_salt(cost: KdfCost) -> Result<KdfParams> {
        let mut salt = [0; 16];
        random::fill(&mut salt)?;
        Ok(KdfParams { salt, memory_kib: cost.memory_kib, passes: cost.passes, second_factor: None })
    }

    /// Chooses the parameters of a new password. A crypto user's generated one is too long to guess.
    pub(crate) fn for_password(role: Role, password: &[u8], configured: KdfCost) -> Result<KdfParams> {
        if role != Role::User || !is_generated(password) {
            return KdfParams::with_random_salt(configured);
        }
        let mut params = KdfParams::with_random_salt(KdfCost::MIN)?;
        params.salt[..SALT_OF_GENERATED.len()].copy_from_slice(SALT_OF_GENERATED);
        Ok(params)
    }

    /// Returns the parameters with which a login tries `credential`. An ordinary password cannot match a generated one, but
    /// its hash is stored as a failure. It may be a person's, typed under a program's name, so it gets the configured cost.
    pub(crate) fn for_attempt(self, credential: &[u8], configured: KdfCost) -> KdfParams {
        let is_of_generated =
            self.salt.starts_with(SALT_OF_GENERATED) && self.memory_kib == KdfCost::MIN.memory_kib;
        match is_of_generated && !is_generated(Credential::parse(credential).password) {
            true => KdfParams { memory_kib: configured.memory_kib, passes: configured.passes, ..self },
            false => self,
        }
    }

    /// Derives the user's KEK from an encoded [`Credential`]. Slow by design. `pepper` is a secret of the token. Fails with
    /// `PinIncorrect` if the KEK needs a second factor that the credential lacks.
    pub(crate) fn derive_kek(&self, credential: &[u8], pepper: &Secret) -> Result<Secret> {
        let Credential { password, factor } = Credential::parse(credential);
        let factor: &[u8] = match self.second_factor.filter(|verifier| verifier.is_in_password_key) {
            Some(verifier) => factor.filter(|factor| verifier.accepts(factor)).ok_or(Error::PinIncorrect)?,
            None => &[],
        };
        if self.memory_kib > KdfCost::MAX.memory_kib || self.passes > KdfCost::MAX.passes {
            return Err(
                Error::DeviceError.because("a user's record has a higher password cost than a host can set")
            );
        }
        let derived = argon2id::derive(password, &self.salt, self.memory_kib, self.passes)?;
        let input = Secret::from([&derived[..], factor].concat());
        Ok(derive::hkdf_sha256(pepper, &input, b"strongroom user key encryption", 32))
    }
}

/// The secrets of a user.
#[derive(Clone)]
pub(crate) struct UserKeys {
    /// The user's symmetric wrapping key (U), which encrypts the data keys of the user's own objects.
    pub wrapping_key: Secret,
    /// The X25519 private key, which decrypts what others encrypt for this user.
    pub private: Secret,
    pub public: [u8; 32],
}

impl UserKeys {
    pub(crate) fn random() -> Result<UserKeys> {
        let (private, public) = hpke::generate_key_pair()?;
        Ok(UserKeys { wrapping_key: Secret::random(32)?, private, public })
    }

    /// Encrypts the wrapping key and the private key together under the password-derived KEK.
    pub(crate) fn wrap(&self, kek: &Secret) -> Result<Vec<u8>> {
        wrap(kek, b"user keys", &self.secret_bytes())
    }

    /// Decrypts the output of `wrap`. The public key is recomputed from the private key, because anyone who can write
    /// the file could have replaced the stored one.
    pub(crate) fn unwrap(kek: &Secret, wrapped: &[u8]) -> Result<UserKeys> {
        Self::from_secret_bytes(&unwrap(kek, b"user keys", wrapped)?)
    }

    /// Returns whether `unwrap` would succeed, skipping its slowest step: computing the public key.
    pub(crate) fn can_unwrap(kek: &Secret, wrapped: &[u8]) -> bool {
        unwrap(kek, b"user keys", wrapped).is_ok()
    }

    /// Decrypts the keys like `unwrap`, but takes a public key that was computed earlier instead of recomputing it.
    pub(crate) fn unwrap_with_public_key(kek: &Secret, wrapped: &[u8], public: [u8; 32]) -> Result<UserKeys> {
        Self::from_secret_bytes_with(&unwrap(kek, b"user keys", wrapped)?, |_| Ok(public))
    }

    fn secret_bytes(&self) -> Secret {
        Secret::from([&self.wrapping_key[..], &self.private].concat())
    }

    fn from_secret_bytes(secret_bytes: &Secret) -> Result<UserKeys> {
        Self::from_secret_bytes_with(secret_bytes, hpke::public_key)
    }

    /// Builds the keys from the concatenated wrapping key and private key. The callback `public` returns the public key
    /// for the private key.
    fn from_secret_bytes_with(
        secret_bytes: &Secret,
        public: impl Fn(&Secret) -> Result<[u8; 32]>,
    ) -> Result<UserKeys> {
        let (wrapping_key, private) = secret_bytes.split_at_checked(32).ok_or(Error::EncryptedDataInvalid)?;
        let private = Secret::from(private);
        Ok(UserKeys { wrapping_key: wrapping_key.into(), public: public(&private)?, private })
    }

    /// Returns these keys if their public key matches, and fails with `EncryptedDataInvalid` otherwise.
    pub(crate) fn check_public_key(self, public: &[u8; 32]) -> Result<UserKeys> {
        if self.public == *public { Ok(self) } else { Err(Error::EncryptedDataInvalid) }
    }

    /// Wraps an object's data key under this user's own wrapping key.
    pub(crate) fn wrap_data_key(&self, object: Id, grantee: Id, data_key: &Secret) -> Result<Vec<u8>> {
        wrap(&self.wrapping_key, &data_key_aad(object, grantee), data_key)
    }

    /// Unwraps an object's data key, whether this user wrapped it or another user encrypted it for them.
    pub(crate) fn open_data_key(&self, object: Id, grantee: Id, wrapped: &[u8]) -> Result<Secret> {
        let purpose = data_key_aad(object, grantee);
        if is_self_wrapped(wrapped) {
            unwrap(&self.wrapping_key, &purpose, wrapped)
        } else {
            hpke::open(&self.private, SHARED_DATA_KEY_HPKE_INFO, &purpose, wrapped)
        }
    }

    /// Escrows the wrapping key and the private key by encrypting them under the secret reset key.
    pub(crate) fn wrap_for_reset(&self, reset: &Secret) -> Result<Vec<u8>> {
        wrap(reset, b"user keys for reset", &self.secret_bytes())
    }

    /// Escrows the wrapping key and the private key by encrypting them to the public key of the reset key.
    pub(crate) fn encrypt_for_reset(&self, reset: &[u8; 32]) -> Result<Vec<u8>> {
        hpke::seal(reset, ESCROW_HPKE_INFO, &self.public, &self.secret_bytes())
    }

    /// Decrypts the output of `wrap_for_reset` or `encrypt_for_reset`.
    pub(crate) fn unwrap_for_reset(reset: &Secret, wrapped: &[u8], public: [u8; 32]) -> Result<UserKeys> {
        let secret_bytes = if is_under_reset_key(wrapped) {
            unwrap(reset, b"user keys for reset", wrapped)
        } else {
            hpke::open(&derive_reset_key_pair(reset).0, ESCROW_HPKE_INFO, &public, wrapped)
        };
        Self::from_secret_bytes(&secret_bytes?)?.check_public_key(&public)
    }

    /// Encrypts these keys to a later public key of the same user, so that the user can still decrypt older data.
    pub(crate) fn encrypt_for_successor(&self, user: Id, later: &[u8; 32]) -> Result<Vec<u8>> {
        hpke::seal(later, EARLIER_KEYS_HPKE_INFO, &[&user.0[..], &self.public].concat(), &self.secret_bytes())
    }

    pub(crate) fn decrypt_earlier_keys(&self, user: Id, public: [u8; 32], sealed: &[u8]) -> Result<UserKeys> {
        let secret_bytes =
            hpke::open(&self.private, EARLIER_KEYS_HPKE_INFO, &[&user.0[..], &public].concat(), sealed)?;
        Self::from_secret_bytes(&secret_bytes)?.check_public_key(&public)
    }

    /// Encrypts the token's reset key (the escrow key for password resets) to an officer's public key.
    pub(crate) fn encrypt_reset_key(officer: &[u8; 32], reset: &Secret) -> Result<Vec<u8>> {
        hpke::seal(officer, RESET_KEY_HPKE_INFO, b"", reset)
    }

    pub(crate) fn decrypt_reset_share(&self, purpose: &[u8], sealed: &[u8]) -> Result<Secret> {
        hpke::open(&self.private, RESET_SHARE_HPKE_INFO, purpose, sealed)
    }

    pub(crate) fn decrypt_reset_key(&self, sealed: &[u8]) -> Result<Secret> {
        hpke::open(&self.private, RESET_KEY_HPKE_INFO, b"", sealed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_cost_above_the_maximum_is_refused() {
        let derive = |memory_kib, passes| {
            let params = KdfParams { salt: [1; 16], memory_kib, passes, second_factor: None };
            params.derive_kek(b"password", &Secret::from(vec![2; 32])).map(drop)
        };
        assert_eq!(derive(8, KdfCost::MAX.passes), Ok(()));
        assert_eq!(derive(8, KdfCost::MAX.passes + 1), Err(Error::DeviceError));
        assert_eq!(derive(KdfCost::MAX.memory_kib + 1, 1), Err(Error::DeviceError));
    }
}
