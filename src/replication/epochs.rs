//! Re-encryption after a new epoch (cluster key generation) has begun. `token::cluster::epochs` explains epochs.
//!
//! A host first obtains the new epoch's secret, and re-encrypts its local records. Then it re-encrypts the values in
//! etcd that still use an earlier epoch. Finally it discards the earlier secrets. All this happens in small steps
//! between other work. A host that is interrupted starts over, and skips the records that are already re-encrypted.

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
use strongroom_store::{OutboxMark, ReencryptCursor};
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::cluster::epochs;
use strongroom_token::{Access, Token, WriteAuditLog};

/// The number of records that are re-encrypted in one transaction.
const REENCRYPT_BATCH_SIZE: usize = 64;
/// The number of etcd values that one step of a cluster key rotation checks for encryption under an old key.
const SCAN_PAGE_SIZE: i64 = 500;
/// The minimum time for which the old and the new epoch (cluster key generation) are both valid. Values that were in
/// transit during the key rotation are then still accepted.
const OLD_EPOCH_ACCEPTANCE_PERIOD: Duration = Duration::from_secs(3);
/// The delay between successive members' scans of etcd for values that need re-encrypting after a cluster key rotation.
/// The member that started the rotation scans first, so later members usually find nothing to do.
const SCAN_STAGGER_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of attempts to start a new epoch (cluster key generation). An attempt fails if another host
/// starts one at the same time.
const MAX_ROTATE_ATTEMPTS: usize = 16;

/// How long the replication loop leaves the new epoch to a running `cluster remove`, before it starts the epoch itself.
const UNFINISHED_REMOVAL_DELAY: Duration = Duration::from_secs(3);
/// How often the replication loop checks for removals that another process has made on this host.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(900);

/// This host's progress in re-encrypting records for the current epoch (cluster key generation).
#[derive(Default)]
pub(crate) struct EpochTransition {
    epoch: u32,
    phase: TransitionPhase,
    last_removal_check: Option<Instant>,
    /// When the loop first found a removal whose new epoch has not begun.
    unfinished_since: Option<Instant>,
}

#[derive(Default)]
enum TransitionPhase {
    /// The host is re-encrypting the records in its token file. `mark` is the scan position. `found` says whether this
    /// pass has found a record under an old cluster key.
    ScanFile { mark: ReencryptCursor, found: bool },
    /// The host is scanning etcd for values that are encrypted under an old cluster key.
    ///
    /// * `pages`: the pages that remain to be read.
    /// * `not_before`: the earliest time at which the scan may start.
    /// * `sent_before`: the local changes that must be sent before it starts.
    /// * `found`: whether this pass has found such a value.
    ScanEtcd { pages: Paginator, not_before: Instant, sent_before: OutboxMark, found: bool },
    #[default]
    Done,
}

impl TransitionPhase {
    fn start_file_scan() -> TransitionPhase {
        TransitionPhase::ScanFile { mark: ReencryptCursor::default(), found: false }
    }

    /// Starts a new scan of etcd for values under an old cluster key. The scan begins after the delay `after`.
    fn start_etcd_scan(host: &Replica<'_>, after: Duration) -> Result<TransitionPhase> {
        let pages = Paginator::new(host.member.etcd_keys.records_prefix(), SCAN_PAGE_SIZE);
        let (not_before, sent_before) = (Instant::now() + after, host.member.store.outbox_mark()?);
        Ok(TransitionPhase::ScanEtcd { pages, not_before, sent_before, found: false })
    }
}

impl EpochTransition {
    /// Performs the next step of re-encrypting records after a cluster key rotation. Returns whether another step can
    /// follow immediately.
    pub(crate) async fn step(
        &mut self,
        host: &mut Replica<'_>,
        client: &mut EtcdClient,
    ) -> std::result::Result<bool, ReplicationError> {
        self.finish_removal(host, client).await?;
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
            TransitionPhase::ScanFile { mark, found } => reencrypt_token_file_batch(host, mark, found)?,
            TransitionPhase::ScanEtcd { pages, found, .. } => {
                scan_etcd_page_for_old_epochs(host, client, pages, found).await?
            }
            TransitionPhase::Done => TransitionPhase::start_file_scan(),
        };
        Ok(!matches!(self.phase, TransitionPhase::Done))
    }

    /// Starts the new epoch for a `cluster remove` that was interrupted, or could not reach etcd.
    async fn finish_removal(
        &mut self,
        host: &mut Replica<'_>,
        client: &mut EtcdClient,
    ) -> std::result::Result<(), ReplicationError> {
        if self.last_removal_check.is_some_and(|at| at.elapsed() < REMOVAL_CHECK_INTERVAL) {
            return Ok(());
        }
        self.last_removal_check = Some(Instant::now());
        let token = host.member.token;
        host.revoke_removed_members()?;
        if !token.has_unfinished_removal()? {
            self.unfinished_since = None;
        } else if self.unfinished_since.get_or_insert_with(Instant::now).elapsed() >= UNFINISHED_REMOVAL_DELAY
        {
            recognition::refresh_members_and_check_recognised(host, client).await?;
            let anonymous = Access { login: None, write: true, session: 0 };
            let epoch = begin_epoch(host, client, anonymous, || Ok(!token.has_unfinished_removal()?)).await?;
            log::info!("cluster: epoch {epoch} completes the removal of a member");
        }
        Ok(())
    }
}

