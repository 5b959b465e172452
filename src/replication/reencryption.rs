//! Re-encryption after a new epoch has begun.
//!
//! Each host re-encrypts its token file. One host at a time then sends the values that etcd has under an earlier epoch
//! again, no faster than the others apply them, so that a withdrawal never finds a long queue. Finally each host discards
//! the earlier secrets. A host that is interrupted starts over, and skips what is done.

use super::error::ReplicationResult;
use super::etcd_client::EtcdClient;
use super::etcd_messages::KeyValue;
use super::host_status::HostStatus;
use super::pages::Paginator;
use super::receive::queue_record_for_resend;
use super::replica::Replica;
use super::send::MAX_BATCH_RECORDS;
use super::wire;
use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{OutboxMark, OutboxPriority, ReadRecords, ReencryptCursor};
use strongroom_token::WriteAuditLog;
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::cluster::epochs;

/// The number of records that are re-encrypted in one transaction.
const REENCRYPT_BATCH_SIZE: usize = 256;
/// The number of etcd's values that one step examines.
const SCAN_PAGE_SIZE: i64 = 500;
/// How many bytes of re-encrypted values a member may have left to apply. That is a few thousand keys.
const MAX_UNAPPLIED_BYTES: usize = 4 << 20;
/// What a small value counts as, because its signature takes as long to verify.
const MIN_VALUE_BYTES: usize = 1024;
/// The pause before a host checks its work. Values of the earlier epoch that were in transit arrive meanwhile.
const OLD_EPOCH_ACCEPTANCE_PERIOD: Duration = Duration::from_secs(3);
/// How long a host gives each member that precedes it to announce its work.
const SCAN_STAGGER_DELAY: Duration = Duration::from_secs(2);

/// What this host's status says about its re-encryption.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReencryptionProgress {
    pub epoch: u32,
    /// The records that are left in the token file. Counting them again would read the whole file.
    pub remaining: u64,
    pub is_working: bool,
}

#[derive(Default)]
pub(crate) enum Reencryption {
    ScanFile(ReencryptCursor),
    /// The scan of etcd waits for this time, and until these records have left the outbox.
    Wait {
        until: Instant,
        queued: OutboxMark,
    },
    ScanEtcd(EtcdScan),
    /// Only damaged records still need an earlier secret.
    AwaitRepair,
    #[default]
    Idle,
}

pub(crate) struct EtcdScan {
    ranges: Vec<Paginator>,
    found: bool,
    /// For each page that a member may not have applied: etcd's revision before it, and its size in bytes.
    unapplied: VecDeque<(i64, usize)>,
}

impl Reencryption {
    /// Takes the next step. Returns whether another can follow at once.
    pub(crate) async fn step(
        &mut self,
        host: &mut Replica<'_>,
        client: &mut EtcdClient,
    ) -> ReplicationResult<bool> {
        let ring = host.member.store.ring();
        let epoch = ring.current_epoch();
        if ring.epochs.len() < 2 || host.has_epoch_conflict() {
            *self = Reencryption::Idle;
            host.report.reencryption = ReencryptionProgress::default();
            return Ok(false);
        }
        if host.report.reencryption.epoch != epoch {
            *self = Reencryption::Idle;
        }
        host.report.reencryption.is_working =
            !matches!(self, Reencryption::Wait { .. } | Reencryption::AwaitRepair);
        *self = match self {
            Reencryption::Idle => {
                // These may have waited for a new epoch, also if this host has begun it.
                host.etcd.unsendable.clear();
                let remaining = host.member.store.records_needing_reencryption()?;
                host.report.reencryption = ReencryptionProgress { epoch, remaining, is_working: true };
                Reencryption::ScanFile(ReencryptCursor::default())
            }
            Reencryption::ScanFile(cursor) => reencrypt_batch_in_file(host, *cursor)?,
            Reencryption::Wait { until, queued } => {
                if *until > Instant::now()
                    || is_left_to_another(host)?
                    || host.member.store.has_unreplicated_up_to(*queued, OutboxPriority::Bulk)?
                {
                    return Ok(false);
                }
                Reencryption::ScanEtcd(EtcdScan::new(host)?)
            }
            Reencryption::ScanEtcd(scan) if !scan.ranges.is_empty() => return scan.step(host, client).await,
            Reencryption::ScanEtcd(scan) if scan.found => {
                Reencryption::wait(host, OLD_EPOCH_ACCEPTANCE_PERIOD)?
            }
            Reencryption::ScanEtcd(_) => {
                discard_earlier_epochs(host)?;
                Reencryption::AwaitRepair
            }
            Reencryption::AwaitRepair if !host.member.token.known_damage().buckets.is_empty() => {
                return Ok(false);
            }
            Reencryption::AwaitRepair => Reencryption::Idle,
        };
        Ok(true)
    }

