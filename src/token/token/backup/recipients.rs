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

const PURPOSE: &[u8] = b"strongroom backup key";
const PUBLIC: &str = "strongroom-recovery-";
const PRIVATE: &str = "strongroom-recovery-secret-";
/// Length in bytes of the checksum appended to an encoded key. It catches typos: a backup for a mistyped key could
/// never be decrypted.
const CHECK: usize = 4;
/// Minimum passphrase length in bytes. Anyone with the backup file can guess passphrases offline.
pub const SHORTEST_PASSPHRASE: usize = 12;

/// Limits on the work that an untrusted header can cause: 32 key slots, each with Argon2id parameters of up to 1 GiB
/// and 16 passes. A higher configured cost is capped at these limits.
pub const MOST_SLOTS: usize = 32;
const MOST_MEMORY_KIB: u32 = 1 << 20;
const MOST_PASSES: u32 = 16;

pub fn too_many() -> Error {
    Error::ArgumentsBad.because(format_args!("a backup can have at most {MOST_SLOTS} recipients"))
}

/// A public key for which backups are encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryKey(pub [u8; 32]);

fn written(prefix: &str, key: &[u8]) -> String {
    format!("{prefix}{}{}", hex(key), hex(&Hash::Sha256.digest(key)[..CHECK]))
}

fn read(prefix: &str, text: &str) -> Option<Secret> {
    let bytes = Secret::from(from_hex(text.trim().strip_prefix(prefix)?)?);
    let (key, check) = bytes.split_at_checked(32)?;
    (check == &Hash::Sha256.digest(key)[..CHECK]).then(|| key.into())
}

impl Display for RecoveryKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&written(PUBLIC, &self.0))
    }
}

