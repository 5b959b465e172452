//! Export and import of a token's raw rows, which are the content of a backup.
//!
//! Bodies, wrapped keys, terms and audit lines are exported still encrypted, exactly as stored. Only a
//! [`TokenIdentity`] holds the token's secrets in plaintext, so the caller must encrypt it before storing it.
//! [`ExportVerifier`] verifies exported rows as strictly as the store verifies its file.

use super::connection::{self, sql};
use super::digest::{self, State, Sum};
use super::seal::{self, Keys};
use super::{BodyKey, Change, GATE, HEADER, Id, Kind, Record, Ring, Store, Term, Wrapping, header, log};
use crate::audit::Tip;
use rusqlite::{Connection, params};
use std::collections::BTreeMap;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::SlotConfig;

/// Identifies a token and its exported state: token id, key ring and state row.
#[derive(Clone)]
pub struct Identity {
    pub token: Id,
    /// The token's secrets, in plaintext.
    pub ring: Ring,
    /// The `state` row: digest root, record count and end of the audit log, protected by a MAC.
    pub state: Vec<u8>,
}

/// A record with its wrapped keys and search terms, encrypted as in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRow {
    pub record: Record,
    /// The data key wrapped for each grantee, sorted by grantee.
    pub keys: Vec<(Id, Vec<u8>)>,
    /// The record's blind index entries, sorted.
    pub terms: Vec<[u8; 16]>,
}

/// One item of an export. The order is: identity, records, audit log.
pub enum Row {
    Identity(Identity),
    Record(RecordRow),
    /// A sequence number and its encrypted audit line.
    Line(u64, Vec<u8>),
}

/// Verifies exported rows: the records against the state digest, and the sequence numbers and end of the audit log. Can
/// also decrypt bodies that are under the token's own keys.
pub struct Check {
    keys: Keys,
    state: State,
    sums: BTreeMap<u16, Sum>,
    records: u64,
    log: Tip,
}

impl Check {
    /// Returns `DeviceError` if the state row does not authenticate under the identity's secrets.
    pub fn new(identity: &Identity) -> Result<Check> {
        // No row is encrypted under the file key, so any key will do for it.
        let keys = Keys::new(identity.token, identity.ring.root.clone(), identity.ring.clone());
        let state = State::parse(&identity.state, &keys)?
            .ok_or_else(|| Error::DeviceError.because("the state of the token was altered"))?;
        Ok(Check { keys, state, sums: BTreeMap::new(), records: 0, log: Tip::default() })
    }

    /// The expected number of records.
    pub fn records(&self) -> u64 {
        self.state.records
    }

    /// The expected end of the audit log.
    pub fn tip(&self) -> Tip {
        self.state.log
    }

    /// The last audit line verified so far.
    pub fn so_far(&self) -> Tip {
        self.log
    }

    pub fn record(&mut self, row: &RecordRow) -> Result<()> {
        let sum = self.sums.entry(digest::bucket(row.record.header.id)).or_default();
        *sum = sum.plus(digest::element_of(&self.keys, row)?);
        self.records += 1;
        Ok(())
    }

    /// Verifies and decrypts the next audit line.
    pub fn line(&mut self, sequence: u64, body: &[u8]) -> Result<Vec<u8>> {
        let next = follows(self.log, sequence);
        let line = seal::open_line(&self.keys, sequence, body).filter(|_| next);
        let line = line.ok_or_else(|| {
            Error::DeviceError.because(format_args!("entry {sequence} of the audit log was altered"))
        })?;
        self.log = Tip { sequence: sequence - 1, ..self.log }.and(&line);
        Ok(line)
    }

    /// Decrypts a body that is under one of the token's own keys.
    pub fn open(&self, record: &Record) -> Result<Secret> {
        seal::open(&self.keys, record, BodyKey::Seal)
    }

    /// Whether a record has this term in its owner's scope.
    pub fn has_term(&self, row: &RecordRow, term: &Term) -> bool {
        row.terms.contains(&self.keys.term(row.record.header.owner, term))
    }

    /// Checks that the rows seen match the state row exactly. Returns `DeviceError` otherwise.
    pub fn finish(self) -> Result<()> {
        if self.log != self.state.log {
            return Err(Error::DeviceError.because("the end of the audit log does not match the token's state"));
        }
        if self.records != self.state.records || digest::root_of(&self.keys, self.sums) != self.state.root {
            return Err(Error::DeviceError
                .because("the records do not match the token's state: some were altered or dropped"));
        }
        Ok(())
    }
}

