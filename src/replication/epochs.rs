//! Re-encryption after a new epoch (cluster key generation) has begun. `token::cluster::epochs` explains epochs.
//!
//! A host takes the epoch's secret from its record, and re-encrypts its local records. Then it does the same for values
//! in etcd that still use an earlier epoch. Finally it discards the earlier secrets. All this happens in small steps
//! between other work. A host that is interrupted starts over, and finds most of the work done.

use super::error::ReplicationError;
use super::etcd_client::EtcdClient;
use super::membership::Membership;
use super::pages::Paginator;
use super::receive::queue_record_for_resend;
use super::replica::Replica;
use super::{block_on, recognition, wire};
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::cluster::epochs;
use strongroom_token::store::{OutboxMark, ReencryptCursor};
use strongroom_token::{Access, Token};

/// The number of records that are re-encrypted in one transaction.
const REENCRYPT_BATCH_SIZE: usize = 64;
/// The number of etcd values that are checked in one step.
const SCAN_PAGE_SIZE: i64 = 500;
/// The minimum time for which both epochs are valid, so that values in transit at the start of the new one are
/// accepted.
const EPOCH_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The member that began the epoch scans etcd first. Each further member waits this much longer, and then checks
/// whether anything is left.
const SCAN_STAGGER_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of attempts to begin an epoch when other hosts do so concurrently.
const MAX_ROTATE_ATTEMPTS: usize = 16;

/// This host's progress in moving to the current epoch.
#[derive(Default)]
pub(crate) struct EpochTransition {
    epoch: u32,
    phase: TransitionPhase,
}

#[derive(Default)]
enum TransitionPhase {
    /// The host is scanning its token file. `mark` is the scan position, and `found` says whether this pass has found a
    /// record of an earlier epoch.
    ScanFile { mark: ReencryptCursor, found: bool },
    /// The host is scanning etcd. `pages` are the remaining pages, and `not_before` is when the scan may start. Outbox
    /// entries up to `sent_before` must be sent first. `found` says whether this pass has found a value of an earlier
    /// epoch.
    ScanEtcd { pages: Paginator, not_before: Instant, sent_before: OutboxMark, found: bool },
    #[default]
    Done,
}

impl TransitionPhase {
    fn start_file_scan() -> TransitionPhase {
        TransitionPhase::ScanFile { mark: ReencryptCursor::default(), found: false }
    }

    /// Starts a new scan of etcd after this delay.
    fn start_etcd_scan(host: &Replica<'_>, after: Duration) -> Result<TransitionPhase> {
        let pages = Paginator::new(host.member.etcd_keys.records_prefix(), SCAN_PAGE_SIZE);
        let (not_before, sent_before) = (Instant::now() + after, host.member.store.outbox_mark()?);
        Ok(TransitionPhase::ScanEtcd { pages, not_before, sent_before, found: false })
    }
}

impl EpochTransition {
    /// Performs the next step of the transition. Returns whether another step can follow immediately.
    pub(crate) async fn step(
        &mut self,
        host: &mut Replica<'_>,
        client: &mut EtcdClient,
    ) -> std::result::Result<bool, ReplicationError> {
        let store = &host.member.store;
        if store.ring().epochs.len() < 2 {
            return Ok(false);
        }
        let current = store.ring().current_epoch();
        if std::mem::replace(&mut self.epoch, current) != current {
            self.phase = TransitionPhase::start_file_scan();
        }
        if let TransitionPhase::ScanEtcd { not_before, sent_before, .. } = &self.phase
            && (*not_before > Instant::now() || store.count_unreplicated_up_to(*sent_before)? > 0)
        {
            return Ok(false);
        }
        self.phase = match std::mem::replace(&mut self.phase, TransitionPhase::start_file_scan()) {
            TransitionPhase::ScanFile { mark, found } => scan_file(host, mark, found)?,
            TransitionPhase::ScanEtcd { pages, found, .. } => scan_etcd(host, client, pages, found).await?,
            TransitionPhase::Done => TransitionPhase::start_file_scan(),
        };
        Ok(!matches!(self.phase, TransitionPhase::Done))
    }
}

fn scan_file(host: &Replica<'_>, mark: ReencryptCursor, found: bool) -> Result<TransitionPhase> {
    match host.member.write(|change| change.reencrypt_batch(mark, REENCRYPT_BATCH_SIZE))? {
        Some(mark) => Ok(TransitionPhase::ScanFile { mark, found: true }),
        None if found => Ok(TransitionPhase::start_file_scan()),
        None => {
            let current = host.member.store.ring().current_epoch();
            log::info!("cluster: all records in this token file are now encrypted with the key of epoch {current}");
            TransitionPhase::start_etcd_scan(host, SCAN_STAGGER_DELAY * count_earlier_scanners(&host.member)?)
        }
    }
}

