//! The keys that lead from a password to a user's objects, and what officers need for a reset.
//!
//! * The password becomes the key KEK: by Argon2id, then HKDF with the token's pepper.
//! * The KEK encrypts the user keys: a secret U and an X25519 private key.
//! * U encrypts the data keys of the user's own objects. For an object that is shared with or given to another user,
//!   the data key is an HPKE ciphertext to that user's public key.
//! * With reset policy `keeps`, the keys of a user (not of an officer) also lie under the token's reset key R, and each
//!   officer has R in an HPKE ciphertext.
//! * With `quorum`, they lie under a reset key of the user's own, of which officers have shares.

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
/// Bytes of a data key under U. A longer one is an HPKE ciphertext.
pub const OWN_DATA_KEY_LENGTH: usize = NONCE + 32 + TAG;
/// Bytes of user keys under a reset key. Longer ones are an HPKE ciphertext.
const UNDER_RESET: usize = NONCE + 64 + TAG;

/// Whether a data key was encrypted by the user who has it. Anybody can encrypt one *for* a user, who then was given the
/// object, or shares it.
pub fn is_own(wrapped: &[u8]) -> bool {
    wrapped.len() == OWN_DATA_KEY_LENGTH
}

/// Whether a user's keys for a reset were encrypted with the reset key itself. Anybody can encrypt some for its public
/// half, so those prove nothing of the user.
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

/// Decrypts what [`wrap`] made; `EncryptedDataInvalid` when it does not open.
pub fn unwrap(key: &Secret, purpose: &[u8], wrapped: &[u8]) -> Result<Secret> {
    let (nonce, sealed) = wrapped.split_at_checked(NONCE).ok_or(Error::EncryptedDataInvalid)?;
    let length = sealed.len().checked_sub(TAG).ok_or(Error::EncryptedDataInvalid)?;
    let mut plain = Secret::zeroed(length);
    GcmKey::new(key)?.open(nonce, purpose, TAG, sealed, &mut plain)?;
    Ok(plain)
}

/// The purpose that an encrypted data key is bound to.
fn data_key_purpose(object: Id, holder: Id) -> Vec<u8> {
    [&b"data key"[..], &object.0, &holder.0].concat()
}

/// Encrypts the data key of an object for another user, who has this public key.
pub fn give_data_key(public: &[u8; 32], object: Id, holder: Id, data_key: &Secret) -> Result<Vec<u8>> {
    hpke::seal(public, SHARED, &data_key_purpose(object, holder), data_key)
}

/// Encrypts a share of a user's reset key for an officer: for its holder, or for the one who asked for a reset. It is
/// bound to `purpose`.
pub fn give_reset_share(officer: &[u8; 32], purpose: &[u8], share: &Secret) -> Result<Vec<u8>> {
    hpke::seal(officer, RESET_SHARE, purpose, share)
}

/// The key pair derived from a reset key.
fn reset_pair(reset: &Secret) -> (Secret, [u8; 32]) {
    hpke::key_pair_of(&derive::hkdf_sha256(b"", reset, b"strongroom reset key pair", 32))
}

/// The public half of a reset key. Users do not have the reset key, so they encrypt their keys for this half.
pub fn reset_public(reset: &Secret) -> [u8; 32] {
    reset_pair(reset).1
}

/// How a password was stretched.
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

    /// The user's KEK. Slow by design. `pepper` is a secret of the token.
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
    /// X25519: opens what others encrypt for this user.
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

    /// Opens what `wrap` made. The private half says which public half belongs to it: whoever can write the file may have
    /// put a key of theirs beside it.
    pub fn unwrap(kek: &Secret, wrapped: &[u8]) -> Result<UserKeys> {
        Self::from_both(&unwrap(kek, b"user keys", wrapped)?)
    }

    /// Whether `unwrap` would open this. Which public half belongs to it is not computed, which takes longest.
    pub fn opens(kek: &Secret, wrapped: &[u8]) -> bool {
        unwrap(kek, b"user keys", wrapped).is_ok()
    }

    /// As `unwrap`, for the same bytes that gave this public half before.
    pub fn unwrap_again(kek: &Secret, wrapped: &[u8], public: [u8; 32]) -> Result<UserKeys> {
        Self::with_public(&unwrap(kek, b"user keys", wrapped)?, |_| Ok(public))
    }

    fn both(&self) -> Secret {
        Secret::from([&self.own[..], &self.private].concat())
    }

    fn from_both(both: &Secret) -> Result<UserKeys> {
        Self::with_public(both, hpke::public_of)
    }

    /// Both secrets, and the public half that `public` finds for the private one.
    fn with_public(both: &Secret, public: impl Fn(&Secret) -> Result<[u8; 32]>) -> Result<UserKeys> {
        let (own, private) = both.split_at_checked(32).ok_or(Error::EncryptedDataInvalid)?;
        let private = Secret::from(private);
        Ok(UserKeys { own: own.into(), public: public(&private)?, private })
    }

    /// These keys, if they have this public half.
    pub fn with(self, public: &[u8; 32]) -> Result<UserKeys> {
        if self.public == *public { Ok(self) } else { Err(Error::EncryptedDataInvalid) }
    }

    /// Encrypts the data key of an object for the user whose keys these are.
    pub fn wrap_data_key(&self, object: Id, holder: Id, data_key: &Secret) -> Result<Vec<u8>> {
        wrap(&self.own, &data_key_purpose(object, holder), data_key)
    }

    /// Opens the data key of an object that this user encrypted, or that another user gave.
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

    /// Encrypts both secrets for the reset key, with only its public half.
    pub fn give_for_reset(&self, reset: &[u8; 32]) -> Result<Vec<u8>> {
        hpke::seal(reset, FOR_RESET, &self.public, &self.both())
    }

    /// Opens what `wrap_for_reset` or `give_for_reset` made.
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
