//! Reads the rows of a token from its file, and puts them back unchanged. Backups are made of these rows.
//!
//! Encrypted data stays encrypted: bodies, wrapped keys, terms and lines of the audit log are exported as they are in
//! the file. Only an [`Identity`] has the token's secrets in the clear, and whoever stores one encrypts it. [`Check`]
//! checks rows outside the file as strictly as they are checked in it.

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

/// What makes a file this token and no other: the token's id, its secrets and its state.
#[derive(Clone)]
pub struct Identity {
    pub token: Id,
    /// The secrets, not encrypted.
    pub ring: Ring,
    /// The `state` row: the digest's root, how many records, the end of the log, under a MAC.
    pub state: Vec<u8>,
}

/// A record with everything that is stored of it, encrypted as in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRow {
    pub record: Record,
    /// Its data key as wrapped for each holder, by holder.
    pub keys: Vec<(Id, Vec<u8>)>,
    /// Its entries in the blind index, in order.
    pub terms: Vec<[u8; 16]>,
}

/// The rows of a token, in the order of an export: the identity, the records, the audit log.
pub enum Row {
    Identity(Identity),
    Record(RecordRow),
    /// A line of the audit log, encrypted, after its number.
    Line(u64, Vec<u8>),
}

/// Checks the rows of a token outside its file: the records against the token's state, and the numbers and the end of
/// the audit log. Also decrypts bodies that are under the token's own keys.
pub struct Check {
    keys: Keys,
    state: State,
    sums: BTreeMap<u16, Sum>,
    records: u64,
    log: Tip,
}

impl Check {
    /// `DeviceError` if the state is not valid under the secrets of this identity.
    pub fn new(identity: &Identity) -> Result<Check> {
        // No row is encrypted under the file key, so any key will do for it.
        let keys = Keys::new(identity.token, identity.ring.root.clone(), identity.ring.clone());
        let state = State::parse(&identity.state, &keys)?
            .ok_or_else(|| Error::DeviceError.because("the state of the token was altered"))?;
        Ok(Check { keys, state, sums: BTreeMap::new(), records: 0, log: Tip::default() })
    }

    /// How many records there must be.
    pub fn records(&self) -> u64 {
        self.state.records
    }

    /// Where the log must end.
    pub fn tip(&self) -> Tip {
        self.state.log
    }

    /// Where the log ended with the line that came last.
    pub fn so_far(&self) -> Tip {
        self.log
    }

    pub fn record(&mut self, row: &RecordRow) -> Result<()> {
        let sum = self.sums.entry(digest::bucket(row.record.header.id)).or_default();
        *sum = sum.plus(digest::element_of(&self.keys, row)?);
        self.records += 1;
        Ok(())
    }

    /// Checks and decrypts the next line of the log.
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

    /// Checks that these were all rows, and the right ones, as the state says. `DeviceError` if not.
    pub fn finish(self) -> Result<()> {
        if self.log != self.state.log {
            return Err(Error::DeviceError.because("the audit log does not end where the token says"));
        }
        if self.records != self.state.records || digest::root_of(&self.keys, self.sums) != self.state.root {
            return Err(Error::DeviceError
                .because("the records are not those of the token's state: some were altered or dropped"));
        }
        Ok(())
    }
}

/// How often the end of an export tries to empty SQLite's log, and how long it waits between tries: readers are soon
/// gone.
const TRIES: u32 = 50;
const PAUSE: Duration = Duration::from_millis(20);

impl Store {
    /// Passes all rows to `take`, as they are at one moment. Reads on a connection of its own, so only a fork of this
    /// process has to wait. `DeviceError` if the file was damaged or altered.
    pub fn export(&self, take: &mut dyn FnMut(Row) -> Result<()>) -> Result<()> {
        let _gate = GATE.read();
        self.tell_rows(take)
    }

    /// As `export`; the caller holds the gate.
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
        // By kind, and objects by rowid: a restored token returns search results in the same order. One query for all
        // of this would sort the whole token in memory.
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

    /// Empties SQLite's own log, in which deleted data stays during a long read. This fails while readers come one
    /// after the other. Then the next deletion or the last close does it.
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

    /// Makes a new file for the token that `identity` names, with a new file key under the seal that `config` names.
    /// `first` puts the rows back: all or nothing. A present file is never touched.
    pub fn restore(
        config: &SlotConfig,
        identity: &Identity,
        first: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = Wrapping::fresh(&config.seal)?;
        let _gate = GATE.read();
        Self::make(config, Keys::of_new_file(identity.token, identity.ring.clone())?, &wrapping, first)
    }

    /// Makes a new file with the content of another one, with a new file key under the seal that `config` names. `last`
    /// may then change the content: all or nothing. A present file is never touched.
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
                return Err(Error::DeviceError.because("what was copied is not what the other file says"));
            }
            last(change)
        })
    }

    /// Whether this is the token that `identity` names, with the same root secret.
    pub fn is(&self, identity: &Identity) -> bool {
        self.keys.token == identity.token && self.keys.ring().root == identity.ring.root
    }
}

/// Whether the line with this number may follow this end of the log. If old entries were removed, a log begins with any
/// number. The chain of its lines shows whether they were removed properly.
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
    /// Removes all records, and keeps the audit log. Other processes then discard everything that they have cached.
    pub fn empty(&mut self) -> Result<()> {
        for table in ["records", "keys", "terms", "digest", "changes"] {
            self.connection.execute(&format!("DELETE FROM {table}"), []).map_err(sql)?;
        }
        // A gap in the numbers of the change log: every process reads everything again, whatever point it had reached.
        let gap = "UPDATE sqlite_sequence SET seq = seq + 2 WHERE name = 'changes'";
        self.connection.execute(gap, []).map_err(sql)?;
        self.state = State { log: self.state.log, ..State::default() };
        self.forget_touched();
        self.state.save(self.connection, self.keys)
    }

    /// Removes the audit log, to replace it with one that has all of its lines and more.
    pub fn empty_lines(&mut self) -> Result<()> {
        self.connection.execute("DELETE FROM audit", []).map_err(sql)?;
        self.state.log = Tip::default();
        Ok(())
    }

    /// Puts a record back as it was, and replaces a present one.
    pub fn put_back(&mut self, row: &RecordRow) -> Result<()> {
        let Record { header, body } = &row.record;
        self.remove(header.kind, header.id)?;
        self.touch(header.kind, header.id)?;
        self.insert(header, body)?;
        self.insert_keys_and_terms(row)
    }

    /// Puts the next line of the log back as it was.
    pub fn put_line_back(&mut self, sequence: u64, body: &[u8]) -> Result<()> {
        let line =
            seal::open_line(self.keys, sequence, body)
                .filter(|_| follows(self.state.log, sequence))
                .ok_or_else(|| Error::DeviceError.because(format_args!("entry {sequence} does not open")))?;
        let mut statement = self.connection.prepare_cached("INSERT INTO audit VALUES (?, ?)").map_err(sql)?;
        statement.execute(params![sequence as i64, body]).map_err(sql)?;
        self.state.log = Tip { sequence: sequence - 1, ..self.state.log }.and(&line);
        Ok(())
    }

    /// Whether the file now has the same root and number of records as `identity`, which came with the rows.
    pub fn is_whole(&mut self, identity: &Identity) -> Result<bool> {
        self.write_state()?;
        let there = State::parse(&identity.state, self.keys)?;
        Ok(there.is_some_and(|there| (there.root, there.records) == (self.state.root, self.state.records)))
    }
}
