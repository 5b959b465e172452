//! A snapshot of the state digest in which some records can be replaced. Cluster members use it to compute the digest
//! that the file would have without its most recent changes. The file itself is never changed.

use super::connection::{query_ids, sql_error};
use super::digest::{self, DigestSum, StateRow};
use super::replica::{build_select_by_id_query, load_header_by_id};
use super::{RecordHeader, RecordRow, Store};
use rusqlite::OptionalExtension;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use strongroom_base::error::Result;
use strongroom_model::Id;

/// The state digest at one moment, from which some records have been taken out.
pub struct DigestSnapshot {
    /// The root, without the contributions of `buckets`.
    partial_root: DigestSum,
    /// The sums of the buckets that held the removed records.
    buckets: HashMap<u16, DigestSum>,
    removed: Vec<RecordHeader>,
}

impl DigestSnapshot {
    /// Returns the headers of the records that were taken out.
    pub fn removed_records(&self) -> &[RecordHeader] {
        &self.removed
    }

    /// Adds a version of a removed record. Returns false, and adds nothing, if no record of its bucket was removed.
    pub fn insert(&mut self, store: &Store, row: &RecordRow) -> Result<bool> {
        let bucket = digest::bucket_number_of(row.record.header.id);
        let Some(sum) = self.buckets.get_mut(&bucket) else { return Ok(false) };
        *sum = sum.plus(digest::compute_row_element(&store.keys, row)?);
        Ok(true)
    }

    /// Returns the root, which is comparable with that of [`Store::digest_summary`].
    pub fn root(&self, store: &Store) -> [u8; 32] {
        let sums = self.buckets.iter().map(|(bucket, sum)| (*bucket, *sum));
        self.partial_root.plus(digest::compute_root(&store.keys, sums)).to_bytes()
    }
}

impl Store {
    /// Reads the state digest without the records in `ids`, and without those in the outbox. Returns `None` if these
    /// are more than `limit`.
    pub fn digest_without(&self, ids: &[Id], limit: usize) -> Result<Option<DigestSnapshot>> {
        self.read(|connection| {
            let unsent = query_ids(connection, "SELECT id FROM outbox LIMIT ?", [limit as i64 + 1])?;
            let ids: HashSet<Id> = ids.iter().copied().chain(unsent).collect();
            if ids.len() > limit {
                return Ok(None);
            }
            let mut root = StateRow::load(connection, &self.keys)?.root;
            let (mut buckets, mut removed) = (HashMap::new(), Vec::new());
            let mut select =
                connection.prepare_cached(&build_select_by_id_query("element")).map_err(sql_error)?;
            for id in ids {
                let element = select.query_row([id.0], |row| row.get(0)).optional().map_err(sql_error)?;
                let Some(element) = element else { continue };
                let bucket = digest::bucket_number_of(id);
                let sum = match buckets.entry(bucket) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        let sum = digest::read_bucket_sum(connection, bucket).map_err(sql_error)?;
                        root = root.minus(digest::compute_root(&self.keys, [(bucket, sum)]));
                        entry.insert(sum)
                    }
                };
                *sum = sum.minus(element);
                removed.extend(load_header_by_id(connection, id)?);
            }
            Ok(Some(DigestSnapshot { partial_root: root, buckets, removed }))
        })
    }
}
