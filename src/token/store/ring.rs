//! The token's secrets by epoch: the *ring*.
//!
//! A ring has a *root* secret, which never changes. Keys that must stay the same are derived from it (`seal`). It also
//! has a secret for each *epoch*, under which record bodies and values in etcd are encrypted. A cluster that removes a
//! host begins a new epoch. Then records are encrypted anew one after the other, and the old epoch's secret is deleted.
//! The ring is in `meta` (row `ring`), encrypted under the file key, which the seals wrap.
//!
//! A process that has the file open notices a new ring with its next transaction, or when it meets a record of an epoch
//! that it does not know.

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

/// The token's secrets, as a new member gets them and a backup holds them.
#[derive(Clone, PartialEq, Eq)]
pub struct Ring {
    pub root: Secret,
    /// By number; the greatest is the present one. Never empty.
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

    /// `None` if the bytes are no ring.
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

/// The ring as it was read from the file. After a change, `next` has the newer one. So no thread that uses the ring
/// waits for a lock.
pub(super) struct Known {
    /// The row it was read from.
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

/// Whether every member must be able to read this record, whatever epoch it has. This is so for the records of members
/// and of epochs.
fn is_standing(header: &Header) -> bool {
    let kind = if header.kind == Kind::Gone { header.flags } else { header.kind as u32 };
    kind == Kind::Member as u32 || kind == Kind::Epoch as u32
}

/// Whether the body is encrypted under its epoch's secret. Private objects have data keys of their own.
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

    /// The epoch of a record that is written now.
    pub fn epoch_of_new(&self, header: &Header) -> u32 {
        if is_standing(header) { FIRST } else { self.ring().present() }
    }

    /// The token's own key for the body of this record; `None` if this file does not have the secret of its epoch.
    pub(super) fn bodies(&self, header: &Header) -> Option<&Secret> {
        let standing = is_standing(header) || header.is_sealed_twice();
        if standing { Some(&self.standing) } else { self.known().bodies.get(&header.epoch) }
    }

    /// Whether a body is under an earlier epoch than the present one.
    fn is_stale(&self, header: &Header) -> bool {
        follows_epoch(header) && header.epoch < self.ring().present()
    }

    /// The keys of a file: `DeviceError` when its ring was altered.
    pub fn read(connection: &Connection, token: Id, file: Secret) -> Result<Keys> {
        let row = meta(connection, ROW)?.unwrap_or_default();
        let ring = open_row(token, &file, &row).ok_or_else(altered)?;
        let mut keys = Keys::new(token, file, ring.clone());
        keys.first = Known::new(token, row, ring);
        Ok(keys)
    }

    /// Reads the ring if somebody has changed it. The ring of another token is ignored here: reading its state will
    /// fail.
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

/// The ring in a row of the file with this key; `None`: altered, or another token's.
fn open_row(token: Id, file: &Secret, row: &[u8]) -> Option<Ring> {
    Ring::decode(&seal::open_bytes(&row_key(token, file), &row_associated(token), row)?)
}

fn altered() -> Error {
    Error::DeviceError.because("the token's key ring was altered")
}

/// SQL for the records whose bodies are under an epoch before this one.
const STALE: &str = "epoch < ?1 AND (kind IN (1, 2) OR kind = 4 AND flags NOT IN (5, 6) OR kind = 3 AND owner = x'00000000000000000000000000000000')";

/// The position of a walk over the file's records. Each walk begins at the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark(i64);

impl Change<'_> {
    fn ring(&self) -> Result<Ring> {
        let row = meta(self.connection, ROW)?.unwrap_or_default();
        open_row(self.keys.token, &self.keys.file, &row).ok_or_else(altered)
    }

    /// The number of the present epoch.
    pub fn present_epoch(&self) -> u32 {
        self.keys.ring().present()
    }

    /// Takes the epochs of a backup that replaces everything here. A clone may have begun an epoch with the same number
    /// as one here, and the backup's records are encrypted under the clone's secret.
    pub fn replace_epochs(&mut self, epochs: &BTreeMap<u32, Secret>) -> Result<()> {
        let mut ring = self.ring()?;
        ring.epochs.extend(epochs.iter().map(|(number, secret)| (*number, secret.clone())));
        self.removed = true;
        self.keys.save_ring(self.connection, &ring)?;
        self.keys.refresh(self.connection)
    }

    /// Adds the secrets of new epochs. From now on records are encrypted under the greatest one.
    pub fn learn_epochs(&mut self, learned: impl IntoIterator<Item = (u32, Secret)>) -> Result<()> {
        let mut ring = self.ring()?;
        for (number, secret) in learned {
            ring.epochs.entry(number).or_insert(secret);
        }
        self.keys.save_ring(self.connection, &ring)?;
        self.keys.refresh(self.connection)
    }

    /// Encrypts bodies of earlier epochs anew, at most `most` of them, from a mark on. Gives the next mark, or `None`
    /// at the end. Content and version stay, and all hosts that do this get the same bytes.
    pub fn reseal(&mut self, from: Mark, most: usize) -> Result<Option<Mark>> {
        let present = self.keys.ring().present();
        let found = stale(self.connection, from, present, most)?;
        found.iter().try_for_each(|(_, kind, id)| self.seal_anew(*kind, *id))?;
        Ok(found.last().map(|(row, ..)| Mark(*row)))
    }

    /// Encrypts the body of one record anew, if it is of an earlier epoch.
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

    /// Deletes the secrets of earlier epochs and gives their numbers. Deletes none while a record here needs one.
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
    /// The token's secrets, for a new member. An officer decides who gets them.
    pub fn ring(&self) -> &Ring {
        self.keys.ring()
    }

    /// Encrypts a body for a record that is not in the file yet.
    pub fn seal_body(&self, header: &Header, plain: &[u8]) -> Result<Vec<u8>> {
        seal::seal(&self.keys, header, super::BodyKey::Seal, plain)
    }

    /// Reads the ring as it is in the file now.
    pub fn refresh(&self) -> Result<()> {
        self.read(|connection| self.keys.refresh(connection))
    }

    /// Whether a record of this id was destroyed.
    pub fn is_gone(&self, id: Id) -> Result<bool> {
        Ok(self.load(Kind::Gone, id)?.is_some())
    }

    /// Whether there is a record of this id, of whatever kind.
    pub fn has(&self, id: Id) -> Result<bool> {
        self.read(|connection| Ok(super::replica::present(connection, id)?.is_some()))
    }

    /// How many records have bodies of an earlier epoch.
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

    /// Whether a record's body is under an earlier epoch than the present one.
    pub fn is_stale(&self, header: &Header) -> bool {
        self.keys.is_stale(header)
    }

    /// Whether this file has the key of the epoch that a record's body is under.
    pub fn has_epoch_of(&self, header: &Header) -> bool {
        !follows_epoch(header) || self.keys.bodies(header).is_some()
    }

    /// Called before a body is decrypted: reads the ring again if its epoch is unknown, because another process may
    /// have begun it.
    pub(super) fn know_epoch_of(&self, record: &Record) -> Result<()> {
        let header = &record.header;
        if follows_epoch(header) && self.keys.bodies(header).is_none() { self.refresh() } else { Ok(()) }
    }
}
