//! What a process has verified about the state digest.
//!
//! Whoever can write to the token file can also read its elements and sums, and make them add up. Only an HMAC that
//! this process has computed proves anything, so the results are kept in memory and never read back from the file.

use super::connection::sql_error;
use super::digest::{self, BUCKET_COUNT, DigestSum, bucket_number_of, root_contribution};
use super::encryption::StoreKeys;
use super::{HEADER_COLUMNS, Id, Record, RecordKind, read_header_from_row};
use rusqlite::Connection;
use std::collections::HashMap;
use strongroom_base::error::{Error, Result};

/// After this many entries of the change log, reading all sums is faster.
const MAX_FOLLOWED_CHANGES: usize = 256;
/// The number of authenticated elements that a process remembers, at less than 100 bytes each.
const MAX_CACHED_ELEMENTS: usize = 1 << 17;

/// The elements of all records in one bucket.
type BucketContents = HashMap<(RecordKind, Id), DigestSum>;

/// The sums of all buckets, and the root that follows from them.
#[derive(Clone, Default)]
pub(crate) struct VerifiedDigest {
    root: DigestSum,
    /// Indexed by bucket number, or empty before the first use.
    sums: Vec<DigestSum>,
    /// The buckets whose records were all authenticated, each with the sum that it had then.
    contents: HashMap<u16, (DigestSum, BucketContents)>,
    /// The number of elements in `contents`.
    element_count: usize,
}

impl VerifiedDigest {
    pub(crate) fn is_unused(&self) -> bool {
        self.sums.is_empty()
    }

    pub(crate) fn root(&self) -> DigestSum {
        self.root
    }

    pub(crate) fn sum_of(&self, bucket: u16) -> DigestSum {
        self.sums.get(usize::from(bucket)).copied().unwrap_or_default()
    }

    pub(crate) fn set_sum(&mut self, keys: &StoreKeys, bucket: u16, sum: DigestSum) {
        let before = self.sum_of(bucket);
        if before == sum {
            return;
        }
        if self.is_unused() {
            self.sums = vec![DigestSum::default(); BUCKET_COUNT.into()];
        }
        self.sums[usize::from(bucket)] = sum;
        self.root = self
            .root
            .minus(root_contribution(keys, bucket, before))
            .plus(root_contribution(keys, bucket, sum));
    }

    /// Reads sums from the file until they yield `root`, which must come from the authenticated state row. Returns
    /// `DeviceError` if the file's sums yield another root.
    pub(crate) fn update_to(
        &mut self,
        connection: &Connection,
        keys: &StoreKeys,
        root: DigestSum,
    ) -> Result<()> {
        if self.root != root && !self.is_unused() {
            // The change log is only a hint, so damage to it must not fail a read.
            let _ = self.read_recently_changed_sums(connection, keys, root);
        }
        if self.root != root {
            *self = VerifiedDigest::read(connection, keys)?;
        }
        if self.root != root {
            return Err(
                Error::DeviceError.because("the state digest does not match: the token file was altered")
            );
        }
        Ok(())
    }

    /// Reads all sums. The caller must compare their root with that of the state row.
    pub(crate) fn read(connection: &Connection, keys: &StoreKeys) -> Result<VerifiedDigest> {
        let mut digest = VerifiedDigest::default();
        let mut statement = connection.prepare_cached("SELECT bucket, sum FROM digest").map_err(sql_error)?;
        let mut rows = statement.query([]).map_err(sql_error)?;
        while let Some(row) = rows.next().map_err(sql_error)? {
            let bucket = row.get(0).map_err(sql_error)?;
            if bucket < BUCKET_COUNT {
                digest.set_sum(keys, bucket, row.get(1).map_err(sql_error)?);
            }
        }
        Ok(digest)
    }

    fn read_recently_changed_sums(
        &mut self,
        connection: &Connection,
        keys: &StoreKeys,
        root: DigestSum,
    ) -> rusqlite::Result<()> {
        let mut newest_first = connection.prepare_cached("SELECT id FROM changes ORDER BY seq DESC")?;
        for id in newest_first.query_map([], |row| row.get(0).map(Id))?.take(MAX_FOLLOWED_CHANGES) {
            let bucket = bucket_number_of(id?);
            self.set_sum(keys, bucket, digest::read_bucket_sum(connection, bucket)?);
            if self.root == root {
                break;
            }
        }
        Ok(())
    }

    /// Proves that a record's current element is `found`, or with `None`, that the record does not exist. Returns
    /// `DeviceError` otherwise, or if any record in its bucket is damaged: such a record may be the wanted one in
    /// disguise, or make up the difference to an older version.
    ///
    /// `modified` lists the records that an open transaction has changed, with the elements that the sums still count.
    pub(crate) fn prove_current(
        &mut self,
        connection: &Connection,
        keys: &StoreKeys,
        (kind, id): (RecordKind, Id),
        found: Option<&[u8]>,
        modified: &[(RecordKind, Id, DigestSum)],
    ) -> Result<()> {
        let bucket = bucket_number_of(id);
        let sum = self.sum_of(bucket);
        if self.contents.get(&bucket).is_none_or(|(then, _)| *then != sum) {
            let (_, known) = self.contents.remove(&bucket).unwrap_or_default();
            self.element_count -= known.len();
            let contents = compute_bucket_contents(connection, keys, bucket, &known, modified)?;
            if contents.values().copied().fold(DigestSum::default(), DigestSum::plus) != sum {
                return Err(digest::build_altered_bucket_error(bucket));
            }
            if self.element_count >= MAX_CACHED_ELEMENTS {
                self.contents.clear();
                self.element_count = 0;
            }
            self.element_count += contents.len();
            self.contents.insert(bucket, (sum, contents));
        }
        if self.contents[&bucket].1.get(&(kind, id)).copied()
            != found.map(DigestSum::from_bytes).transpose()?
        {
            return Err(digest::build_altered_record_error(id));
        }
        Ok(())
    }
}

/// Computes the element of each record in a bucket, unless the stored one is `known`. No record counts twice, and none
/// of another bucket counts, because enough genuine elements can be combined to any sum.
fn compute_bucket_contents(
    connection: &Connection,
    keys: &StoreKeys,
    bucket: u16,
    known: &BucketContents,
    modified: &[(RecordKind, Id, DigestSum)],
) -> Result<BucketContents> {
    let mut contents = BucketContents::new();
    let mut reader = digest::AttachmentReader::new(connection)?;
    let query = format!("SELECT {HEADER_COLUMNS}, body, element FROM records WHERE bucket = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    let mut rows = statement.query([bucket]).map_err(sql_error)?;
    while let Some(row) = rows.next().map_err(sql_error)? {
        let header = read_header_from_row(row)?;
        if bucket_number_of(header.id) != bucket {
            continue;
        }
        let element = match known.get(&(header.kind, header.id)) {
            Some(element) if row.get(8).ok() == Some(*element) => *element,
            _ => reader.compute_element(keys, &Record { header, body: row.get(7).map_err(sql_error)? })?,
        };
        contents.insert((header.kind, header.id), element);
    }
    for &(kind, id, before) in modified.iter().filter(|(_, id, _)| bucket_number_of(*id) == bucket) {
        match before == DigestSum::default() {
            true => contents.remove(&(kind, id)),
            false => contents.insert((kind, id), before),
        };
    }
    Ok(contents)
}
