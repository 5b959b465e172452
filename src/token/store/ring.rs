//! The key ring: the token's root secret and its per-epoch secrets.
//!
//! The *root* secret never changes, and all long-lived keys are derived from it (`seal`). Each *epoch* has a secret
//! that encrypts record bodies and values in etcd. Removing a host from a cluster starts a new epoch. Records are then
//! re-encrypted incrementally, and the old epoch's secret is deleted. The ring is stored in `meta` (row `ring`),
//! encrypted under the file key, which the seals wrap.
//!
//! A process that has the file open picks up a new ring on its next transaction, or when it reads a record of an
//! unknown epoch.

use super::connection::{meta, sql};
use super::seal::{self, Keys};
use super::{Change, Header, Id, Kind, ReadRecords, Record, Store};
use rusqlite::{Connection, params};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, derive};

const ROW: &str = "ring";
/// The epoch of a new token.
pub const FIRST: u32 = 1;

/// The token's secrets, as sent to a new member and stored in a backup.
#[derive(Clone, PartialEq, Eq)]
pub struct Ring {
    pub root: Secret,
    /// Secrets by epoch number; the highest is the current epoch. Never empty.
    pub epochs: BTreeMap<u32, Secret>,
}

impl Ring {
    pub fn random() -> Result<Ring> {
        Ok(Ring { root: Secret::random(32)?, epochs: BTreeMap::from([(FIRST, Secret::random(32)?)]) })
    }

    pub fn present(&self) -> u32 {
        self.epochs.last_key_value().map_or(FIRST, |(number, _)| *number)
    }

    /// Root (32), then for each epoch its number (u32 LE) and secret (32).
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
    pub fn decode(bytes: &[u8]) -> Option<Ring> {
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
        Some(Ring { root, epochs: epochs.iter().map(epoch).collect::<Option<_>>()? })
    }
}

/// A cached copy of the key ring. Newer versions are linked through `next`, so readers never take a lock.
pub(super) struct Known {
    /// The encrypted `meta` row that this copy was read from.
    row: Vec<u8>,
    pub ring: Ring,
    bodies: BTreeMap<u32, Secret>,
    next: OnceLock<Box<Known>>,
}

impl Known {
    pub fn new(token: Id, row: Vec<u8>, ring: Ring) -> Known {
        let bodies = |(number, secret): (&u32, &Secret)| {
            (*number, derive::hkdf_sha256(&token.0, secret, seal::BODIES, 32))
        };
        Known { row, bodies: ring.epochs.iter().map(bodies).collect(), ring, next: OnceLock::new() }
    }
}

/// Returns whether every member must be able to read this record, whichever epochs it has. This applies to member and
/// epoch records.
fn is_standing(header: &Header) -> bool {
    let kind = if header.kind == Kind::Gone { header.flags } else { header.kind as u32 };
    kind == Kind::Member as u32 || kind == Kind::Epoch as u32
}

/// Returns whether the body is encrypted under its epoch's secret. Private objects use their own data keys instead.
pub(super) fn follows_epoch(header: &Header) -> bool {
    !is_standing(header) && (header.kind != Kind::Object || header.owner == Id::NONE)
}

impl Keys {
    pub(super) fn known(&self) -> &Known {
        let mut known = &self.first;
        while let Some(next) = known.next.get() {
            known = next;
        }
        known
    }

    pub fn ring(&self) -> &Ring {
        &self.known().ring
    }

    /// Returns the epoch for a record that is being written now.
    pub fn epoch_of_new(&self, header: &Header) -> u32 {
        if is_standing(header) { FIRST } else { self.ring().present() }
    }

    /// Returns the token key that encrypts this record's body, or `None` if this file lacks the secret of its epoch.
    pub(super) fn bodies(&self, header: &Header) -> Option<&Secret> {
        let standing = is_standing(header) || header.is_sealed_twice();
        if standing { Some(&self.standing) } else { self.known().bodies.get(&header.epoch) }
    }

    /// Returns whether a body is encrypted under an epoch before the current one.
    fn is_stale(&self, header: &Header) -> bool {
        follows_epoch(header) && header.epoch < self.ring().present()
    }

