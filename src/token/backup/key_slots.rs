//! Wraps a backup's random key for each recipient, and opens a backup with one of those key slots.

use super::stream::StreamDecryptor;
use crate::records::user_keys;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::{Secret, argon2id, hpke, random};
use strongroom_model::Id;
use strongroom_model::backup::{
    BackupFile, BackupHeader, BackupSecret, MIN_PASSPHRASE_LENGTH, Recipient, RecipientSlot,
    build_damaged_file_error, parse_id,
};
use strongroom_model::config::{KdfCost, passphrase_spellings};

const BACKUP_KEY_WRAP_CONTEXT: &[u8] = b"strongroom backup key";
/// Limits on the Argon2id work that an untrusted header can cause. A higher configured cost is capped at these limits.
const MAX_KDF_MEMORY_KIB: u32 = 1 << 20;
const MAX_KDF_PASSES: u32 = 16;

/// Opens a backup's encrypted stream. Fails with `PinIncorrect` if the file is intact but `secrets` opens none of its
/// key slots, and with `EncryptedDataInvalid` if it is damaged.
pub(super) fn unlock(backup: BackupFile, secrets: &BackupSecret) -> Result<(BackupHeader, StreamDecryptor)> {
    let token = parse_id(&backup.header.token)
        .ok_or_else(|| build_damaged_file_error(&backup.path, "the backup's header is damaged"))?;
    let candidates = match secrets {
        BackupSecret::Passphrase(given) => {
            passphrase_spellings(given).into_iter().map(BackupSecret::Passphrase).collect()
        }
        BackupSecret::Recovery(_) => vec![secrets.clone()],
    };
    let slots = &backup.header.recipients;
    let opened = candidates
        .iter()
        .flat_map(|secret| slots.iter().map(move |slot| unwrap_backup_key(slot, secret, token)));
    let Some(key) = opened.filter_map(Result::transpose).next().transpose()? else {
        let path = backup.path.clone();
        let what = match (backup.is_intact(), secrets) {
            (false, _) => return Err(build_damaged_file_error(&path, "the backup is damaged or truncated")),
            (true, BackupSecret::Passphrase(_)) => "passphrase",
            (true, BackupSecret::Recovery(_)) => "recovery key",
        };
        let reason = format_args!("{}: the {what} does not open this backup", path.display());
        return Err(Error::PinIncorrect.because(reason));
    };
    Ok((backup.header, StreamDecryptor::new(backup.stream, &backup.path, &key)?))
}

/// Wraps the backup key for a recipient. `cost` applies to a passphrase.
pub(super) fn wrap_backup_key(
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
fn unwrap_backup_key(slot: &RecipientSlot, secrets: &BackupSecret, token: Id) -> Result<Option<Secret>> {
    let (kek, key) = match (slot, secrets) {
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
            return Ok(key.and_then(|key| hpke::open(private, BACKUP_KEY_WRAP_CONTEXT, &token.0, &key).ok()));
        }
        _ => return Ok(None),
    };
    Ok(from_hex(key).and_then(|key| user_keys::unwrap(&kek, BACKUP_KEY_WRAP_CONTEXT, &key).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::backup::generate_recovery_key;

    #[test]
    fn slot_opens_only_for_its_recipient() {
        let (cost, token) = (KdfCost { memory_kib: 64, passes: 1 }, Id([3; 16]));
        let key = Secret::random(32).unwrap();
        let secret = |text: &str| Secret::from(text.as_bytes());
        let by_passphrase =
            wrap_backup_key(&Recipient::Passphrase(secret("correct horse")), cost, token, &key).unwrap();
        let open = |text: &str| {
            unwrap_backup_key(&by_passphrase, &BackupSecret::Passphrase(secret(text)), token).unwrap()
        };
        assert_eq!(open("correct horse"), Some(key.clone()));
        assert_eq!(open("correct hors"), None);
        assert!(wrap_backup_key(&Recipient::Passphrase(secret("short")), cost, token, &key).is_err());
        let (public, private) = generate_recovery_key().unwrap();
        let by_key = wrap_backup_key(&Recipient::Recovery(public), cost, token, &key).unwrap();
        let secrets = BackupSecret::from_key_file(&private).unwrap();
        assert_eq!(unwrap_backup_key(&by_key, &secrets, token).unwrap(), Some(key));
        assert_eq!(unwrap_backup_key(&by_key, &secrets, Id([4; 16])).unwrap(), None, "of another token");
        let (_, other) = generate_recovery_key().unwrap();
        assert_eq!(
            unwrap_backup_key(&by_key, &BackupSecret::from_key_file(&other).unwrap(), token).unwrap(),
            None
        );
        assert_eq!(unwrap_backup_key(&by_passphrase, &secrets, token).unwrap(), None);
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
        assert_eq!(unwrap_backup_key(&slot(64, MAX_KDF_PASSES), &secrets, token).unwrap(), Some(key.clone()));
        assert_eq!(unwrap_backup_key(&slot(64, MAX_KDF_PASSES + 1), &secrets, token).unwrap(), None);
        let costly = KdfCost { memory_kib: 64, passes: 64 };
        let made = wrap_backup_key(&Recipient::Passphrase(secret.clone()), costly, token, &key).unwrap();
        assert_eq!(
            unwrap_backup_key(&made, &secrets, token).unwrap(),
            Some(key.clone()),
            "cut to what opens"
        );
    }
}
