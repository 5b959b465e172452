//! Keeps a cluster member from committing a record that etcd would reject, or has no space for.

use super::connection::{query_ids, sql_error};
use super::{HEADER_COLUMNS, Id, RecordHeader, RecordKind, Store, WriteTransaction, read_header_from_row};
use rusqlite::params;
use std::collections::HashMap;
use strongroom_base::error::{Error, Result};

/// A record's size in SQL. Each grantee counts with a fixed bound for its wrapped key and search terms, so that renewing
/// a user's keys or withdrawing trust never counts as growth.
const SIZE_EXPRESSION: &str = "length(body) + 512 * (SELECT count(*) FROM keys WHERE object = records.id)";
/// The bytes of a request that are left for the etcd key, the envelope, and changes that are never refused.
const REQUEST_HEADROOM: i64 = 4 << 10;

/// How much a record may grow while etcd is full. A restriction such as an end date adds an attribute.
const MAX_GROWTH_WHILE_FULL: i64 = 128;

/// The limit on the records that one transaction writes.
pub(super) struct SizeLimit {
    max_bytes: i64,
    /// Whether only urgent records may be created or grow.
    is_etcd_full: bool,
    /// The sizes before the transaction. A record that exceeded the limit may change, but not grow.
    earlier_sizes: HashMap<Id, i64>,
}

impl WriteTransaction<'_> {
    /// Makes the transaction fail with `DeviceMemory` if it replicates a record that has outgrown an etcd request,
    /// or that adds to a full etcd.
    pub fn limit_record_size(&mut self, max_request_bytes: u32, is_etcd_full: bool) {
        let max_bytes = i64::from(max_request_bytes) - REQUEST_HEADROOM;
        self.size_limit =
            self.member.map(|_| SizeLimit { max_bytes, is_etcd_full, earlier_sizes: HashMap::new() });
    }

    /// Returns the stored records that exceed the limit.
    pub fn list_oversized_records(&self, max_request_bytes: u32) -> Result<Vec<Id>> {
        let query = format!("SELECT id FROM records WHERE {SIZE_EXPRESSION} > ?");
        query_ids(self.connection, &query, [i64::from(max_request_bytes) - REQUEST_HEADROOM])
    }

    /// Lets an existing record keep its present size, even if that exceeds the limit.
    pub(super) fn note_record_size(&mut self, kind: RecordKind, id: Id) -> Result<()> {
        let Some(limit) = &mut self.size_limit else { return Ok(()) };
        let size = read_size(self.connection, kind, id)?;
        limit.earlier_sizes.insert(id, size);
        Ok(())
    }

    pub(super) fn check_record_size(&self, header: &RecordHeader) -> Result<()> {
        let Some(SizeLimit { max_bytes, is_etcd_full, earlier_sizes }) = &self.size_limit else {
            return Ok(());
        };
        let id = header.id;
        let size = read_size(self.connection, header.kind, id)?;
        let growth = earlier_sizes.get(&id).map_or(i64::MAX, |before| size - before);
        if *is_etcd_full && growth > MAX_GROWTH_WHILE_FULL && !(self.is_urgent)(header) {
            return Err(Error::DeviceMemory.because(
                "the cluster's etcd is full, and takes no new or larger object; `strongroom cluster status` names the largest owner",
            ));
        }
        if size <= *max_bytes || growth <= 0 {
            return Ok(());
        }
        Err(Error::DeviceMemory.because(format_args!(
            "record {id} would have {size} bytes, but this cluster's etcd takes at most {max_bytes}"
        )))
    }
}

impl Store {
    /// Samples about `count` objects, each in proportion to its size. The headers are not verified.
    pub fn sample_objects_by_size(&self, count: i64) -> Result<Vec<RecordHeader>> {
        self.read(|connection| {
            let kind = [RecordKind::Object as u8];
            let total = "SELECT coalesce(sum(length(body)), 0) FROM records WHERE kind = ?";
            let step =
                1 + connection.query_row(total, kind, |row| row.get::<_, i64>(0)).map_err(sql_error)? / count;
            let query = format!("SELECT {HEADER_COLUMNS}, length(body) AS size FROM records WHERE kind = ?");
            let mut statement = connection.prepare(&query).map_err(sql_error)?;
            let mut rows = statement.query(kind).map_err(sql_error)?;
            let mut sample = Vec::new();
            let mut bytes = 0;
            while let Some(row) = rows.next().map_err(sql_error)? {
                bytes += row.get::<_, i64>("size").map_err(sql_error)?;
                sample.resize((bytes / step) as usize, read_header_from_row(row)?);
            }
            Ok(sample)
        })
    }
}

fn read_size(connection: &rusqlite::Connection, kind: RecordKind, id: Id) -> Result<i64> {
    let query = format!("SELECT {SIZE_EXPRESSION} FROM records WHERE kind = ? AND id = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    statement.query_row(params![kind as u8, id.0], |row| row.get(0)).map_err(sql_error)
}
