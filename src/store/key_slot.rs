//! Key slots: copies of the file key, each wrapped under one seal provider's key, as in a LUKS volume. They are stored
//! in the `seal-N` rows of `meta`. The token's key ring (`key_ring`) is encrypted under the file key.
//!
//! A row has 134 bytes, with little-endian integers: version (1 byte, currently 2), provider (1 byte), slot number
//! (u32), number of the slot that it replaces (u32, or 0), creation time in Unix seconds (u64), salt (16), Argon2id KiB
//! (u32) and passes (u32), nonce (12), the file key under AES-256-GCM (48; associated data: the token id and all bytes
//! before the nonce), and HMAC-SHA-256 under a key derived from the file key (32). The HMAC lets a process that opened
//! one slot detect tampering with, or forgery of, any other.
#![deny(clippy::cast_possible_truncation)]

use super::connection::{read_meta, sql_error};
use super::provider::{self, SealProvider};
use super::{Id, StoreKeys};
use rusqlite::Connection;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::test_mode;
use strongroom_base::time::unix_now;
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Secret, random};
use strongroom_model::config::{KdfCost, SealConfig, SlotConfig, passphrase_spellings};

const KEY_SLOT_FORMAT_VERSION: u8 = 2;
/// The byte offset of the nonce in an encoded key slot (a wrapped copy of the file key).
const NONCE_OFFSET: usize = 42;
const MAC_OFFSET: usize = 102;
const ARGON2_MEMORY_KIB: u32 = 65536;
const ARGON2_PASSES: u32 = 3;
/// The maximum number of attempts to unlock the token file. Retries are needed if the seal key is being rotated at the
/// same time.
const MAX_UNLOCK_ATTEMPTS: usize = 20;

/// A key that wraps the token's file key, with the KDF parameters that derived it from a seal key or passphrase.
pub struct KeySlotKey {
    key: Secret,
    kdf: KdfParameters,
}

/// The KDF parameters for deriving a wrapping key from key material.
#[derive(Clone, Copy)]
struct KdfParameters {
    provider: SealProvider,
    salt: [u8; 16],
    memory_kib: u32,
    passes: u32,
}

/// A key slot as stored in the token file: one copy of the file key, wrapped under a seal key or passphrase.
#[derive(Clone, PartialEq, Eq)]
pub struct KeySlotRow {
    pub number: u32,
    name: String,
    bytes: Vec<u8>,
}

/// The plaintext fields of a valid key slot.
pub struct KeySlotFields {
    pub provider: SealProvider,
    /// Creation time in Unix seconds.
    pub created_at: u64,
    /// The number of the key slot that this one replaces in a seal key rotation, or 0 if it replaces none.
    pub replaces: u32,
    kdf: KdfParameters,
}

/// The result of unlocking a token file: the file key, the key slot that held it, and the seal key or passphrase that
/// unwrapped it.
pub struct UnlockedKeySlot {
    file_key: Secret,
    pub(super) row: KeySlotRow,
    pub(super) material: Secret,
}

impl UnlockedKeySlot {
    pub fn number(&self) -> u32 {
        self.row.number
    }

    /// Returns whether this key slot is still in the file, and the configured key or passphrase has not changed since
    /// the slot was unlocked.
    pub(crate) fn is_still_current(&self, rows: &[KeySlotRow], config: &SealConfig) -> bool {
        rows.contains(&self.row)
            && provider::load_key_material(config)
                .inspect_err(Error::log)
                .is_ok_and(|now| now == self.material)
    }
}

impl KeySlotKey {
    /// Derives a wrapping key from the configured key or passphrase, with a new salt. Creates the key file if it is
    /// missing.
    pub fn from_config(config: &SealConfig) -> Result<KeySlotKey> {
        KeySlotKey::from_material(SealProvider::of(config), &provider::load_or_create_material(config)?)
    }

    /// Derives a wrapping key from `material`, with a new salt.
    pub(crate) fn from_material(provider: SealProvider, material: &Secret) -> Result<KeySlotKey> {
        let mut salt = [0; 16];
        random::fill(&mut salt)?;
        let (memory_kib, passes) = match provider {
            SealProvider::Key | SealProvider::TestKey => (0, 0),
            SealProvider::Passphrase => (ARGON2_MEMORY_KIB, ARGON2_PASSES),
        };
        let key = provider.derive_key(material, &salt, memory_kib, passes)?;
        Ok(KeySlotKey { key, kdf: KdfParameters { provider, salt, memory_kib, passes } })
    }

