//! Consistency check and full resync against etcd.
//!
//! `compare_with_etcd` compares this host's records with etcd one by one, and changes nothing. `resync` reads everything from
//! etcd again. It delegates to the process that replicates this token, if there is one.

use super::error::ReplicationError;
use super::etcd_client::EtcdClient;
use super::etcd_messages::KeyValue;
use super::membership::Membership;
use super::pages::{PAGE_SIZE, Paginator};
use super::replica::Replica;
use super::{block_on, status};
use crate::error::ReplicationResult;
use std::collections::HashSet;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_store::merge::{MergeOutcome, resolve_conflict};
use strongroom_store::sync_lock::{self, SyncLock};
use strongroom_store::{ReadRecords, RecordKind, RecordRow};
use strongroom_token::Token;
use tokio::time::sleep;

/// How long a difference must persist before it is reported, because records may still be in transit.
const DIFFERENCE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The interval between rechecks of the records that differ between this host and etcd. Nothing is rechecked if more
/// than `MAX_RECHECKED_FINDINGS` records differ.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
const MAX_RECHECKED_FINDINGS: usize = 1_000;

/// How a record differs between this host and etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordDifference {
    MissingLocally,
    MissingInEtcd,
    NewerLocally,
    NewerInEtcd,
    /// The contents differ, but neither is newer. Conflict resolution picks one when the host reads the record.
    Conflicting,
    /// This host rejects the value in etcd, for this reason.
    Refused(String),
    /// The local record is corrupt, as described.
    Damaged(String),
}

/// A record that differs between this host and etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparisonFinding {
    /// The record's id, or the whole etcd key if the key contains no id.
    pub record: String,
    pub kind: Option<RecordKind>,
    pub difference: RecordDifference,
    /// The version of the record on this host, or `None` if this host lacks the record.
    pub local_version: Option<u64>,
    pub etcd_version: Option<u64>,
    /// Whether this host has a change to the record that it has not sent to etcd yet.
    pub pending: bool,
    etcd_key: Vec<u8>,
}

/// The result of comparing all records.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// etcd's revision when it was read.
    pub revision: i64,
    pub compared: u64,
    pub findings: Vec<ComparisonFinding>,
}

/// Compares all records with etcd. `progress` receives the number of records compared, and the total. Returns
/// `ActionProhibited` if the token is not a member of a cluster.
pub fn compare_with_etcd(
    token: &Token,
    config: &ClusterConfig,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<ReplicationResult<Comparison>> {
    let membership = Membership::new(token, &config.prefix)?;
    block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        let mut comparison = compare_all_records(&membership, &mut client, progress).await?;
        let start = Instant::now();
        while !comparison.findings.is_empty()
            && comparison.findings.len() <= MAX_RECHECKED_FINDINGS
            && start.elapsed() < DIFFERENCE_GRACE_PERIOD
        {
            sleep(RECHECK_INTERVAL).await;
            comparison.findings = recheck_findings(&membership, &mut client, comparison.findings).await?;
        }
        Ok(comparison)
    })
}

async fn compare_all_records(
    membership: &Membership<'_>,
    client: &mut EtcdClient,
    progress: &mut dyn FnMut(u64, u64),
) -> ReplicationResult<Comparison> {
    let members = client.get_prefix(&membership.etcd_keys.members_prefix()).await?;
    let revision = members.header.unwrap_or_default().revision;
    let (mut seen, mut findings, mut compared) = (HashSet::new(), Vec::new(), 0);
    let mut compare_page = |page: Vec<KeyValue>| -> Result<()> {
        for kv in page {
            compared += 1;
            seen.extend(membership.etcd_keys.parse_record_id(&kv.key));
            findings.extend(compare_record(membership, &kv.key, Some(&kv))?);
        }
        Ok(())
    };
    compare_page(members.kvs)?;
    compare_page(client.get_prefix(&membership.etcd_keys.epochs_prefix()).await?.kvs)?;
    let mut pages = Paginator::new(membership.etcd_keys.records_prefix(), PAGE_SIZE).at_revision(revision);
    while let Some(page) = pages.next_page(client).await? {
        progress(page.read, page.total);
        compare_page(page.values)?;
    }
    for id in membership.store.all_ids()?.into_iter().filter(|id| !seen.contains(id)) {
        compared += 1;
        let etcd_key = match membership.store.full_record(id).inspect_err(Error::log) {
            Ok(Some(whole)) => membership.etcd_keys.key_for_record(&whole),
            Ok(None) => continue,
            Err(_) => membership.etcd_keys.key_for(RecordKind::Object, id),
        };
        findings.extend(compare_record(membership, &etcd_key, None)?);
    }
    Ok(Comparison { revision, compared, findings })
}

