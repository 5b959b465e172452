//! Storage of the audit log: a table of encrypted lines with sequence numbers. The state row holds the sequence number
//! and hash of the last line. The content of the lines and their hash chain are the caller's responsibility.

use super::connection::sql;
use super::digest::State;
use super::{Change, Store, seal};
use crate::audit::Tip;
use rusqlite::{Connection, OptionalExtension, params};
use strongroom_base::error::{Error, Result};

/// The end of the audit log according to the state row, and according to the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// The last entry according to the authenticated state row.
    pub tip: Tip,
    /// The highest sequence number in the table.
    pub last: u64,
}

/// A sequence number and its audit line, which is `None` if decryption fails.
pub type Line = (u64, Option<Vec<u8>>);

impl Change<'_> {
    /// The end of the log as this transaction sees it.
    pub fn tip(&self) -> Tip {
        self.state.log
    }

    /// Appends a line to the audit log.
    pub fn append(&mut self, line: Vec<u8>) -> Result<()> {
        self.check_state()?;
        let tip = self.state.log.and(&line);
        let mut statement = self.connection.prepare_cached("INSERT INTO audit VALUES (?, ?)").map_err(sql)?;
        statement
            .execute(params![tip.sequence as i64, seal::seal_line(self.keys, tip.sequence, &line)?])
            .map_err(sql)?;
        self.state.log = tip;
        self.lines.push(line);
        Ok(())
    }

    /// Reads an audit line as this transaction sees it. Returns `None` if it is missing or fails to decrypt.
    pub fn line(&self, sequence: u64) -> Result<Option<Vec<u8>>> {
        let mut statement =
            self.connection.prepare_cached("SELECT body FROM audit WHERE sequence = ?").map_err(sql)?;
        let body = statement.query_row([sequence as i64], |row| row.get::<_, Vec<u8>>(0)).optional();
        Ok(body.map_err(sql)?.and_then(|body| seal::open_line(self.keys, sequence, &body)))
    }

    /// Deletes the audit lines up to and including `upto`, and returns their count.
    pub fn remove_lines(&mut self, upto: u64) -> Result<u64> {
        State::load(self.connection, self.keys)?;
        let removed = self.connection.execute("DELETE FROM audit WHERE sequence <= ?", params![upto as i64]);
        self.removed = true;
        removed.map(|lines| lines as u64).map_err(sql)
    }

    /// The lines that this transaction added.
    pub fn lines(&self) -> &[Vec<u8>] {
        &self.lines
    }
}

/// Passes all audit lines to `visit` in order, still encrypted.
pub fn export_lines(connection: &Connection, take: &mut dyn FnMut(u64, Vec<u8>) -> Result<()>) -> Result<()> {
    let mut statement =
        connection.prepare("SELECT sequence, body FROM audit ORDER BY sequence").map_err(sql)?;
    let mut rows = statement.query([]).map_err(sql)?;
    while let Some(row) = rows.next().map_err(sql)? {
        take(row.get::<_, i64>(0).map_err(sql)? as u64, row.get(1).map_err(sql)?)?;
    }
    Ok(())
}

impl Store {
    pub fn log(&self) -> Result<Log> {
        self.read(|connection| {
            let tip = State::load(connection, &self.keys)?.log;
            let mut statement =
                connection.prepare_cached("SELECT ifnull(max(sequence), 0) FROM audit").map_err(sql)?;
            let last: i64 = statement.query_row([], |row| row.get(0)).map_err(sql)?;
            Ok(Log { tip, last: last as u64 })
        })
    }

    /// Returns up to `limit` audit lines, starting at sequence number `from`.
    pub fn lines(&self, from: u64, most: usize) -> Result<Vec<Line>> {
        let from = i64::try_from(from).map_err(|_| Error::ArgumentsBad)?;
        self.read(|connection| {
            let mut lines = Vec::new();
            let mut statement = connection
                .prepare_cached(
                    "SELECT sequence, body FROM audit WHERE sequence >= ? ORDER BY sequence LIMIT ?",
                )
                .map_err(sql)?;
            let mut rows = statement.query(params![from, most as i64]).map_err(sql)?;
            while let Some(row) = rows.next().map_err(sql)? {
                let sequence = row.get::<_, i64>(0).map_err(sql)? as u64;
                let body: Vec<u8> = row.get(1).map_err(sql)?;
                lines.push((sequence, seal::open_line(&self.keys, sequence, &body)));
            }
            Ok(lines)
        })
    }
}