    /// Loads the keys of a file. Returns `DeviceError` if its key ring was tampered with.
    pub fn read(connection: &Connection, token: Id, file: Secret) -> Result<Keys> {
        let row = meta(connection, ROW)?.unwrap_or_default();
        let ring = open_row(token, &file, &row).ok_or_else(altered)?;
        let mut keys = Keys::new(token, file, ring.clone());
        keys.first = Known::new(token, row, ring);
        Ok(keys)
    }

    /// Reloads the key ring if it has changed. Another token's ring is ignored here; reading its state row will fail.
    pub(super) fn refresh(&self, connection: &Connection) -> Result<()> {
        let row = meta(connection, ROW)?.unwrap_or_default();
        let known = self.known();
        if known.row != row
            && let Some(ring) = open_row(self.token, &self.file, &row)
        {
            let _ = known.next.set(Box::new(Known::new(self.token, row, ring)));
        }
        Ok(())
    }

    pub(super) fn save_ring(&self, connection: &Connection, ring: &Ring) -> Result<()> {
        let (key, associated) = (row_key(self.token, &self.file), row_associated(self.token));
        let row = seal::seal_bytes(&key, &associated, &ring.encode())?;
        let mut statement =
            connection.prepare("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)").map_err(sql)?;
        statement.execute(params![ROW, row]).map(drop).map_err(sql)
    }
}

fn row_key(token: Id, file: &Secret) -> Secret {
    derive::hkdf_sha256(&token.0, file, b"strongroom key ring", 32)
}

fn row_associated(token: Id) -> Vec<u8> {
    [&token.0[..], ROW.as_bytes()].concat()
}

/// Decrypts a key ring row with the file key. Returns `None` if it was tampered with or belongs to another token.
fn open_row(token: Id, file: &Secret, row: &[u8]) -> Option<Ring> {
    Ring::decode(&seal::open_bytes(&row_key(token, file), &row_associated(token), row)?)
}

fn altered() -> Error {
    Error::DeviceError.because("the token's key ring was altered")
}

/// SQL condition for records whose bodies are encrypted under an epoch before `?1`.
const STALE: &str = "epoch < ?1 AND (kind IN (1, 2) OR kind = 4 AND flags NOT IN (5, 6) OR kind = 3 AND owner = x'00000000000000000000000000000000')";

/// The position of a re-encryption scan over the records. A scan starts at the default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark(i64);

impl Change<'_> {
    fn ring(&self) -> Result<Ring> {
        let row = meta(self.connection, ROW)?.unwrap_or_default();
        open_row(self.keys.token, &self.keys.file, &row).ok_or_else(altered)
    }

    /// The number of the current epoch.
    pub fn present_epoch(&self) -> u32 {
        self.keys.ring().present()
    }

    /// Installs the epoch secrets of a backup during a full restore, overwriting local ones. A clone may have started
    /// an epoch with the same number as a local one, and the backup's records are encrypted under the clone's secret.
    pub fn replace_epochs(&mut self, epochs: &BTreeMap<u32, Secret>) -> Result<()> {
        let mut ring = self.ring()?;
        ring.epochs.extend(epochs.iter().map(|(number, secret)| (*number, secret.clone())));
        self.removed = true;
        self.keys.save_ring(self.connection, &ring)?;
        self.keys.refresh(self.connection)
    }

    /// Adds the secrets of new epochs. Records are then encrypted under the highest epoch.
    pub fn learn_epochs(&mut self, learned: impl IntoIterator<Item = (u32, Secret)>) -> Result<()> {
        let mut ring = self.ring()?;
        for (number, secret) in learned {
            ring.epochs.entry(number).or_insert(secret);
        }
        self.keys.save_ring(self.connection, &ring)?;
        self.keys.refresh(self.connection)
    }

    /// Re-encrypts up to `limit` records of earlier epochs, starting at `from`. Returns the next cursor, or `None` when
    /// done. Content and version are unchanged, and all hosts produce identical bytes.
    pub fn reseal(&mut self, from: Mark, most: usize) -> Result<Option<Mark>> {
        let present = self.keys.ring().present();
        let found = stale(self.connection, from, present, most)?;
        found.iter().try_for_each(|(_, kind, id)| self.seal_anew(*kind, *id))?;
        Ok(found.last().map(|(row, ..)| Mark(*row)))
    }

    /// Re-encrypts one record if it belongs to an earlier epoch.
    pub fn seal_anew(&mut self, kind: Kind, id: Id) -> Result<()> {
        let Some(record) = self.load(kind, id)? else { return Ok(()) };
        if !self.keys.is_stale(&record.header) {
            return Ok(());
        }
        let header = Header { epoch: self.keys.ring().present(), ..record.header };
        let plain = seal::open(self.keys, &record, super::BodyKey::Seal)?;
        self.touch(kind, id)?;
        self.insert(&header, &seal::seal_again(self.keys, &header, &plain)?)
    }

    /// Deletes the secrets of earlier epochs and returns their numbers. Deletes nothing while any record still needs
    /// one.
    pub fn drop_epochs(&mut self) -> Result<Vec<u32>> {
        let mut ring = self.ring()?;
        let present = ring.present();
        if !stale(self.connection, Mark::default(), present, 1)?.is_empty() {
            return Ok(Vec::new());
        }
        let gone = ring.epochs.keys().copied().filter(|number| *number != present).collect();
        ring.epochs.retain(|number, _| *number == present);
        self.removed = true;
        self.keys.save_ring(self.connection, &ring)?;
        Ok(gone)
    }
}

