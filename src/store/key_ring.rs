//! The key ring: the token's root secret and its per-epoch secrets.
//!
//! The *root* secret never changes, and all long-lived keys are derived from it (`encryption`). Each *epoch* has a secret
//! that encrypts record bodies and values in etcd. Removing a host from a cluster starts a new epoch. Records are then
//! re-encrypted incrementally, and the old epoch's secret is deleted. The ring is stored in `meta` (row `ring`),
//! encrypted under the file key, which the seals wrap.
//!
//! A process that has the file open picks up a new ring on its next transaction, or when it reads a record of an
//! unknown epoch.
#![deny(clippy::cast_possible_truncation)]

use super::connection::{read_meta, sql_error};
use super::encryption::{self, StoreKeys};
use super::read_records::{BucketCheck, RecordSource};
use super::{Id, ReadRecords, Record, RecordHeader, RecordKind, Store, WriteTransaction};
use rusqlite::{Connection, params};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_crypto::{Secret, derive};

const KEY_RING_ROW_NAME: &str = "ring";
/// The number of a new token's first epoch (generation of cluster keys).
pub(crate) const FIRST_EPOCH: u32 = 1;

/// The token's secrets: a permanent root secret, and one secret for each epoch (generation of cluster keys). They are
/// sent to new cluster members and stored in backups.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyRing {
    pub root: Secret,
    /// Secrets by epoch number; the highest is the current epoch. Never empty.
    pub epochs: BTreeMap<u32, Secret>,
}

impl KeyRing {
    pub fn random() -> Result<KeyRing> {
        Ok(KeyRing {
            root: Secret::random(32)?,
            epochs: BTreeMap::from([(FIRST_EPOCH, Secret::random(32)?)]),
        })
    }

    pub fn current_epoch(&self) -> u32 {
        self.epochs.last_key_value().map_or(FIRST_EPOCH, |(number, _)| *number)
    }

    /// Encodes the key ring: the root secret (32 bytes), followed by each epoch's number (u32 LE) and secret (32
    /// bytes).
    pub fn encode(&self) -> Secret {
        let mut bytes = Vec::with_capacity(32 + 36 * self.epochs.len());
        bytes.extend_from_slice(&self.root);
        for (number, secret) in &self.epochs {
            bytes.extend_from_slice(&number.to_le_bytes());
            bytes.extend_from_slice(secret);
        }
        Secret::from(bytes)
    }

    /// Decodes a key ring. Returns `None` if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Option<KeyRing> {
        let (root, rest) = bytes.split_first_chunk::<32>()?;
        let root = Secret::from(&root[..]);
        let (epochs, []) = rest.as_chunks::<36>() else { return None };
        if epochs.is_empty() {
            return None;
        }
        let epoch = |bytes: &[u8; 36]| {
            let (number, secret) = bytes.split_first_chunk::<4>()?;
            Some((u32::from_le_bytes(*number), Secret::from(secret)))
        };
        Some(KeyRing { root, epochs: epochs.iter().map(epoch).collect::<Option<_>>()? })
    }
}

/// A cached copy of the key ring. Newer versions are linked through `next`, so readers never take a lock.
pub(super) struct CachedRing {
    /// The encrypted `meta` row that this copy was read from.
    row: Vec<u8>,
    pub ring: KeyRing,
    body_keys: BTreeMap<u32, Secret>,
    next: OnceLock<Box<CachedRing>>,
}

impl CachedRing {
    pub(crate) fn new(token: Id, row: Vec<u8>, ring: KeyRing) -> CachedRing {
        let body_keys = |(number, secret): (&u32, &Secret)| {
            (*number, derive::hkdf_sha256(&token.0, secret, encryption::BODY_KEY_INFO, 32))
        };
        CachedRing {
            row,
            body_keys: ring.epochs.iter().map(body_keys).collect(),
            ring,
            next: OnceLock::new(),
        }
    }
}

/// Returns whether this record's encryption is unaffected by cluster key rotation. This holds for membership and
/// rotation records, which every host must be able to read even if it lacks the newest keys, and for auditors
/// (`auditor_records.rs`).
fn is_epoch_independent(header: &RecordHeader) -> bool {
    let kind = if header.kind == RecordKind::Gone { header.flags } else { header.kind as u32 };
    kind == RecordKind::Member as u32 || kind == RecordKind::Epoch as u32 || header.is_auditor()
}

