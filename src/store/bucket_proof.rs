//! Decides whether a row that was read is the current version of its record, or a record is really absent.

use super::bucket_list::BucketList;
use super::connection::sql_error;
use super::digest::{DigestSum, bucket_number_of, compute_row_element};
use super::encryption::StoreKeys;
use super::{Id, RecordKind, RecordRow};
use rusqlite::{Connection, params};
use std::sync::Arc;
use strongroom_base::error::{Cause, Error, Result};

/// What a reader knows about the other records in a bucket, from the strongest proof to the weakest.
#[derive(Clone)]
pub(crate) enum BucketProof {
    List(Arc<BucketList>),
    /// The stored elements, which add up to the bucket's sum. A forged row may be among them.
    ///
    /// They are read from the index `records_by_bucket`, whereas records are read from the table. A rolled-back table
    /// page holds an old record with a matching old element, so a record is current only if its element is here too.
    StoredElements(Vec<DigestSum>),
    /// Only the record's own element is compared with that index.
    None,
}

/// The elements of a row that was read.
#[derive(Clone, Copy)]
pub(crate) struct RowElements {
    pub computed: DigestSum,
    pub stored: DigestSum,
}

impl RowElements {
    pub(crate) fn of_row(keys: &StoreKeys, row: &RecordRow, stored: DigestSum) -> Result<RowElements> {
        Ok(RowElements { computed: compute_row_element(keys, row)?, stored })
    }
}

impl BucketProof {
    /// Reads a bucket's stored elements. Fails if they do not add up to its authenticated `sum`.
    pub(crate) fn from_stored_elements(
        connection: &Connection,
        keys: &StoreKeys,
        bucket: u16,
        sum: DigestSum,
    ) -> Result<BucketProof> {
        let query = "SELECT element FROM records WHERE bucket = ?";
        let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
        let elements: Vec<DigestSum> =
            statement.query_map([bucket], |row| row.get(0)).and_then(Iterator::collect).map_err(sql_error)?;
        match elements.iter().copied().fold(DigestSum::default(), DigestSum::plus) == sum {
            true => Ok(BucketProof::StoredElements(elements)),
            false => Err(report_altered_bucket(keys, bucket)),
        }
    }

    /// Checks the result of reading the record `id` of this kind, or with `None` of any kind.
    pub(crate) fn check(
        &self,
        connection: &Connection,
        keys: &StoreKeys,
        kind: Option<RecordKind>,
        id: Id,
        found: Option<RowElements>,
    ) -> Result<()> {
        let is_current = match (self, found) {
            (BucketProof::List(list), _) => {
                let listed = kind.map_or_else(|| list.get_by_id(id), |kind| list.get(kind, id));
                listed.map(|entry| entry.element()) == found.map(|row| row.computed)
            }
            (_, Some(row)) if row.computed != row.stored => false,
            (BucketProof::StoredElements(elements), Some(row)) => elements.contains(&row.stored),
            (BucketProof::None, Some(row)) => is_element_indexed(connection, id, row.stored)?,
            (_, None) => kind.map_or(Ok(true), |kind| is_absent_from_index(connection, kind, id))?,
        };
        if is_current { Ok(()) } else { Err(report_altered_record(keys, id)) }
    }
}

fn is_element_indexed(connection: &Connection, id: Id, element: DigestSum) -> Result<bool> {
    let query = "SELECT 1 FROM records INDEXED BY records_by_bucket WHERE bucket = ? AND element = ?";
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    statement.exists(params![bucket_number_of(id), element.to_bytes()]).map_err(sql_error)
}

/// Asks a second index, so that a corrupt primary key index cannot hide a record.
fn is_absent_from_index(connection: &Connection, kind: RecordKind, id: Id) -> Result<bool> {
    let query =
        "SELECT 1 FROM records INDEXED BY records_by_bucket WHERE bucket = ? AND +kind = ? AND +id = ?";
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    Ok(!statement.exists(params![bucket_number_of(id), kind as u8, id.0]).map_err(sql_error)?)
}

/// Notes the damage for whoever repairs or monitors the token, and returns the error for the caller.
#[cold]
pub(crate) fn report_altered_record(keys: &StoreKeys, id: Id) -> Error {
    keys.damage.note_bucket(bucket_number_of(id));
    Error::DeviceError.caused_by(Cause::DamagedRecord, format_args!("record {id} was altered"))
}

/// Like [`report_altered_record`], for a bucket without a list, in which it is unknown which records are current.
#[cold]
pub(crate) fn report_altered_bucket(keys: &StoreKeys, bucket: u16) -> Error {
    keys.damage.note_bucket(bucket);
    Error::DeviceError.caused_by(
        Cause::DamagedRecord,
        format_args!(
            "integrity check failed: the records in digest bucket {bucket} of the token file were altered"
        ),
    )
}
