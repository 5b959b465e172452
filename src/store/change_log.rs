//! The change log, which tells other processes which records have changed. It is not authenticated.

use super::connection::sql_error;
use super::digest::StateRow;
use super::encryption::StoreKeys;
use super::{ChangeSet, Id, RecordKind, WriteTransaction};
use rusqlite::{Connection, params};
use std::ops::RangeInclusive;
use strongroom_base::error::Result;

/// The minimum number of entries kept in the table of recent record changes, which other processes read to update their
/// caches.
const MIN_CHANGE_LOG_LENGTH: i64 = 10_000;
/// The change log is pruned in batches of this size. Pruning one entry at a time would rebalance its B-tree on every
/// commit.
const CHANGE_LOG_PRUNE_BATCH: i64 = 1_000;

impl WriteTransaction<'_> {
    pub(super) fn log_change(&self, kind: RecordKind, id: Id) -> Result<()> {
        let mut log = self
            .connection
            .prepare_cached("INSERT INTO changes (kind, id) VALUES (?, ?)")
            .map_err(sql_error)?;
        let position = log.insert(params![kind as u8, id.0]).map_err(sql_error)?;
        if position % CHANGE_LOG_PRUNE_BATCH == 0 {
            let prune = "DELETE FROM changes WHERE seq <= ?";
            self.connection.execute(prune, [position - MIN_CHANGE_LOG_LENGTH]).map_err(sql_error)?;
        }
        Ok(())
    }
}

/// Returns the sequence numbers of the oldest and the newest entry, or zeros if there is none.
pub(crate) fn positions(connection: &Connection) -> Result<RangeInclusive<u64>> {
    // Each subquery is a single B-tree lookup. With `min` and `max` in one query, SQLite would scan all rows.
    let bounds =
        "SELECT ifnull((SELECT min(seq) FROM changes), 0), ifnull((SELECT max(seq) FROM changes), 0)";
    let mut bounds = connection.prepare_cached(bounds).map_err(sql_error)?;
    let (oldest, newest): (i64, i64) =
        bounds.query_row([], |row| Ok((row.get(0)?, row.get(1)?))).map_err(sql_error)?;
    Ok(oldest as u64..=newest as u64)
}

/// Returns the change log entries after sequence number `since`.
pub(crate) fn change_set(connection: &Connection, keys: &StoreKeys, since: u64) -> Result<ChangeSet> {
    StateRow::load(connection, keys)?;
    let (oldest, newest) = positions(connection)?.into_inner();
    let mut change_set = ChangeSet { upto: newest, ..ChangeSet::default() };
    if since == u64::MAX || since == change_set.upto {
        return Ok(change_set);
    }
    if since > change_set.upto || since + 1 < oldest {
        change_set.reset = true;
        return Ok(change_set);
    }
    let mut statement =
        connection.prepare_cached("SELECT kind, id FROM changes WHERE seq > ?").map_err(sql_error)?;
    let mut rows = statement.query([since as i64]).map_err(sql_error)?;
    while let Some(row) = rows.next().map_err(sql_error)? {
        match (row.get(0).map(RecordKind::from_row), row.get(1)) {
            (Ok(Ok(kind)), Ok(id)) => change_set.records.push((kind, Id(id))),
            // A damaged entry may have been about any record.
            _ => change_set.reset = true,
        }
    }
    Ok(change_set)
}