/// Returns whether a record's body is encrypted under the key of an epoch (generation of cluster keys). Private objects
/// have their own keys instead.
pub(super) fn uses_epoch_key(header: &RecordHeader) -> bool {
    !is_epoch_independent(header) && (header.kind != RecordKind::Object || header.owner == Id::NONE)
}

impl StoreKeys {
    pub(super) fn cached_ring(&self) -> &CachedRing {
        let mut known = &self.initial_ring;
        while let Some(next) = known.next.get() {
            known = next;
        }
        known
    }

    pub fn ring(&self) -> &KeyRing {
        &self.cached_ring().ring
    }

    /// Returns the number of the epoch (generation of cluster keys) to store in the header of a record that is written
    /// now.
    pub(crate) fn epoch_for_write(&self, header: &RecordHeader) -> u32 {
        if is_epoch_independent(header) { FIRST_EPOCH } else { self.ring().current_epoch() }
    }

    /// Returns the token-wide key that encrypts this record's body, or `None` if this file lacks the key generation
    /// (epoch) that the header names.
    pub(super) fn body_key_for(&self, header: &RecordHeader) -> Option<&Secret> {
        let is_independent = is_epoch_independent(header) || header.is_double_encrypted();
        if is_independent {
            Some(&self.epoch_independent_key)
        } else {
            self.cached_ring().body_keys.get(&header.epoch)
        }
    }

    /// Returns whether a record is still encrypted under an old epoch (generation of cluster keys), and so needs
    /// re-encryption.
    fn needs_reencryption(&self, header: &RecordHeader) -> bool {
        uses_epoch_key(header) && header.epoch < self.ring().current_epoch()
    }

    /// Loads the keys of a file. Returns `DeviceError` if its key ring was tampered with.
    pub fn read(connection: &Connection, token: Id, file: Secret) -> Result<StoreKeys> {
        let row = read_meta(connection, KEY_RING_ROW_NAME)?.unwrap_or_default();
        let ring = decrypt_ring_row(token, &file, &row).ok_or_else(build_tampered_ring_error)?;
        let mut keys = StoreKeys::new(token, file, ring.clone());
        keys.initial_ring = CachedRing::new(token, row, ring);
        Ok(keys)
    }

    /// Reloads the token's secrets (the key ring) if they have changed in the file. If the token was reinitialised,
    /// they cannot be decrypted and the old ones are kept; a later integrity check reports the error.
    pub(super) fn refresh(&self, connection: &Connection) -> Result<()> {
        let row = read_meta(connection, KEY_RING_ROW_NAME)?.unwrap_or_default();
        let cached_ring = self.cached_ring();
        if cached_ring.row != row
            && let Some(ring) = decrypt_ring_row(self.token, &self.file, &row)
        {
            let _ = cached_ring.next.set(Box::new(CachedRing::new(self.token, row, ring)));
        }
        Ok(())
    }

    pub(super) fn read_ring(&self, connection: &Connection) -> Result<KeyRing> {
        let row = read_meta(connection, KEY_RING_ROW_NAME)?.unwrap_or_default();
        decrypt_ring_row(self.token, &self.file, &row).ok_or_else(build_tampered_ring_error)
    }

    pub(super) fn save_ring(&self, connection: &Connection, ring: &KeyRing) -> Result<()> {
        let (key, associated) = (derive_ring_row_key(self.token, &self.file), build_ring_row_aad(self.token));
        let row = encryption::encrypt_bytes(&key, &associated, &ring.encode())?;
        let mut statement = connection
            .prepare("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)")
            .map_err(sql_error)?;
        statement.execute(params![KEY_RING_ROW_NAME, row]).map(drop).map_err(sql_error)
    }
}

fn derive_ring_row_key(token: Id, file: &Secret) -> Secret {
    derive::hkdf_sha256(&token.0, file, b"strongroom key ring", 32)
}

fn build_ring_row_aad(token: Id) -> Vec<u8> {
    [&token.0[..], KEY_RING_ROW_NAME.as_bytes()].concat()
}

/// Decrypts a key ring row with the file key. Returns `None` if it was tampered with or belongs to another token.
fn decrypt_ring_row(token: Id, file: &Secret, row: &[u8]) -> Option<KeyRing> {
    KeyRing::decode(&encryption::decrypt_bytes(
        &derive_ring_row_key(token, file),
        &build_ring_row_aad(token),
        row,
    )?)
}

