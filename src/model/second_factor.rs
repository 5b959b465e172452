//! A login's second factor: a secret that the command derives from an approver's key file for one user.
//!
//! The secret travels at the end of the password, so whatever repeats a login (a failover, a terminal's login, a key that
//! asks for the password at each use) repeats both.

use crate::Id;
use crate::approval::Fingerprint;
use strongroom_crypto::Secret;

/// The length of a second factor's secret, in bytes.
pub const FACTOR_LENGTH: usize = 32;

/// Separates a password from the secret. It is not valid UTF-8, so no typed password contains it.
const SEPARATOR: &[u8] = b"\0\xffsecond factor\0";

/// What a person presents at a login.
#[derive(Clone, Copy)]
pub struct Credential<'a> {
    pub password: &'a [u8],
    pub factor: Option<&'a [u8; FACTOR_LENGTH]>,
}

impl<'a> Credential<'a> {
    /// Splits the output of [`Credential::encode`]. Any other input is a password alone.
    pub fn parse(bytes: &'a [u8]) -> Credential<'a> {
        let with_factor = bytes.split_last_chunk().and_then(|(rest, factor)| {
            Some(Credential { password: rest.strip_suffix(SEPARATOR)?, factor: Some(factor) })
        });
        with_factor.unwrap_or(Credential { password: bytes, factor: None })
    }

    pub fn encode(self) -> Secret {
        match self.factor {
            Some(factor) => Secret::from([self.password, SEPARATOR, factor].concat()),
            None => Secret::from(self.password),
        }
    }
}

/// What the command must know about a user to derive the second factor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecondFactorStatus {
    /// The user's id, which survives a rename and is the same in the token's clones.
    pub user: Id,
    /// The key file that the user's logins need, if they need one.
    pub key: Option<Fingerprint>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::seeded_rng::SeededRng;

    #[test]
    fn parsing_inverts_encoding_and_accepts_any_input() {
        let mut rng = SeededRng(54);
        for length in 0..200 {
            let password: Vec<u8> = (0..length).map(|_| rng.choose(SEPARATOR)).collect();
            let factor = [0; FACTOR_LENGTH].map(|_| rng.next_u64() as u8);
            let encoded = Credential { password: &password, factor: Some(&factor) }.encode();
            let parsed = Credential::parse(&encoded);
            assert_eq!((parsed.password, parsed.factor), (&password[..], Some(&factor)));
            for end in 0..encoded.len() {
                let truncated = Credential::parse(&encoded[..end]);
                assert_eq!((truncated.password, truncated.factor), (&encoded[..end], None));
            }
        }
    }
}