    pub fn provider(&self) -> SealProvider {
        self.kdf.provider
    }

    /// Wraps the file key in `keys`, and returns the encoded key slot numbered `number`. `replaces` is the number of
    /// the slot that it supersedes, or 0.
    fn wrap_file_key(&self, keys: &StoreKeys, number: u32, replaces: u32) -> Result<Vec<u8>> {
        let created_at = unix_now();
        let mut row = vec![KEY_SLOT_FORMAT_VERSION, self.kdf.provider as u8];
        row.extend_from_slice(&number.to_le_bytes());
        row.extend_from_slice(&replaces.to_le_bytes());
        row.extend_from_slice(&created_at.to_le_bytes());
        row.extend_from_slice(&self.kdf.salt);
        row.extend_from_slice(&self.kdf.memory_kib.to_le_bytes());
        row.extend_from_slice(&self.kdf.passes.to_le_bytes());
        let (mut nonce, mut sealed) = ([0; 12], [0; 48]);
        random::fill(&mut nonce)?;
        let associated = [&keys.token.0[..], &row].concat();
        GcmKey::new(&self.key)?.seal(&nonce, &associated, 16, &keys.file, &mut sealed)?;
        row.extend_from_slice(&nonce);
        row.extend_from_slice(&sealed);
        row.extend_from_slice(&Hmac::sha256(&keys.key_slot_mac_key, &[&row]));
        Ok(row)
    }

    /// Writes this key slot to the file, replacing any existing slot with the same number.
    pub fn save(
        &self,
        connection: &Connection,
        keys: &StoreKeys,
        number: u32,
        replaces: u32,
    ) -> Result<KeySlotRow> {
        let row = KeySlotRow {
            number,
            name: format!("seal-{number}"),
            bytes: self.wrap_file_key(keys, number, replaces)?,
        };
        let mut statement = connection
            .prepare("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)")
            .map_err(sql_error)?;
        statement.execute(rusqlite::params![row.name, row.bytes]).map_err(sql_error)?;
        Ok(row)
    }
}

impl KeySlotRow {
    /// Parses the plaintext fields. Returns `None` if the row is corrupt or of a newer version.
    pub fn fields(&self) -> Option<KeySlotFields> {
        if self.bytes.len() != MAC_OFFSET + 32 || self.bytes[0] != KEY_SLOT_FORMAT_VERSION {
            return None;
        }
        let kdf = KdfParameters {
            provider: SealProvider::from_number(self.bytes[1])?,
            salt: self.bytes[18..34].try_into().ok()?,
            memory_kib: self.u32_at(34)?,
            passes: self.u32_at(38)?,
        };
        // Bound the Argon2id costs, so that a tampered file cannot exhaust this host's memory.
        let has_valid_costs = match kdf.provider {
            SealProvider::Key | SealProvider::TestKey => true,
            SealProvider::Passphrase => {
                (8..=KdfCost::MAX.memory_kib).contains(&kdf.memory_kib)
                    && (1..=KdfCost::MAX.passes).contains(&kdf.passes)
            }
        };
        let fields = KeySlotFields {
            provider: kdf.provider,
            created_at: self.u64_at(10)?,
            replaces: self.u32_at(6)?,
            kdf,
        };
        (self.u32_at(2)? == self.number && has_valid_costs).then_some(fields)
    }

    /// Returns whether this key slot replaces another that still exists in `rows`. If so, a rotation of the seal key
    /// (which unlocks the token file) is in progress or was interrupted.
    pub(crate) fn is_pending_replacement(&self, rows: &[KeySlotRow]) -> bool {
        let replaces = self.fields().map_or(0, |fields| fields.replaces);
        replaces != 0 && rows.iter().any(|row| row.number == replaces)
    }

    fn u32_at(&self, at: usize) -> Option<u32> {
        self.bytes.get(at..at + 4)?.try_into().map(u32::from_le_bytes).ok()
    }

    fn u64_at(&self, at: usize) -> Option<u64> {
        self.bytes.get(at..at + 8)?.try_into().map(u64::from_le_bytes).ok()
    }

