//! Examines whole buckets of the state digest: finds their damaged records, and rebuilds what is derived from intact ones.
//!
//! The lists, the sums, and the columns `bucket` and `element` are derived. They are rebuilt only from what the
//! authenticated root proves. The root itself is never recomputed here, because that would authenticate any tampering.

use super::bucket_list::{BucketList, ListEntry};
use super::connection::sql_error;
use super::digest::{self, AttachmentReader, BUCKET_COUNT, DigestSum, StateRow, bucket_number_of};
use super::encryption::StoreKeys;
use super::replica::load_row_by_id;
use super::search::select_record_with_row_id;
use super::verified_digest::{VerifiedDigest, read_bucket_rows};
use super::{CommitMode, Id, RecordHeader, RecordKind, RecordRow, RowId, Store, WriteTransaction, verify};
use rusqlite::{Connection, params};
use std::collections::BTreeSet;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};

/// A check of many buckets uses one short transaction for this many, so that it never holds up a writer or a checkpoint.
const BUCKETS_PER_TRANSACTION: usize = 64;

/// Records that something of this bucket was altered and is rebuilt, so that the repair hides no tampering.
pub type RecordRepair = fn(&mut WriteTransaction<'_>, u16) -> Result<()>;

/// A record whose rows are missing, or do not give its element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedRecord {
    pub header: RecordHeader,
    /// Whether the header comes from the bucket's list. Otherwise it is that of the damaged row, and proves nothing.
    pub is_listed: bool,
}

/// The result of examining one bucket.
#[derive(Default)]
pub struct BucketFindings {
    pub bucket: u16,
    pub damaged: Vec<DamagedRecord>,
    /// `None` if the bucket has no current list, and its rows do not give its sum. Any of them may then be outdated.
    pub(super) list: Option<Arc<BucketList>>,
    /// With a list, the current records. Otherwise those that give their stored elements.
    pub(super) intact: Vec<(RowId, ListEntry)>,
    /// The rows that the list does not have.
    pub(super) strays: Vec<RowId>,
    lacks_list: bool,
    /// Whether the bucket's stored sum is wrong, or the column `bucket` or `element` of an intact record.
    has_altered_columns: bool,
}

impl BucketFindings {
    pub fn is_proven(&self) -> bool {
        self.list.is_some()
    }

    /// Returns whether all of the bucket's records are there, and intact.
    pub fn is_sound(&self) -> bool {
        self.is_proven() && self.damaged.is_empty()
    }
}

/// Examines a bucket by what is in the file, whatever this process remembers of it. `sum` must be authentic.
pub(super) fn examine(
    connection: &Connection,
    keys: &StoreKeys,
    bucket: u16,
    sum: DigestSum,
) -> Result<BucketFindings> {
    let stored = BucketList::read(connection, keys, bucket).unwrap_or_default();
    let is_list_current = stored.sum() == sum;
    let list = match is_list_current {
        true => Some(stored),
        false => super::verified_digest::recompute_list(connection, keys, bucket, &stored, sum)?,
    };
    let Some(list) = list else { return compare_with_stored_elements(connection, keys, bucket) };
    let mut findings = compare_with_list(connection, keys, bucket, list)?;
    findings.lacks_list = !is_list_current;
    findings.has_altered_columns |= digest::read_bucket_sum(connection, bucket).ok() != Some(sum);
    Ok(findings)
}

pub(super) fn compare_with_list(
    connection: &Connection,
    keys: &StoreKeys,
    bucket: u16,
    list: BucketList,
) -> Result<BucketFindings> {
    let mut findings = BucketFindings { bucket, ..BucketFindings::default() };
    let mut attachments = AttachmentReader::new(connection)?;
    let query = "SELECT rowid FROM records WHERE bucket = ?";
    let mut select = connection.prepare_cached(query).map_err(sql_error)?;
    let rows = select.query_map([findings.bucket], |row| row.get(0).map(RowId)).and_then(Iterator::collect);
    let mut unlisted: BTreeSet<RowId> = tolerate_damage(keys, rows.map_err(sql_error))?.unwrap_or_default();
    for entry in list.entries() {
        let header = entry.header()?;
        let found =
            tolerate_damage(keys, select_record_with_row_id(connection, header.kind, header.id, usize::MAX))?;
        let mut is_intact = false;
        if let Some((record, stored, row)) = found.flatten() {
            let is_in_bucket = unlisted.remove(&row);
            is_intact =
                tolerate_damage(keys, attachments.compute_element(keys, &record))? == Some(entry.element());
            findings.has_altered_columns |= is_intact && !(is_in_bucket && stored == entry.element());
            findings.intact.extend(is_intact.then_some((row, *entry)));
        }
        findings.damaged.extend((!is_intact).then_some(DamagedRecord { header, is_listed: true }));
    }
    Ok(BucketFindings { strays: unlisted.into_iter().collect(), list: Some(Arc::new(list)), ..findings })
}

