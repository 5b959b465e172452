//! Sends this host's changes to etcd. The batches are pipelined: while etcd stores one, this thread marks the previous
//! one as sent and prepares the next.

use super::engine::{Engine, Fault, Put, Seen};
use super::etcd::KeyValue;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::wire::{self, Refusal};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_token::cluster::reconciliation;
use strongroom_token::store::merge::{Verdict, decide_unsent};
use strongroom_token::store::{Header, Kind, ReadRecords, RecordRow};

/// The maximum number of records in one transaction. etcd's default limit is 128 operations.
const BATCH: usize = 64;
/// The maximum size of one transaction, in bytes. etcd's default limit is 1.5 MiB.
const BATCH_BYTES: usize = 1 << 20;
/// How long this host may send batches back to back before it reads other members' changes.
const BURST: Duration = Duration::from_millis(100);
/// The maximum number of attempts to send a record that other hosts change concurrently.
const TRIES: usize = 16;

/// The records of one transaction, and their encoded values.
struct Batch {
    records: Vec<RecordRow>,
    puts: Vec<Put>,
}

/// Records that etcd has stored, but that the token file does not mark as sent yet.
struct Sent {
    records: Vec<RecordRow>,
    /// The etcd key and value of one of the records, for restore detection.
    one: (Vec<u8>, Vec<u8>),
    revision: i64,
}