impl Replica<'_> {
    /// Stops accepting the signatures of members that another process on this host has removed, or that another host
    /// has reported as removed. Also starts accepting those that were added in such a way.
    pub(crate) fn revoke_removed_members(&mut self) -> Result<()> {
        for member in self.member.signers.keys().copied().collect::<Vec<_>>() {
            if self.member.store.has_tombstone(member)? {
                self.revoke_member(member)?;
                self.etcd.directory.note_members_changed();
            }
        }
        self.trust_stored_members()
    }
}

fn reencrypt_token_file_batch(
    host: &Replica<'_>,
    mark: ReencryptCursor,
    found: bool,
) -> Result<TransitionPhase> {
    match host.member.write(|change| change.reencrypt_batch(mark, REENCRYPT_BATCH_SIZE))? {
        Some(mark) => Ok(TransitionPhase::ScanFile { mark, found: true }),
        None if found => Ok(TransitionPhase::start_file_scan()),
        None => {
            let current = host.member.store.ring().current_epoch();
            log::info!(
                "cluster: all records in this token file are now encrypted with the key of epoch {current}"
            );
            TransitionPhase::start_etcd_scan(
                host,
                SCAN_STAGGER_DELAY * count_members_scanning_first(&host.member)?,
            )
        }
    }
}

/// Returns how many members take their turn before this host to scan etcd after a cluster key rotation.
fn count_members_scanning_first(member: &Membership<'_>) -> Result<u32> {
    let first = epochs::current_epoch_author(&member.store)?;
    let members: Vec<Id> = member.signers.keys().copied().collect();
    let at = |id: Id| members.iter().position(|member| *member == id).unwrap_or_default();
    let (own, first) = (at(member.signer.id), first.map_or(0, at));
    let count = members.len().max(1);
    Ok(((own + count - first) % count) as u32)
}

async fn scan_etcd_page_for_old_epochs(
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
        true => TransitionPhase::start_etcd_scan(host, OLD_EPOCH_ACCEPTANCE_PERIOD)?,
        false => discard_earlier_epochs(host)?,
    })
}

/// Discards the secrets of earlier epochs (cluster key generations). Called once all records on this host and in etcd
/// use the current epoch.
fn discard_earlier_epochs(host: &mut Replica<'_>) -> Result<TransitionPhase> {
    let gone = host.member.write(|change| {
        let gone = change.drop_old_epochs()?;
        for number in &gone {
            change.append_audit_entry(PendingAuditEntry::of(Event::EpochEnded).detail("epoch", number))?;
        }
        Ok(gone)
    })?;
    if gone.is_empty() {
        // The old secrets are still needed, because a local process has just written a record under an old cluster key.
        // Scan the token file again.
        return Ok(TransitionPhase::start_file_scan());
    }
    host.member.store.refresh()?;
    host.etcd.compaction.schedule(host.etcd.position.revision);
    let current = host.member.store.ring().current_epoch();
    log::info!("cluster: all records now belong to epoch {current}; earlier epochs are closed");
    Ok(TransitionPhase::Done)
}

/// Rotates the cluster key by starting a new epoch (key generation), and returns the epoch's number. If `remove` names
/// a member, first removes that member from the cluster. An interrupted call can be completed by repeating it.
pub fn rotate_epoch(
    token: &Token,
    config: &ClusterConfig,
    access: Access<'_>,
    remove: Option<Id>,
) -> std::result::Result<u32, ReplicationError> {
    let mut host = Replica::new(token, &config.prefix)?;
    block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        // First check that the other members accept this host's writes. Otherwise we might remove a member, and then
        // fail to rotate the cluster key.
        recognition::refresh_members_and_check_recognised(&mut host, &mut client).await?;
        if let Some(member) = remove {
            token.remove_member(access, member)?;
            host.revoke_member(member)?;
        }
        let is_done = || remove.map_or(Ok(false), |member| token.is_excluded_from_epoch(member));
        begin_epoch(&mut host, &mut client, access, is_done).await
    })?
}

/// Starts a new epoch, unless `is_done` finds that another host or process has started a suitable one. Returns the
/// number of the current epoch.
async fn begin_epoch(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
    access: Access<'_>,
    is_done: impl Fn() -> Result<bool>,
) -> std::result::Result<u32, ReplicationError> {
    let token = host.member.token;
    // Hosts that see the new cluster key must already know the current members. So write the membership changes to
    // etcd first, even if the token is configured to replicate asynchronously.
    host.send_membership_changes(client).await?;
    for _ in 0..MAX_ROTATE_ATTEMPTS {
        host.read_members(client).await?;
        host.check_still_member_with_current_key()?;
        if is_done()? {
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
            // etcd already has a value for this epoch number. If another officer rotated the cluster key first, the
            // next iteration reads that epoch. If the value is not from a member, the next iteration overwrites it.
            Err(existing) => host.handle_epoch_write_conflict(&key, new.row.record.header.id, existing),
        }
    }
    Err(ReplicationError::Local(
        Error::FunctionFailed.because("cannot rotate the epoch key: other members keep starting new epochs"),
    ))
}
