//! The order of the outbox, which lists the records that etcd does not have yet.
//!
//! Records are sent by priority, and then in the order in which they were queued. An entry's `number` holds both: its
//! sequence number, minus an offset for its priority. Earlier releases know no priorities, but send in the same order.

use super::connection::{query_ids, sql_error};
use super::replica::{build_select_by_id_query, load_header_by_id, member_id};
use super::{Id, RecordHeader, RecordKind, Store, WriteTransaction};
use rusqlite::params;
use std::ops::Range;
use strongroom_base::error::Result;

const NUMBERS_PER_PRIORITY: i64 = 1 << 60;
const SEQUENCE_MASK: i64 = NUMBERS_PER_PRIORITY - 1;
/// A larger transaction would itself delay the next withdrawal.
const MAX_URGENT_RECORDS: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutboxPriority {
    /// Withdrawals, and the members and epochs without which other hosts cannot read them.
    Urgent = -2,
    Normal = -1,
    /// Re-encryption and resynchronisation.
    Bulk = 0,
}

impl OutboxPriority {
    fn numbers(self) -> Range<i64> {
        let start = self as i64 * NUMBERS_PER_PRIORITY;
        start..start + NUMBERS_PER_PRIORITY
    }
}

/// A position in the queue of changes awaiting replication (the outbox), used to wait for all changes queued up to that
/// point. The default value represents an empty queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutboxMark(i64);

impl WriteTransaction<'_> {
    /// Adds a record to the outbox. One that is already there keeps the higher priority.
    pub fn add_to_outbox(&mut self, id: Id, priority: OutboxPriority) -> Result<()> {
        let insert = "INSERT OR IGNORE INTO outbox (id) VALUES (?)";
        self.connection.prepare_cached(insert).map_err(sql_error)?.execute([id.0]).map_err(sql_error)?;
        if priority != OutboxPriority::Bulk {
            let raise = "UPDATE outbox SET number = min(number, (number & ?) + ?) WHERE id = ?";
            let mut raise = self.connection.prepare_cached(raise).map_err(sql_error)?;
            raise.execute(params![SEQUENCE_MASK, priority.numbers().start, id.0]).map_err(sql_error)?;
        }
        Ok(())
    }

    pub fn remove_from_outbox(&mut self, id: Id) -> Result<()> {
        let mut delete =
            self.connection.prepare_cached("DELETE FROM outbox WHERE id = ?").map_err(sql_error)?;
        delete.execute([id.0]).map(drop).map_err(sql_error)
    }

    /// Returns whether a record waits as a change, rather than for re-encryption or resynchronisation.
    pub fn has_unsent_change(&self, id: Id) -> Result<bool> {
        let query = "SELECT id FROM outbox WHERE id = ? AND number < ?";
        let values = params![id.0, OutboxPriority::Bulk.numbers().start];
        Ok(!query_ids(self.connection, query, values)?.is_empty())
    }

    /// Sends this transaction's records ahead of other changes, if one of them is urgent.
    pub fn set_urgent_records(&mut self, is_urgent: fn(&RecordHeader) -> bool) {
        self.is_urgent = is_urgent;
    }

    /// Adds this transaction's records to the outbox. Returns the last change that they overtake.
    pub(super) fn fill_outbox(&mut self) -> Result<Option<RecordHeader>> {
        let is_urgent = self.pending.len() <= MAX_URGENT_RECORDS && self.pending.iter().any(self.is_urgent);
        let mut overtakes = false;
        for header in self.pending.clone() {
            // A user's deletion does not wait for those of their objects.
            let is_first = is_urgent || header.is_tombstone_of(RecordKind::User);
            self.add_to_outbox(
                header.id,
                if is_first { OutboxPriority::Urgent } else { OutboxPriority::Normal },
            )?;
            overtakes |= is_first;
        }
        if !overtakes {
            return Ok(None);
        }
        let Range { start, end } = OutboxPriority::Normal.numbers();
        let last = "SELECT id FROM outbox WHERE number >= ? AND number < ? ORDER BY number DESC LIMIT 1";
        let last = query_ids(self.connection, last, [start, end])?.pop();
        last.map_or(Ok(None), |id| load_header_by_id(self.connection, id))
    }
}

