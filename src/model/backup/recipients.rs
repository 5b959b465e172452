//! Backup recipients: a passphrase, or X25519 recovery keys whose private key is stored elsewhere.
//!
//! Each backup is encrypted with a random key, and the header holds one wrapped copy per recipient. To add a kind of
//! recipient, add a variant to [`Recipient`], [`BackupSecret`] and [`RecipientSlot`].

use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::str::FromStr;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_base::notices::note_skipped;
use strongroom_base::pasted::{JoinedWords, decode_pasted_bytes, without_comments};
use strongroom_crypto::{Hash, Secret, hpke};
use zeroize::{Zeroize, Zeroizing};

const PUBLIC_KEY_PREFIX: &str = "strongroom-recovery-";
pub(crate) const PRIVATE_KEY_PREFIX: &str = "strongroom-recovery-secret-";
/// Length in bytes of the checksum appended to an encoded key. It catches typos: a backup for a mistyped key could
/// never be decrypted.
const KEY_CHECKSUM_LENGTH: usize = 4;
/// Minimum passphrase length in bytes. Anyone with the backup file can guess passphrases offline.
pub const MIN_PASSPHRASE_LENGTH: usize = 12;

/// The maximum number of key slots, which limits the work that an untrusted header can cause.
pub const MAX_RECIPIENTS: usize = 32;

pub fn build_too_many_recipients_error() -> Error {
    Error::ArgumentsBad.because(format_args!("a backup can have at most {MAX_RECIPIENTS} recipients"))
}

/// A public key for which backups are encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryKey(pub [u8; 32]);

fn encode_key(prefix: &str, key: &[u8]) -> String {
    format!("{prefix}{}{}", hex(key), hex(&Hash::Sha256.digest(key)[..KEY_CHECKSUM_LENGTH]))
}

/// Finds the keys with this prefix in pasted text. An item is `None` if that key is incomplete or mistyped.
fn find_keys(prefix: &str, text: &str) -> Vec<Option<Secret>> {
    let mut words = JoinedWords::new(text, "-");
    let mut keys: Vec<_> =
        words.hex_after(prefix, 2 * (32 + KEY_CHECKSUM_LENGTH)).map(|digits| decode_key(digits?)).collect();
    words.joined.zeroize();
    keys.dedup();
    keys
}

fn decode_key(digits: &str) -> Option<Secret> {
    let bytes = Secret::from(from_hex(digits)?);
    let (key, check) = bytes.split_at_checked(32)?;
    (check == &Hash::Sha256.digest(key)[..KEY_CHECKSUM_LENGTH]).then(|| key.into())
}

impl Display for RecoveryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&encode_key(PUBLIC_KEY_PREFIX, &self.0))
    }
}

/// Fails with `ArgumentsBad` if the text does not have exactly one intact recovery public key.
impl FromStr for RecoveryKey {
    type Err = Error;
    fn from_str(text: &str) -> Result<RecoveryKey> {
        let key = match &find_keys(PUBLIC_KEY_PREFIX, text)[..] {
            [Some(key)] if !text.contains(PRIVATE_KEY_PREFIX) => key[..].try_into().ok(),
            _ => None,
        };
        key.map(RecoveryKey).ok_or_else(|| {
            Error::ArgumentsBad
                .because("a recovery public key must be strongroom-recovery- followed by 72 hex digits")
        })
    }
}

impl RecoveryKey {
    /// Returns a short identifier for the audit log.
    pub fn fingerprint(&self) -> String {
        format!("recovery {}", &hex(&self.0)[..16])
    }
}

/// Generates a recovery key pair. Returns the public key, and the private key as text for a key file.
pub fn generate_recovery_key() -> Result<(RecoveryKey, Secret)> {
    let (private, public) = hpke::generate_key_pair()?;
    Ok((RecoveryKey(public), Secret::from(encode_key(PRIVATE_KEY_PREFIX, &private).into_bytes())))
}

/// A passphrase or public key for which a backup is encrypted.
#[derive(Clone)]
pub enum Recipient {
    Passphrase(Secret),
    Recovery(RecoveryKey),
}

impl Recipient {
    /// Returns the recipient's name for the audit log.
    pub fn audit_name(&self) -> String {
        match self {
            Recipient::Passphrase(_) => "passphrase".into(),
            Recipient::Recovery(key) => key.fingerprint(),
        }
    }
}

/// A secret that decrypts a backup: its passphrase, or a recovery private key.
#[derive(Clone)]
pub enum BackupSecret {
    Passphrase(Secret),
    /// A recovery private key.
    Recovery(Secret),
}

impl BackupSecret {
    /// Parses a recovery key file, ignoring comment lines. Fails with `ArgumentsBad` if it contains no key.
    pub fn from_key_file(text: &[u8]) -> Result<BackupSecret> {
        let text = Zeroizing::new(decode_pasted_bytes(text));
        let mut keys =
            find_keys(PRIVATE_KEY_PREFIX, &Zeroizing::new(without_comments(&text))).into_iter().flatten();
        let key = keys.next().ok_or_else(|| {
            Error::ArgumentsBad.because(
                "no recovery key in that file: expected a line that starts with strongroom-recovery-secret-",
            )
        })?;
        if keys.next().is_some() {
            note_skipped("--recovery-key", "all keys in the file but the first");
        }
        Ok(BackupSecret::Recovery(key))
    }
}

/// A key slot in the header: the backup key, wrapped for one recipient.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum RecipientSlot {
    /// Wrapped under a key derived from a passphrase with Argon2id. The salt and key are in hex.
    Passphrase { salt: String, memory_kib: u32, passes: u32, key: String },
    /// Encrypted to a public key with HPKE.
    Recovery { public: String, key: String },
}

impl RecipientSlot {
    /// Returns the recipient's name for backup listings.
    pub fn display_name(&self) -> String {
        match self {
            RecipientSlot::Passphrase { .. } => "passphrase".into(),
            RecipientSlot::Recovery { public, .. } => {
                format!("recovery {}", public.get(..16).unwrap_or(public))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_recovery_key_is_rejected() {
        let (public, private) = generate_recovery_key().unwrap();
        let text = public.to_string();
        assert_eq!(text.parse(), Ok(public));
        for position in PUBLIC_KEY_PREFIX.len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[position] = if wrong[position] == b'0' { b'1' } else { b'0' };
            assert!(String::from_utf8(wrong).unwrap().parse::<RecoveryKey>().is_err(), "{position}");
        }
        let file = [b"# a comment\n", &private[..], b"\n"].concat();
        assert!(BackupSecret::from_key_file(&file).is_ok());
        assert!(BackupSecret::from_key_file(&file[..file.len() - 3]).is_err());
        assert!(BackupSecret::from_key_file(text.as_bytes()).is_err(), "the public half opens nothing");
    }
}