/// Compares the records in `findings` with etcd again, and returns the findings for those that still differ.
async fn recheck_findings(
    membership: &Membership<'_>,
    client: &mut EtcdClient,
    findings: Vec<ComparisonFinding>,
) -> ReplicationResult<Vec<ComparisonFinding>> {
    let mut left = Vec::new();
    for finding in findings {
        let stored = client.get(&finding.etcd_key).await?;
        left.extend(compare_record(membership, &finding.etcd_key, stored.as_ref())?);
    }
    Ok(left)
}

/// Compares the value under one etcd key with this host's copy of the record. Returns `None` if they match.
fn compare_record(
    membership: &Membership<'_>,
    etcd_key: &[u8],
    stored: Option<&KeyValue>,
) -> Result<Option<ComparisonFinding>> {
    let Some(id) = membership.etcd_keys.parse_record_id(etcd_key) else {
        let record = String::from_utf8_lossy(etcd_key).into_owned();
        let difference = RecordDifference::Refused("the etcd key is not a Strongroom key name".into());
        let found = stored.map(|_| ComparisonFinding::of(record, etcd_key, difference));
        return Ok(found);
    };
    let named = |difference| ComparisonFinding::of(id.to_string(), etcd_key, difference);
    let local = match membership.store.full_record(id) {
        Ok(local) => local,
        Err(error) => {
            error.log();
            return Ok(Some(named(RecordDifference::Damaged(error.meaning().to_owned()))));
        }
    };
    let versions = |finding: ComparisonFinding, remote: Option<&RecordRow>| ComparisonFinding {
        kind: remote.or(local.as_ref()).map(|whole| whole.record.header.kind),
        local_version: local.as_ref().map(|local| local.record.header.version),
        etcd_version: remote.map(|remote| remote.record.header.version),
        ..finding
    };
    let Some(stored) = stored else {
        let missing = local.is_some().then(|| versions(named(RecordDifference::MissingInEtcd), None));
        return missing.map(|finding| with_pending_flag(membership, id, finding)).transpose();
    };
    let remote = match membership.unpack_record(etcd_key, &stored.value) {
        Ok(remote) => remote,
        Err(refusal) => {
            return Ok(Some(versions(named(RecordDifference::Refused(refusal.to_string())), None)));
        }
    };
    let same_version =
        local.as_ref().is_some_and(|local| local.record.header.version == remote.record.header.version);
    let difference = match resolve_conflict(local.as_ref(), &remote) {
        MergeOutcome::Identical => return Ok(None),
        MergeOutcome::TakeRemote if local.is_none() => RecordDifference::MissingLocally,
        MergeOutcome::KindMismatch => RecordDifference::Conflicting,
        MergeOutcome::TakeRemote | MergeOutcome::KeepLocal if same_version => RecordDifference::Conflicting,
        MergeOutcome::TakeRemote => RecordDifference::NewerInEtcd,
        MergeOutcome::KeepLocal => RecordDifference::NewerLocally,
    };
    with_pending_flag(membership, id, versions(named(difference), Some(&remote))).map(Some)
}

fn with_pending_flag(
    membership: &Membership<'_>,
    id: Id,
    finding: ComparisonFinding,
) -> Result<ComparisonFinding> {
    Ok(ComparisonFinding { pending: membership.store.is_awaiting_replication(id)?, ..finding })
}

impl ComparisonFinding {
    fn of(record: String, etcd_key: &[u8], difference: RecordDifference) -> ComparisonFinding {
        let etcd_key = etcd_key.to_vec();
        ComparisonFinding {
            record,
            kind: None,
            difference,
            local_version: None,
            etcd_version: None,
            pending: false,
            etcd_key,
        }
    }
}

/// The result of a full resync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResyncSummary {
    /// Whether the resync was delegated to another process on this host, because that process was already replicating
    /// the token.
    pub by_agent: bool,
    /// The number of local records that the resync changed. `None` if another process did the resync, in which case
    /// `sent` is `None` too.
    pub received: Option<u64>,
    pub sent: Option<u64>,
    /// The number of records that were missing from etcd at the time of the resync, and have not been sent yet.
    pub pending: u64,
}