fn compare_with_stored_elements(
    connection: &Connection,
    keys: &StoreKeys,
    bucket: u16,
) -> Result<BucketFindings> {
    let mut findings = BucketFindings { bucket, ..BucketFindings::default() };
    let mut attachments = AttachmentReader::new(connection)?;
    read_bucket_rows(connection, findings.bucket, |record, stored, row| {
        match attachments.compute_element(keys, &record)? == stored {
            true => findings.intact.push((row, ListEntry::new(&record.header, stored))),
            false => findings.damaged.push(DamagedRecord { header: record.header, is_listed: false }),
        }
        Ok(())
    })?;
    Ok(findings)
}

/// Returns `None` for rows that SQLite cannot read, so that a lost page costs only the records on it.
pub(super) fn tolerate_damage<T>(keys: &StoreKeys, read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if error.is_damage() => {
            keys.damage.note_error(&error);
            Ok(None)
        }
        read => read.map(Some),
    }
}

impl WriteTransaction<'_> {
    /// Call this before the transaction changes a record of the bucket.
    pub(super) fn examine_bucket(&self, bucket: u16) -> Result<BucketFindings> {
        let sum = self.verified_digest()?.sum_of(bucket);
        examine(self.connection, self.keys, bucket, sum)
    }

    /// Rewrites a bucket's derived data.
    fn rebuild_bucket(&mut self, bucket: u16, record_repair: RecordRepair) -> Result<()> {
        let findings = self.examine_bucket(bucket)?;
        let Some(list) = findings.list else { return Ok(()) };
        if findings.has_altered_columns {
            record_repair(self, bucket)?;
        }
        let query =
            "UPDATE records SET bucket = ?1, element = ?2 WHERE rowid = ?3 AND (bucket, element) <> (?1, ?2)";
        let mut update = self.connection.prepare_cached(query).map_err(sql_error)?;
        for (row, entry) in findings.intact {
            update.execute(params![bucket, entry.element().to_bytes(), row.0]).map_err(sql_error)?;
        }
        // A sum whose bucket number was damaged belongs to no bucket.
        let query = "DELETE FROM digest WHERE bucket NOT BETWEEN 0 AND ?";
        self.connection.execute(query, [BUCKET_COUNT - 1]).map_err(sql_error)?;
        digest::write_bucket_sum(self.connection, bucket, list.sum())?;
        list.save(self.connection, self.keys, bucket)
    }
}

