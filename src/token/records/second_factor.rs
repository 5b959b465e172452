//! What a user record stores about the user's second factor. The secret itself is never stored.

use strongroom_crypto::Secret;
use strongroom_crypto::hash::Hmac;
use strongroom_model::approval::Fingerprint;
use strongroom_model::object::Value;
use strongroom_model::second_factor::FACTOR_LENGTH;

const CHECK_LENGTH: usize = 16;

/// Recognises a user's second factor. The factor has 256 random bits, so a fast check value helps no guesser, and a login
/// without the factor can be refused before its password is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FactorVerifier {
    /// The key file, as the user stated it. It only tells the command which file to open.
    pub key: Fingerprint,
    check: [u8; CHECK_LENGTH],
    /// Whether the factor is an input of the password's key. It is not after a restore or a replication conflict has
    /// brought back a password that was set without it. Logins then still need the factor.
    pub is_in_password_key: bool,
}

fn derive_check(factor: &[u8; FACTOR_LENGTH]) -> [u8; CHECK_LENGTH] {
    Hmac::sha256(factor, &[b"second factor check"]).first_chunk().copied().unwrap_or_default()
}

impl FactorVerifier {
    pub fn new(key: Fingerprint, factor: &[u8; FACTOR_LENGTH]) -> FactorVerifier {
        FactorVerifier { key, check: derive_check(factor), is_in_password_key: true }
    }

    pub(crate) fn accepts(&self, factor: &[u8; FACTOR_LENGTH]) -> bool {
        // `Secret` compares in constant time.
        Secret::from(&derive_check(factor)[..]) == Secret::from(&self.check[..])
    }

    pub fn encode(&self) -> Value {
        Value::Bytes([&self.key.0[..], &self.check, &[self.is_in_password_key.into()]].concat())
    }

    /// Decodes an optional field. The outer `None` means that the field is malformed.
    pub fn decode(field: Option<&Value>) -> Option<Option<FactorVerifier>> {
        let Some(field) = field else { return Some(None) };
        let (key, rest) = field.bytes()?.split_first_chunk()?;
        let (check, &[flag @ (0 | 1)]) = rest.split_first_chunk()? else { return None };
        Some(Some(FactorVerifier { key: Fingerprint(*key), check: *check, is_in_password_key: flag == 1 }))
    }
}
