//! Applies other members' records to this host's token file (`send` handles the other direction).
//!
//! Before a value is stored, it is decrypted, its signature is verified, and its etcd key is checked against its
//! content. A value that fails these checks is handled in one of two ways:
//!
//! * It is overwritten with this host's version if it can never become valid. That covers tampered values, values under
//!   a discarded cluster key, and values signed by a removed member.
//! * It is skipped if it may become valid later. That covers an unknown signer, an unknown cluster key, and a newer
//!   format. A later full resync reads it again.

use super::etcd_client::EtcdChange;
use super::etcd_messages::KeyValue;
use super::repair::skip_if_damaged;
use super::replica::Replica;
use super::send::mark_as_sent;
use super::wire::{self, ValueRejection};
use strongroom_base::error::{Cause, Error, Result, printable};
use strongroom_model::Id;
use strongroom_store::merge::{MergeOutcome, resolve_conflict, resolve_conflict_with_unreplicated};
use strongroom_store::{
    OutboxPriority, ReadRecords, RecordHeader, RecordKind, RecordRow, WriteTransaction, bucket_number_of,
};
use strongroom_token::WriteAuditLog;
use strongroom_token::accounts::reconciliation;
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::cluster::capacity::is_urgent_record;
use strongroom_token::cluster::{epochs, members};
use strongroom_token::records::member::Member;

/// A value from etcd: the record in it, or the reason why it was rejected.
struct IncomingRecord {
    id: Id,
    revision: i64,
    record: std::result::Result<RecordRow, ValueRejection>,
    /// Whether this is a member record that was signed by that same member.
    is_self_signed: bool,
    is_unread: bool,
}

