//! Replaces or removes damaged records. The old element comes from the bucket's list, so the root stays authentic.

use super::bucket_check::{BucketFindings, compare_with_list};
use super::bucket_list::{BucketList, ListEntry};
use super::bucket_proof::{BucketProof, report_altered_record};
use super::connection::sql_error;
use super::digest::{self, DigestSum, bucket_number_of};
use super::merge::outranks;
use super::replica::load_row_by_id;
use super::{
    BodyKey, Id, ReadRecords, RecordHeader, RecordKind, RecordRow, WriteTransaction, encryption,
    select_record,
};
use rusqlite::params;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use subtle::ConstantTimeEq;

#[derive(Default)]
pub struct BucketRepair {
    pub repaired: Vec<Id>,
    /// Whether the bucket had rows that belong to none of its records.
    pub had_strays: bool,
}

/// Decides whether another member's copy may replace a damaged record whose listed header is `lost`.
///
/// A copy that is not identical must win a conflict with the lost record. If that record was never sent, it may also have
/// held a withdrawal that a conflict would have merged into the winner. Only a deletion makes that irrelevant.
fn may_replace(lost: &RecordHeader, copy: &RecordHeader, is_identical: bool, is_unsent: bool) -> bool {
    is_identical || outranks(copy, lost) && (!is_unsent || copy.kind == RecordKind::Gone)
}