/// Fails with `ArgumentsBad` if the text is not a recovery public key, or has a bad checksum.
impl FromStr for RecoveryKey {
    type Err = Error;
    fn from_str(text: &str) -> Result<RecoveryKey> {
        let key = read(PUBLIC, text).and_then(|key| key[..].try_into().ok());
        key.map(RecoveryKey).ok_or_else(|| {
            Error::ArgumentsBad.because("a recovery public key is strongroom-recovery- followed by 72 hex digits")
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
pub fn new_recovery_key() -> Result<(RecoveryKey, Secret)> {
    let (private, public) = hpke::key_pair()?;
    Ok((RecoveryKey(public), Secret::from(written(PRIVATE, &private).into_bytes())))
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

/// A secret that opens a backup.
#[derive(Clone)]
pub enum Secrets {
    Passphrase(Secret),
    /// A recovery private key.
    Recovery(Secret),
}

impl Secrets {
    /// Parses a recovery key file, ignoring comment lines. Fails with `ArgumentsBad` if it contains no key.
    pub fn from_key_file(text: &[u8]) -> Result<Secrets> {
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"#"));
        let mut keys = lines.filter_map(|line| read(PRIVATE, std::str::from_utf8(line).ok()?));
        keys.next().map(Secrets::Recovery).ok_or_else(|| {
            Error::ArgumentsBad.because("no recovery key in that file: strongroom-recovery-secret-…")
        })
    }
}

/// A key slot in the header: the backup key, wrapped for one recipient.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum Slot {
    /// Wrapped under a key derived from a passphrase with Argon2id. The salt and key are in hex.
    Passphrase { salt: String, memory_kib: u32, passes: u32, key: String },
    /// Encrypted to a public key with HPKE.
    Recovery { public: String, key: String },
}

impl Slot {
    pub fn new(recipient: &Recipient, cost: KdfCost, token: Id, backup_key: &Secret) -> Result<Slot> {
        match recipient {
            Recipient::Passphrase(passphrase) => {
                if passphrase.len() < SHORTEST_PASSPHRASE {
                    return Err(Error::ArgumentsBad.because(format_args!(
                        "a backup's passphrase must have at least {SHORTEST_PASSPHRASE} bytes"
                    )));
                }
                let (memory_kib, passes) =
                    (cost.memory_kib.min(MOST_MEMORY_KIB), cost.passes.min(MOST_PASSES));
                let mut salt = [0; 16];
                random::fill(&mut salt)?;
                let kek = argon2id::derive(passphrase, &salt, memory_kib, passes)?;
                let key = hex(&user_keys::wrap(&kek, PURPOSE, backup_key)?);
                Ok(Slot::Passphrase { salt: hex(&salt), memory_kib, passes, key })
            }
            Recipient::Recovery(public) => {
                let key = hex(&hpke::seal(&public.0, PURPOSE, &token.0, backup_key)?);
                Ok(Slot::Recovery { public: hex(&public.0), key })
            }
        }
    }

    /// Unwraps the backup key. Returns `None` if `secrets` does not match this slot. Fails with `HostMemory` if there
    /// is too little memory for Argon2id, in which case the passphrase may still be correct.
    pub fn open(&self, secrets: &Secrets, token: Id) -> Result<Option<Secret>> {
        let (kek, key) = match (self, secrets) {
            (Slot::Passphrase { salt, memory_kib, passes, key }, Secrets::Passphrase(passphrase)) => {
                // A crafted header must not be able to exhaust this host's memory.
                if !(8..=MOST_MEMORY_KIB).contains(memory_kib) || !(1..=MOST_PASSES).contains(passes) {
                    return Ok(None);
                }
                let Some(salt) = from_hex(salt).and_then(|salt| salt.try_into().ok()) else {
                    return Ok(None);
                };
                (argon2id::derive(passphrase, &salt, *memory_kib, *passes)?, key)
            }
            (Slot::Recovery { key, .. }, Secrets::Recovery(private)) => {
                let key = from_hex(key);
                return Ok(key.and_then(|key| hpke::open(private, PURPOSE, &token.0, &key).ok()));
            }
            _ => return Ok(None),
        };
        Ok(from_hex(key).and_then(|key| user_keys::unwrap(&kek, PURPOSE, &key).ok()))
    }

    /// Returns the recipient's name for backup listings.
    pub fn listed_name(&self) -> String {
        match self {
            Slot::Passphrase { .. } => "passphrase".into(),
            Slot::Recovery { public, .. } => format!("recovery {}", public.get(..16).unwrap_or(public)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_recovery_key_is_none() {
        let (public, private) = new_recovery_key().unwrap();
        let text = public.to_string();
        assert_eq!(text.parse(), Ok(public));
        for place in PUBLIC.len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[place] = if wrong[place] == b'0' { b'1' } else { b'0' };
            assert!(String::from_utf8(wrong).unwrap().parse::<RecoveryKey>().is_err(), "{place}");
        }
        let file = [b"# a comment\n", &private[..], b"\n"].concat();
        assert!(Secrets::from_key_file(&file).is_ok());
        assert!(Secrets::from_key_file(&file[..file.len() - 3]).is_err());
        assert!(Secrets::from_key_file(text.as_bytes()).is_err(), "the public half opens nothing");
    }

    #[test]
    fn a_slot_opens_for_its_recipient_only() {
        let (cost, token) = (KdfCost { memory_kib: 64, passes: 1 }, Id([3; 16]));
        let key = Secret::random(32).unwrap();
        let words = |text: &str| Secret::from(text.as_bytes());
        let by_words = Slot::new(&Recipient::Passphrase(words("correct horse")), cost, token, &key).unwrap();
        let open = |text: &str| by_words.open(&Secrets::Passphrase(words(text)), token).unwrap();
        assert_eq!(open("correct horse"), Some(key.clone()));
        assert_eq!(open("correct hors"), None);
        assert!(Slot::new(&Recipient::Passphrase(words("short")), cost, token, &key).is_err());
        let (public, private) = new_recovery_key().unwrap();
        let by_key = Slot::new(&Recipient::Recovery(public), cost, token, &key).unwrap();
        let secrets = Secrets::from_key_file(&private).unwrap();
        assert_eq!(by_key.open(&secrets, token).unwrap(), Some(key));
        assert_eq!(by_key.open(&secrets, Id([4; 16])).unwrap(), None, "of another token");
        let (_, other) = new_recovery_key().unwrap();
        assert_eq!(by_key.open(&Secrets::from_key_file(&other).unwrap(), token).unwrap(), None);
        assert_eq!(by_words.open(&secrets, token).unwrap(), None);
    }
    #[test]
    fn a_header_cannot_ask_for_more_than_is_ever_made() {
        let (token, key) = (Id([3; 16]), Secret::random(32).unwrap());
        let words = Secret::from(&b"correct horse"[..]);
        let salt = [5; 16];
        let slot = |memory_kib, passes| {
            let kek = argon2id::derive(&words, &salt, memory_kib, passes).unwrap();
            let key = hex(&user_keys::wrap(&kek, PURPOSE, &key).unwrap());
            Slot::Passphrase { salt: hex(&salt), memory_kib, passes, key }
        };
        let secrets = Secrets::Passphrase(words.clone());
        assert_eq!(slot(64, MOST_PASSES).open(&secrets, token).unwrap(), Some(key.clone()));
        assert_eq!(slot(64, MOST_PASSES + 1).open(&secrets, token).unwrap(), None);
        let costly = KdfCost { memory_kib: 64, passes: 64 };
        let made = Slot::new(&Recipient::Passphrase(words.clone()), costly, token, &key).unwrap();
        assert_eq!(made.open(&secrets, token).unwrap(), Some(key.clone()), "cut to what opens");
    }
}
