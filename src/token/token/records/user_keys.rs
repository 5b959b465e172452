//! The key hierarchy from a password to a user's objects, and key escrow for password resets.
//!
//! * The key-encryption key (KEK) is derived from the password with Argon2id, then HKDF with the token's pepper.
//! * The KEK encrypts the user keys: a symmetric wrapping key U and an X25519 private key.
//! * U wraps the data keys of the user's own objects. For an object shared with or transferred to another user, the
//!   data key is encrypted with HPKE to that user's public key.
//! * With reset policy `keeps`, the keys of users (but not of officers) are also escrowed under the token's reset key
//!   R, which each officer holds as an HPKE ciphertext.
//! * With `quorum`, they are escrowed under a per-user reset key, of which officers hold shares.

use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::{Secret, argon2id, derive, hpke, random};
use strongroom_model::Id;
use strongroom_model::config::KdfCost;

const NONCE: usize = 12;
const TAG: usize = 16;
const RESET: &[u8] = b"strongroom reset key";
const RESET_SHARE: &[u8] = b"strongroom share of a reset key";
const SHARED: &[u8] = b"strongroom shared data key";
const FOR_RESET: &[u8] = b"strongroom user keys for reset";
const EARLIER: &[u8] = b"strongroom earlier user keys";
/// The length of a data key wrapped under U. A longer one is an HPKE ciphertext.
pub const OWN_DATA_KEY_LENGTH: usize = NONCE + 32 + TAG;
/// The length of user keys wrapped under a reset key. Longer ones are an HPKE ciphertext.
const UNDER_RESET: usize = NONCE + 64 + TAG;

/// Returns whether a data key was wrapped by the user who holds it. Otherwise someone else may have encrypted it to the
/// user's public key, when transferring or sharing the object.
pub fn is_own(wrapped: &[u8]) -> bool {
    wrapped.len() == OWN_DATA_KEY_LENGTH
}

/// Returns whether escrowed keys were wrapped with the reset key itself. Anyone can encrypt to its public key, so that
/// form does not authenticate the keys.
pub fn is_under_reset_key(wrapped: &[u8]) -> bool {
    wrapped.len() == UNDER_RESET
}

/// Encrypts a key under another one, bound to `purpose`. The result is nonce, ciphertext and tag.
pub fn wrap(key: &Secret, purpose: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let mut wrapped = vec![0; NONCE + plain.len() + TAG];
    let (nonce, sealed) = wrapped.split_at_mut(NONCE);
    random::fill(nonce)?;
    GcmKey::new(key)?.seal(nonce, purpose, TAG, plain, sealed)?;
    Ok(wrapped)
}

/// Decrypts the output of [`wrap`]. Fails with `EncryptedDataInvalid` if authentication fails.
pub fn unwrap(key: &Secret, purpose: &[u8], wrapped: &[u8]) -> Result<Secret> {
    let (nonce, sealed) = wrapped.split_at_checked(NONCE).ok_or(Error::EncryptedDataInvalid)?;
    let length = sealed.len().checked_sub(TAG).ok_or(Error::EncryptedDataInvalid)?;
    let mut plain = Secret::zeroed(length);
    GcmKey::new(key)?.open(nonce, purpose, TAG, sealed, &mut plain)?;
    Ok(plain)
}

/// Returns the associated data of a wrapped data key.
fn data_key_purpose(object: Id, holder: Id) -> Vec<u8> {
    [&b"data key"[..], &object.0, &holder.0].concat()
}

/// Encrypts the data key of an object for another user, who has this public key.
pub fn give_data_key(public: &[u8; 32], object: Id, holder: Id, data_key: &Secret) -> Result<Vec<u8>> {
    hpke::seal(public, SHARED, &data_key_purpose(object, holder), data_key)
}

/// Encrypts a share of a user's reset key for an officer, either the shareholder or the requester of a reset. `purpose`
/// is the associated data.
pub fn give_reset_share(officer: &[u8; 32], purpose: &[u8], share: &Secret) -> Result<Vec<u8>> {
    hpke::seal(officer, RESET_SHARE, purpose, share)
}

/// The key pair derived from a reset key.
fn reset_pair(reset: &Secret) -> (Secret, [u8; 32]) {
    hpke::key_pair_of(&derive::hkdf_sha256(b"", reset, b"strongroom reset key pair", 32))
}

/// Returns the public key of a reset key. Users do not have the reset key, so they escrow their keys to this public
/// key.
pub fn reset_public(reset: &Secret) -> [u8; 32] {
    reset_pair(reset).1
}

/// The Argon2id salt and cost parameters of a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    pub salt: [u8; 16],
    pub memory_kib: u32,
    pub passes: u32,
}

impl Stretch {
    pub fn fresh(cost: KdfCost) -> Result<Stretch> {
        let mut salt = [0; 16];
        random::fill(&mut salt)?;
        Ok(Stretch { salt, memory_kib: cost.memory_kib, passes: cost.passes })
    }

    /// Derives the user's KEK from the password. Slow by design. `pepper` is a secret of the token.
    pub fn kek(&self, password: &[u8], pepper: &Secret) -> Result<Secret> {
        let stretched = argon2id::derive(password, &self.salt, self.memory_kib, self.passes)?;
        Ok(derive::hkdf_sha256(pepper, &stretched, b"strongroom user key encryption", 32))
    }
}