impl ThisHost<'_> {
    /// Sends the oldest records of the outbox. Returns whether there may be more.
    pub async fn send(&mut self, engine: &mut Engine) -> std::result::Result<bool, Stop> {
        let (begun, mut sent) = (Instant::now(), None);
        let mut next = self.batch(&[])?;
        if next.is_none() {
            self.member.store.expect_more(false);
        }
        while let Some(Batch { records, puts }) = next {
            let one = puts.first().map(|put| (put.key.clone(), put.value.clone())).unwrap_or_default();
            let traffic = Arc::clone(&engine.traffic);
            let last = sent.take();
            self.member.store.expect_more(records.len() == BATCH);
            let work = || {
                self.note(last)?;
                if begun.elapsed() < BURST { self.batch(&records) } else { Ok(None) }
            };
            let (answer, following) = traffic.meanwhile(engine.swap(puts), work).await;
            match answer {
                Ok(Ok(revision)) => sent = Some(Sent { records, one, revision }),
                Ok(Err(_)) | Err(Fault::Unfit(_)) => {
                    following?;
                    for whole in records {
                        self.send_one(engine, whole).await?;
                    }
                    return Ok(true);
                }
                Err(fault) => return Err(fault.into()),
            }
            next = following?;
        }
        let more = sent.is_some();
        self.note(sent)?;
        Ok(more)
    }

    /// Prepares the next batch: the oldest records of the outbox, except those that are `in_flight`.
    fn batch(&mut self, under_way: &[RecordRow]) -> Result<Option<Batch>> {
        loop {
            let records = self.waiting(under_way)?;
            // Another process may have begun an epoch, and written these records under it.
            self.member.store.refresh()?;
            let headers = records.iter().map(|whole| whole.record.header);
            let stale: Vec<Header> = headers.filter(|header| self.member.store.is_stale(header)).collect();
            if stale.is_empty() {
                let puts = records.iter().map(|whole| self.packed(whole)).collect::<Result<Vec<_>>>()?;
                return Ok((!records.is_empty()).then_some(Batch { records, puts }));
            }
            // Re-encrypt them first: members that have discarded the earlier epoch's secret could not decrypt them.
            self.member.write(|change| {
                stale.iter().try_for_each(|header| change.seal_anew(header.kind, header.id))
            })?;
        }
    }

    fn waiting(&mut self, under_way: &[RecordRow]) -> Result<Vec<RecordRow>> {
        let mut bytes = 0;
        let under_way: HashSet<Id> = under_way.iter().map(|whole| whole.record.header.id).collect();
        let waits = |id| !under_way.contains(&id) && !self.etcd.skipped.contains(&id);
        let waiting = self.member.store.outgoing(BATCH, waits)?.into_iter();
        let batch: Vec<RecordRow> = waiting
            .take_while(|whole| {
                let first = bytes == 0;
                bytes += whole.record.body.len() + 200 + 100 * whole.keys.len() + 16 * whole.terms.len();
                first || bytes <= BATCH_BYTES
            })
            .collect();
        batch
            .iter()
            .filter(|whole| whole.record.header.kind == Kind::Member)
            .for_each(|member| self.admit(Some(member)));
        Ok(batch)
    }

    pub fn packed(&self, whole: &RecordRow) -> Result<Put> {
        let key = self.member.places.of_record(whole);
        let value = wire::pack(&self.member.store, &self.member.signer, &key, &wire::plain(whole))?;
        Ok(Put { key, value, since: self.etcd.known.get(&whole.record.header.id).copied().unwrap_or(0) })
    }

    /// Marks these records as sent.
    fn note(&mut self, sent: Option<Sent>) -> Result<()> {
        let Some(Sent { records, one, revision }) = sent else { return Ok(()) };
        self.etcd.note_value(&one.0, &one.1, revision);
        self.member.write(|change| {
            self.etcd.newest.as_ref().map_or(Ok(()), |newest| newest.save(change))?;
            records.iter().try_for_each(|whole| change.sent(whole))
        })?;
        let members =
            records.iter().map(|whole| whole.record.header).filter(|header| header.kind == Kind::Member);
        self.etcd.vouchers.extend(members.map(|header| (header.id, self.member.signer.id)));
        self.etcd.known.extend(records.iter().map(|whole| (whole.record.header.id, revision)));
        self.report.numbers.sent += records.len() as u64;
        self.report.numbers.newest = self.report.numbers.newest.max(revision);
        if records.iter().any(|whole| whole.record.header.kind == Kind::Gone) {
            self.etcd.history.outdate(revision);
        }
        Ok(())
    }

    /// Sends the records of current and removed members ahead of all others. Returns [`Fault::Refused`] if etcd does
    /// not accept one.
    pub async fn send_members(&mut self, engine: &mut Engine) -> std::result::Result<(), Stop> {
        let gone = self.member.store.list(Kind::Gone)?.into_iter().filter(|header| header.was(Kind::Member));
        let members: Vec<Id> =
            self.member.store.list(Kind::Member)?.into_iter().chain(gone).map(|header| header.id).collect();
        for id in members {
            if !self.member.store.is_pending(id)? {
                continue;
            }
            if let Some(whole) = self.member.store.whole(id)? {
                self.admit(Some(&whole).filter(|whole| whole.record.header.kind == Kind::Member));
                self.send_one(engine, whole).await?;
            }
            if self.member.store.is_pending(id)? {
                return Err(Fault::Refused(format!("it does not accept the record of member {id}")).into());
            }
        }
        Ok(())
    }

    /// Sends one record. If etcd has another version of it, conflict resolution decides which one wins.
    async fn send_one(&mut self, engine: &mut Engine, whole: RecordRow) -> std::result::Result<(), Stop> {
        let id = whole.record.header.id;
        for _ in 0..TRIES {
            if self.member.store.is_stale(&whole.record.header) {
                // An epoch began meanwhile. The next batch has this record under the new epoch.
                return Ok(());
            }
            let put = self.packed(&whole)?;
            let one = (put.key.clone(), put.value.clone());
            match engine.swap(vec![put]).await {
                Ok(Ok(revision)) => {
                    return Ok(self.note(Some(Sent { records: vec![whole], one, revision }))?);
                }
                Ok(Err(None)) => drop(self.etcd.known.insert(id, 0)),
                Ok(Err(Some(there))) => match self.compare(&whole, &one.0, there)? {
                    true => return Ok(()),
                    false => continue,
                },
                Err(Fault::Unfit(why)) => {
                    self.etcd.skipped.insert(id);
                    self.report.notice(format!("etcd does not accept record {id}: {why}"));
                    return Ok(());
                }
                Err(fault) => return Err(fault.into()),
            }
        }
        Err(Fault::CutOff(format!("record {id} keeps changing in etcd")).into())
    }

    /// Resolves a conflict between a local record and the value in etcd. Returns true if the local record need not be
    /// sent again.
    fn compare(&mut self, ours: &RecordRow, key: &[u8], there: KeyValue) -> Result<bool> {
        let id = ours.record.header.id;
        match self.member.unpack_record(key, &there.value) {
            // The local record is newer, and overwrites the remote one. But if the remote one may contain something
            // that the local one lacks, it is merged first.
            Ok(theirs)
                if !reconciliation::leaves_something(&theirs)
                    && decide_unsent(ours, &theirs) == Verdict::Ours =>
            {
                self.etcd.known.insert(id, there.mod_revision);
                Ok(false)
            }
            Ok(_) => {
                self.etcd.known.remove(&id);
                let seen = Seen { key: key.to_vec(), value: Some(there.value), revision: there.mod_revision };
                self.take(vec![seen])?;
                Ok(true)
            }
            // No member wrote this value, so the local record overwrites it.
            Err(refusal @ (Refusal::Broken(_) | Refusal::Removed(_))) => {
                self.refuse(key, &refusal, there.value.get(..16));
                self.etcd.known.insert(id, there.mod_revision);
                Ok(false)
            }
            Err(refusal) => {
                self.refuse(key, &refusal, there.value.get(..16));
                self.etcd.skipped.insert(id);
                Ok(true)
            }
        }
    }
}
