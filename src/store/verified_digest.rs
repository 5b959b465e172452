//! What a process has verified about the state digest.
//!
//! Whoever can write to the token file can also read its elements and sums, and make them add up. So a sum counts only
//! if it yields the authenticated root, and an element only if this process has computed it, or a list has it.

use super::bucket_list::{BucketList, ListEntry};
use super::bucket_proof::{BucketProof, report_altered_bucket};
use super::connection::sql_error;
use super::digest::{self, BUCKET_COUNT, DigestSum, bucket_number_of, root_contribution};
use super::encryption::StoreKeys;
use super::{BucketCheck, ChangeSet, HEADER_COLUMNS, Id, Record, RowId, read_header_from_row};
use rusqlite::Connection;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use strongroom_base::error::{Cause, Error, Result};

/// After this many entries of the change log, reading all sums is faster.
const MAX_FOLLOWED_CHANGES: usize = 256;
/// The number of entries of lists that a process remembers, at about 100 bytes each.
const MAX_CACHED_ENTRIES: usize = 1 << 15;

/// The sums of all buckets, and the root that follows from them.
#[derive(Clone, Default)]
pub(crate) struct VerifiedDigest {
    root: DigestSum,
    /// Indexed by bucket number, or empty before the first use.
    sums: Vec<DigestSum>,
    /// The last list that was proved for each of some buckets. It may be stale by now.
    lists: HashMap<u16, Arc<BucketList>>,
    /// The number of entries in `lists`.
    entry_count: usize,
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
            *self = VerifiedDigest::rebuild(connection, keys, root)?;
        }
        Ok(())
    }

    /// Replaces damaged sums by those of the stored elements, if they yield `root`.
    #[cold]
    fn rebuild(connection: &Connection, keys: &StoreKeys, root: DigestSum) -> Result<VerifiedDigest> {
        let mut sums = BTreeMap::<u16, DigestSum>::new();
        let query = "SELECT bucket, element FROM records WHERE bucket BETWEEN 0 AND ?";
        let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
        let mut rows = statement.query([BUCKET_COUNT - 1]).map_err(sql_error)?;
        while let Some(row) = rows.next().map_err(sql_error)? {
            let sum = sums.entry(row.get(0).map_err(sql_error)?).or_default();
            *sum = sum.plus(row.get(1).map_err(sql_error)?);
        }
        let mut rebuilt = VerifiedDigest::default();
        sums.into_iter().for_each(|(bucket, sum)| rebuilt.set_sum(keys, bucket, sum));
        if rebuilt.root != root {
            let reason = "the state digest does not match: the token file was altered";
            return Err(Error::DeviceError.caused_by(Cause::DamagedFile, reason));
        }
        Ok(rebuilt)
    }

    /// Reads all sums. The caller must compare their root with that of the state row.
    pub(crate) fn read(connection: &Connection, keys: &StoreKeys) -> Result<VerifiedDigest> {
        let mut digest = VerifiedDigest::default();
        let query = "SELECT bucket, sum FROM digest WHERE bucket BETWEEN 0 AND ?";
        let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
        let mut rows = statement.query([BUCKET_COUNT - 1]).map_err(sql_error)?;
        while let Some(row) = rows.next().map_err(sql_error)? {
            digest.set_sum(keys, row.get(0).map_err(sql_error)?, row.get(1).unwrap_or_default());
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

    /// Returns the bucket's list if there is a current one, and otherwise the proof that `check` asks for. No row of the
    /// bucket may have a change that the sums do not count yet.
    pub(crate) fn prove(
        &mut self,
        connection: &Connection,
        keys: &StoreKeys,
        bucket: u16,
        check: BucketCheck,
    ) -> Result<BucketProof> {
        let sum = self.sum_of(bucket);
        let cached = match self.lists.get(&bucket) {
            Some(list) if list.sum() == sum => return Ok(BucketProof::List(Arc::clone(list))),
            _ if sum == DigestSum::default() => return Ok(BucketProof::List(Arc::default())),
            cached => cached.cloned(),
        };
        let list = match (BucketList::read(connection, keys, bucket), check) {
            (Some(stored), _) if stored.sum() == sum => stored,
            (_, BucketCheck::OwnElement) => return Ok(BucketProof::None),
            (_, BucketCheck::StoredElements) => {
                return BucketProof::from_stored_elements(connection, keys, bucket, sum);
            }
            (stored, BucketCheck::AllRecords) => {
                let stale = cached.or(stored.map(Arc::new)).unwrap_or_default();
                recompute_list(connection, keys, bucket, &stale, sum)?
                    .ok_or_else(|| report_altered_bucket(keys, bucket))?
            }
        };
        let list = Arc::new(list);
        self.remember(bucket, Arc::clone(&list));
        Ok(BucketProof::List(list))
    }

    pub(crate) fn forget_lists(&mut self, changes: &ChangeSet) {
        if changes.reset {
            self.lists.clear();
            self.entry_count = 0;
        }
        for (_, id) in &changes.records {
            self.entry_count -=
                self.lists.remove(&bucket_number_of(*id)).map_or(0, |list| list.entries().len());
        }
    }

    pub(crate) fn remember(&mut self, bucket: u16, list: Arc<BucketList>) {
        if self.entry_count >= MAX_CACHED_ENTRIES {
            self.lists.clear();
            self.entry_count = 0;
        }
        self.entry_count += list.entries().len();
        self.entry_count -= self.lists.insert(bucket, list).map_or(0, |earlier| earlier.entries().len());
    }
}

/// Builds a bucket's list from its rows. Returns `None` unless their elements add up to the authenticated `sum`: a
/// damaged row may be another record in disguise, or make up the difference to an older version.
///
/// An entry of the `stale` list is as authentic as one that is computed now, and is used if its row claims that element.
pub(super) fn recompute_list(
    connection: &Connection,
    keys: &StoreKeys,
    bucket: u16,
    stale: &BucketList,
    sum: DigestSum,
) -> Result<Option<BucketList>> {
    let (mut list, mut attachments) = (BucketList::default(), digest::AttachmentReader::new(connection)?);
    read_bucket_rows(connection, bucket, |record, stored, _| {
        let header = record.header;
        let entry = match stale.get(header.kind, header.id) {
            Some(entry) if entry.element() == stored => *entry,
            _ => ListEntry::new(&header, attachments.compute_element(keys, &record)?),
        };
        list.set(header.kind, header.id, Some(entry));
        Ok(())
    })?;
    Ok((list.sum() == sum).then_some(list))
}

/// Passes each row of a bucket to `visit`, with its stored element. Skips a row that has no valid header or element, or
/// whose id belongs to another bucket.
pub(super) fn read_bucket_rows(
    connection: &Connection,
    bucket: u16,
    mut visit: impl FnMut(Record, DigestSum, RowId) -> Result<()>,
) -> Result<()> {
    let query = format!("SELECT {HEADER_COLUMNS}, body, element, rowid FROM records WHERE bucket = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    let mut rows = statement.query([bucket]).map_err(sql_error)?;
    while let Some(row) = rows.next().map_err(sql_error)? {
        if let (Ok(header), Ok(body), Ok(stored)) = (read_header_from_row(row), row.get(7), row.get(8))
            && bucket_number_of(header.id) == bucket
        {
            visit(Record { header, body }, stored, RowId(row.get(9).map_err(sql_error)?))?;
        }
    }
    Ok(())
}