    fn wait(host: &Replica<'_>, delay: Duration) -> Result<Reencryption> {
        Ok(Reencryption::Wait { until: Instant::now() + delay, queued: host.member.store.outbox_mark()? })
    }
}

fn reencrypt_batch_in_file(host: &mut Replica<'_>, cursor: ReencryptCursor) -> Result<Reencryption> {
    let progress = &mut host.report.reencryption;
    match host.member.write(|change| change.reencrypt_batch(cursor, REENCRYPT_BATCH_SIZE))? {
        Some(cursor) => {
            progress.remaining = progress.remaining.saturating_sub(REENCRYPT_BATCH_SIZE as u64).max(1);
            Ok(Reencryption::ScanFile(cursor))
        }
        None if cursor.has_changed_records => Ok(Reencryption::ScanFile(ReencryptCursor::default())),
        None => {
            progress.remaining = 0;
            log::info!(
                "cluster: all records in this token file are now encrypted with the key of epoch {}",
                progress.epoch
            );
            Reencryption::wait(host, SCAN_STAGGER_DELAY * list_preceding_members(host)?.len() as u32)
        }
    }
}

/// Returns the members whose turn at etcd comes before this host's. The one that has begun the epoch is first.
fn list_preceding_members(host: &Replica<'_>) -> Result<Vec<Id>> {
    let first = epochs::current_epoch_author(&host.member.store)?;
    let turn = |member: &Id| (Some(*member) != first, *member);
    Ok(host
        .member
        .signers
        .keys()
        .filter(|member| turn(member) < turn(&host.member.signer.id))
        .copied()
        .collect())
}

fn is_left_to_another(host: &Replica<'_>) -> Result<bool> {
    let preceding = list_preceding_members(host)?;
    // Release 0.5.0 does not say whether it is at work, and waits for nobody.
    let has_backlog = |status: &HostStatus| status.pending > MAX_BATCH_RECORDS as u64;
    Ok(host.report.peers.running_members().any(|(member, _, status)| {
        status
            .is_reencrypting
            .map_or(has_backlog(status), |is_working| is_working && preceding.contains(&member))
    }))
}

impl EtcdScan {
    /// etcd counts all remaining keys of a range for each page. So a large token is read in many short ranges, by the
    /// first hex digits of the ids.
    fn new(host: &Replica<'_>) -> Result<EtcdScan> {
        let (_, records) = host.member.store.digest_summary()?;
        let mut prefixes = vec![host.member.etcd_keys.records_prefix()];
        while records / prefixes.len() as u64 > 4 * SCAN_PAGE_SIZE as u64 {
            let extend = |prefix: &Vec<u8>| b"0123456789abcdef".map(|digit| [&prefix[..], &[digit]].concat());
            prefixes = prefixes.iter().flat_map(extend).collect();
        }
        let ranges = prefixes.into_iter().map(|prefix| Paginator::new(prefix, SCAN_PAGE_SIZE)).collect();
        Ok(EtcdScan { ranges, found: false, unapplied: VecDeque::new() })
    }

