//! Export and import of a token's raw rows, which are the content of a backup.
//!
//! Bodies, wrapped keys, terms and audit lines are exported still encrypted, exactly as stored. Only a
//! [`TokenIdentity`] holds the token's secrets in plaintext, so the caller must encrypt it before storing it.
//! [`ExportVerifier`] verifies exported rows as strictly as the store verifies its file.

use super::bucket_proof::report_altered_record;
use super::connection::{self, sql_error};
use super::digest::{self, DigestSum, StateRow};
use super::encryption::{self, StoreKeys};
use super::{
    BodyKey, FORK_LOCK, HEADER_COLUMNS, Id, IndexTerm, KeyRing, KeySlotKey, Record, RecordKind,
    RowFingerprint, Store, WriteTransaction, audit_table, read_header_from_row,
};
use rusqlite::{Connection, params};
use std::collections::BTreeMap;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::audit::AuditTip;
use strongroom_model::config::SlotConfig;

/// The first item of a token export: the token's ID, its secrets, and the integrity data for verifying the rest of the
/// export.
#[derive(Clone)]
pub struct TokenIdentity {
    pub token: Id,
    /// The token's secrets, in plaintext.
    pub ring: KeyRing,
    /// The `state` row: digest root, record count and end of the audit log, protected by a MAC.
    pub state: Vec<u8>,
}

/// A record with its wrapped keys and search terms, encrypted as in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRow {
    pub record: Record,
    /// The object's encryption key (data key), wrapped once for each user who has access. Sorted by user ID.
    pub keys: Vec<(Id, Vec<u8>)>,
    /// The keyed hashes of the record's search terms, sorted.
    pub terms: Vec<[u8; 16]>,
}

/// One item of an export. The order is: identity, records, audit log.
pub enum ExportedRow {
    TokenIdentity(TokenIdentity),
    Record(RecordRow),
    /// A sequence number and its encrypted audit line.
    Line(u64, Vec<u8>),
}

/// Verifies the integrity of a token export: its records against the token's digest, and its audit log against the
/// recorded last entry. It can also decrypt records that are encrypted under token-wide keys.
pub struct ExportVerifier {
    keys: StoreKeys,
    state: StateRow,
    sums: BTreeMap<u16, DigestSum>,
    records: u64,
    log: AuditTip,
    has_audit_gaps: bool,
}

impl ExportVerifier {
    /// Creates a verifier. Returns `DeviceError` if the state row does not authenticate under the identity's secrets.
    pub fn new(identity: &TokenIdentity) -> Result<ExportVerifier> {
        // No exported row is encrypted under the file key, so the root secret is passed as a placeholder for that key.
        let keys = StoreKeys::new(identity.token, identity.ring.root.clone(), identity.ring.clone());
        let state = StateRow::parse(&identity.state, &keys)?.ok_or_else(|| {
            Error::DeviceError.because("the exported token state fails authentication: it was altered")
        })?;
        Ok(ExportVerifier {
            keys,
            state,
            sums: BTreeMap::new(),
            records: 0,
            log: AuditTip::default(),
            has_audit_gaps: false,
        })
    }

    /// For an export that says that it lacks audit lines.
    pub fn allow_audit_gaps(&mut self) {
        self.has_audit_gaps = true;
    }

    /// The expected number of records.
    pub fn expected_record_count(&self) -> u64 {
        self.state.records
    }

    /// The expected end of the audit log.
    pub fn expected_audit_tip(&self) -> AuditTip {
        self.state.log
    }

    /// Returns the sequence number and hash of the last audit line verified so far.
    pub fn verified_tip(&self) -> AuditTip {
        self.log
    }

    pub fn add_record_to_digest(&mut self, row: &RecordRow) -> Result<RowFingerprint> {
        let element = digest::compute_row_element(&self.keys, row)?;
        let sum = self.sums.entry(digest::bucket_number_of(row.record.header.id)).or_default();
        *sum = sum.plus(element);
        self.records += 1;
        Ok(element.to_bytes())
    }

