//! Storage of the audit log: a table of encrypted lines with sequence numbers. The state row holds the sequence number
//! and hash of the last line. The content of the lines and their hash chain are the caller's responsibility.

use super::MAX_BATCH_BYTES;
use super::connection::sql_error;
use super::digest::StateRow;
use super::{Store, StoreKeys, WriteTransaction, encryption};
use rusqlite::{Connection, ErrorCode, OptionalExtension, params};
use strongroom_base::error::{Error, Result};
use strongroom_model::audit::AuditTip;

/// The end of the audit log according to two sources, which differ only if the file was altered: the MAC-protected
/// state row, and the `audit` table itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AuditLogEnd {
    /// The last entry according to the authenticated state row.
    pub tip: AuditTip,
    /// The highest sequence number in the table.
    pub last: u64,
}

/// A sequence number and its audit line, which is `None` if decryption fails.
pub type AuditLine = (u64, Option<Vec<u8>>);

impl WriteTransaction<'_> {
    /// Returns the sequence number and hash of the last audit entry, including entries that this transaction appended.
    pub fn audit_tip(&self) -> AuditTip {
        self.state.log
    }

    /// Appends a line to the audit log.
    pub fn append_audit_line(&mut self, line: Vec<u8>) -> Result<()> {
        self.check_state()?;
        let tip = self.state.log.advance(&line);
        let row =
            params![tip.sequence as i64, encryption::encrypt_audit_line(self.keys, tip.sequence, &line)?];
        let insert = |query| self.connection.prepare_cached(query)?.execute(row);
        match insert("INSERT INTO audit VALUES (?, ?)") {
            // An earlier line whose number was damaged must not stop all writes. A line that decrypts here shows that the
            // state row was rolled back.
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
                    && self.read_audit_line(tip.sequence)?.is_none() =>
            {
                log::warn!(
                    "entry {} of the audit log replaces an unreadable row with its number",
                    tip.sequence
                );
                insert("INSERT OR REPLACE INTO audit VALUES (?, ?)")
            }
            inserted => inserted,
        }
        .map_err(sql_error)?;
        self.state.log = tip;
        self.audit_lines.push(line);
        Ok(())
    }

    /// Reads an audit line as this transaction sees it. Returns `None` if it is missing or fails to decrypt.
    pub fn read_audit_line(&self, sequence: u64) -> Result<Option<Vec<u8>>> {
        read_audit_line(self.connection, self.keys, sequence)
    }

    /// Deletes the audit lines up to and including `upto`, and returns their count. Also deletes a line whose damaged
    /// number puts it after the end of the log.
    pub fn remove_audit_lines(&mut self, upto: u64) -> Result<u64> {
        StateRow::load(self.connection, self.keys)?;
        let mut beyond_end =
            self.connection.prepare("SELECT sequence FROM audit WHERE sequence > ?").map_err(sql_error)?;
        let beyond_end = beyond_end
            .query_map([self.state.log.sequence as i64], |row| row.get(0))
            .and_then(Iterator::collect::<rusqlite::Result<Vec<i64>>>);
        for sequence in beyond_end.map_err(sql_error)? {
            if self.read_audit_line(sequence as u64)?.is_none() {
                self.connection
                    .execute("DELETE FROM audit WHERE sequence = ?", [sequence])
                    .map_err(sql_error)?;
            }
        }
        let removed = self.connection.execute("DELETE FROM audit WHERE sequence <= ?", params![upto as i64]);
        self.removed = true;
        removed.map(|lines| lines as u64).map_err(sql_error)
    }

    /// Returns the audit log lines that this transaction has appended.
    pub fn audit_lines(&self) -> &[Vec<u8>] {
        &self.audit_lines
    }
}

pub(crate) fn read_audit_line(
    connection: &Connection,
    keys: &StoreKeys,
    sequence: u64,
) -> Result<Option<Vec<u8>>> {
    let mut statement =
        connection.prepare_cached("SELECT body FROM audit WHERE sequence = ?").map_err(sql_error)?;
    let body = statement.query_row([sequence as i64], |row| row.get::<_, Vec<u8>>(0)).optional();
    Ok(body.map_err(sql_error)?.and_then(|body| encryption::decrypt_audit_line(keys, sequence, &body)))
}

/// Passes all audit lines to `visit` in order, still encrypted.
pub(crate) fn export_audit_lines(
    connection: &Connection,
    visit: &mut dyn FnMut(u64, Vec<u8>) -> Result<()>,
) -> Result<()> {
    let mut statement =
        connection.prepare("SELECT sequence, body FROM audit ORDER BY sequence").map_err(sql_error)?;
    let mut rows = statement.query([]).map_err(sql_error)?;
    while let Some(row) = rows.next().map_err(sql_error)? {
        visit(row.get::<_, i64>(0).map_err(sql_error)? as u64, row.get(1).map_err(sql_error)?)?;
    }
    Ok(())
}

impl Store {
    pub fn audit_log_end(&self) -> Result<AuditLogEnd> {
        self.read(|connection| {
            let tip = StateRow::load(connection, &self.keys)?.log;
            let mut statement =
                connection.prepare_cached("SELECT ifnull(max(sequence), 0) FROM audit").map_err(sql_error)?;
            let last: i64 = statement.query_row([], |row| row.get(0)).map_err(sql_error)?;
            Ok(AuditLogEnd { tip, last: last as u64 })
        })
    }

    /// Returns up to `limit` audit lines, starting at sequence number `from`, and fewer if they are long.
    pub fn audit_lines(&self, from: u64, limit: usize) -> Result<Vec<AuditLine>> {
        let from = i64::try_from(from).map_err(|_| Error::ArgumentsBad)?;
        self.read(|connection| {
            let (mut audit_lines, mut bytes) = (Vec::new(), 0);
            let mut statement = connection
                .prepare_cached(
                    "SELECT sequence, body FROM audit WHERE sequence >= ? ORDER BY sequence LIMIT ?",
                )
                .map_err(sql_error)?;
            let mut rows = statement.query(params![from, limit as i64]).map_err(sql_error)?;
            while bytes < MAX_BATCH_BYTES
                && let Some(row) = rows.next().map_err(sql_error)?
            {
                let sequence = row.get::<_, i64>(0).map_err(sql_error)? as u64;
                let body: Vec<u8> = row.get(1).map_err(sql_error)?;
                bytes += body.len();
                audit_lines.push((sequence, encryption::decrypt_audit_line(&self.keys, sequence, &body)));
            }
            Ok(audit_lines)
        })
    }
}