/// Attempt limit and retry interval for truncating the WAL after an export. Readers usually finish quickly.
const TRIES: u32 = 50;
const PAUSE: Duration = Duration::from_millis(20);

impl Store {
    /// Passes a consistent snapshot of all rows to `visit`. Uses a separate connection, so it blocks only a fork of
    /// this process. Returns `DeviceError` if the file is corrupt or was tampered with.
    pub fn export(&self, take: &mut dyn FnMut(Row) -> Result<()>) -> Result<()> {
        let _gate = GATE.read();
        self.tell_rows(take)
    }

    /// Like `export`, for a caller that already holds the fork gate.
    fn tell_rows(&self, take: &mut dyn FnMut(Row) -> Result<()>) -> Result<()> {
        self.link.in_place()?;
        let told = self.link.reader()?.read(|connection| self.tell_rows_of(connection, take));
        told.unwrap_or_else(|| Err(self.link.never_at_rest()))
    }

    fn tell_rows_of(&self, connection: &Connection, take: &mut dyn FnMut(Row) -> Result<()>) -> Result<()> {
        self.keys.refresh(connection)?;
        State::load(connection, &self.keys)?;
        let state = connection::meta(connection, "state")?.unwrap_or_default();
        let identity = Identity { token: self.keys.token, ring: self.keys.ring().clone(), state };
        let mut check = Check::new(&identity)?;
        take(Row::Identity(identity))?;
        // Export by kind, with objects in rowid order, so that a restored token returns search results in the same
        // order. A single query would sort the whole token in memory.
        let object = Kind::Object as u8;
        for selection in [
            format!("kind < {object} ORDER BY kind, id"),
            format!("+kind = {object} ORDER BY rowid"),
            format!("kind > {object} ORDER BY kind, id"),
        ] {
            self.export_records(connection, &selection, &mut |row| {
                check.record(&row)?;
                take(Row::Record(row))
            })?;
        }
        log::export_lines(connection, &mut |sequence, body| {
            check.line(sequence, &body)?;
            take(Row::Line(sequence, body))
        })?;
        check.finish()
    }

    fn export_records(
        &self,
        connection: &Connection,
        selection: &str,
        take: &mut dyn FnMut(RecordRow) -> Result<()>,
    ) -> Result<()> {
        let query = format!("SELECT {HEADER}, body, element FROM records WHERE {selection}");
        let mut statement = connection.prepare(&query).map_err(sql)?;
        let mut rows = statement.query([]).map_err(sql)?;
        while let Some(row) = rows.next().map_err(sql)? {
            let record = Record { header: header(row)?, body: row.get(7).map_err(sql)? };
            let id = record.header.id;
            let row_of =
                RecordRow { keys: keys_of(connection, id)?, terms: terms_of(connection, id)?, record };
            let stored = row.get(8).map_err(sql)?;
            if digest::element_of(&self.keys, &row_of)? != stored {
                return Err(Error::DeviceError.because(format_args!("record {id} was altered")));
            }
            take(row_of)?;
        }
        Ok(())
    }

