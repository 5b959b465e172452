//! Catching up with etcd after connecting: a host reads the changes since it was last connected, or does a full resync
//! if it cannot determine them.
//!
//! A host resends whatever etcd has lost. But an etcd without any member of the token counts as the wrong cluster until
//! `cluster resync` is run. Otherwise the host would continue there alone, and mistake that for a majority.

use super::engine::{Engine, Seen};
use super::etcd::{Header, KeyValue};
use super::pages::{PAGE, Pages};
use super::report;
use super::stop::Stop;
use super::this_host::ThisHost;
use std::collections::HashSet;
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_token::store::{Position, ReadRecords};

impl ThisHost<'_> {
    /// Reads and applies the changes in etcd since this host's position.
    ///
    /// Does a full resync if there is no position, if etcd is a different cluster or was restored from an older
    /// snapshot, or if `read_again` is set. A full resync also sends the records that etcd lacks. `progress` receives
    /// the number of records read, and the total.
    pub async fn catch_up(
        &mut self,
        engine: &mut Engine,
        watch: &mut dyn FnMut(u64, u64),
    ) -> std::result::Result<(), Stop> {
        // By now, etcd may accept what it refused before.
        self.etcd.skipped.clear();
        let first = engine.all(&self.member.places.members()).await?;
        let epochs = engine.all(&self.member.places.epochs()).await?;
        let header = first.header.unwrap_or_default();
        // A former cluster member must not continue alone in an empty etcd. But if the host's own member record has not
        // been sent yet, the cluster is new, and etcd may be empty.
        let was_there =
            self.etcd.position.revision > 0 && !self.member.store.is_pending(self.member.signer.id)?;
        if first.kvs.is_empty() && was_there && !self.etcd.read_again {
            return Err(Stop::WrongCluster(engine.endpoint.clone()));
        }
        let (beside, mut seen) = ((first.kvs.len() + epochs.kvs.len()) as u64, HashSet::new());
        let why = self.why_everything(engine, &header).await?;
        if let Some(why) = why {
            (self.etcd.newest, self.etcd.position) = (None, Position::default());
            self.etcd.known.clear();
            self.etcd.left_out = false;
            self.report.numbers.newest = 0;
            self.report.numbers.read_again += 1;
            self.report.everything(why);
        }
        self.take_page(first.kvs, &mut seen)?;
        self.take_page(epochs.kvs, &mut seen)?;
        self.check_epoch()?;
        let count = self.read_pages(engine, header.revision, &mut seen, watch).await?;
        if why.is_some() {
            self.send_what_lacks(&seen)?;
        } else if self.member.store.summary()?.1 > beside + count + self.member.store.pending()? {
            // Somebody deleted records in etcd while no host was connected.
            self.report.notice("etcd has lost records: comparing all records".into());
            self.read_again_because("etcd has lost records");
        }
        self.save(Position { engine: header.cluster_id, revision: header.revision })?;
        Ok(())
    }

    async fn why_everything(
        &mut self,
        engine: &mut Engine,
        now: &Header,
    ) -> std::result::Result<Option<&'static str>, Stop> {
        let asked = std::mem::take(&mut self.etcd.read_again);
        let why = report::why_everything(asked, self.etcd.position, now.cluster_id, now.revision);
        match &self.etcd.newest {
            Some(etcd_state) if why.is_none() && !etcd_state.holds(engine).await? => {
                self.report.notice(
                    "etcd's history has changed (restored, or compacted long ago): comparing all records".into(),
                );
                Ok(Some("etcd's history has changed"))
            }
            _ => Ok(why),
        }
    }

    /// Applies the changes since the position, as of `revision`. Returns the number of records in etcd at that
    /// revision.
    async fn read_pages(
        &mut self,
        engine: &mut Engine,
        revision: i64,
        seen: &mut HashSet<Id>,
        watch: &mut dyn FnMut(u64, u64),
    ) -> std::result::Result<u64, Stop> {
        // Start at the value that `etcd_state` checked, if that is older than the position. There are no records in
        // between, unless etcd was restored from a snapshot and has been written to since.
        let upto = self.etcd.newest.as_ref().map_or(i64::MAX, |etcd_state| etcd_state.revision);
        let news = self.etcd.position.revision.min(upto) + 1;
        let mut pages = Pages::of(self.member.places.records(), PAGE).at(revision).since(news);
        let (mut next, mut count) = (pages.next(engine).await?, None);
        let traffic = Arc::clone(&engine.traffic);
        while let Some(page) = next {
            count.get_or_insert(page.all);
            watch(page.read, page.all);
            self.member.store.expect_more(pages.more());
            // While this page is applied, etcd sends the next one.
            let take = || self.take_page(page.values, seen);
            let (following, taken) = traffic.meanwhile(pages.next(engine), take).await;
            taken?;
            next = following?;
            if next.is_some() && self.report.condition.connected {
                // Send pending changes between pages, so that local writers need not wait for a long read to finish.
                self.send(engine).await?;
            }
        }
        Ok(count.unwrap_or_default())
    }

    /// Reads the records of members and epochs.
    pub async fn read_members(&mut self, engine: &mut Engine) -> std::result::Result<(), Stop> {
        for folder in [self.member.places.members(), self.member.places.epochs()] {
            let found = engine.all(&folder).await?;
            self.take_page(found.kvs, &mut HashSet::new())?;
        }
        Ok(())
    }

    fn take_page(&mut self, page: Vec<KeyValue>, seen: &mut HashSet<Id>) -> Result<()> {
        seen.extend(page.iter().filter_map(|kv| self.member.places.id(&kv.key)));
        let page = page.into_iter();
        let page = page.map(|kv| Seen { key: kv.key, value: Some(kv.value), revision: kv.mod_revision });
        self.take(page.collect())
    }

    fn send_what_lacks(&mut self, seen: &HashSet<Id>) -> Result<()> {
        let lacks: Vec<Id> =
            self.member.store.all_ids()?.into_iter().filter(|id| !seen.contains(id)).collect();
        if lacks.is_empty() {
            return Ok(());
        }
        self.member.write(|change| lacks.iter().try_for_each(|id| change.send(*id)))
    }
}