/// The reason why a full resync has not happened, or not yet.
#[derive(Debug)]
pub enum ResyncError {
    Stop(ReplicationError),
    /// The replicating process cannot reach etcd, for this reason. It will resync when etcd is back.
    Postponed(String),
}

impl<T: Into<ReplicationError>> From<T> for ResyncError {
    fn from(stop: T) -> ResyncError {
        ResyncError::Stop(stop.into())
    }
}

/// Does a full resync: reads everything from etcd again, and sends what etcd lacks. If another process on this host is
/// replicating the token, asks that process to do the resync, and waits for it.
pub fn resync(
    token: &Token,
    config: &ClusterConfig,
    progress: &mut dyn FnMut(u64, u64),
) -> std::result::Result<ResyncSummary, ResyncError> {
    let mut host = Replica::new(token, &config.prefix)?;
    // Reading etcd would not reveal a record that is damaged here and missing there.
    strongroom_token::damage::check_buckets(
        &host.member.store,
        &host.member.store.list_used_buckets()?,
        &mut || {},
    )?;
    let Some(sync_lock) = SyncLock::try_acquire(token.path())? else {
        return delegate_resync(&host.member, token, progress);
    };
    let done: ReplicationResult<u64> = block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        host.repair(&mut client).await?;
        host.request_full_resync("requested by `strongroom cluster resync`");
        host.catch_up(&mut client, progress).await?;
        let lacking = host.member.store.outbox_mark()?;
        while host.send_outbox(&mut client, Duration::MAX).await?
            && host.member.store.count_unreplicated_up_to(lacking)? > 0
        {}
        status::publish_host_status(&mut host, &mut client, &mut None, Duration::ZERO).await?;
        Ok(host.member.store.count_unreplicated_up_to(lacking)?)
    })?;
    drop(sync_lock);
    let pending = done?;
    let (received, sent) = (Some(host.report.metrics.received), Some(host.report.metrics.sent));
    Ok(ResyncSummary { by_agent: false, received, sent, pending })
}

fn delegate_resync(
    membership: &Membership<'_>,
    token: &Token,
    progress: &mut dyn FnMut(u64, u64),
) -> std::result::Result<ResyncSummary, ResyncError> {
    let mut requests = vec![sync_lock::request_resync(token.path())?];
    let (mut last_pending, mut disconnected_since) = (Instant::now(), None::<Instant>);
    loop {
        if sync_lock::is_resync_pending(token.path())? {
            last_pending = Instant::now();
        }
        let now = sync_lock::read_status(token.path());
        match &now {
            Some(now) if requests.contains(&now.resynced) => break,
            // Another request may have replaced this one, or the process may have died before it published the result.
            _ if last_pending.elapsed() >= DIFFERENCE_GRACE_PERIOD => {
                requests.push(sync_lock::request_resync(token.path())?);
                last_pending = Instant::now();
            }
            Some(now) if now.connected || now.reading.is_some() => {
                disconnected_since = None;
                now.reading.iter().for_each(|(done, all)| progress(*done, *all));
            }
            _ => {
                let since = *disconnected_since.get_or_insert_with(Instant::now);
                let reason = || {
                    now.map_or("no process on this host is replicating the token".into(), |now| {
                        now.last_error
                    })
                };
                if since.elapsed() >= DIFFERENCE_GRACE_PERIOD {
                    return Err(ResyncError::Postponed(reason()));
                }
            }
        }
        std::thread::sleep(RECHECK_INTERVAL / 4);
    }
    let start = Instant::now();
    // Wait for the replicating process to send the records that etcd lacks. The wait has a timeout, because records
    // that etcd rejects stay unsent.
    let lacking = membership.store.outbox_mark()?;
    let mut pending = membership.store.count_unreplicated_up_to(lacking)?;
    while pending > 0 && start.elapsed() < DIFFERENCE_GRACE_PERIOD {
        std::thread::sleep(RECHECK_INTERVAL / 4);
        pending = membership.store.count_unreplicated_up_to(lacking)?;
    }
    Ok(ResyncSummary { by_agent: true, pending, ..ResyncSummary::default() })
}