    /// Truncates the WAL, where deleted data lingers during a long read. This can fail under continuous readers; the
    /// next deletion or the last close then does it.
    pub fn empty_log(&self) {
        if self.read_only() {
            return;
        }
        for _ in 0..TRIES {
            {
                let _gate = GATE.read();
                let Ok(mut connection) = self.link.writer() else { return };
                if connection::truncate_log(&mut connection, Duration::ZERO) {
                    return;
                }
                connection::close_quickly(Some(connection));
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Atomically creates a file for the token in `identity`, with a new file key under the seal in `config`.
    /// `populate` imports the rows. An existing file is never modified.
    pub fn restore(
        config: &SlotConfig,
        identity: &Identity,
        first: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = Wrapping::fresh(&config.seal)?;
        let _gate = GATE.read();
        Self::make(config, Keys::of_new_file(identity.token, identity.ring.clone())?, &wrapping, first)
    }

    /// Atomically creates a copy of another store, with a new file key under the seal in `config`. `finalize` may
    /// modify the copy in the same transaction. An existing file is never modified.
    pub fn copy(
        config: &SlotConfig,
        from: &Store,
        last: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = Wrapping::fresh(&config.seal)?;
        from.refresh()?;
        let keys = Keys::of_new_file(from.keys.token, from.keys.ring().clone())?;
        let _gate = GATE.read();
        Self::make(config, keys, &wrapping, |change| {
            let mut identity = None;
            from.tell_rows(&mut |row| match row {
                Row::Identity(told) => {
                    identity = Some(told);
                    Ok(())
                }
                Row::Record(row) => change.put_back(&row),
                Row::Line(sequence, body) => change.put_line_back(sequence, &body),
            })?;
            if !change.is_whole(&identity.ok_or(Error::GeneralError)?)? {
                return Err(Error::DeviceError.because("the copied data does not match the state of the source file"));
            }
            last(change)
        })
    }

    /// Returns whether this store has the token id and root secret of `identity`.
    pub fn is(&self, identity: &Identity) -> bool {
        self.keys.token == identity.token && self.keys.ring().root == identity.ring.root
    }
}

/// Returns whether `sequence` may follow `end` in the audit log. A pruned log may start at any number; the hash chain
/// shows whether the pruning was legitimate.
fn follows(end: Tip, sequence: u64) -> bool {
    if end == Tip::default() { sequence > 0 } else { sequence == end.sequence + 1 }
}

pub(super) fn keys_of(connection: &Connection, object: Id) -> Result<Vec<(Id, Vec<u8>)>> {
    let query = "SELECT holder, wrapped FROM keys WHERE object = ? ORDER BY holder";
    let mut statement = connection.prepare_cached(query).map_err(sql)?;
    let mut rows = statement.query([object.0]).map_err(sql)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql)? {
        found.push((row.get(0).map(Id).map_err(sql)?, row.get(1).map_err(sql)?));
    }
    Ok(found)
}

pub(super) fn terms_of(connection: &Connection, object: Id) -> Result<Vec<[u8; 16]>> {
    let query = "SELECT term FROM terms WHERE object = ? ORDER BY term";
    let mut statement = connection.prepare_cached(query).map_err(sql)?;
    let mut rows = statement.query([object.0]).map_err(sql)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql)? {
        found.push(row.get(0).map_err(sql)?);
    }
    Ok(found)
}

impl Change<'_> {
    /// Deletes all records but keeps the audit log. Other processes then discard their caches.
    pub fn empty(&mut self) -> Result<()> {
        for table in ["records", "keys", "terms", "digest", "changes"] {
            self.connection.execute(&format!("DELETE FROM {table}"), []).map_err(sql)?;
        }
        // Leave a gap in the change log's sequence, which forces every process to reload everything.
        let gap = "UPDATE sqlite_sequence SET seq = seq + 2 WHERE name = 'changes'";
        self.connection.execute(gap, []).map_err(sql)?;
        self.state = State { log: self.state.log, ..State::default() };
        self.forget_touched();
        self.state.save(self.connection, self.keys)
    }

    /// Deletes the audit log, so that it can be replaced by one that extends it.
    pub fn empty_lines(&mut self) -> Result<()> {
        self.connection.execute("DELETE FROM audit", []).map_err(sql)?;
        self.state.log = Tip::default();
        Ok(())
    }

    /// Imports an exported record unchanged, replacing any existing one.
    pub fn put_back(&mut self, row: &RecordRow) -> Result<()> {
        let Record { header, body } = &row.record;
        self.remove(header.kind, header.id)?;
        self.touch(header.kind, header.id)?;
        self.insert(header, body)?;
        self.insert_keys_and_terms(row)
    }

    /// Imports the next exported audit line unchanged.
    pub fn put_line_back(&mut self, sequence: u64, body: &[u8]) -> Result<()> {
        let line =
            seal::open_line(self.keys, sequence, body)
                .filter(|_| follows(self.state.log, sequence))
                .ok_or_else(|| Error::DeviceError.because(format_args!("entry {sequence} cannot be decrypted")))?;
        let mut statement = self.connection.prepare_cached("INSERT INTO audit VALUES (?, ?)").map_err(sql)?;
        statement.execute(params![sequence as i64, body]).map_err(sql)?;
        self.state.log = Tip { sequence: sequence - 1, ..self.state.log }.and(&line);
        Ok(())
    }

    /// Returns whether the file now has the digest root and record count recorded in `identity`.
    pub fn is_whole(&mut self, identity: &Identity) -> Result<bool> {
        self.write_state()?;
        let there = State::parse(&identity.state, self.keys)?;
        Ok(there.is_some_and(|there| (there.root, there.records) == (self.state.root, self.state.records)))
    }
}
