//! The buckets of the state digest that a write transaction changes: what it proves about them before, and how it keeps
//! their sums and lists current.

use super::bucket_list::{BucketList, ListEntry};
use super::bucket_proof::{BucketProof, report_altered_bucket};
use super::digest::{self, DigestSum};
use super::verified_digest::VerifiedDigest;
use super::{BucketCheck, Id, RecordKind, WriteTransaction};
use std::sync::{Arc, MutexGuard};
use strongroom_base::error::{Cause, Result};
use strongroom_base::lock::locked;

impl<'a> WriteTransaction<'a> {
    /// Returns what is known about the bucket of `id`, which is at least what `check` asks for.
    pub(super) fn prove_bucket(&self, id: Id, check: BucketCheck) -> Result<BucketProof> {
        let bucket = digest::bucket_number_of(id);
        match self.open_buckets.get(&bucket) {
            Some(list @ BucketProof::List(_)) => Ok(list.clone()),
            Some(_) if check == BucketCheck::AllRecords => Err(report_altered_bucket(self.keys, bucket)),
            Some(_) => Ok(BucketProof::None),
            None => self.verified_digest()?.prove(self.connection, self.keys, bucket, check),
        }
    }

    /// Call this before changing a row in the bucket of `id`. Beside a damaged record a bucket may have no list, and can
    /// still be changed if its stored elements add up. Replication needs the list, because a hidden tombstone would let etcd
    /// bring a deleted record back.
    pub(super) fn open_bucket(&mut self, id: Id) -> Result<&BucketProof> {
        let bucket = digest::bucket_number_of(id);
        if !self.open_buckets.contains_key(&bucket) {
            let proof = match self.prove_bucket(id, BucketCheck::AllRecords) {
                Err(error) if error.is(Cause::DamagedRecord) && self.outgoing => {
                    self.prove_bucket(id, BucketCheck::StoredElements)
                }
                proof => proof,
            };
            self.open_buckets.insert(bucket, proof?);
        }
        Ok(&self.open_buckets[&bucket])
    }

    /// Returns the state digest, which does not count the changes to `modified_records` yet.
    pub(super) fn verified_digest(&self) -> Result<MutexGuard<'a, VerifiedDigest>> {
        self.check_state()?;
        let mut digest = locked(&self.keys.writer_digest);
        if digest.is_unused() {
            digest.clone_from(&locked(&self.keys.reader_digest));
        }
        digest.update_to(self.connection, self.keys, self.state.root)?;
        Ok(digest)
    }

    /// Replaces a record's entry in the list of its open bucket.
    pub(super) fn update_list(&mut self, kind: RecordKind, id: Id, entry: Option<ListEntry>) {
        if let Some(BucketProof::List(list)) = self.open_buckets.get_mut(&digest::bucket_number_of(id)) {
            Arc::make_mut(list).set(kind, id, entry);
        }
    }

    /// Replaces the `old` HMAC of record `id` with the `new` one, in its bucket's sum and in the root.
    pub(super) fn replace_element(&mut self, id: Id, old: DigestSum, new: DigestSum) -> Result<()> {
        let (mut digest, bucket) = (self.verified_digest()?, digest::bucket_number_of(id));
        let sum = digest.sum_of(bucket).minus(old).plus(new);
        digest::write_bucket_sum(self.connection, bucket, sum)?;
        digest.set_sum(self.keys, bucket, sum);
        self.state.root = digest.root();
        Ok(())
    }

    /// Stores the lists of the open buckets, and deletes those that could not be kept current.
    pub(super) fn close_buckets(&mut self) -> Result<()> {
        for (bucket, proof) in std::mem::take(&mut self.open_buckets) {
            match proof {
                BucketProof::List(list) => {
                    list.save(self.connection, self.keys, bucket)?;
                    locked(&self.keys.writer_digest).remember(bucket, list);
                }
                _ => BucketList::default().save(self.connection, self.keys, bucket)?,
            }
        }
        Ok(())
    }
}