impl Replica<'_> {
    /// Applies changes from etcd. Each is validated separately; an invalid one is skipped and reported.
    pub(crate) fn apply_changes(&mut self, mut changes: Vec<EtcdChange>) -> Result<()> {
        // etcd lists values by key, so one may precede its signer's member record. Retry those while that helps.
        let mut may_defer = true;
        while !changes.is_empty() {
            let count = changes.len();
            changes = self.apply_or_defer(changes, may_defer)?;
            may_defer = changes.len() < count;
        }
        Ok(())
    }

    /// With `may_defer`, returns the changes whose signer is unknown instead of rejecting them.
    fn apply_or_defer(&mut self, changes: Vec<EtcdChange>, may_defer: bool) -> Result<Vec<EtcdChange>> {
        let newest = changes.iter().map(|one| one.revision).max();
        self.report.metrics.newest_revision =
            self.report.metrics.newest_revision.max(newest.unwrap_or_default());
        let is_known = |id: Option<Id>, one: &EtcdChange| {
            id.and_then(|id| self.etcd.record_revisions.get(&id)).is_some_and(|known| *known >= one.revision)
        };
        let mut changes: Vec<_> =
            changes.into_iter().map(|one| (self.member.etcd_keys.parse_record_id(&one.key), one)).collect();
        changes.retain(|(id, one)| !is_known(*id, one));
        let all: Vec<_> = changes.iter().map(|(_, one)| one).collect();
        let signed = wire::batch_verify(&self.member.store, &self.member.signers, &all);
        let (mut incoming, mut deferred) = (Vec::new(), Vec::new());
        for ((id, EtcdChange { key, value, revision }), signed) in changes.into_iter().zip(signed) {
            let Some(id) = id else {
                // Report a value under an unrecognised etcd key, but not the deletion of such a key.
                if value.is_some() {
                    let rejection = ValueRejection::Invalid("not a Strongroom key name");
                    self.report_rejection(&key, revision, &rejection, None);
                }
                continue;
            };
            let Some(value) = value else {
                self.report.warn(format!("record {id} was deleted in etcd"));
                self.etcd.record_revisions.insert(id, 0);
                self.member.write(|change| queue_record_for_resend(change, id))?;
                continue;
            };
            self.etcd.update_newest(&key, &value, revision);
            let record = wire::unpack_record_with_batch_result(
                &self.member.store,
                &self.member.signers,
                &self.member.etcd_keys,
                &key[..],
                signed,
                &value,
            );
            match record {
                Err(ValueRejection::UnknownSigner(_)) if may_defer => {
                    deferred.push(EtcdChange { key, value: Some(value), revision });
                    continue;
                }
                Err(ValueRejection::RemovedSigner(_)) => self.etcd.signed_by_removed.insert(id, revision),
                _ => self.etcd.signed_by_removed.remove(&id),
            };
            if let Err(rejection) = &record {
                self.report_rejection(&key, revision, rejection, value.get(..16));
            } else if let Ok(RecordRow { record: taken, .. }) = &record
                && taken.header.kind == RecordKind::Member
            {
                // Trust the member immediately, because it may have signed later values in this batch.
                self.trust_member(record.as_ref().ok());
            }
            let is_barrier = record.as_ref().is_ok_and(|row| changes_trust_or_epoch(&row.record.header));
            let is_self_signed = value.get(..16) == Some(&id.0);
            if let (Ok(row), Some(signer)) = (&record, value.first_chunk()) {
                self.etcd.record_signer(&row.record.header, Id(*signer));
                if Id(*signer) != self.member.signer.id {
                    self.etcd.missed_changes.records.remove(&id);
                }
            }
            let is_unread = revision > self.etcd.position.revision;
            incoming.push(IncomingRecord { id, revision, record, is_self_signed, is_unread });
            if is_barrier {
                // This record rotates the cluster key or removes a member, which affects how later values are verified.
                // So apply the records collected so far before continuing.
                self.apply_incoming_records(std::mem::take(&mut incoming))?;
            }
        }
        self.apply_incoming_records(incoming).map(|()| deferred)
    }

    /// Applies records in one transaction, or if that meets damage one by one, so that the damage stops no other.
    fn apply_incoming_records(&mut self, incoming: Vec<IncomingRecord>) -> Result<()> {
        match skip_if_damaged(self.apply_together(&incoming))? {
            Some(()) => Ok(()),
            None => incoming.iter().try_for_each(|one| self.apply_despite_damage(one)),
        }
    }

    fn apply_despite_damage(&mut self, incoming: &IncomingRecord) -> Result<()> {
        let alone = std::slice::from_ref(incoming);
        let (None, Ok(row)) = (skip_if_damaged(self.apply_together(alone))?, &incoming.record) else {
            return Ok(());
        };
        self.repair_bucket(bucket_number_of(incoming.id), vec![row.clone()])?;
        match self.apply_together(alone) {
            // Later values must not be verified as if an epoch had not begun, or a member not been removed.
            Err(error) if error.is(Cause::DamagedRecord) && !changes_trust_or_epoch(&row.record.header) => {
                self.skip_value(row, incoming.revision)
            }
            applied => applied,
        }
    }

    fn apply_together(&mut self, incoming: &[IncomingRecord]) -> Result<()> {
        if incoming.is_empty() {
            return Ok(());
        }
        let (discarded, taken) = self.member.write(|change| {
            // Bulk-insert new records: on a host that is joining or was offline, nearly all are new.
            let mut new = change
                .insert_new_remote_records(incoming.iter().filter_map(|one| one.record.as_ref().ok()))?;
            let (mut discarded, mut taken) = (Vec::new(), new.len() as u64);
            for one in incoming {
                // The bulk insert has already stored the first version of each new record. Merge all other records one
                // by one.
                if one.record.is_err() || !new.remove(&one.id) {
                    taken += u64::from(merge_record(change, one, &mut discarded)?);
                }
            }
            Ok((discarded, taken))
        })?;
        self.report.metrics.received += taken;
        for row in incoming.iter().filter_map(|one| one.record.as_ref().ok()) {
            self.etcd.directory.observe(&row.record.header);
        }
        self.report.owes_confirmation |= incoming
            .iter()
            .any(|one| one.record.as_ref().is_ok_and(|row| is_urgent_record(&row.record.header)));
        self.report.metrics.lost_conflicts += discarded.len() as u64;
        for id in discarded {
            log::warn!("cluster: a local change to {id} lost a conflict with another member's change");
        }
        if let Some(IncomingRecord { id, record: Ok(last), .. }) = incoming.last() {
            match last.record.header.kind {
                RecordKind::Epoch => self.load_epoch_secrets()?,
                RecordKind::Gone if changes_trust_or_epoch(&last.record.header) => self.revoke_member(*id)?,
                _ => {}
            }
        }
        // This comes last, because a value whose revision is known is not applied again after an error.
        for one in incoming {
            if let Ok(row) = &one.record {
                self.etcd.record_stored(&row.record.header, one.revision);
                self.repairs.record_applied(one.id);
            }
        }
        Ok(())
    }

    /// Handles a failed attempt to write a new epoch (cluster key generation) because its etcd key already has a value.
    /// If that value is invalid, remembers its revision so that the next attempt overwrites it.
    pub(crate) fn handle_epoch_write_conflict(&mut self, key: &[u8], id: Id, existing: Option<KeyValue>) {
        let mut revision = 0;
        if let Some(existing) = existing {
            match self.member.unpack_record(key, &existing.value) {
                Ok(_) => return,
                Err(rejection) => {
                    self.report_rejection(key, existing.mod_revision, &rejection, existing.value.get(..16))
                }
            }
            revision = existing.mod_revision;
        }
        self.etcd.record_revisions.insert(id, revision);
    }

    /// Schedules another attempt at the etcd values that could not be read and the records that could not be sent.
    /// Called when a new cluster key has arrived.
    fn retry_skipped_values(&mut self) {
        self.etcd.unsendable.clear();
        if std::mem::take(&mut self.etcd.saw_unknown_epoch) {
            self.request_full_resync("a record was encrypted for an epoch (cluster key generation) that this host did not know yet");
        }
    }

    /// Counts and logs a rejected value. `signer` is the member id that the value claims as its signer.
    pub(crate) fn report_rejection(
        &mut self,
        key: &[u8],
        revision: i64,
        rejection: &ValueRejection,
        signer: Option<&[u8]>,
    ) {
        if let ValueRejection::ConflictingEpoch { epoch, signer } = rejection {
            self.etcd.has_skipped_values = true;
            return self.record_epoch_conflict(*epoch, *signer);
        }
        // Every removal leaves such values behind, and the host may write a few more before it learns of its removal.
        // They are no alarm until the members have re-encrypted everything.
        if let ValueRejection::RemovedSigner(id) = rejection
            && (self.etcd.predates_removal(*id, revision) || self.member.store.ring().epochs.len() > 1)
        {
            return;
        }
        self.etcd.record_rejection(rejection);
        // A member has signed this value. The host reads it again when it has that epoch, and is cut off until then.
        if matches!(rejection, ValueRejection::UnknownEpoch(_)) {
            return;
        }
        self.report.condition.refused += 1;
        self.report.metrics.refused += 1;
        let what = format!("{} was refused: {rejection}", String::from_utf8_lossy(key));
        if !self.report.should_log_rejection() {
            self.report.condition.last_error = printable(&what);
            return;
        }
        let members = self.member.token.members().inspect_err(Error::log).unwrap_or_default();
        let named = members.iter().find(|member| signer == Some(&member.id.0[..]));
        let by = named.map(|member| format!("; it names {} as its author", member.name)).unwrap_or_default();
        self.report.warn(what + &by);
    }

    /// Imports the secrets of new epochs (cluster key generations) from the epoch records that this host has received.
    fn load_epoch_secrets(&mut self) -> Result<()> {
        let learned = self.member.write(epochs::import_epoch_secrets)?;
        if let Some(number) = learned.new {
            self.retry_skipped_values();
            self.member.store.refresh()?;
            let stale = self.member.store.records_needing_reencryption()?;
            log::info!("cluster: epoch {number} begins: re-encrypting {stale} local records");
        }
        // The record of an older epoch must not hide that values were skipped. After a new one, they are read again.
        let current = self.member.store.ring().current_epoch();
        let skipped = self.etcd.missing_epoch.filter(|number| learned.new.is_none() && *number > current);
        self.etcd.missing_epoch = learned.missing.max(skipped);
        Ok(())
    }

    /// Stops accepting a removed member's signatures. This host re-signs the member and epoch records that the removed
    /// member had signed. Otherwise hosts that were offline would reject those records.
    pub(crate) fn revoke_member(&mut self, member: Id) -> Result<()> {
        self.etcd.removed |= member == self.member.signer.id;
        if self.member.signers.remove(&member).is_some() {
            log::info!("cluster: host {member} was removed");
        }
        let orphans = self.etcd.record_signers.iter().filter(|(of, by)| **by == member && **of != member);
        let orphans: Vec<Id> = orphans.map(|(of, _)| *of).collect();
        if orphans.is_empty() || self.etcd.removed {
            return Ok(());
        }
        self.member.write(|change| orphans.iter().try_for_each(|id| queue_record_for_resend(change, *id)))
    }

    /// Starts trusting the signing key in a member's record.
    pub(crate) fn trust_member(&mut self, member: Option<&RecordRow>) {
        let Some(member) = member else { return };
        // Do not trust a member that has been removed, even if its old member record reappears in etcd through a
        // replay.
        if !matches!(
            self.member.store.has_tombstone(member.record.header.id).inspect_err(Error::log),
            Ok(false)
        ) {
            return;
        }
        let Some(member) = Member::from_record(&*self.member.store, &member.record) else {
            return;
        };
        if self.member.signers.insert(member.id, member.signing_key).is_none() {
            self.etcd.unsendable.clear();
            if std::mem::take(&mut self.etcd.saw_unknown_signer) {
                self.request_full_resync(
                    "a new member joined, and some of its records may have been rejected earlier",
                );
            }
        }
    }
}

