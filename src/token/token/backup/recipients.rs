//! Backup recipients: a passphrase, or X25519 recovery keys whose private key is stored elsewhere.
//!
//! Each backup is encrypted with a random key, and the header holds one wrapped copy per recipient. To add a kind of
//! recipient, add a variant to [`Recipient`], [`BackupSecret`] and [`RecipientSlot`].

use crate::token::records::user_keys;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::str::FromStr;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::{Hash, Secret, argon2id, hpke, random};
use strongroom_model::Id;
use strongroom_model::config::KdfCost;

const BACKUP_KEY_WRAP_CONTEXT: &[u8] = b"strongroom backup key";
const PUBLIC_KEY_PREFIX: &str = "strongroom-recovery-";
const PRIVATE_KEY_PREFIX: &str = "strongroom-recovery-secret-";
/// Length in bytes of the checksum appended to an encoded key. It catches typos: a backup for a mistyped key could
/// never be decrypted.
const KEY_CHECKSUM_LENGTH: usize = 4;
/// Minimum passphrase length in bytes. Anyone with the backup file can guess passphrases offline.
pub const MIN_PASSPHRASE_LENGTH: usize = 12;

/// Limits on the work that an untrusted header can cause: 32 key slots, each with Argon2id parameters of up to 1 GiB
/// and 16 passes. A higher configured cost is capped at these limits.
pub(crate) const MAX_RECIPIENTS: usize = 32;
const MAX_KDF_MEMORY_KIB: u32 = 1 << 20;
const MAX_KDF_PASSES: u32 = 16;

pub(crate) fn build_too_many_recipients_error() -> Error {
    Error::ArgumentsBad.because(format_args!("a backup can have at most {MAX_RECIPIENTS} recipients"))
}

/// A public key for which backups are encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryKey(pub [u8; 32]);

fn encode_key(prefix: &str, key: &[u8]) -> String {
    format!("{prefix}{}{}", hex(key), hex(&Hash::Sha256.digest(key)[..KEY_CHECKSUM_LENGTH]))
}

fn decode_key(prefix: &str, text: &str) -> Option<Secret> {
    let bytes = Secret::from(from_hex(text.trim().strip_prefix(prefix)?)?);
    let (key, check) = bytes.split_at_checked(32)?;
    (check == &Hash::Sha256.digest(key)[..KEY_CHECKSUM_LENGTH]).then(|| key.into())
}

impl Display for RecoveryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&encode_key(PUBLIC_KEY_PREFIX, &self.0))
    }
}

/// Fails with `ArgumentsBad` if the text is not a recovery public key, or has a bad checksum.
impl FromStr for RecoveryKey {
    type Err = Error;
    fn from_str(text: &str) -> Result<RecoveryKey> {
        let key = decode_key(PUBLIC_KEY_PREFIX, text).and_then(|key| key[..].try_into().ok());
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
    pub(crate) fn audit_name(&self) -> String {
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
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"#"));
        let mut keys =
            lines.filter_map(|line| decode_key(PRIVATE_KEY_PREFIX, std::str::from_utf8(line).ok()?));
        keys.next().map(BackupSecret::Recovery).ok_or_else(|| {
            Error::ArgumentsBad.because(
                "no recovery key in that file: expected a line that starts with strongroom-recovery-secret-",
            )
        })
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
    pub fn new(
        recipient: &Recipient,
        cost: KdfCost,
        token: Id,
        backup_key: &Secret,
    ) -> Result<RecipientSlot> {
        match recipient {
            Recipient::Passphrase(passphrase) => {
                if passphrase.len() < MIN_PASSPHRASE_LENGTH {
                    return Err(Error::ArgumentsBad.because(format_args!(
                        "a backup's passphrase must have at least {MIN_PASSPHRASE_LENGTH} bytes"
                    )));
                }
                let (memory_kib, passes) =
                    (cost.memory_kib.min(MAX_KDF_MEMORY_KIB), cost.passes.min(MAX_KDF_PASSES));
                let mut salt = [0; 16];
                random::fill(&mut salt)?;
                let kek = argon2id::derive(passphrase, &salt, memory_kib, passes)?;
                let key = hex(&user_keys::wrap(&kek, BACKUP_KEY_WRAP_CONTEXT, backup_key)?);
                Ok(RecipientSlot::Passphrase { salt: hex(&salt), memory_kib, passes, key })
            }
            Recipient::Recovery(public) => {
                let key = hex(&hpke::seal(&public.0, BACKUP_KEY_WRAP_CONTEXT, &token.0, backup_key)?);
                Ok(RecipientSlot::Recovery { public: hex(&public.0), key })
            }
        }
    }

