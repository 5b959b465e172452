//! Passwords for programs: `strongroom_`, 128 random bits and a checksum, both in hexadecimal.
//!
//! Such a password needs no slow hash. No client can vouch for the randomness of a password, so the token recognises this
//! form, which nobody chooses by accident.

use strongroom_base::error::Result;
use strongroom_crypto::{Hash, Secret};

const PREFIX: &[u8] = b"strongroom_";
const RANDOM_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;

pub fn generate() -> Result<Secret> {
    let random = Secret::random(RANDOM_BYTES)?;
    Ok(append_checksum(&[PREFIX, &to_hex(&random)].concat()))
}

pub fn is_generated(password: &[u8]) -> bool {
    let start = password.get(..PREFIX.len() + 2 * RANDOM_BYTES).filter(|start| start.starts_with(PREFIX));
    start.is_some_and(|start| append_checksum(start) == Secret::from(password))
}

/// Splits `USER:PASSWORD`, if the password is a generated one.
pub fn split_user(pin: &[u8]) -> Option<(&[u8], &[u8])> {
    let (user, password) = pin.split_at(pin.iter().position(|byte| *byte == b':')?);
    is_generated(&password[1..]).then(|| (user, &password[1..]))
}

fn append_checksum(start: &[u8]) -> Secret {
    Secret::from([start, &to_hex(&Hash::Sha256.digest(start)[..CHECKSUM_BYTES])].concat())
}

fn to_hex(bytes: &[u8]) -> Vec<u8> {
    strongroom_base::format::hex(bytes).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_is_fixed() {
        assert!(is_generated(b"strongroom_000102030405060708090a0b0c0d0e0fe8d0fea2"));
    }

    #[test]
    fn any_change_makes_it_an_ordinary_password() {
        let password = generate().unwrap();
        assert!(is_generated(&password));
        assert_ne!(password, generate().unwrap());
        assert!(!is_generated(&[&password[..], b"0"].concat()));
        for position in 0..password.len() {
            let mut changed = password.to_vec();
            changed[position] ^= 1;
            assert!(!is_generated(&changed) && !is_generated(&password[..position]));
        }
    }

    #[test]
    fn only_a_generated_password_loses_its_user() {
        let password = generate().unwrap();
        assert_eq!(split_user(&[b"app:", &password[..]].concat()), Some((&b"app"[..], &password[..])));
        assert_eq!([split_user(b"app:secret"), split_user(b"app:"), split_user(&password)], [None; 3]);
    }
}