/// Returns whether a record removes a cluster member or rotates the cluster key. Both change how later values are
/// verified.
fn changes_trust_or_epoch(header: &RecordHeader) -> bool {
    header.kind == RecordKind::Epoch || header.is_tombstone_of(RecordKind::Member)
}

/// Queues this host's version of a record for sending again, if there is an intact one.
pub(crate) fn queue_record_for_resend(change: &mut WriteTransaction<'_>, id: Id) -> Result<()> {
    // An older build may have stored a malformed record. Two hosts would reject and resend it to each other forever.
    match skip_if_damaged(change.full_record(id))?.flatten() {
        Some(row) if members::is_replicable(change, &row.record) => {
            let header = &row.record.header;
            let is_needed_first = header.kind == RecordKind::Member || changes_trust_or_epoch(header);
            change.add_to_outbox(
                id,
                if is_needed_first { OutboxPriority::Urgent } else { OutboxPriority::Bulk },
            )
        }
        _ => Ok(()),
    }
}

/// Merges one record into the token file. Returns whether the incoming version was stored.
fn merge_record(
    change: &mut WriteTransaction<'_>,
    incoming: &IncomingRecord,
    discarded: &mut Vec<Id>,
) -> Result<bool> {
    let id = incoming.id;
    let Ok(remote) = &incoming.record else {
        // The value is invalid, so overwrite it with this host's version, if there is one.
        return match incoming.record {
            Err(ValueRejection::Invalid(_) | ValueRejection::RemovedSigner(_)) => {
                queue_record_for_resend(change, id).map(|()| false)
            }
            _ => Ok(false),
        };
    };
    let local = change.full_record(id)?;
    let verdict = match &local {
        Some(local) if change.is_awaiting_replication(id)? => {
            resolve_conflict_with_unreplicated(local, remote)
        }
        // A new epoch brings every record again.
        Some(local) if local == remote => return countersign_member_record(change, incoming).map(|()| false),
        local => resolve_conflict(local.as_ref(), remote),
    };
    let unsent_logout = match &local {
        Some(local) => {
            reconciliation::find_concurrent_logout(change, &local.record.header, &remote.record.header)?
        }
        None => None,
    };
    match verdict {
        MergeOutcome::Identical => {
            mark_as_sent(change, remote)?;
            countersign_member_record(change, incoming).map(|()| false)
        }
        MergeOutcome::KeepLocal => {
            reconciliation::merge_discarded_version(change, remote)?;
            // A value that this host has read before is no other logout.
            if let Some(user) = unsent_logout.filter(|_| incoming.is_unread) {
                reconciliation::repeat_logout(change, user)?;
            }
            let priority = local.map_or(OutboxPriority::Normal, |local| choose_priority(&local, remote));
            change.add_to_outbox(id, priority).map(|()| false)
        }
        MergeOutcome::KindMismatch => Ok(false),
        MergeOutcome::TakeRemote => {
            if let Some(local) = local
                .as_ref()
                .filter(|_| change.is_awaiting_replication(id).inspect_err(Error::log).unwrap_or(false))
            {
                change.record_lost_conflict(id, local.record.header.version)?;
                let note = PendingAuditEntry::of(Event::Overruled)
                    .object(id)
                    .detail("version", local.record.header.version);
                change.append_audit_entry(note.detail("by", remote.record.header.author))?;
                discarded.push(id);
            }
            change.apply_remote(remote)?;
            unsent_logout.map_or(Ok(()), |user| reconciliation::repeat_logout(change, user))?;
            countersign_member_record(change, incoming)?;
            local
                .map_or(Ok(()), |local| reconciliation::merge_discarded_version(change, &local))
                .map(|()| true)
        }
    }
}