fn stale(connection: &Connection, from: Mark, present: u32, most: usize) -> Result<Vec<(i64, Kind, Id)>> {
    let query =
        format!("SELECT rowid, kind, id FROM records WHERE rowid > ?2 AND {STALE} ORDER BY rowid LIMIT ?3");
    let mut statement = connection.prepare_cached(&query).map_err(sql)?;
    let mut rows = statement.query(params![present, from.0, most as i64]).map_err(sql)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql)? {
        let kind = Kind::from_row(row.get(1).map_err(sql)?)?;
        found.push((row.get(0).map_err(sql)?, kind, row.get(2).map(Id).map_err(sql)?));
    }
    Ok(found)
}

impl Store {
    /// Returns the token's secrets, for a new member. An officer must authorise their release.
    pub fn ring(&self) -> &Ring {
        self.keys.ring()
    }

    /// Encrypts a body for a record that is not in the file yet.
    pub fn seal_body(&self, header: &Header, plain: &[u8]) -> Result<Vec<u8>> {
        seal::seal(&self.keys, header, super::BodyKey::Seal, plain)
    }

    /// Reloads the key ring from the file.
    pub fn refresh(&self) -> Result<()> {
        self.read(|connection| self.keys.refresh(connection))
    }

    /// Returns whether there is a tombstone for this id.
    pub fn is_gone(&self, id: Id) -> Result<bool> {
        Ok(self.load(Kind::Gone, id)?.is_some())
    }

    /// Whether there is a record of this id, of whatever kind.
    pub fn has(&self, id: Id) -> Result<bool> {
        self.read(|connection| Ok(super::replica::present(connection, id)?.is_some()))
    }

    /// Counts the records still encrypted under an earlier epoch.
    pub fn stale(&self) -> Result<u64> {
        if self.keys.ring().epochs.len() < 2 {
            return Ok(0);
        }
        self.read(|connection| {
            let query = format!("SELECT count(*) FROM records WHERE {STALE}");
            let count =
                connection.query_row(&query, [self.keys.ring().present()], |row| row.get::<_, i64>(0));
            count.map(|count| count as u64).map_err(sql)
        })
    }

    /// Returns whether a record's body is encrypted under an epoch before the current one.
    pub fn is_stale(&self, header: &Header) -> bool {
        self.keys.is_stale(header)
    }

    /// Returns whether this file has the epoch key needed for a record's body.
    pub fn has_epoch_of(&self, header: &Header) -> bool {
        !follows_epoch(header) || self.keys.bodies(header).is_some()
    }

    /// Reloads the key ring if the record's epoch is unknown, since another process may have started it. Called before
    /// decryption.
    pub(super) fn know_epoch_of(&self, record: &Record) -> Result<()> {
        let header = &record.header;
        if follows_epoch(header) && self.keys.bodies(header).is_none() { self.refresh() } else { Ok(()) }
    }
}
