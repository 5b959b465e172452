//! Sends this host's changes to etcd. The batches are pipelined: while etcd stores one, this thread marks the previous
//! one as sent and prepares the next.

use super::error::ReplicationError;
use super::etcd_client::{ConditionalPut, EtcdChange, EtcdClient, EtcdError};
use super::etcd_messages::KeyValue;
use super::repair::skip_if_damaged;
use super::replica::Replica;
use super::wire::{self, ValueRejection};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::merge::{MergeOutcome, resolve_conflict_with_unreplicated};
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, RecordRow, WriteTransaction};
use strongroom_token::accounts::reconciliation;
use strongroom_token::cluster::capacity::is_urgent_record;

/// The maximum number of records in one transaction. etcd's default limit is 128 operations.
pub(crate) const MAX_BATCH_RECORDS: usize = 64;
/// The maximum size of one transaction, in bytes. etcd's default limit is 1.5 MiB.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// How long this host may send batches back to back before it reads other members' changes.
const MAX_BURST_TIME: Duration = Duration::from_millis(100);
/// The maximum number of attempts to send a record that other hosts change concurrently.
const MAX_SEND_ATTEMPTS: usize = 16;

/// The records of one transaction, and their encoded values.
struct OutgoingBatch {
    records: Vec<RecordRow>,
    puts: Vec<ConditionalPut>,
}

/// Records that etcd has stored, but that the token file does not mark as sent yet.
struct SentBatch {
    records: Vec<RecordRow>,
    /// The etcd key and value of one record in the batch. The host remembers them to detect later whether etcd was
    /// restored from an older snapshot.
    witness: (Vec<u8>, Vec<u8>),
    revision: i64,
}

fn is_user(row: &RecordRow) -> bool {
    row.record.header.content_kind() == RecordKind::User
}

/// Records that etcd has this version of a record.
pub(crate) fn mark_as_sent(change: &mut WriteTransaction<'_>, row: &RecordRow) -> Result<()> {
    if reconciliation::may_hold_unique_data(row) {
        change.note_as_sent(&row.record.header)?;
    }
    change.mark_replicated(row)
}