impl Store {
    /// Examines these buckets, rebuilds their derived data if the file is writable, and updates the known damage. Returns
    /// the findings of those that have a damaged record or a row too many. `pause` is called between transactions.
    pub fn check_buckets(
        &self,
        buckets: &BTreeSet<u16>,
        record_repair: RecordRepair,
        pause: &mut dyn FnMut(),
    ) -> Result<Vec<BucketFindings>> {
        let (mut digest, mut faulty) = (VerifiedDigest::default(), Vec::new());
        let buckets: Vec<u16> = buckets.iter().copied().collect();
        for chunk in buckets.chunks(BUCKETS_PER_TRANSACTION) {
            let mut all = self.read_separately(|connection| {
                digest.update_to(connection, &self.keys, StateRow::load(connection, &self.keys)?.root)?;
                let existing = chunk.iter().filter(|bucket| **bucket < BUCKET_COUNT);
                existing
                    .map(|&bucket| examine(connection, &self.keys, bucket, digest.sum_of(bucket)))
                    .collect::<Result<Vec<_>>>()
            })?;
            let outdated: Vec<u16> = all
                .iter()
                .filter(|one| one.lacks_list || one.has_altered_columns)
                .map(|one| one.bucket)
                .collect();
            if !outdated.is_empty() && !self.read_only() {
                let rebuild = |change: &mut WriteTransaction<'_>| {
                    outdated.iter().try_for_each(|bucket| change.rebuild_bucket(*bucket, record_repair))
                };
                let _ = self.write_with_durability(CommitMode::Ordered, rebuild).inspect_err(Error::log);
            }
            all.retain(|one| !one.is_sound() || !one.strays.is_empty());
            self.keys.damage.update(|known| {
                known.buckets.retain(|bucket| !chunk.contains(bucket));
                known.buckets.extend(all.iter().map(|one| one.bucket));
            });
            faulty.append(&mut all);
            pause();
        }
        Ok(faulty)
    }

    /// Returns the buckets that have a row or a sum, or should have one, and those with known damage.
    pub fn list_used_buckets(&self) -> Result<BTreeSet<u16>> {
        let mut buckets = self.known_damage().buckets;
        self.read_separately(|connection| {
            let digest = self.read_digest(connection)?;
            buckets.extend((0..BUCKET_COUNT).filter(|bucket| digest.sum_of(*bucket) != DigestSum::default()));
            let query = "SELECT bucket FROM digest UNION SELECT bucket FROM records";
            let mut select = connection.prepare(query).map_err(sql_error)?;
            for bucket in select.query_map([], |row| row.get::<_, i64>(0)).map_err(sql_error)? {
                buckets.extend(
                    u16::try_from(bucket.map_err(sql_error)?).ok().filter(|bucket| *bucket < BUCKET_COUNT),
                );
            }
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Returns the buckets whose lists are missing or stale.
    pub fn list_buckets_without_list(&self) -> Result<BTreeSet<u16>> {
        self.read_separately(|connection| {
            let digest = self.read_digest(connection)?;
            let listed_sum =
                |bucket| BucketList::read(connection, &self.keys, bucket).unwrap_or_default().sum();
            Ok((0..BUCKET_COUNT).filter(|bucket| listed_sum(*bucket) != digest.sum_of(*bucket)).collect())
        })
    }

    /// Reads the sums from the file, and not from this process's memory.
    pub(super) fn read_digest(&self, connection: &Connection) -> Result<VerifiedDigest> {
        let mut digest = VerifiedDigest::default();
        digest.update_to(connection, &self.keys, StateRow::load(connection, &self.keys)?.root)?;
        Ok(digest)
    }

    /// Checks SQLite's pages and the file's own rows, and returns the faults.
    pub fn check_pages(&self) -> Result<Vec<String>> {
        self.read_separately(|connection| verify::check_pages(connection, &self.keys))
    }

    /// Returns the rows of the damaged objects in the buckets with known damage, as far as they can be read. Nothing in them
    /// is authentic.
    pub fn read_damaged_objects(&self) -> Result<Vec<RecordRow>> {
        let mut rows = Vec::new();
        for bucket in self.keys.damage.read_recent().into_iter().filter(|bucket| *bucket < BUCKET_COUNT) {
            rows.append(&mut self.read(|connection| {
                let sum = self.verified_digest(connection)?.sum_of(bucket);
                let damaged = examine(connection, &self.keys, bucket, sum)?.damaged.into_iter();
                let objects = damaged.filter(|one| one.header.kind == RecordKind::Object);
                Ok(Vec::from_iter(
                    objects.filter_map(|one| Some(load_row_by_id(connection, one.header.id).ok()??.0)),
                ))
            })?);
        }
        Ok(rows)
    }

    /// Returns the record with this id if it is damaged, and `None` if it is intact or absent.
    pub fn find_damaged_record(&self, kind: RecordKind, id: Id) -> Result<Option<DamagedRecord>> {
        let bucket = bucket_number_of(id);
        let findings = self.read(|connection| {
            let sum = self.verified_digest(connection)?.sum_of(bucket);
            examine(connection, &self.keys, bucket, sum)
        })?;
        Ok(findings.damaged.into_iter().find(|one| (one.header.kind, one.header.id) == (kind, id)))
    }
}
