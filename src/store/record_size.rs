//! Keeps a cluster member from committing a record that etcd would reject.

use super::connection::sql_error;
use super::{Id, RecordKind, WriteTransaction, change};
use rusqlite::params;
use strongroom_base::error::{Error, Result};

/// A record's size in SQL. Each grantee counts with a fixed bound for its wrapped key and search terms, so that renewing
/// a user's keys or withdrawing trust never counts as growth.
const SIZE_EXPRESSION: &str = "length(body) + 512 * (SELECT count(*) FROM keys WHERE object = records.id)";
/// The bytes of a request that are left for the etcd key, the envelope, and changes that are never refused.
const REQUEST_HEADROOM: i64 = 4 << 10;

/// The limit on the records that one transaction writes.
pub(super) struct SizeLimit {
    max_bytes: i64,
    /// The records that exceeded it before the transaction, with their sizes. They may change, but not grow.
    oversized: Vec<(Id, i64)>,
}

impl WriteTransaction<'_> {
    /// Makes the transaction fail with `DeviceMemory` if it replicates a record that has outgrown an etcd request.
    pub fn limit_record_size(&mut self, max_request_bytes: u32) {
        let max_bytes = i64::from(max_request_bytes) - REQUEST_HEADROOM;
        self.size_limit = self.member.map(|_| SizeLimit { max_bytes, oversized: Vec::new() });
    }

    /// Returns the stored records that exceed the limit.
    pub fn list_oversized_records(&self, max_request_bytes: u32) -> Result<Vec<Id>> {
        let query = format!("SELECT id FROM records WHERE {SIZE_EXPRESSION} > ?");
        change::query_ids(self.connection, &query, [i64::from(max_request_bytes) - REQUEST_HEADROOM])
    }

    /// Lets an existing record keep its present size, even if that exceeds the limit.
    pub(super) fn note_record_size(&mut self, kind: RecordKind, id: Id) -> Result<()> {
        let Some(limit) = &mut self.size_limit else { return Ok(()) };
        let size = read_size(self.connection, kind, id)?;
        limit.oversized.extend((size > limit.max_bytes).then_some((id, size)));
        Ok(())
    }

    pub(super) fn check_record_size(&self, kind: RecordKind, id: Id) -> Result<()> {
        let Some(SizeLimit { max_bytes, oversized }) = &self.size_limit else { return Ok(()) };
        let size = read_size(self.connection, kind, id)?;
        if size <= *max_bytes || oversized.iter().any(|(other, before)| *other == id && size <= *before) {
            return Ok(());
        }
        Err(Error::DeviceMemory.because(format_args!(
            "record {id} would have {size} bytes, but this cluster's etcd takes at most {max_bytes}"
        )))
    }
}

fn read_size(connection: &rusqlite::Connection, kind: RecordKind, id: Id) -> Result<i64> {
    let query = format!("SELECT {SIZE_EXPRESSION} FROM records WHERE kind = ? AND id = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    statement.query_row(params![kind as u8, id.0], |row| row.get(0)).map_err(sql_error)
}