    /// Verifies and decrypts the next audit line.
    pub fn verified_audit_line(&mut self, sequence: u64, body: &[u8]) -> Result<Vec<u8>> {
        let next =
            is_next_sequence(self.log, sequence) || self.has_audit_gaps && sequence > self.log.sequence;
        let line = encryption::decrypt_audit_line(&self.keys, sequence, body).filter(|_| next);
        let line = line.ok_or_else(|| {
            Error::DeviceError.because(format_args!("entry {sequence} of the audit log was altered"))
        })?;
        self.log = AuditTip { sequence: sequence - 1, ..self.log }.advance(&line);
        Ok(line)
    }

    /// Decrypts a record body that is encrypted under a token-wide key, as opposed to a private object's own key.
    pub fn decrypt_body(&self, record: &Record) -> Result<Secret> {
        encryption::decrypt_record(&self.keys, record, BodyKey::Seal)
    }

    /// Decrypts a record body whose key is the token's derived secret for `purpose`.
    pub fn decrypt_with_derived_key(&self, record: &Record, purpose: &[u8]) -> Result<Secret> {
        encryption::decrypt_record(&self.keys, record, BodyKey::Data(&self.keys.derive_secret(purpose)))
    }

    /// Returns whether the record's owner can find it by searching for `term`.
    pub fn has_term(&self, row: &RecordRow, term: &IndexTerm) -> bool {
        row.terms.contains(&self.keys.index_entry(row.record.header.owner, term))
    }

    /// Checks that the exported records and audit log were complete and unaltered, by comparing them with the token's
    /// authenticated state. Returns `DeviceError` otherwise.
    pub fn finish(self) -> Result<()> {
        if self.log != self.state.log && !self.has_audit_gaps {
            return Err(
                Error::DeviceError.because("the end of the audit log does not match the token's state")
            );
        }
        if self.records != self.state.records
            || digest::compute_root(&self.keys, self.sums) != self.state.root
        {
            return Err(Error::DeviceError
                .because("the records do not match the token's state digest: some were altered or deleted"));
        }
        Ok(())
    }
}

/// The maximum number of attempts to truncate the WAL after an export. An attempt fails while readers are active, but
/// they usually finish quickly.
const MAX_TRUNCATE_ATTEMPTS: u32 = 50;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

impl Store {
    /// Passes a consistent snapshot of all rows to `visit`. The export uses a separate connection, so other reads and
    /// writes continue; only a fork of this process has to wait. Returns `DeviceError` if the file is corrupt or was
    /// tampered with.
    pub fn export(&self, visit: &mut dyn FnMut(ExportedRow) -> Result<()>) -> Result<()> {
        let _gate = FORK_LOCK.read();
        self.export_rows(visit)
    }

    /// Passes a consistent snapshot of all rows to `visit`. The caller must already hold `FORK_LOCK` for reading.
    fn export_rows(&self, visit: &mut dyn FnMut(ExportedRow) -> Result<()>) -> Result<()> {
        self.connector.check_not_moved()?;
        let exported = self.connector.reader()?.read(|connection| self.export_rows_from(connection, visit));
        exported.unwrap_or_else(|| Err(self.connector.build_too_many_retries_error()))
    }

    fn export_rows_from(
        &self,
        connection: &Connection,
        visit: &mut dyn FnMut(ExportedRow) -> Result<()>,
    ) -> Result<()> {
        self.keys.refresh(connection)?;
        StateRow::load(connection, &self.keys)?;
        let state = connection::read_meta(connection, "state")?.unwrap_or_default();
        let identity = TokenIdentity { token: self.keys.token, ring: self.keys.ring().clone(), state };
        let mut check = ExportVerifier::new(&identity)?;
        visit(ExportedRow::TokenIdentity(identity))?;
        // Export each kind of record with a separate query, because a single sorted query would sort the whole token in
        // memory. Objects are exported in rowid order, so that a restored token returns search results in the same
        // order.
        let object = RecordKind::Object as u8;
        for selection in [
            format!("kind < {object} ORDER BY kind, id"),
            format!("+kind = {object} ORDER BY rowid"),
            format!("kind > {object} ORDER BY kind, id"),
        ] {
            self.export_records(connection, &selection, &mut |row| {
                check.add_record_to_digest(&row)?;
                visit(ExportedRow::Record(row))
            })?;
        }
        audit_table::export_audit_lines(connection, &mut |sequence, body| {
            check.verified_audit_line(sequence, &body)?;
            visit(ExportedRow::Line(sequence, body))
        })?;
        check.finish()
    }