    /// Queues the old values of one page. Returns false if it must wait.
    async fn step(&mut self, host: &mut Replica<'_>, client: &mut EtcdClient) -> ReplicationResult<bool> {
        if self.is_ahead_of_members(host)
            || is_left_to_another(host)?
            || host.member.store.has_more_bulk_records_than(MAX_BATCH_RECORDS + host.etcd.unsendable.len())?
        {
            return Ok(false);
        }
        let Some(range) = self.ranges.last_mut() else { return Ok(true) };
        let mut values = range.next_page(client).await?.map(|page| page.values).unwrap_or_default();
        self.ranges.pop_if(|range| !range.has_more());
        values.retain(|kv| !wire::is_current_epoch(&host.member.store, &kv.key, &kv.value));
        let bytes = values.iter().map(|kv| kv.value.len().max(MIN_VALUE_BYTES)).sum();
        // After an error this page is skipped, so another pass must follow.
        if queue_old_values(host, values).inspect_err(|_| self.found = true)? {
            self.found = true;
            self.unapplied.push_back((host.report.metrics.newest_revision, bytes));
        }
        Ok(true)
    }

    fn is_ahead_of_members(&mut self, host: &Replica<'_>) -> bool {
        let applied = host.report.peers.slowest_revision();
        self.unapplied.retain(|(revision, _)| *revision > applied);
        self.unapplied.iter().map(|(_, bytes)| bytes).sum::<usize>() > MAX_UNAPPLIED_BYTES
    }
}

/// Queues this host's versions of these values, and returns whether it has any.
fn queue_old_values(host: &mut Replica<'_>, values: Vec<KeyValue>) -> Result<bool> {
    let mut ids = Vec::new();
    // A batch is accepted only if this host knows the revisions of all its values.
    let mut unread = Vec::new();
    for kv in values {
        let Some(id) = host.member.etcd_keys.parse_record_id(&kv.key) else { continue };
        if host.etcd.record_revisions.get(&id) < Some(&kv.mod_revision) {
            match host.member.unpack_record(&kv.key, &kv.value) {
                Ok(_) => unread.push(kv),
                Err(_) if !host.member.store.contains(id)? => continue,
                Err(rejection) if host.may_overwrite(&rejection) => {
                    host.report_rejection(&kv.key, kv.mod_revision, &rejection, kv.value.get(..16));
                    host.etcd.record_revisions.insert(id, kv.mod_revision);
                }
                Err(_) => {}
            }
        }
        ids.push(id);
    }
    host.apply_page(unread, &mut HashSet::new())?;
    if !host.member.token.known_damage().buckets.is_empty() {
        // Another member sends a record that is damaged here.
        ids.retain(|id| host.member.store.full_record(*id).is_ok());
    }
    if !ids.is_empty() {
        host.member.write(|change| ids.iter().try_for_each(|id| queue_record_for_resend(change, *id)))?;
    }
    Ok(!ids.is_empty())
}

/// Discards the secrets of earlier epochs (cluster key generations). Called once all records on this host and in etcd
/// use the current epoch.
fn discard_earlier_epochs(host: &mut Replica<'_>) -> Result<()> {
    let gone = host.member.write(|change| {
        let gone = change.drop_old_epochs()?;
        for number in &gone {
            change.append_audit_entry(PendingAuditEntry::of(Event::EpochEnded).detail("epoch", number))?;
        }
        Ok(gone)
    })?;
    if gone.is_empty() {
        // The old secrets are still needed, because a local process has just written a record under an old cluster key.
        // The next step starts over.
        return Ok(());
    }
    host.member.store.refresh()?;
    host.etcd.compaction.schedule(host.etcd.position.revision);
    let current = host.member.store.ring().current_epoch();
    log::info!("cluster: all records now belong to epoch {current}; earlier epochs are closed");
    Ok(())
}