fn build_tampered_ring_error() -> Error {
    Error::DeviceError.because("the token's key ring (its encrypted master secrets) was altered")
}

/// The SQL condition that selects records still encrypted under an epoch (generation of cluster keys) older than
/// parameter `?1`.
const OLD_EPOCH_SQL_CONDITION: &str = "epoch < ?1 AND (kind IN (1, 2) OR kind = 4 AND flags NOT IN (5, 6) OR kind = 3 AND owner = x'00000000000000000000000000000000')";

/// The position of a re-encryption scan over the records. A scan starts at the default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReencryptCursor {
    row: i64,
    pub has_changed_records: bool,
}

impl WriteTransaction<'_> {
    pub fn ring(&self) -> Result<KeyRing> {
        self.keys.read_ring(self.connection)
    }

    /// Returns the number of the current epoch (generation of cluster keys).
    pub fn current_epoch(&self) -> u32 {
        self.keys.ring().current_epoch()
    }

    /// Installs the epoch secrets (generations of cluster keys) from a backup during a full restore. They overwrite
    /// local secrets with the same number: the backup may come from a copy of this token that rotated its keys
    /// independently.
    pub fn replace_epochs(&mut self, epochs: &BTreeMap<u32, Secret>) -> Result<()> {
        let mut ring = self.ring()?;
        ring.epochs.extend(epochs.iter().map(|(number, secret)| (*number, secret.clone())));
        self.removed = true;
        self.keys.save_ring(self.connection, &ring)?;
        self.keys.refresh(self.connection)
    }

    /// Adds the secrets of new epochs (generations of cluster keys) to the key ring. Records written afterwards are
    /// encrypted under the newest epoch.
    pub fn add_epochs(&mut self, learned: impl IntoIterator<Item = (u32, Secret)>) -> Result<()> {
        let mut ring = self.ring()?;
        for (number, secret) in learned {
            ring.epochs.entry(number).or_insert(secret);
        }
        self.keys.save_ring(self.connection, &ring)?;
        self.keys.refresh(self.connection)
    }

    /// Re-encrypts up to `limit` records under the current cluster key, starting at `from`, and skips damaged ones.
    /// Returns `None` when no records are left. Content and version are unchanged, and all hosts produce identical bytes.
    pub fn reencrypt_batch(
        &mut self,
        from: ReencryptCursor,
        limit: usize,
    ) -> Result<Option<ReencryptCursor>> {
        let current_epoch = self.keys.ring().current_epoch();
        let mut cursor = None;
        let mut has_changed_records = from.has_changed_records;
        for (row, kind, id) in records_needing_reencryption(self.connection, from, current_epoch, limit)? {
            match self.reencrypt_record(kind, id) {
                Ok(()) => has_changed_records = true,
                Err(error) if error.is(Cause::DamagedRecord) => {}
                Err(error) => return Err(error),
            }
            cursor = Some(ReencryptCursor { row, has_changed_records });
        }
        Ok(cursor)
    }

    /// Re-encrypts one record under the current cluster key, if it still uses an older one.
    pub fn reencrypt_record(&mut self, kind: RecordKind, id: Id) -> Result<()> {
        // A tombstone has no content, and there may be very many.
        let check =
            if kind == RecordKind::Gone { BucketCheck::StoredElements } else { BucketCheck::for_kind(kind) };
        let Some(record) = self.load_with_check(kind, id, check)? else { return Ok(()) };
        if !self.keys.needs_reencryption(&record.header) {
            return Ok(());
        }
        let header = RecordHeader { epoch: self.keys.ring().current_epoch(), ..record.header };
        let plain = encryption::decrypt_record(self.keys, &record, super::BodyKey::Seal)?;
        self.mark_modified(kind, id)?;
        self.insert_record_row(
            &header,
            &encryption::encrypt_record_deterministic(self.keys, &header, &plain)?,
        )
    }

    /// Deletes the secrets of old epochs (generations of cluster keys), and returns their numbers. Deletes nothing
    /// while any record is still encrypted under one of them.
    pub fn drop_old_epochs(&mut self) -> Result<Vec<u32>> {
        let mut ring = self.ring()?;
        let current_epoch = ring.current_epoch();
        if !records_needing_reencryption(self.connection, ReencryptCursor::default(), current_epoch, 1)?
            .is_empty()
        {
            return Ok(Vec::new());
        }
        let dropped = ring.epochs.keys().copied().filter(|number| *number != current_epoch).collect();
        ring.epochs.retain(|number, _| *number == current_epoch);
        self.removed = true;
        self.keys.save_ring(self.connection, &ring)?;
        Ok(dropped)
    }
}