impl Store {
    /// Returns the number of records not yet replicated.
    pub fn count_unreplicated(&self) -> Result<u64> {
        self.count_unreplicated_up_to(OutboxMark(i64::MAX))
    }

    /// Counts the unreplicated records that were queued at or before `mark`. The count reaches zero even under
    /// continuous load.
    pub fn count_unreplicated_up_to(&self, mark: OutboxMark) -> Result<u64> {
        self.count_outbox(i64::MIN..i64::MAX, mark, i64::MAX)
    }

    /// Returns whether a record of this priority or a higher one is left, of those queued at or before `mark`.
    pub fn has_unreplicated_up_to(&self, mark: OutboxMark, priority: OutboxPriority) -> Result<bool> {
        Ok(self.count_outbox(i64::MIN..priority.numbers().end, mark, 1)? > 0)
    }

    /// Returns whether the outbox has more than `count` records of [`OutboxPriority::Bulk`].
    pub fn has_more_bulk_records_than(&self, count: usize) -> Result<bool> {
        let found =
            self.count_outbox(OutboxPriority::Bulk.numbers(), OutboxMark(i64::MAX), count as i64 + 1)?;
        Ok(found > count as u64)
    }

    fn count_outbox(&self, numbers: Range<i64>, mark: OutboxMark, limit: i64) -> Result<u64> {
        self.read(|connection| {
            if member_id(connection)?.is_none() {
                return Ok(0);
            }
            let query = "SELECT count(*) FROM \
                         (SELECT 1 FROM outbox WHERE number >= ? AND number < ? AND (number & ?) <= ? LIMIT ?)";
            let values = [numbers.start, numbers.end, SEQUENCE_MASK, mark.0, limit];
            let mut query = connection.prepare_cached(query).map_err(sql_error)?;
            Ok(query.query_row(values, |row| row.get::<_, i64>(0)).map_err(sql_error)? as u64)
        })
    }

    pub fn list_outbox_entries_without_row(&self) -> Result<Vec<Id>> {
        let has_row = build_select_by_id_query("1").replace('?', "outbox.id");
        let query = format!("SELECT id FROM outbox WHERE NOT EXISTS ({has_row})");
        self.read(|connection| query_ids(connection, &query, []))
    }

    /// Returns the ids of the first and the last record in the outbox. They may be one record, or none.
    pub fn outbox_ends(&self) -> Result<Vec<Id>> {
        let query = "SELECT id FROM outbox \
                     WHERE number IN ((SELECT min(number) FROM outbox), (SELECT max(number) FROM outbox))";
        self.read(|connection| query_ids(connection, query, []))
    }

    /// Returns the position of the newest entry.
    pub fn outbox_mark(&self) -> Result<OutboxMark> {
        self.read(|connection| {
            let last = "SELECT coalesce(max(number & ?), 0) FROM outbox";
            Ok(OutboxMark(connection.query_row(last, [SEQUENCE_MASK], |row| row.get(0)).map_err(sql_error)?))
        })
    }

    /// Returns the range of the numbers of [`OutboxPriority::Normal`], or `None` if there are none.
    pub fn outbox_range(&self) -> Result<Option<Range<i64>>> {
        let Range { start, end } = OutboxPriority::Normal.numbers();
        self.read(|connection| {
            let bounds = "SELECT (SELECT min(number) FROM outbox WHERE number >= ?1 AND number < ?2), \
                          (SELECT max(number) + 1 FROM outbox WHERE number >= ?1 AND number < ?2)";
            let mut bounds = connection.prepare_cached(bounds).map_err(sql_error)?;
            let bounds = bounds.query_row([start, end], |row| Ok(Option::zip(row.get(0)?, row.get(1)?)));
            Ok(bounds.map_err(sql_error)?.map(|(start, end)| start..end))
        })
    }
}
