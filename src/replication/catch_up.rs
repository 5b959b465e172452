//! Catching up with etcd after connecting: a host reads the changes since it was last connected, or does a full resync
//! if it cannot determine them.
//!
//! A host resends whatever etcd has lost. But an etcd without any member of the token counts as the wrong cluster until
//! `cluster resync` is run. Otherwise the host would continue there alone, and mistake that for a majority.

use super::error::ReplicationError;
use super::etcd::{KeyValue, ResponseHeader};
use super::etcd_client::{EtcdClient, KeyChange};
use super::pages::{PAGE_SIZE, Paginator};
use super::replica::Replica;
use super::report;
use std::collections::HashSet;
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_token::store::{ReadRecords, ReplicationPosition};

impl Replica<'_> {
    /// Reads and applies the changes in etcd since this host's position.
    ///
    /// Does a full resync if there is no position, if etcd is a different cluster or was restored from an older
    /// snapshot, or if `needs_full_resync` is set. A full resync also sends the records that etcd lacks. `progress`
    /// receives the number of records read, and the total.
    pub(crate) async fn catch_up(
        &mut self,
        client: &mut EtcdClient,
        progress: &mut dyn FnMut(u64, u64),
    ) -> std::result::Result<(), ReplicationError> {
        // Retry the records that etcd rejected earlier, because it may accept them now.
        self.etcd.unsendable.clear();
        let first = client.get_prefix(&self.member.etcd_keys.members_prefix()).await?;
        let epochs = client.get_prefix(&self.member.etcd_keys.epochs_prefix()).await?;
        let header = first.header.unwrap_or_default();
        // A former cluster member must not continue alone in an empty etcd. But if the host's own member record has not
        // been sent yet, the cluster is new, and etcd may be empty.
        let was_member = self.etcd.position.revision > 0
            && !self.member.store.is_awaiting_replication(self.member.signer.id)?;
        if first.kvs.is_empty() && was_member && !self.etcd.needs_full_resync {
            return Err(ReplicationError::WrongCluster(client.endpoint.clone()));
        }
        let (metadata_count, mut seen) = ((first.kvs.len() + epochs.kvs.len()) as u64, HashSet::new());
        let reason = self.full_resync_reason(client, &header).await?;
        if let Some(reason) = reason {
            (self.etcd.newest, self.etcd.position) = (None, ReplicationPosition::default());
            self.etcd.record_revisions.clear();
            self.etcd.has_skipped_values = false;
            self.report.metrics.newest_revision = 0;
            self.report.metrics.full_resyncs += 1;
            self.report.log_full_resync(reason);
        }
        self.apply_page(first.kvs, &mut seen)?;
        self.apply_page(epochs.kvs, &mut seen)?;
        self.check_epoch()?;
        let count = self.read_pages(client, header.revision, &mut seen, progress).await?;
        if reason.is_some() {
            self.resend_missing_records(&seen)?;
        } else if self.member.store.digest_summary()?.1
            > metadata_count + count + self.member.store.count_unreplicated()?
        {
            // Somebody deleted records in etcd while no host was connected.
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
        let requested = std::mem::take(&mut self.etcd.needs_full_resync);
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

    /// Applies the changes since the position, as of `revision`. Returns the number of records in etcd at that
    /// revision.
    async fn read_pages(
        &mut self,
        client: &mut EtcdClient,
        revision: i64,
        seen: &mut HashSet<Id>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> std::result::Result<u64, ReplicationError> {
        // Start reading after the revision of the newest value known to be in etcd, if that is older than the saved
        // replication position. Normally there are no records between those two revisions. There can be some if etcd
        // was restored from a snapshot and has been written to since.
        let upto = self.etcd.newest.as_ref().map_or(i64::MAX, |etcd_state| etcd_state.revision);
        let first_revision = self.etcd.position.revision.min(upto) + 1;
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
                self.send_outbox(client).await?;
            }
        }
        Ok(count.unwrap_or_default())
    }

    /// Reads the records of members and epochs.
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

    fn apply_page(&mut self, page: Vec<KeyValue>, seen: &mut HashSet<Id>) -> Result<()> {
        seen.extend(page.iter().filter_map(|kv| self.member.etcd_keys.parse_record_id(&kv.key)));
        let page = page.into_iter();
        let page = page.map(|kv| KeyChange { key: kv.key, value: Some(kv.value), revision: kv.mod_revision });
        self.apply_changes(page.collect())
    }

    fn resend_missing_records(&mut self, seen: &HashSet<Id>) -> Result<()> {
        let missing: Vec<Id> =
            self.member.store.all_ids()?.into_iter().filter(|id| !seen.contains(id)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        self.member.write(|change| missing.iter().try_for_each(|id| change.add_to_outbox(*id)))
    }
}