/// Returns the priority of a local record that wins against the one in etcd.
fn choose_priority(local: &RecordRow, remote: &RecordRow) -> OutboxPriority {
    let (local, remote) = (&local.record.header, &remote.record.header);
    if local.epoch > remote.epoch && *local == (RecordHeader { epoch: local.epoch, ..*remote }) {
        OutboxPriority::Bulk
    } else if is_urgent_record(local) {
        OutboxPriority::Urgent
    } else {
        OutboxPriority::Normal
    }
}

/// If another member's membership record is signed only by that member, queues it to be resent with this host's
/// signature. Hosts that do not know the new member yet would reject the self-signed record.
fn countersign_member_record(change: &mut WriteTransaction<'_>, incoming: &IncomingRecord) -> Result<()> {
    let of_another = change.member_id() != Some(incoming.id);
    if incoming.is_self_signed && of_another {
        change.add_to_outbox(incoming.id, OutboxPriority::Urgent)
    } else {
        Ok(())
    }
}

/// For tests that pass records from host to host without etcd.
#[cfg(test)]
impl Replica<'_> {
    /// Returns a record's etcd key and value.
    pub(crate) fn encode_record(&self, row: &RecordRow) -> Result<(Vec<u8>, Vec<u8>)> {
        self.encode_put(row).map(|put| (put.key, put.value))
    }

    pub(crate) fn mark_sent(&self, sent: &[RecordRow]) -> Result<()> {
        self.member.write(|change| sent.iter().try_for_each(|row| mark_as_sent(change, row)))
    }
}