fn records_needing_reencryption(
    connection: &Connection,
    from: ReencryptCursor,
    current_epoch: u32,
    limit: usize,
) -> Result<Vec<(i64, RecordKind, Id)>> {
    let query = format!(
        "SELECT rowid, kind, id FROM records WHERE rowid > ?2 AND {OLD_EPOCH_SQL_CONDITION} ORDER BY rowid LIMIT ?3"
    );
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    let mut rows = statement.query(params![current_epoch, from.row, limit as i64]).map_err(sql_error)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql_error)? {
        let kind = RecordKind::from_row(row.get(1).map_err(sql_error)?)?;
        found.push((row.get(0).map_err(sql_error)?, kind, row.get(2).map(Id).map_err(sql_error)?));
    }
    Ok(found)
}

impl Store {
    /// Returns the token's secrets (the key ring). They may be sent to a new cluster member only with an officer's
    /// approval.
    pub fn ring(&self) -> &KeyRing {
        self.keys.ring()
    }

    /// Encrypts a body for a record that is not in the file yet.
    pub fn encrypt_body(&self, header: &RecordHeader, plain: &[u8]) -> Result<Vec<u8>> {
        self.encrypt_body_with(header, super::BodyKey::Seal, plain)
    }

    pub fn encrypt_body_with(
        &self,
        header: &RecordHeader,
        key: super::BodyKey<'_>,
        plain: &[u8],
    ) -> Result<Vec<u8>> {
        encryption::encrypt_record(&self.keys, header, key, plain)
    }

    /// Reloads the key ring from the file.
    pub fn refresh(&self) -> Result<()> {
        self.read(|connection| self.keys.refresh(connection))
    }

    /// Returns whether there is a tombstone for this id.
    pub fn has_tombstone(&self, id: Id) -> Result<bool> {
        Ok(self.load(RecordKind::Gone, id)?.is_some())
    }

    /// Returns whether a record of any kind has this id.
    pub fn contains(&self, id: Id) -> Result<bool> {
        Ok(self.header(id)?.is_some())
    }

    /// Returns the header of the record with this id, of any kind, without verifying it.
    pub fn header(&self, id: Id) -> Result<Option<RecordHeader>> {
        self.read(|connection| super::replica::load_header_by_id(connection, id))
    }

    /// Counts the records that are still encrypted under an old epoch (generation of cluster keys).
    pub fn records_needing_reencryption(&self) -> Result<u64> {
        if self.keys.ring().epochs.len() < 2 {
            return Ok(0);
        }
        self.read(|connection| {
            let query = format!("SELECT count(*) FROM records WHERE {OLD_EPOCH_SQL_CONDITION}");
            let count =
                connection.query_row(&query, [self.keys.ring().current_epoch()], |row| row.get::<_, i64>(0));
            count.map(|count| count as u64).map_err(sql_error)
        })
    }

    /// Returns whether a record is still encrypted under an old epoch (generation of cluster keys), and so needs
    /// re-encryption.
    pub fn needs_reencryption(&self, header: &RecordHeader) -> bool {
        self.keys.needs_reencryption(header)
    }

    /// Returns whether this token file has the generation of cluster keys (epoch) needed to decrypt a record. True for
    /// records that need none.
    pub fn has_epoch_key_for(&self, header: &RecordHeader) -> bool {
        !uses_epoch_key(header) || self.keys.body_key_for(header).is_some()
    }

    /// Reloads the key ring if a record is encrypted under an unknown epoch (generation of cluster keys), since another
    /// process may have rotated the keys. Called before decryption.
    pub(super) fn ensure_epoch_loaded(&self, record: &Record) -> Result<()> {
        let header = &record.header;
        if uses_epoch_key(header) && self.keys.body_key_for(header).is_none() {
            self.refresh()
        } else {
            Ok(())
        }
    }
}
