//! Catching up with etcd after connecting: a host reads the changes since it was last connected, or does a full resync
//! if it cannot determine them.
//!
//! A host resends any records that etcd has lost. But if etcd contains no member record of the token at all, the host
//! treats it as the wrong cluster until an operator runs `cluster resync`. Otherwise the host could continue alone in
//! an unrelated etcd, and mistake that for a majority.

use super::error::ReplicationError;
use super::etcd_client::{EtcdChange, EtcdClient};
use super::etcd_messages::{KeyValue, ResponseHeader};
use super::pages::{PAGE_SIZE, Paginator};
use super::replica::Replica;
use super::report;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{OutboxPriority, ReadRecords, RecordKind, ReplicationPosition};
use strongroom_token::cluster::capacity::is_urgent_record;

impl Replica<'_> {
    /// Reads and applies the changes in etcd since the last revision that this host has applied. `progress` receives
    /// the number of records read, and the total.
    ///
    /// A full resync instead reads all records, and sends those that etcd lacks. It happens if:
    ///
    /// * this host has never read from etcd;
    /// * etcd is a different cluster, or was restored from an older snapshot;
    /// * `needs_full_resync` is set.
    pub(crate) async fn catch_up(
        &mut self,
        client: &mut EtcdClient,
        progress: &mut dyn FnMut(u64, u64),
    ) -> std::result::Result<(), ReplicationError> {
        self.revoke_removed_members()?;
        self.drop_damaged_outbox_entries()?;
        // Retry the records that etcd rejected earlier, because it may accept them now.
        self.etcd.unsendable.clear();
        let first = client.get_prefix(&self.member.etcd_keys.members_prefix()).await?;
        let epochs = client.get_prefix(&self.member.etcd_keys.epochs_prefix()).await?;
        let header = first.header.unwrap_or_default();
        // If this host has replicated before but etcd lists no members, it is the wrong etcd. The exception is a newly
        // created cluster, whose first member record has not been sent yet.
        let was_member = self.etcd.position.revision > 0
            && !self.member.store.is_awaiting_replication(self.member.signer.id)?;
        if first.kvs.is_empty() && was_member && !self.etcd.needs_full_resync {
            return Err(ReplicationError::WrongCluster(client.endpoint.clone()));
        }
        let (metadata_count, mut seen) = ((first.kvs.len() + epochs.kvs.len()) as u64, HashSet::new());
        let last_read = self.member.store.position()?;
        let reason = self.full_resync_reason(client, &header).await?;
        let is_same_etcd = was_member && last_read.etcd_cluster_id == header.cluster_id;
        // A restored etcd can keep its id, and uses its revisions again.
        let is_same_history = is_same_etcd
            && last_read.revision <= header.revision
            && match &self.etcd.newest {
                Some(newest) if reason.is_some() => newest.exists_in(client).await?,
                _ => true,
            };
        if let Some(reason) = reason {
            // Only now may the request be cleared: without a position, an interrupted resync begins again.
            (self.etcd.newest, self.etcd.position) = (None, ReplicationPosition::default());
            self.etcd.needs_full_resync = false;
            self.etcd.record_revisions.clear();
            self.etcd.has_skipped_values = false;
            self.report.metrics.newest_revision = 0;
            self.report.metrics.full_resyncs += 1;
            self.report.log_full_resync(reason);
        }
        self.apply_page(first.kvs, &mut seen)?;
        self.apply_page(epochs.kvs, &mut seen)?;
        self.check_still_member_with_current_key()?;
        let count = self.read_pages(client, header.revision, &mut seen, progress).await?;
        if !is_same_history && self.member.store.ring().epochs.len() > 1 {
            // The members are still signing a removed host's records again, and any of those may be new to this host.
            self.record_missed_changes(0)?;
        } else if is_same_etcd {
            self.record_missed_changes(last_read.revision)?;
        }
        self.forget_settled_changes()?;
        if reason.is_some() {
            self.resend_missing_records(&seen)?;
        } else if self.member.store.digest_summary()?.1
            > metadata_count + count + self.member.store.count_unreplicated()?
        {
            // The local store has more replicated records than etcd, so records were deleted from etcd while no host
            // was connected.
            self.report.warn("etcd has lost records: comparing all records".into());
            self.request_full_resync("etcd has lost records");
        }
        self.save_position(ReplicationPosition {
            etcd_cluster_id: header.cluster_id,
            revision: header.revision,
        })?;
        Ok(())
    }

    async fn full_resync_reason(
        &mut self,
        client: &mut EtcdClient,
        now: &ResponseHeader,
    ) -> std::result::Result<Option<&'static str>, ReplicationError> {
        let requested = self.etcd.needs_full_resync;
        let reason = report::full_resync_reason(requested, self.etcd.position, now.cluster_id, now.revision);
        match &self.etcd.newest {
            Some(etcd_state) if reason.is_none() && !etcd_state.exists_in(client).await? => {
                self.report.warn(
                    "etcd's history has changed (restored, or compacted long ago): comparing all records"
                        .into(),
                );
                Ok(Some("etcd's history has changed"))
            }
            _ => Ok(reason),
        }
    }

    /// Reads and applies, page by page, the records that changed since this host's last applied revision. All pages are
    /// read at etcd revision `revision`. Returns the total number of records in etcd at that revision.
    async fn read_pages(
        &mut self,
        client: &mut EtcdClient,
        revision: i64,
        seen: &mut HashSet<Id>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> std::result::Result<u64, ReplicationError> {
        // Start after the older of two revisions: the last one applied, and that of the newest value seen in etcd.
        // Normally no record lies between them. Some can, if etcd was restored from a snapshot and then written to.
        let upto = self.etcd.newest.as_ref().map_or(i64::MAX, |etcd_state| etcd_state.revision);
        let first_revision = self.etcd.position.revision.min(upto) + 1;
        self.etcd.tracked_since = self.etcd.tracked_since.min(first_revision - 1);
        let mut pages = Paginator::new(self.member.etcd_keys.records_prefix(), PAGE_SIZE)
            .at_revision(revision)
            .modified_since(first_revision);
        let (mut next, mut count) = (pages.next_page(client).await?, None);
        let traffic = Arc::clone(&client.traffic);
        while let Some(page) = next {
            count.get_or_insert(page.total);
            progress(page.read, page.total);
            self.member.store.set_bulk_mode(pages.has_more());
            // While this page is applied, etcd sends the next one.
            let take = || self.apply_page(page.values, seen);
            let (following, taken) = traffic.run_while_waiting(pages.next_page(client), take).await;
            taken?;
            next = following?;
            if next.is_some() && self.report.condition.connected {
                // Send pending changes between pages, so that local writers need not wait for a long read to finish.
                self.send_outbox(client, Duration::MAX).await?;
            }
        }
        Ok(count.unwrap_or_default())
    }

    /// Reads and applies etcd's records of the cluster's members and epochs (generations of the cluster key).
    pub(crate) async fn read_members(
        &mut self,
        client: &mut EtcdClient,
    ) -> std::result::Result<(), ReplicationError> {
        for prefix in [self.member.etcd_keys.members_prefix(), self.member.etcd_keys.epochs_prefix()] {
            let found = client.get_prefix(&prefix).await?;
            self.apply_page(found.kvs, &mut HashSet::new())?;
        }
        Ok(())
    }

    pub(crate) fn apply_page(&mut self, page: Vec<KeyValue>, seen: &mut HashSet<Id>) -> Result<()> {
        seen.extend(page.iter().filter_map(|kv| self.member.etcd_keys.parse_record_id(&kv.key)));
        let page = page.into_iter();
        let page =
            page.map(|kv| EtcdChange { key: kv.key, value: Some(kv.value), revision: kv.mod_revision });
        self.apply_changes(page.collect())
    }

    fn resend_missing_records(&mut self, seen: &HashSet<Id>) -> Result<()> {
        // Members, epochs and removals go first, because a host that was away needs them to verify and decrypt the rest.
        let store = &self.member.store;
        let removed = store.list_tombstones(RecordKind::Member)?;
        let first_kinds = [RecordKind::Member, RecordKind::Epoch, RecordKind::User];
        let [members, epochs, users] = first_kinds.map(|kind| store.list(kind));
        let first = [members?, epochs?, removed, users?].concat();
        let first = first.iter().map(|header| (header.id, OutboxPriority::Urgent));
        let mut rest = Vec::new();
        for kind in RecordKind::ALL.into_iter().filter(|kind| !first_kinds.contains(kind)) {
            rest.extend(store.list(kind)?);
        }
        // Earlier withdrawals precede the keys, but may be too many to precede new changes.
        rest.sort_by_key(|header| !is_urgent_record(header));
        let all = first.chain(rest.iter().map(|header| (header.id, OutboxPriority::Bulk)));
        let missing: Vec<_> = all.filter(|(id, _)| !seen.contains(id)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.member.write(|change| {
            missing.iter().try_for_each(|(id, priority)| change.add_to_outbox(*id, *priority))
        })
    }
}