    /// Returns whether the row is well-formed and its HMAC is valid.
    pub(crate) fn is_authentic(&self, keys: &StoreKeys) -> bool {
        let has_valid_mac =
            |(row, mac): (&[u8], &[u8; 32])| Hmac::sha256(&keys.key_slot_mac_key, &[row]) == *mac;
        self.fields().is_some() && self.bytes.split_last_chunk().is_some_and(has_valid_mac)
    }

    /// Unwraps the file key. Returns `None` if `material` is not the right key.
    fn try_unwrap_file_key(
        &self,
        fields: &KeySlotFields,
        token: Id,
        material: &Secret,
    ) -> Result<Option<Secret>> {
        let KdfParameters { provider, salt, memory_kib, passes } = fields.kdf;
        let key = provider.derive_key(material, &salt, memory_kib, passes)?;
        let (clear, rest) = self.bytes.split_at(NONCE_OFFSET);
        let associated = [&token.0[..], clear].concat();
        let mut file_key = Secret::zeroed(32);
        let opened = GcmKey::new(&key)?.open(&rest[..12], &associated, 16, &rest[12..60], &mut file_key);
        Ok(opened.is_ok().then_some(file_key))
    }

    /// Removes the row from the file.
    pub fn delete(&self, connection: &Connection) -> Result<()> {
        connection.execute("DELETE FROM meta WHERE name = ?", [&self.name]).map(drop).map_err(sql_error)
    }
}

/// Reads all key slots, sorted by slot number.
pub(crate) fn key_slot_rows(connection: &Connection) -> Result<Vec<KeySlotRow>> {
    let mut statement = connection
        .prepare_cached("SELECT name, value FROM meta WHERE name GLOB 'seal-*'")
        .map_err(sql_error)?;
    let mut found = statement.query([]).map_err(sql_error)?;
    let mut key_slot_rows = Vec::new();
    while let Some(row) = found.next().map_err(sql_error)? {
        let name: String = row.get(0).map_err(sql_error)?;
        // A row with an unparsable name gets number 0, which no valid slot has.
        let number = name["seal-".len()..].parse().unwrap_or(0);
        key_slot_rows.push(KeySlotRow { number, name, bytes: row.get(1).map_err(sql_error)? });
    }
    key_slot_rows.sort_by_key(|row| row.number);
    Ok(key_slot_rows)
}

/// A snapshot of the key slots and the configured key material.
#[derive(PartialEq, Eq)]
struct SlotSnapshot {
    rows: Vec<KeySlotRow>,
    material: Secret,
    /// The raw bytes of the passphrase file, without text decoding. Older builds used these as the passphrase, so they
    /// are tried if `material` unlocks no key slot.
    undecoded: Option<Secret>,
}

impl SlotSnapshot {
    /// Tries to unwrap the file key from each key slot in turn. Returns the key and its slot, or `None` if no slot
    /// opens. An error on one slot, such as Argon2id running out of memory, does not stop the search.
    fn try_unwrap_file_key(&self, provider: SealProvider, token: Id) -> Result<Option<(Secret, KeySlotRow)>> {
        let mut failed = None;
        let is_passphrase = provider == SealProvider::Passphrase;
        let spellings = if is_passphrase { passphrase_spellings(&self.material) } else { Vec::new() };
        let materials =
            std::iter::once(&self.material).chain(&self.undecoded).chain(spellings.iter().skip(1));
        for (material, row) in materials.flat_map(|material| self.rows.iter().map(move |row| (material, row)))
        {
            let Some(fields) = row.fields().filter(|fields| fields.provider == provider) else { continue };
            match row.try_unwrap_file_key(&fields, token, material) {
                Ok(Some(file_key)) => return Ok(Some((file_key, row.clone()))),
                Ok(None) => {}
                Err(error) => failed = Some(failed.into_iter().fold(error, Error::after)),
            }
        }
        failed.map_or(Ok(None), Err)
    }
}

fn build_no_key_slot_error() -> Error {
    Error::DeviceError.because("the token file contains no seal (wrapped file key)")
}