/// The number of members that scan etcd before this one.
fn count_earlier_scanners(member: &Membership<'_>) -> Result<u32> {
    let first = epochs::current_epoch_author(&member.store)?;
    let members: Vec<Id> = member.signers.keys().copied().collect();
    let at = |id: Id| members.iter().position(|member| *member == id).unwrap_or_default();
    let (own, first) = (at(member.signer.id), first.map_or(0, at));
    let count = members.len().max(1);
    Ok(((own + count - first) % count) as u32)
}

async fn scan_etcd(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
    mut pages: Paginator,
    mut found: bool,
) -> std::result::Result<TransitionPhase, ReplicationError> {
    let member = &host.member;
    let values = pages.next_page(client).await?.map(|page| page.values).unwrap_or_default();
    let old = values.iter().filter(|kv| !wire::is_current_epoch(&member.store, &kv.key, &kv.value));
    let mut again = Vec::new();
    for kv in old {
        let Some(id) = member.etcd_keys.parse_record_id(&kv.key) else { continue };
        if member.unpack_record(&kv.key, &kv.value).is_ok() || member.store.contains(id)? {
            again.push(id);
        }
    }
    found |= !again.is_empty();
    if !again.is_empty() {
        member.write(|change| again.iter().try_for_each(|id| queue_record_for_resend(change, *id)))?;
    }
    Ok(match found {
        _ if pages.has_more() => TransitionPhase::ScanEtcd {
            pages,
            not_before: Instant::now(),
            sent_before: OutboxMark::default(),
            found,
        },
        true => TransitionPhase::start_etcd_scan(host, EPOCH_GRACE_PERIOD)?,
        false => discard_earlier_epochs(host)?,
    })
}

/// Discards the earlier epochs' secrets, once all records here and in etcd use the current epoch.
fn discard_earlier_epochs(host: &mut Replica<'_>) -> Result<TransitionPhase> {
    let gone = host.member.write(|change| {
        let gone = change.drop_old_epochs()?;
        for number in &gone {
            change.append_audit_entry(PendingAuditEntry::of(Event::EpochEnded).detail("epoch", number))?;
        }
        Ok(gone)
    })?;
    if gone.is_empty() {
        // In the meantime, a local process that did not know the new epoch yet has written a record.
        return Ok(TransitionPhase::start_file_scan());
    }
    host.member.store.refresh()?;
    host.etcd.compaction.schedule(host.etcd.position.revision);
    let current = host.member.store.ring().current_epoch();
    log::info!("cluster: all records now belong to epoch {current}; earlier epochs are closed");
    Ok(TransitionPhase::Done)
}

/// Begins a new epoch and returns its number. If `remove` names a member, first removes it from the cluster. If this is
/// interrupted, repeating the call completes it.
pub fn rotate_epoch(
    token: &Token,
    config: &ClusterConfig,
    access: Access<'_>,
    remove: Option<Id>,
) -> std::result::Result<u32, ReplicationError> {
    let mut host = Replica::new(token, &config.prefix)?;
    block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        // Check membership first, so that no member is removed if the new epoch could not be started afterwards.
        recognition::check_members(&mut host, &mut client).await?;
        if let Some(member) = remove {
            token.remove_member(access, member)?;
            host.revoke_member(member)?;
        }
        // Send the member records before the epoch begins, whatever durability is configured: hosts that see the new
        // epoch must know the current members.
        host.send_members(&mut client).await?;
        for _ in 0..MAX_ROTATE_ATTEMPTS {
            host.read_members(&mut client).await?;
            host.check_epoch()?;
            if let Some(member) = remove
                && token.is_excluded_from_epoch(member)?
            {
                return Ok(host.member.store.ring().current_epoch());
            }
            let new = token.propose_epoch(access)?;
            let put = host.encode_put(&new.row)?;
            let key = put.key.clone();
            match client.compare_and_swap(vec![put]).await? {
                Ok(_) => {
                    token.store_epoch(access, &host.member.store, &new)?;
                    return Ok(new.number);
                }
                // The epoch's etcd key already has a value. Either another officer began an epoch first, and the next
                // iteration reads it; or no member wrote the value, and the next iteration overwrites it.
                Err(existing) => host.handle_existing_value(&key, new.row.record.header.id, existing),
            }
        }
        Err(ReplicationError::Local(
            Error::FunctionFailed
                .because("cannot rotate the epoch key: other members keep starting new epochs"),
        ))
    })?
}