impl Replica<'_> {
    /// Sends the next records from the outbox (the queue of unsent changes) to etcd. Returns whether more may be
    /// waiting. The records of a conflicting batch are sent one by one, until `conflict_time` has passed.
    pub(crate) async fn send_outbox(
        &mut self,
        client: &mut EtcdClient,
        conflict_time: Duration,
    ) -> std::result::Result<bool, ReplicationError> {
        let (start, mut sent) = (Instant::now(), None);
        let mut next = self.prepare_batch(&[])?;
        if next.is_none() {
            self.member.store.set_bulk_mode(false);
        }
        while let Some(OutgoingBatch { records, puts }) = next {
            let witness = puts.first().map(|put| (put.key.clone(), put.value.clone())).unwrap_or_default();
            let traffic = Arc::clone(&client.traffic);
            let last = sent.take();
            self.member.store.set_bulk_mode(records.len() == MAX_BATCH_RECORDS);
            let prepare_next = || {
                self.mark_batch_sent(last)?;
                // A user in flight may have new keys by now, which must precede their objects.
                if start.elapsed() < MAX_BURST_TIME && !records.iter().any(is_user) {
                    self.prepare_batch(&records)
                } else {
                    Ok(None)
                }
            };
            let (response, following) =
                traffic.run_while_waiting(client.compare_and_swap(puts), prepare_next).await;
            match response {
                Ok(Ok(revision)) => sent = Some(SentBatch { records, witness, revision }),
                Ok(Err(_)) | Err(EtcdError::InvalidRequest(_)) => {
                    following?;
                    let (is_conflict, failed_at) = (response.is_ok(), Instant::now());
                    for row in records {
                        let id = row.record.header.id;
                        let must_precede = is_user(&row);
                        let is_stored = self.send_record(client, row).await?;
                        if is_conflict && failed_at.elapsed() >= conflict_time
                            || must_precede && !is_stored && self.member.store.is_awaiting_replication(id)?
                        {
                            break;
                        }
                    }
                    return Ok(true);
                }
                Err(fault) => return Err(fault.into()),
            }
            next = following?;
        }
        let more = sent.is_some();
        self.mark_batch_sent(sent)?;
        Ok(more)
    }

    /// Encodes the first unsent records as the next etcd transaction, skipping those that are `in_flight`. Returns
    /// `None` if there is nothing to send.
    fn prepare_batch(&mut self, in_flight: &[RecordRow]) -> Result<Option<OutgoingBatch>> {
        loop {
            let records = self.pending_records(in_flight)?;
            // Reload the cluster keys, because another process may have rotated them and written these records under
            // the new key.
            self.member.store.refresh()?;
            let headers = records.iter().map(|row| row.record.header);
            let stale: Vec<RecordHeader> =
                headers.filter(|header| self.member.store.needs_reencryption(header)).collect();
            if stale.is_empty() {
                let puts = records.iter().map(|row| self.encode_put(row)).collect::<Result<Vec<_>>>()?;
                return Ok((!records.is_empty()).then_some(OutgoingBatch { records, puts }));
            }
            // Re-encrypt records that use an old cluster key before sending them, because other members may already
            // have discarded that key.
            let blocked = self.member.write(|change| {
                let mut blocked = Vec::new();
                for header in &stale {
                    blocked.extend(
                        skip_if_damaged(change.reencrypt_record(header.kind, header.id))?
                            .is_none()
                            .then_some((header.id, *header)),
                    );
                }
                Ok(blocked)
            })?;
            self.etcd.unsendable.extend(blocked);
        }
    }

    fn pending_records(&mut self, in_flight: &[RecordRow]) -> Result<Vec<RecordRow>> {
        // etcd may accept a later version, such as the tombstone of a record that was too large.
        self.etcd
            .unsendable
            .retain(|id, tried| self.member.store.header(*id).inspect_err(Error::log) == Ok(Some(*tried)));
        let mut bytes = 0;
        let in_flight: HashSet<Id> = in_flight.iter().map(|row| row.record.header.id).collect();
        let waits = |id| !in_flight.contains(&id) && !self.etcd.unsendable.contains_key(&id);
        let store = &self.member.store;
        let waiting = if self.etcd.takes_only_urgent_records {
            let is_due = |header: &RecordHeader| waits(header.id) && is_urgent_record(header);
            store.list_unreplicated_records_by_header(MAX_BATCH_RECORDS, is_due)?
        } else {
            store.list_unreplicated_records(MAX_BATCH_RECORDS, waits)?
        };
        let batch: Vec<RecordRow> = waiting
            .into_iter()
            .take_while(|row| {
                let first = bytes == 0;
                bytes += row.record.body.len() + 200 + 100 * row.keys.len() + 16 * row.terms.len();
                first || bytes <= MAX_BATCH_BYTES
            })
            .collect();
        batch
            .iter()
            .filter(|row| row.record.header.kind == RecordKind::Member)
            .for_each(|member| self.trust_member(Some(member)));
        Ok(batch)
    }

    pub(crate) fn encode_put(&self, row: &RecordRow) -> Result<ConditionalPut> {
        let key = self.member.etcd_keys.key_for_record(row);
        let value = wire::encrypt_and_sign(
            &self.member.store,
            &self.member.signer,
            &key,
            &wire::encode_plaintext(row),
        )?;
        Ok(ConditionalPut {
            key,
            value,
            since: self.etcd.record_revisions.get(&row.record.header.id).copied().unwrap_or(0),
        })
    }

    /// Marks these records as sent.
    fn mark_batch_sent(&mut self, sent: Option<SentBatch>) -> Result<()> {
        let Some(SentBatch { records, witness, revision }) = sent else { return Ok(()) };
        self.etcd.update_newest(&witness.0, &witness.1, revision);
        self.member.write(|change| {
            self.etcd.newest.as_ref().map_or(Ok(()), |newest| newest.save(change))?;
            records.iter().try_for_each(|row| mark_as_sent(change, row))
        })?;
        records.iter().for_each(|row| self.etcd.record_signer(&row.record.header, self.member.signer.id));
        records.iter().for_each(|row| self.etcd.record_stored(&row.record.header, revision));
        self.report.metrics.sent += records.len() as u64;
        self.report.metrics.newest_revision = self.report.metrics.newest_revision.max(revision);
        if records.iter().any(|row| row.record.header.kind == RecordKind::Gone) {
            self.etcd.compaction.schedule(revision);
        }
        Ok(())
    }

    /// Sends all unsent membership changes (additions and removals) to etcd, ahead of other records. Returns
    /// [`EtcdError::Refused`] if etcd does not accept one.
    pub(crate) async fn send_membership_changes(
        &mut self,
        client: &mut EtcdClient,
    ) -> std::result::Result<(), ReplicationError> {
        for id in self.member.store.list_present_and_removed_members()? {
            self.send_member_record(client, id).await?;
        }
        Ok(())
    }

    /// Sends a member's record or tombstone until it is no longer queued. After a removal, this host's agent may queue or
    /// re-encrypt it again at any moment, so one attempt is not enough.
    async fn send_member_record(
        &mut self,
        client: &mut EtcdClient,
        id: Id,
    ) -> std::result::Result<(), ReplicationError> {
        for _ in 0..MAX_SEND_ATTEMPTS {
            if !self.member.store.is_awaiting_replication(id)? {
                return Ok(());
            }
            let Some(row) = self.member.store.full_record(id)? else { break };
            let header = row.record.header;
            if self.member.store.needs_reencryption(&header) {
                self.member.write(|change| change.reencrypt_record(header.kind, id))?;
                continue;
            }
            self.trust_member((header.kind == RecordKind::Member).then_some(&row));
            self.send_record(client, row).await?;
            if self.etcd.unsendable.contains_key(&id) && self.member.store.is_awaiting_replication(id)? {
                break;
            }
        }
        Err(EtcdError::Refused(format!("the record of member {id} was not accepted")).into())
    }

    /// Sends one record. If etcd has another version of it, conflict resolution decides which one wins. Returns whether etcd
    /// has stored this one.
    async fn send_record(
        &mut self,
        client: &mut EtcdClient,
        row: RecordRow,
    ) -> std::result::Result<bool, ReplicationError> {
        let id = row.record.header.id;
        for _ in 0..MAX_SEND_ATTEMPTS {
            if self.member.store.needs_reencryption(&row.record.header) {
                // The cluster key was rotated after this record was read. Leave the record queued, so that the next
                // batch re-encrypts and sends it.
                return Ok(false);
            }
            let put = self.encode_put(&row)?;
            let witness = (put.key.clone(), put.value.clone());
            match client.compare_and_swap(vec![put]).await {
                Ok(Ok(revision)) => {
                    self.mark_batch_sent(Some(SentBatch { records: vec![row], witness, revision }))?;
                    return Ok(true);
                }
                Ok(Err(None)) => drop(self.etcd.record_revisions.insert(id, 0)),
                Ok(Err(Some(stored))) => match self.resolve_conflict(&row, &witness.0, stored)? {
                    true => return Ok(false),
                    false => continue,
                },
                Err(EtcdError::InvalidRequest(reason)) => {
                    self.etcd.unsendable.insert(id, row.record.header);
                    self.report.warn(format!("etcd does not accept record {id}: {reason}"));
                    return Ok(false);
                }
                Err(fault) => return Err(fault.into()),
            }
        }
        Err(EtcdError::Unavailable(format!("cannot send record {id}: it keeps changing in etcd")).into())
    }

    /// Returns whether a rejected value can never become valid for this host.
    pub(crate) fn may_overwrite(&self, rejection: &ValueRejection) -> bool {
        match rejection {
            ValueRejection::Invalid(_) | ValueRejection::RemovedSigner(_) => true,
            // Its author sends it again if it is newer, but can compare the two only in a later epoch.
            ValueRejection::ConflictingEpoch { epoch, .. } => {
                *epoch < self.member.store.ring().current_epoch()
            }
            ValueRejection::UnknownSigner(_)
            | ValueRejection::NewerFormat
            | ValueRejection::UnknownEpoch(_) => false,
        }
    }

    /// Resolves a conflict between a local record and the value in etcd. Returns true if the local record need not be
    /// sent again.
    fn resolve_conflict(&mut self, local: &RecordRow, key: &[u8], stored: KeyValue) -> Result<bool> {
        let id = local.record.header.id;
        match self.member.unpack_record(key, &stored.value) {
            // The local record wins the conflict, and etcd's version has nothing that must be merged into it. So just
            // overwrite etcd's version on the next attempt.
            Ok(remote)
                if !reconciliation::may_hold_unique_data(&remote)
                    && resolve_conflict_with_unreplicated(local, &remote) == MergeOutcome::KeepLocal =>
            {
                self.etcd.record_revisions.insert(id, stored.mod_revision);
                Ok(false)
            }
            Ok(_) => {
                self.etcd.record_revisions.remove(&id);
                let seen = EtcdChange {
                    key: key.to_vec(),
                    value: Some(stored.value),
                    revision: stored.mod_revision,
                };
                self.apply_changes(vec![seen])?;
                Ok(true)
            }
            Err(refusal) if self.may_overwrite(&refusal) => {
                self.report_rejection(key, stored.mod_revision, &refusal, stored.value.get(..16));
                self.etcd.record_revisions.insert(id, stored.mod_revision);
                Ok(false)
            }
            Err(refusal) => {
                self.report_rejection(key, stored.mod_revision, &refusal, stored.value.get(..16));
                self.etcd.unsendable.insert(id, local.record.header);
                Ok(true)
            }
        }
    }
}
