//! Repairs this host's damaged records from etcd, and keeps track of the values that damage has kept it from applying.
//!
//! `store::repair` decides which copy may replace a record. One that none may replace stays damaged, and is tried again.

use super::error::ReplicationResult;
use super::etcd_client::{EtcdChange, EtcdClient};
use super::replica::Replica;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use strongroom_base::error::{Cause, Result};
use strongroom_model::Id;
use strongroom_store::merge::outranks;
use strongroom_store::{BodyKey, DamagedRecord, ReadRecords, RecordRow, bucket_number_of};
use strongroom_token::damage::{check_buckets, repair_from_copies};

/// The pause before a bucket is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long one round may work, before the replication loop attends to its lease again.
const MAX_ROUND_TIME: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(crate) struct Repairs {
    /// When each bucket that is still damaged was last tried.
    attempts: BTreeMap<u16, Instant>,
    /// The buckets without a list, for whose missing records all of etcd has been read.
    searched: BTreeSet<u16>,
    skipped: BTreeMap<Id, SkippedValue>,
}

/// A value that could not be applied.
struct SkippedValue {
    key: Vec<u8>,
    revision: i64,
    /// Whether the bucket's list shows that the damage is in the value's own record.
    is_confined: bool,
}

impl Repairs {
    /// Returns the revision up to which this host has really applied all changes, if it has read up to `revision`.
    pub(crate) fn limit_revision(&self, revision: i64) -> i64 {
        self.skipped.values().map(|skipped| skipped.revision - 1).fold(revision, i64::min)
    }

    /// Returns why this host is in doubt, as a clause. Confined damage causes no doubt: it stops its record, and nothing else.
    pub(crate) fn describe_doubt(&self) -> Option<String> {
        let (id, _) = self.skipped.iter().find(|(_, skipped)| !skipped.is_confined)?;
        Some(format!("damage of unknown extent keeps it from applying a change to record {id}"))
    }

    pub(crate) fn record_applied(&mut self, id: Id) {
        self.skipped.remove(&id);
    }

    pub(crate) fn retry_now(&mut self) {
        self.attempts.clear();
    }
}