    /// Unwraps the backup key. Returns `None` if `secrets` does not match this slot. Fails with `HostMemory` if there
    /// is too little memory for Argon2id, in which case the passphrase may still be correct.
    pub(crate) fn unwrap_backup_key(&self, secrets: &BackupSecret, token: Id) -> Result<Option<Secret>> {
        let (kek, key) = match (self, secrets) {
            (
                RecipientSlot::Passphrase { salt, memory_kib, passes, key },
                BackupSecret::Passphrase(passphrase),
            ) => {
                // A crafted header must not be able to exhaust this host's memory.
                if !(8..=MAX_KDF_MEMORY_KIB).contains(memory_kib) || !(1..=MAX_KDF_PASSES).contains(passes) {
                    return Ok(None);
                }
                let Some(salt) = from_hex(salt).and_then(|salt| salt.try_into().ok()) else {
                    return Ok(None);
                };
                (argon2id::derive(passphrase, &salt, *memory_kib, *passes)?, key)
            }
            (RecipientSlot::Recovery { key, .. }, BackupSecret::Recovery(private)) => {
                let key = from_hex(key);
                return Ok(
                    key.and_then(|key| hpke::open(private, BACKUP_KEY_WRAP_CONTEXT, &token.0, &key).ok())
                );
            }
            _ => return Ok(None),
        };
        Ok(from_hex(key).and_then(|key| user_keys::unwrap(&kek, BACKUP_KEY_WRAP_CONTEXT, &key).ok()))
    }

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

    #[test]
    fn slot_opens_only_for_its_recipient() {
        let (cost, token) = (KdfCost { memory_kib: 64, passes: 1 }, Id([3; 16]));
        let key = Secret::random(32).unwrap();
        let secret = |text: &str| Secret::from(text.as_bytes());
        let by_passphrase =
            RecipientSlot::new(&Recipient::Passphrase(secret("correct horse")), cost, token, &key).unwrap();
        let open = |text: &str| {
            by_passphrase.unwrap_backup_key(&BackupSecret::Passphrase(secret(text)), token).unwrap()
        };
        assert_eq!(open("correct horse"), Some(key.clone()));
        assert_eq!(open("correct hors"), None);
        assert!(RecipientSlot::new(&Recipient::Passphrase(secret("short")), cost, token, &key).is_err());
        let (public, private) = generate_recovery_key().unwrap();
        let by_key = RecipientSlot::new(&Recipient::Recovery(public), cost, token, &key).unwrap();
        let secrets = BackupSecret::from_key_file(&private).unwrap();
        assert_eq!(by_key.unwrap_backup_key(&secrets, token).unwrap(), Some(key));
        assert_eq!(by_key.unwrap_backup_key(&secrets, Id([4; 16])).unwrap(), None, "of another token");
        let (_, other) = generate_recovery_key().unwrap();
        assert_eq!(
            by_key.unwrap_backup_key(&BackupSecret::from_key_file(&other).unwrap(), token).unwrap(),
            None
        );
        assert_eq!(by_passphrase.unwrap_backup_key(&secrets, token).unwrap(), None);
    }
    #[test]
    fn kdf_cost_in_header_is_capped() {
        let (token, key) = (Id([3; 16]), Secret::random(32).unwrap());
        let secret = Secret::from(&b"correct horse"[..]);
        let salt = [5; 16];
        let slot = |memory_kib, passes| {
            let kek = argon2id::derive(&secret, &salt, memory_kib, passes).unwrap();
            let key = hex(&user_keys::wrap(&kek, BACKUP_KEY_WRAP_CONTEXT, &key).unwrap());
            RecipientSlot::Passphrase { salt: hex(&salt), memory_kib, passes, key }
        };
        let secrets = BackupSecret::Passphrase(secret.clone());
        assert_eq!(slot(64, MAX_KDF_PASSES).unwrap_backup_key(&secrets, token).unwrap(), Some(key.clone()));
        assert_eq!(slot(64, MAX_KDF_PASSES + 1).unwrap_backup_key(&secrets, token).unwrap(), None);
        let costly = KdfCost { memory_kib: 64, passes: 64 };
        let made = RecipientSlot::new(&Recipient::Passphrase(secret.clone()), costly, token, &key).unwrap();
        assert_eq!(made.unwrap_backup_key(&secrets, token).unwrap(), Some(key.clone()), "cut to what opens");
    }
}