impl WriteTransaction<'_> {
    /// Replaces a bucket's damaged records by those of `copies` that may replace them, and removes the rows that do not
    /// belong to the token. `copies` must be authentic, and `is_merged` says whether a conflict over one merges both
    /// versions.
    ///
    /// Call this before the transaction changes a record of the bucket.
    pub fn repair_bucket(
        &mut self,
        bucket: u16,
        copies: &[RecordRow],
        is_merged: fn(&RecordRow) -> bool,
    ) -> Result<BucketRepair> {
        let mut findings = self.examine_bucket(bucket)?;
        if !findings.is_proven()
            && let Some(list) = self.complete_list(&findings, copies)?
        {
            findings = compare_with_list(self.connection, self.keys, bucket, list)?;
        }
        let Some(list) = findings.list else { return Ok(BucketRepair::default()) };
        self.open_buckets.insert(bucket, BucketProof::List(Arc::clone(&list)));
        for row in &findings.strays {
            self.remove_stray(bucket, row.0)?;
        }
        let mut taken = Vec::new();
        for id in findings.damaged.iter().map(|damaged| damaged.header.id) {
            let Some(entry) = list.get_by_id(id) else { continue };
            let lost = entry.header()?;
            for copy in copies.iter().filter(|copy| copy.record.header.id == id) {
                let is_identical = digest::compute_row_element(self.keys, copy)? == entry.element();
                let is_unsent =
                    self.is_awaiting_replication(id)? || is_merged(copy) && !self.is_known_as_sent(&lost)?;
                if may_replace(&lost, &copy.record.header, is_identical, is_unsent) {
                    self.replace_damaged(&lost, entry.element(), copy)?;
                    taken.push(id);
                    break;
                }
            }
        }
        if !taken.is_empty() {
            self.remove_orphaned_attachments()?;
        }
        Ok(BucketRepair { repaired: taken, had_strays: !findings.strays.is_empty() })
    }

    /// The commit authenticates what the file then has under this id, so nothing of the damaged record may remain.
    fn replace_damaged(&mut self, lost: &RecordHeader, element: DigestSum, copy: &RecordRow) -> Result<()> {
        self.mark_damaged(lost.kind, lost.id, element);
        let delete = "DELETE FROM records WHERE id = ? AND kind <> ?";
        self.connection.execute(delete, params![lost.id.0, lost.kind as u8]).map_err(sql_error)?;
        self.erase_keys_and_terms(lost.id)?;
        self.apply_remote(copy)?;
        match load_row_by_id(self.connection, lost.id)? {
            Some((stored, _)) if stored == *copy => Ok(()),
            _ => Err(report_altered_record(self.keys, lost.id)),
        }
    }

    /// Records that etcd has a version which this host wrote. The outbox says so too, but anybody can remove its entries.
    pub fn note_as_sent(&mut self, header: &RecordHeader) -> Result<()> {
        match Some(header.author) == self.member {
            true => self.set_local_value(&format!("sent-{}", header.id), &self.compute_sent_note(header)),
            false => Ok(()),
        }
    }

    fn is_known_as_sent(&self, header: &RecordHeader) -> Result<bool> {
        let note = self.local_value(&format!("sent-{}", header.id))?;
        Ok(Some(header.author) != self.member
            || note.is_some_and(|note| note.ct_eq(&self.compute_sent_note(header)).into()))
    }

    /// The note leaves out the epoch, which re-encryption changes.
    fn compute_sent_note(&self, header: &RecordHeader) -> [u8; 32] {
        self.keys.list.sha256(&[b"sent", &RecordHeader { epoch: 0, ..*header }.to_bytes()])
    }

    /// Makes all processes read a record again, although it has not changed.
    pub fn invalidate_cached_record(&mut self, id: Id) -> Result<()> {
        self.account_generation.1 = true;
        [RecordKind::Object, RecordKind::User].into_iter().try_for_each(|kind| self.log_change(kind, id))
    }

    /// For a bucket without a list: returns one if the intact rows give the authenticated sum, together with no copy, one
    /// copy, or a copy of each record that is not intact. A damaged row's own id proves nothing.
    fn complete_list(&self, findings: &BucketFindings, copies: &[RecordRow]) -> Result<Option<BucketList>> {
        let mut intact = BucketList::default();
        for (_, entry) in &findings.intact {
            let header = entry.header()?;
            intact.set(header.kind, header.id, Some(*entry));
        }
        let (mut with_all, mut candidates) = (intact.clone(), vec![intact.clone()]);
        for copy in copies.iter().filter(|copy| intact.get_by_id(copy.record.header.id).is_none()) {
            let (header, mut with_one) = (copy.record.header, intact.clone());
            let entry = ListEntry::new(&header, digest::compute_row_element(self.keys, copy)?);
            with_one.set(header.kind, header.id, Some(entry));
            candidates.push(with_one);
            if with_all.get_by_id(header.id).is_none() {
                with_all.set(header.kind, header.id, Some(entry));
            }
        }
        let sum = self.verified_digest()?.sum_of(findings.bucket);
        Ok(candidates.into_iter().chain([with_all]).find(|list| list.sum() == sum))
    }

    /// Removes a row that the list of `bucket` lacks, unless it is another bucket's record with a damaged column `bucket`.
    fn remove_stray(&mut self, bucket: u16, row: i64) -> Result<()> {
        let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1).map(Id)?));
        let found =
            self.connection.query_row("SELECT kind, id FROM records WHERE rowid = ?", [row], read).ok();
        if let Some((kind, id)) = found
            && bucket_number_of(id) != bucket
            && RecordKind::from_row(kind)
                .is_ok_and(|kind| self.load(kind, id).is_ok_and(|found| found.is_some()))
        {
            let update = "UPDATE records SET bucket = ? WHERE rowid = ?";
            return self
                .connection
                .execute(update, [bucket_number_of(id).into(), row])
                .map(drop)
                .map_err(sql_error);
        }
        self.removed = true;
        self.connection.execute("DELETE FROM records WHERE rowid = ?", [row]).map(drop).map_err(sql_error)
    }

    /// A wrapped key whose column `object` was damaged would otherwise outlive its record.
    fn remove_orphaned_attachments(&mut self) -> Result<()> {
        for table in ["keys", "terms"] {
            let delete = format!("DELETE FROM {table} WHERE object NOT IN (SELECT id FROM records)");
            self.connection.execute(&delete, []).map_err(sql_error)?;
        }
        Ok(())
    }

    /// Writes a damaged record again under its listed header, for a caller that knows its whole content. The record gets
    /// no wrapped keys or terms. Fails with `ArgumentsBad` unless it is damaged and listed.
    pub fn rewrite_damaged_record(
        &mut self,
        kind: RecordKind,
        id: Id,
        key: BodyKey<'_>,
        plain: &[u8],
    ) -> Result<()> {
        let (header, element) = self.open_damaged(kind, id)?.ok_or(Error::ArgumentsBad)?;
        let header =
            RecordHeader { epoch: self.keys.epoch_for_write(&header), ..header.without_double_encryption() };
        self.mark_damaged(kind, id, element);
        self.erase_keys_and_terms(id)?;
        self.insert_record_row(&header, &encryption::encrypt_record(self.keys, &header, key, plain)?)
    }

    /// Removes a damaged object from this file alone: it leaves no tombstone, and is not replicated. Fails with
    /// `ArgumentsBad` unless it is damaged.
    ///
    /// Without a list, its stored element is taken on trust. If the row was forged to disguise older rows, those become
    /// current.
    pub fn discard_damaged_object(&mut self, id: Id) -> Result<()> {
        let kind = RecordKind::Object;
        let element = match self.open_damaged(kind, id)? {
            Some((_, element)) => element,
            None => {
                let (record, stored) =
                    select_record(self.connection, kind, id)?.ok_or(Error::ArgumentsBad)?;
                let is_vouched_for = matches!(self.open_bucket(id)?, BucketProof::StoredElements(all) if all.contains(&stored));
                if !is_vouched_for || digest::compute_element(self.connection, self.keys, &record)? == stored
                {
                    return Err(Error::ArgumentsBad);
                }
                stored
            }
        };
        self.mark_damaged(kind, id, element);
        self.erase_record_rows(kind, id)?;
        self.remove_from_outbox(id)?;
        // The caller may write the record again, as a new one.
        self.write_state()
    }

    /// Returns the listed header and element of a record if it is damaged. A row whose kind or id was damaged is removed.
    fn open_damaged(&mut self, kind: RecordKind, id: Id) -> Result<Option<(RecordHeader, DigestSum)>> {
        self.write_state()?;
        let findings = self.examine_bucket(bucket_number_of(id))?;
        let is_damaged = findings.damaged.iter().any(|one| (one.header.kind, one.header.id) == (kind, id));
        let Some(list) = findings.list.filter(|_| is_damaged) else { return Ok(None) };
        let entry = *list.get(kind, id).ok_or(Error::GeneralError)?;
        self.open_buckets.insert(findings.bucket, BucketProof::List(list));
        findings.strays.iter().try_for_each(|row| self.remove_stray(findings.bucket, row.0))?;
        Ok(Some((entry.header()?, entry.element())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_identical_or_winning_copy_replaces_a_record_and_none_an_unsent_change() {
        let (id, kind) = (Id([1; 16]), RecordKind::Object);
        let lost = RecordHeader { kind, id, version: 5, epoch: 2, author: id, owner: id, flags: 1 };
        let tombstone = RecordHeader { kind: RecordKind::Gone, flags: kind as u32, ..lost };
        // Whether the copy is taken if the lost record was sent, and if it was not.
        for (copy, expected) in [
            (lost, [false, false]),
            (RecordHeader { version: 4, ..lost }, [false, false]),
            (RecordHeader { epoch: 1, ..lost }, [false, false]),
            (RecordHeader { version: 9, flags: 0, ..lost }, [false, false]),
            (RecordHeader { version: 6, ..lost }, [true, false]),
            (RecordHeader { epoch: 3, ..lost }, [true, false]),
            (tombstone, [true, true]),
        ] {
            assert_eq!(
                [false, true].map(|is_unsent| may_replace(&lost, &copy, false, is_unsent)),
                expected,
                "{copy:?}"
            );
        }
        assert!(may_replace(&lost, &lost, true, true));
        let restored = RecordHeader { flags: 1 << 20, ..lost };
        assert!(!may_replace(&restored, &tombstone, false, false));
    }
}