/// Unwraps the file key with the configured seal key or passphrase. `rows` reads the current key slots. Returns `None`
/// if no slot opens, and `TokenNotRecognized` if the key or passphrase cannot be loaded.
pub(crate) fn unlock_with_configured_key(
    rows: impl Fn() -> Result<Vec<KeySlotRow>>,
    token: Id,
    config: &SealConfig,
) -> Result<Option<UnlockedKeySlot>> {
    let read = || {
        let (rows, material) = (rows()?, provider::load_key_material(config)?);
        Ok(SlotSnapshot { rows, material, undecoded: provider::load_raw_passphrase_file(config) })
    };
    let mut snapshot: SlotSnapshot = read()?;
    for _ in 0..MAX_UNLOCK_ATTEMPTS {
        if let Some((file_key, row)) = snapshot.try_unwrap_file_key(SealProvider::of(config), token)? {
            return Ok(Some(UnlockedKeySlot { file_key, row, material: snapshot.material }));
        }
        // Read the seal key and the key slots again, and retry if they changed. A concurrent rotation may have replaced
        // one of them between the two reads.
        let now = read()?;
        if now == snapshot {
            break;
        }
        snapshot = now;
    }
    Ok(None)
}

/// Unwraps the file key and loads the token's keys. Fails with `TokenNotRecognized`.
pub(crate) fn unseal(connection: &Connection, config: &SlotConfig) -> Result<StoreKeys> {
    let token = Id::from_bytes(&read_meta(connection, "token")?.ok_or_else(build_no_key_slot_error)?)?;
    let present = key_slot_rows(connection)?;
    let fits = |row: &KeySlotRow| {
        row.fields().is_some_and(|fields| fields.provider == SealProvider::of(&config.seal))
    };
    // Try the configured key file or passphrase only if the token has a key slot of the same kind. This way, a wrong
    // kind is reported as a configuration mismatch rather than as a missing key.
    let opened = match present.iter().any(fits) {
        true => unlock_with_configured_key(|| key_slot_rows(connection), token, &config.seal)?,
        false => None,
    };
    match opened {
        Some(opened) => StoreKeys::read(connection, token, opened.file_key),
        None => Err(explain_unseal_failure(&key_slot_rows(connection)?, config)),
    }
}

fn build_other_kind_error() -> Error {
    let reason = if test_mode::is_on() {
        "this is a real token, and the drop-in for tests opens only those that it has made: give the tests a directory of \
         their own, and make their token with the softhsm2-util that was installed with this library"
    } else {
        "this is a test token, which only the drop-in for tests opens (`strongroom install-library --softhsm2 --for-tests`); \
         its keys are not protected, so it cannot become a real token"
    };
    Error::TokenNotRecognized.caused_by(Cause::OtherKindOfToken, reason)
}

fn explain_unseal_failure(rows: &[KeySlotRow], config: &SlotConfig) -> Error {
    if rows.is_empty() {
        return build_no_key_slot_error();
    }
    let wanted = SealProvider::of(&config.seal);
    let (mut others, mut damaged) = (Vec::new(), Vec::new());
    for row in rows {
        match row.fields() {
            None => damaged.push(row.number.to_string()),
            Some(fields) if fields.provider != wanted => others.push(fields.provider),
            Some(_) => {}
        }
    }
    let is_other_kind = |other: &SealProvider| (*other == SealProvider::TestKey) != test_mode::is_on();
    if others.len() == rows.len() && others.iter().all(is_other_kind) {
        return build_other_kind_error();
    }
    let damaged = match damaged[..] {
        [] => String::new(),
        _ => {
            format!("; seal {} in the file is damaged or was written by a newer version", damaged.join(", "))
        }
    };
    let kind = |provider| if provider == SealProvider::Passphrase { "passphrase" } else { "key file" };
    let described = provider::describe_source(&config.seal);
    Error::TokenNotRecognized.because(match others.first() {
        Some(other) if others.len() == rows.len() => format!(
            "this token is sealed by a {}, but the configuration specifies a {}",
            kind(*other),
            match config.seal {
                SealConfig::Credential { .. } => "credential",
                _ => kind(wanted),
            }
        ),
        _ => format!(
            "the seal key ({described}) does not open {}: use the key that the token was created with, or the one \
             from its last rotation; a copy of the file needs the key that was in use when it was copied{damaged}",
            config.path.display()
        ),
    })
}

/// Returns one message for each key slot that was tampered with.
pub(crate) fn describe_tampered_slots(connection: &Connection, keys: &StoreKeys) -> Result<Vec<String>> {
    let altered = key_slot_rows(connection)?.into_iter().filter(|row| !row.is_authentic(keys));
    Ok(altered.map(|row| format!("seal {} was altered", row.number)).collect())
}