impl Replica<'_> {
    /// Tries to repair the known damage, and then to apply the values that were skipped. Without damage, it reads one
    /// directory entry.
    pub(crate) async fn repair(&mut self, client: &mut EtcdClient) -> ReplicationResult<()> {
        let (known, start) = (self.member.token.known_damage().buckets, Instant::now());
        self.repairs
            .attempts
            .retain(|bucket, tried| known.contains(bucket) && tried.elapsed() < RETRY_INTERVAL);
        for bucket in known {
            if !self.repairs.attempts.contains_key(&bucket) && start.elapsed() < MAX_ROUND_TIME {
                self.repair_from_etcd(client, bucket).await?;
            }
        }
        let is_due = |id: &&Id| !self.repairs.attempts.contains_key(&bucket_number_of(**id));
        let due: Vec<Id> = self.repairs.skipped.keys().filter(is_due).copied().collect();
        for id in due.into_iter().take_while(|_| start.elapsed() < MAX_ROUND_TIME) {
            let key = self.repairs.skipped[&id].key.clone();
            match client.get(&key).await? {
                Some(kv) => self
                    .apply_again(id, EtcdChange { key, value: Some(kv.value), revision: kv.mod_revision })?,
                None => self.repairs.record_applied(id),
            }
        }
        Ok(())
    }

    async fn repair_from_etcd(&mut self, client: &mut EtcdClient, bucket: u16) -> ReplicationResult<()> {
        let Some(findings) = check_buckets(&self.member.store, &BTreeSet::from([bucket]), &mut || {})?.pop()
        else {
            return Ok(());
        };
        let (mut values, mut copies) = (BTreeMap::new(), Vec::new());
        for DamagedRecord { header, .. } in &findings.damaged {
            let key = self.member.etcd_keys.key_for_header(header);
            if let Some(kv) = client.get(&key).await?
                && let Ok(copy) = self.member.unpack_record(&key, &kv.value)
            {
                copies.push(copy);
                values
                    .insert(header.id, EtcdChange { key, value: Some(kv.value), revision: kv.mod_revision });
            }
        }
        for id in self.repair_bucket(bucket, copies)? {
            // A newer copy may begin an epoch, or remove a member.
            values.remove(&id).map_or(Ok(()), |value| self.apply_again(id, value))?;
        }
        Ok(())
    }

    /// Repairs a bucket with these copies, and returns the ids of the repaired records.
    pub(crate) fn repair_bucket(&mut self, bucket: u16, mut copies: Vec<RecordRow>) -> Result<Vec<Id>> {
        let store = &self.member.store;
        // This host may have re-encrypted a record that etcd still has under the earlier epoch.
        let reencrypt = |copy| {
            store.reencrypt_for_current_epoch(copy, |record| store.decrypt_body(record, BodyKey::Seal))
        };
        let reencrypted: Vec<_> = copies.iter().filter_map(|copy| reencrypt(copy).ok()).collect();
        copies.extend(reencrypted);
        let repaired = self.member.write(|change| repair_from_copies(change, bucket, &copies));
        let repaired = skip_if_damaged(repaired)?.unwrap_or_default();
        repaired
            .iter()
            .for_each(|id| log::warn!("cluster: record {id} was damaged, and is repaired from etcd"));
        self.report.metrics.repaired += repaired.len() as u64;
        if !repaired.is_empty() {
            self.etcd.unsendable.clear();
        }
        match check_buckets(store, &BTreeSet::from([bucket]), &mut || {})?.pop() {
            Some(findings) => {
                self.repairs.attempts.insert(bucket, Instant::now());
                if !findings.is_proven() && self.repairs.searched.insert(bucket) {
                    self.request_full_resync("it is unknown which records of a damaged bucket are missing");
                }
            }
            None => drop(self.repairs.searched.remove(&bucket)),
        }
        Ok(repaired)
    }

    fn apply_again(&mut self, id: Id, value: EtcdChange) -> Result<()> {
        self.etcd.record_revisions.remove(&id);
        self.apply_changes(vec![value])
    }

    /// Skips a value that damage keeps this host from applying. Until it is applied, the host confirms no later
    /// change. Every read of the record fails, also in a process that had cached it, so a withdrawal in the value holds.
    pub(crate) fn skip_value(&mut self, row: &RecordRow, revision: i64) -> Result<()> {
        let header = row.record.header;
        let local = self.member.store.find_damaged_record(header.kind, header.id)?;
        if local.is_some_and(|local| local.is_listed && outranks(&local.header, &header)) {
            return Ok(());
        }
        self.etcd.has_skipped_values = true;
        if !self.repairs.skipped.contains_key(&header.id) {
            self.member.write(|change| change.invalidate_cached_record(header.id))?;
            self.report
                .warn(format!("damage keeps this host from applying a change to record {}", header.id));
            let (key, is_confined) =
                (self.member.etcd_keys.key_for_record(row), local.is_some_and(|local| local.is_listed));
            self.repairs.skipped.insert(header.id, SkippedValue { key, revision, is_confined });
        }
        Ok(())
    }

    /// Removes the outbox's entries that name no record. The record that such an entry meant is sent by a full resync.
    pub(crate) fn drop_damaged_outbox_entries(&mut self) -> Result<()> {
        let mut orphans = self.member.store.list_outbox_entries_without_row()?;
        // A record that has lost its row must still count as unsent.
        orphans.retain(|id| self.member.store.full_record(*id) == Ok(None));
        if !orphans.is_empty() {
            self.member.write(|change| orphans.iter().try_for_each(|id| change.remove_from_outbox(*id)))?;
            self.request_full_resync("an entry of the outbox was damaged");
        }
        Ok(())
    }
}

/// Returns `None` for a damaged record.
pub(crate) fn skip_if_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is(Cause::DamagedRecord) => Ok(None),
        result => result.map(Some),
    }
}