/// The secrets of a user.
#[derive(Clone)]
pub struct UserKeys {
    /// U: encrypts the data keys of the user's own objects.
    pub own: Secret,
    /// The X25519 private key, which decrypts what others encrypt for this user.
    pub private: Secret,
    pub public: [u8; 32],
}

impl UserKeys {
    pub fn random() -> Result<UserKeys> {
        let (private, public) = hpke::key_pair()?;
        Ok(UserKeys { own: Secret::random(32)?, private, public })
    }

    /// Encrypts both secrets together under the KEK.
    pub fn wrap(&self, kek: &Secret) -> Result<Vec<u8>> {
        wrap(kek, b"user keys", &self.both())
    }

    /// Decrypts the output of `wrap`. The public key is recomputed from the private key, because anyone who can write
    /// the file could have replaced the stored one.
    pub fn unwrap(kek: &Secret, wrapped: &[u8]) -> Result<UserKeys> {
        Self::from_both(&unwrap(kek, b"user keys", wrapped)?)
    }

    /// Returns whether `unwrap` would succeed, skipping its slowest step: computing the public key.
    pub fn opens(kek: &Secret, wrapped: &[u8]) -> bool {
        unwrap(kek, b"user keys", wrapped).is_ok()
    }

    /// Like `unwrap`, for a ciphertext whose public key was computed earlier.
    pub fn unwrap_again(kek: &Secret, wrapped: &[u8], public: [u8; 32]) -> Result<UserKeys> {
        Self::with_public(&unwrap(kek, b"user keys", wrapped)?, |_| Ok(public))
    }

    fn both(&self) -> Secret {
        Secret::from([&self.own[..], &self.private].concat())
    }

    fn from_both(both: &Secret) -> Result<UserKeys> {
        Self::with_public(both, hpke::public_of)
    }

    /// Builds the keys from both secrets, using `public` to obtain the public key.
    fn with_public(both: &Secret, public: impl Fn(&Secret) -> Result<[u8; 32]>) -> Result<UserKeys> {
        let (own, private) = both.split_at_checked(32).ok_or(Error::EncryptedDataInvalid)?;
        let private = Secret::from(private);
        Ok(UserKeys { own: own.into(), public: public(&private)?, private })
    }

    /// Returns these keys if their public key matches, and fails with `EncryptedDataInvalid` otherwise.
    pub fn with(self, public: &[u8; 32]) -> Result<UserKeys> {
        if self.public == *public { Ok(self) } else { Err(Error::EncryptedDataInvalid) }
    }

    /// Encrypts the data key of an object for the user whose keys these are.
    pub fn wrap_data_key(&self, object: Id, holder: Id, data_key: &Secret) -> Result<Vec<u8>> {
        wrap(&self.own, &data_key_purpose(object, holder), data_key)
    }

    /// Unwraps an object's data key, whether this user wrapped it or another user encrypted it for them.
    pub fn open_data_key(&self, object: Id, holder: Id, wrapped: &[u8]) -> Result<Secret> {
        let purpose = data_key_purpose(object, holder);
        if is_own(wrapped) {
            unwrap(&self.own, &purpose, wrapped)
        } else {
            hpke::open(&self.private, SHARED, &purpose, wrapped)
        }
    }

    /// Encrypts both secrets under the reset key.
    pub fn wrap_for_reset(&self, reset: &Secret) -> Result<Vec<u8>> {
        wrap(reset, b"user keys for reset", &self.both())
    }

    /// Escrows both secrets using only the reset key's public key.
    pub fn give_for_reset(&self, reset: &[u8; 32]) -> Result<Vec<u8>> {
        hpke::seal(reset, FOR_RESET, &self.public, &self.both())
    }

    /// Decrypts the output of `wrap_for_reset` or `encrypt_for_reset`.
    pub fn unwrap_for_reset(reset: &Secret, wrapped: &[u8], public: [u8; 32]) -> Result<UserKeys> {
        let both = if is_under_reset_key(wrapped) {
            unwrap(reset, b"user keys for reset", wrapped)
        } else {
            hpke::open(&reset_pair(reset).0, FOR_RESET, &public, wrapped)
        };
        Self::from_both(&both?)?.with(&public)
    }

    /// Encrypts these keys for later ones of the same user.
    pub fn give_earlier(&self, user: Id, later: &[u8; 32]) -> Result<Vec<u8>> {
        hpke::seal(later, EARLIER, &[&user.0[..], &self.public].concat(), &self.both())
    }

    pub fn take_earlier(&self, user: Id, public: [u8; 32], sealed: &[u8]) -> Result<UserKeys> {
        let both = hpke::open(&self.private, EARLIER, &[&user.0[..], &public].concat(), sealed)?;
        Self::from_both(&both)?.with(&public)
    }

    /// Encrypts the reset key for an officer.
    pub fn give_reset_key(officer: &[u8; 32], reset: &Secret) -> Result<Vec<u8>> {
        hpke::seal(officer, RESET, b"", reset)
    }

    pub fn take_reset_share(&self, purpose: &[u8], sealed: &[u8]) -> Result<Secret> {
        hpke::open(&self.private, RESET_SHARE, purpose, sealed)
    }

    pub fn take_reset_key(&self, sealed: &[u8]) -> Result<Secret> {
        hpke::open(&self.private, RESET, b"", sealed)
    }
}