    fn export_records(
        &self,
        connection: &Connection,
        selection: &str,
        visit: &mut dyn FnMut(RecordRow) -> Result<()>,
    ) -> Result<()> {
        let query = format!("SELECT {HEADER_COLUMNS}, body, element FROM records WHERE {selection}");
        let mut statement = connection.prepare(&query).map_err(sql_error)?;
        let mut rows = statement.query([]).map_err(sql_error)?;
        while let Some(row) = rows.next().map_err(sql_error)? {
            let record = Record { header: read_header_from_row(row)?, body: row.get(7).map_err(sql_error)? };
            let id = record.header.id;
            let record_row = RecordRow {
                keys: read_wrapped_keys(connection, id)?,
                terms: read_search_terms(connection, id)?,
                record,
            };
            let stored = row.get(8).map_err(sql_error)?;
            if digest::compute_row_element(&self.keys, &record_row)? != stored {
                return Err(report_altered_record(&self.keys, id));
            }
            visit(record_row)?;
        }
        Ok(())
    }

    /// Truncates the WAL, where deleted data lingers during a long read. This can fail if readers are continuously
    /// active. In that case the WAL is truncated at the next deletion, or when the last process closes the file.
    pub fn purge_wal(&self) {
        if self.read_only() {
            return;
        }
        for _ in 0..MAX_TRUNCATE_ATTEMPTS {
            {
                let _gate = FORK_LOCK.read();
                let Ok(mut connection) = self.connector.writer().inspect_err(Error::log) else { return };
                if self.connector.empty_wal(&mut connection, Duration::ZERO).is_ok() {
                    return;
                }
                connection::close_without_checkpoint(Some(connection));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Atomically creates a token file for the exported token `identity`, protected by the seal key or passphrase in
    /// `config`. `populate` imports the rows. An existing file is never modified.
    pub fn restore(
        config: &SlotConfig,
        identity: &TokenIdentity,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = KeySlotKey::from_config(&config.seal)?;
        let _gate = FORK_LOCK.read();
        Self::create_new_file(
            config,
            StoreKeys::for_new_file(identity.token, identity.ring.clone())?,
            &wrapping,
            populate,
        )
    }

    /// Atomically creates a copy of the store `from`, protected by the seal key or passphrase in `config`. `finalize`
    /// may modify the copy in the same transaction. An existing file is never modified.
    pub fn copy(
        config: &SlotConfig,
        from: &Store,
        finalize: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        let wrapping = KeySlotKey::from_config(&config.seal)?;
        from.refresh()?;
        let keys = StoreKeys::for_new_file(from.keys.token, from.keys.ring().clone())?;
        let _gate = FORK_LOCK.read();
        Self::create_new_file(config, keys, &wrapping, |change| {
            let mut identity = None;
            from.export_rows(&mut |row| match row {
                ExportedRow::TokenIdentity(exported) => {
                    identity = Some(exported);
                    Ok(())
                }
                ExportedRow::Record(row) => change.import_record(&row),
                ExportedRow::Line(sequence, body) => change.import_audit_line(sequence, &body),
            })?;
            if !change.matches_exported_state(&identity.ok_or(Error::GeneralError)?)? {
                return Err(Error::DeviceError.because(
                    "the copy of the token does not match the integrity digest of the source token file",
                ));
            }
            finalize(change)
        })
    }

    /// Returns whether this store has the token id and root secret of `identity`.
    pub fn has_identity(&self, identity: &TokenIdentity) -> bool {
        self.keys.token == identity.token && self.keys.ring().root == identity.ring.root
    }
}

/// Returns whether an audit entry numbered `sequence` may follow the entry `end`. The first entry may have any positive
/// number, because older entries may have been pruned.
fn is_next_sequence(end: AuditTip, sequence: u64) -> bool {
    if end == AuditTip::default() { sequence > 0 } else { sequence == end.sequence + 1 }
}

pub(super) fn read_wrapped_keys(connection: &Connection, object: Id) -> Result<Vec<(Id, Vec<u8>)>> {
    let query = "SELECT holder, wrapped FROM keys WHERE object = ? ORDER BY holder";
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    let mut rows = statement.query([object.0]).map_err(sql_error)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql_error)? {
        found.push((row.get(0).map(Id).map_err(sql_error)?, row.get(1).map_err(sql_error)?));
    }
    Ok(found)
}

pub(super) fn read_search_terms(connection: &Connection, object: Id) -> Result<Vec<[u8; 16]>> {
    let query = "SELECT term FROM terms WHERE object = ? ORDER BY term";
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    let mut rows = statement.query([object.0]).map_err(sql_error)?;
    let mut found = Vec::new();
    while let Some(row) = rows.next().map_err(sql_error)? {
        found.push(row.get(0).map_err(sql_error)?);
    }
    Ok(found)
}

impl WriteTransaction<'_> {
    /// Deletes all records but keeps the audit log. Other processes then discard their caches.
    pub fn delete_all_records(&mut self) -> Result<()> {
        super::format::create_list_table(self.connection)?;
        for table in ["records", "keys", "terms", "digest", "lists", "changes"] {
            self.connection.execute(&format!("DELETE FROM {table}"), []).map_err(sql_error)?;
        }
        // Leave a gap in the change log's sequence, which forces every process to reload everything.
        let gap = "UPDATE sqlite_sequence SET seq = seq + 2 WHERE name = 'changes'";
        self.connection.execute(gap, []).map_err(sql_error)?;
        self.state = StateRow { log: self.state.log, ..StateRow::default() };
        self.reset_modified_records();
        self.state.save(self.connection, self.keys)
    }

    /// Deletes the audit log, so that a longer version of the same log can be imported in its place.
    pub fn delete_audit_log(&mut self) -> Result<()> {
        self.connection.execute("DELETE FROM audit", []).map_err(sql_error)?;
        self.state.log = AuditTip::default();
        Ok(())
    }

    /// Imports an exported record unchanged, replacing any existing one.
    pub fn import_record(&mut self, row: &RecordRow) -> Result<()> {
        let Record { header, body } = &row.record;
        self.remove(header.kind, header.id)?;
        self.mark_modified(header.kind, header.id)?;
        self.erase_keys_and_terms(header.id)?;
        self.insert_record_row(header, body)?;
        self.insert_keys_and_terms(row)
    }

    /// Imports an exported audit line unchanged. An [`ExportVerifier`] decides whether lines may be missing before it.
    pub fn import_audit_line(&mut self, sequence: u64, body: &[u8]) -> Result<()> {
        let line = encryption::decrypt_audit_line(self.keys, sequence, body)
            .filter(|_| sequence > self.state.log.sequence)
            .ok_or_else(|| {
                Error::DeviceError.because(format_args!("audit log entry {sequence} cannot be decrypted"))
            })?;
        let mut statement =
            self.connection.prepare_cached("INSERT INTO audit VALUES (?, ?)").map_err(sql_error)?;
        statement.execute(params![sequence as i64, body]).map_err(sql_error)?;
        self.state.log = AuditTip { sequence: sequence - 1, ..self.state.log }.advance(&line);
        Ok(())
    }

    /// Ends an imported log where the exported one ended, so that lines which are missing there stay missing.
    pub fn end_imported_audit_log(&mut self, tip: AuditTip) -> Result<()> {
        self.state.log = tip;
        self.state.save(self.connection, self.keys)
    }

    /// Returns whether the file now has the digest root and record count recorded in `identity`.
    pub fn matches_exported_state(&mut self, identity: &TokenIdentity) -> Result<bool> {
        self.write_state()?;
        let expected = StateRow::parse(&identity.state, self.keys)?;
        Ok(expected.is_some_and(|expected| {
            (expected.root, expected.records) == (self.state.root, self.state.records)
        }))
    }
}
