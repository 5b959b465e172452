//! Bulk reads of records. Each record gets the same integrity checks as in a single read of an object, but checks that
//! records have in common run only once.
//!
//! Outlines are the exception. They hold an object's header and index entries, and are not verified against the state
//! digest. They suit statistics, and must not decide about access.

use super::bucket_proof::{BucketProof, RowElements};
use super::connection::{query_ids, sql_error};
use super::digest::bucket_number_of;
use super::export::{read_search_terms, read_wrapped_keys};
use super::large_records::in_turn_if_large;
use super::search::select_record_with_row_id;
use super::{
    BucketCheck, HEADER_COLUMNS, Id, ReadRecords, RecordHeader, RecordKind, RecordRow, RowId, Store,
    read_header_from_row,
};
use rusqlite::{Connection, params};
use std::time::Duration;
use strongroom_base::error::{Cause, Error, Result};

/// The number of records that a bulk read loads per transaction. Long listings use several short transactions, because
/// an open reader prevents deleted data from being purged from SQLite's WAL.
const RECORDS_PER_TRANSACTION: usize = 1000;
/// A batch of records in memory ends with the one that brings their bodies to this many bytes.
pub const MAX_BATCH_BYTES: usize = 2 << 20;
/// How long, and how often, a bulk read waits for other calls to free the memory that one record needs.
const WAIT_FOR_MEMORY: Duration = Duration::from_millis(20);
const MAX_WAITS_FOR_MEMORY: u32 = 100;

/// The result of reading one record: the record with its SQLite row ID, or `None` if it does not exist.
type LoadResult = Result<Option<(RecordRow, RowId)>>;

impl Store {
    /// Loads the records with these IDs and passes each result to `visit`, in no particular order. The result is `None`
    /// for a missing record, and `DeviceError` for one that was tampered with. If `visit` finds no memory for a record, it may
    /// get that record again.
    pub fn load_many(
        &self,
        kind: RecordKind,
        mut ids: Vec<Id>,
        visit: &mut dyn FnMut(Id, LoadResult) -> Result<()>,
    ) -> Result<()> {
        ids.sort_unstable_by_key(|id| (bucket_number_of(*id), id.0));
        let (mut rest, mut waits) = (&ids[..], 0);
        while !rest.is_empty() {
            // `visit` may read the token file itself, so it runs after the read transaction.
            let visited = in_turn_if_large(|max_length| {
                self.load_batch(kind, rest, max_length)?.into_iter().try_for_each(|row| {
                    visit(rest[0], row)?;
                    (rest, waits) = (&rest[1..], 0);
                    Ok(())
                })
            });
            match visited {
                // The batch is dropped by now, so searches that wait together do not block each other.
                Err(error) if error.is(Cause::NoMemoryForObject) && waits < MAX_WAITS_FOR_MEMORY => {
                    waits += 1;
                    std::thread::sleep(WAIT_FOR_MEMORY);
                }
                visited => visited?,
            }
        }
        Ok(())
    }

    /// Loads as many of the first records as one transaction may. It ends before a record that is longer than `max_length`, and
    /// fails if that is the first.
    fn load_batch(&self, kind: RecordKind, ids: &[Id], max_length: usize) -> Result<Vec<LoadResult>> {
        let ids = &ids[..ids.len().min(RECORDS_PER_TRANSACTION)];
        self.read(|connection| {
            let mut digest = self.verified_digest(connection)?;
            let (mut rows, mut bytes) = (Vec::new(), 0);
            for ids in ids.chunk_by(|one, next| bucket_number_of(*one) == bucket_number_of(*next)) {
                let proof = digest.prove(
                    connection,
                    &self.keys,
                    bucket_number_of(ids[0]),
                    BucketCheck::StoredElements,
                );
                for id in ids {
                    let proof = proof.as_ref().map_err(Error::clone);
                    let row = match proof
                        .and_then(|proof| self.load_with_proof(connection, proof, kind, *id, max_length))
                    {
                        Err(error) if error.is(Cause::LargeRecord) => {
                            return if rows.is_empty() { Err(error) } else { Ok(rows) };
                        }
                        row => row,
                    };
                    bytes += row.iter().flatten().map(|(row, _)| row.record.body.len()).sum::<usize>();
                    rows.push(row.inspect_err(|error| self.keys.damage.note_error(error)));
                    if bytes >= MAX_BATCH_BYTES {
                        return Ok(rows);
                    }
                }
            }
            Ok(rows)
        })
    }

    fn load_with_proof(
        &self,
        connection: &Connection,
        proof: &BucketProof,
        kind: RecordKind,
        id: Id,
        max_length: usize,
    ) -> LoadResult {
        let Some((record, stored, row_id)) = select_record_with_row_id(connection, kind, id, max_length)?
        else {
            return proof.check(connection, &self.keys, Some(kind), id, None).map(|()| None);
        };
        let row = RecordRow {
            keys: read_wrapped_keys(connection, id)?,
            terms: read_search_terms(connection, id)?,
            record,
        };
        proof.check(
            connection,
            &self.keys,
            Some(kind),
            id,
            Some(RowElements::of_row(&self.keys, &row, stored)?),
        )?;
        Ok(Some((row, row_id)))
    }

    /// Loads all records of a kind. Returns `DeviceError` if any of them was tampered with.
    pub fn load_all(&self, kind: RecordKind) -> Result<Vec<RecordRow>> {
        let ids = self.list(kind)?.into_iter().map(|header| header.id).collect();
        let mut rows = Vec::new();
        self.load_many(kind, ids, &mut |_, row| {
            rows.extend(row?.map(|(row, _)| row));
            Ok(())
        })?;
        Ok(rows)
    }

    /// Returns up to `limit` object ids in ascending order, starting after the id `after`.
    pub fn object_ids_after(&self, after: Id, limit: usize) -> Result<Vec<Id>> {
        let query = "SELECT id FROM records WHERE kind = ? AND id > ? ORDER BY id LIMIT ?";
        self.read(|connection| {
            query_ids(connection, query, params![RecordKind::Object as u8, after.0, limit as i64])
        })
    }

    /// Returns the outline of each object in one transaction, or `None` for an id that has no record.
    pub fn object_outlines(&self, ids: &[Id]) -> Result<Vec<Option<ObjectOutline>>> {
        let query = format!("SELECT {HEADER_COLUMNS} FROM records WHERE kind = ? AND id = ?");
        self.read(|connection| {
            let mut select = connection.prepare_cached(&query).map_err(sql_error)?;
            let outline = |id: &Id| {
                let mut rows = select.query(params![RecordKind::Object as u8, id.0]).map_err(sql_error)?;
                let Some(row) = rows.next().map_err(sql_error)? else { return Ok(None) };
                let header = read_header_from_row(row)?;
                Ok(Some(ObjectOutline { header, index_entries: read_search_terms(connection, *id)? }))
            };
            ids.iter().map(outline).collect()
        })
    }
}

/// Maps a tampered record (`DeviceError`) to `None`, so that listings skip it. Other errors are passed on.
pub fn skip_if_tampered<T>(row: Result<Option<T>>) -> Result<Option<T>> {
    match row {
        Err(error) if error == Error::DeviceError => {
            error.log();
            Ok(None)
        }
        other => other,
    }
}

/// The keyed hash under which a search term is stored for one user.
pub type IndexEntry = [u8; 16];

/// The parts of an object's record that are not encrypted.
pub struct ObjectOutline {
    pub header: RecordHeader,
    pub index_entries: Vec<IndexEntry>,
}
