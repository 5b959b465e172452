//! Consistency check and full resync against etcd.
//!
//! `compare` compares this host's records with etcd one by one, and changes nothing. `resync` reads everything from
//! etcd again. It delegates to the process that replicates this token, if there is one.

use super::engine::Engine;
use super::etcd::KeyValue;
use super::membership::Membership;
use super::pages::{PAGE, Pages};
use super::stop::Stop;
use super::this_host::ThisHost;
use super::{on_this_thread, status};
use std::collections::HashSet;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_token::Token;
use strongroom_token::store::merge::{Verdict, decide};
use strongroom_token::store::sync_lock::{self, SyncLock};
use strongroom_token::store::{Kind, ReadRecords, RecordRow};
use tokio::time::sleep;

/// How long a difference must persist before it is reported, because records may still be in transit.
const LASTS: Duration = Duration::from_secs(3);
/// The interval between rechecks of the differences. They are not rechecked if there are more than
/// `MAX_RECHECKED_FINDINGS`.
const LOOK: Duration = Duration::from_millis(200);
const LOOKED_AT_AGAIN: usize = 1_000;

/// How a record differs between this host and etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    MissingHere,
    MissingInEtcd,
    NewerHere,
    NewerInEtcd,
    /// The contents differ, but neither is newer. Conflict resolution picks one when the host reads the record.
    NotTheSame,
    /// This host rejects the value in etcd, for this reason.
    Refused(String),
    /// The local record is corrupt, as described.
    Damaged(String),
}

/// A record that differs between this host and etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The record's id, or its whole key in etcd if that has no id.
    pub record: String,
    pub kind: Option<Kind>,
    pub difference: Difference,
    /// The record's local version. `in_etcd` is its version in etcd.
    pub here: Option<u64>,
    pub in_etcd: Option<u64>,
    /// Whether the record is waiting in the outbox.
    pub pending: bool,
    place: Vec<u8>,
}

/// The result of comparing all records.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// etcd's revision when it was read.
    pub revision: i64,
    pub compared: u64,
    pub findings: Vec<Finding>,
}

type Asked<T> = std::result::Result<T, Stop>;

/// Compares all records with etcd. `progress` receives the number of records compared, and the total. Returns
/// `ActionProhibited` if the token is not a member of a cluster.
pub fn compare(
    token: &Token,
    config: &ClusterConfig,
    watch: &mut dyn FnMut(u64, u64),
) -> Result<Asked<Comparison>> {
    let own = Membership::new(token, &config.prefix)?;
    on_this_thread(async {
        let mut engine = Engine::connect(config).await?;
        let mut comparison = look_at_everything(&own, &mut engine, watch).await?;
        let begun = Instant::now();
        while !comparison.findings.is_empty()
            && comparison.findings.len() <= LOOKED_AT_AGAIN
            && begun.elapsed() < LASTS
        {
            sleep(LOOK).await;
            comparison.findings = look_again(&own, &mut engine, comparison.findings).await?;
        }
        Ok(comparison)
    })
}

async fn look_at_everything(
    own: &Membership<'_>,
    engine: &mut Engine,
    watch: &mut dyn FnMut(u64, u64),
) -> Asked<Comparison> {
    let members = engine.all(&own.places.members()).await?;
    let revision = members.header.unwrap_or_default().revision;
    let (mut seen, mut findings, mut compared) = (HashSet::new(), Vec::new(), 0);
    let mut look = |page: Vec<KeyValue>| -> Result<()> {
        for kv in page {
            compared += 1;
            seen.extend(own.places.id(&kv.key));
            findings.extend(look_at(own, &kv.key, Some(&kv))?);
        }
        Ok(())
    };
    look(members.kvs)?;
    look(engine.all(&own.places.epochs()).await?.kvs)?;
    let mut pages = Pages::of(own.places.records(), PAGE).at(revision);
    while let Some(page) = pages.next(engine).await? {
        watch(page.read, page.all);
        look(page.values)?;
    }
    for id in own.store.all_ids()?.into_iter().filter(|id| !seen.contains(id)) {
        compared += 1;
        let place = match own.store.whole(id) {
            Ok(Some(whole)) => own.places.of_record(&whole),
            Ok(None) => continue,
            Err(_) => own.places.of(Kind::Object, id),
        };
        findings.extend(look_at(own, &place, None)?);
    }
    Ok(Comparison { revision, compared, findings })
}

/// Compares the records with differences again.
async fn look_again(
    own: &Membership<'_>,
    engine: &mut Engine,
    findings: Vec<Finding>,
) -> Asked<Vec<Finding>> {
    let mut left = Vec::new();
    for finding in findings {
        let there = engine.get(&finding.place).await?;
        left.extend(look_at(own, &finding.place, there.as_ref())?);
    }
    Ok(left)
}

/// Compares what etcd has under one key with this host's record.
fn look_at(own: &Membership<'_>, place: &[u8], there: Option<&KeyValue>) -> Result<Option<Finding>> {
    let Some(id) = own.places.id(place) else {
        let record = String::from_utf8_lossy(place).into_owned();
        let difference = Difference::Refused("its name is not a Strongroom key name".into());
        let found = there.map(|_| Finding::of(record, place, difference));
        return Ok(found);
    };
    let named = |difference| Finding::of(id.to_string(), place, difference);
    let ours = match own.store.whole(id) {
        Ok(ours) => ours,
        Err(error) => return Ok(Some(named(Difference::Damaged(error.cause().to_owned())))),
    };
    let versions = |finding: Finding, theirs: Option<&RecordRow>| Finding {
        kind: theirs.or(ours.as_ref()).map(|whole| whole.record.header.kind),
        here: ours.as_ref().map(|ours| ours.record.header.version),
        in_etcd: theirs.map(|theirs| theirs.record.header.version),
        ..finding
    };
    let Some(there) = there else {
        let missing = ours.is_some().then(|| versions(named(Difference::MissingInEtcd), None));
        return missing.map(|finding| with_pending(own, id, finding)).transpose();
    };
    let theirs = match own.unpack_record(place, &there.value) {
        Ok(theirs) => theirs,
        Err(refusal) => return Ok(Some(versions(named(Difference::Refused(refusal.to_string())), None))),
    };
    let same_version =
        ours.as_ref().is_some_and(|ours| ours.record.header.version == theirs.record.header.version);
    let difference = match decide(ours.as_ref(), &theirs) {
        Verdict::Same => return Ok(None),
        Verdict::Theirs if ours.is_none() => Difference::MissingHere,
        Verdict::Foreign => Difference::NotTheSame,
        Verdict::Theirs | Verdict::Ours if same_version => Difference::NotTheSame,
        Verdict::Theirs => Difference::NewerInEtcd,
        Verdict::Ours => Difference::NewerHere,
    };
    with_pending(own, id, versions(named(difference), Some(&theirs))).map(Some)
}

fn with_pending(own: &Membership<'_>, id: Id, finding: Finding) -> Result<Finding> {
    Ok(Finding { pending: own.store.is_pending(id)?, ..finding })
}

impl Finding {
    fn of(record: String, place: &[u8], difference: Difference) -> Finding {
        let place = place.to_vec();
        Finding { record, kind: None, difference, here: None, in_etcd: None, pending: false, place }
    }
}

/// The result of a full resync.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resynced {
    /// Whether the resync was done by another process, which replicates this token.
    pub by_agent: bool,
    /// The number of records that changed locally. `sent` is the number that were sent to etcd. Both are `None` if
    /// another process did the resync.
    pub taken: Option<u64>,
    pub sent: Option<u64>,
    /// The number of records that etcd lacked at the resync, and still lacks.
    pub pending: u64,
}

/// The reason why a full resync has not happened, or not yet.
#[derive(Debug)]
pub enum Unread {
    Stop(Stop),
    /// The replicating process cannot reach etcd, for this reason. It will resync when etcd is back.
    Later(String),
}

impl<T: Into<Stop>> From<T> for Unread {
    fn from(stop: T) -> Unread {
        Unread::Stop(stop.into())
    }
}

/// Does a full resync: reads everything from etcd again, and sends what etcd lacks. The process that replicates this
/// token does it, or this process if there is none.
pub fn resync(
    token: &Token,
    config: &ClusterConfig,
    watch: &mut dyn FnMut(u64, u64),
) -> std::result::Result<Resynced, Unread> {
    let mut host = ThisHost::new(token, &config.prefix)?;
    let Some(sync_lock) = SyncLock::become_for(token.path())? else {
        return by_agent(&host.member, token, watch);
    };
    let done: Asked<u64> = on_this_thread(async {
        let mut engine = Engine::connect(config).await?;
        host.read_again_because("requested by `strongroom cluster resync`");
        host.catch_up(&mut engine, watch).await?;
        let lacking = host.member.store.outbox_mark()?;
        while host.send(&mut engine).await? && host.member.store.pending_of(lacking)? > 0 {}
        status::publish(&mut host, &mut engine, &mut None, Duration::ZERO).await?;
        Ok(host.member.store.pending_of(lacking)?)
    })?;
    drop(sync_lock);
    let pending = done?;
    let (taken, sent) = (Some(host.report.numbers.taken), Some(host.report.numbers.sent));
    Ok(Resynced { by_agent: false, taken, sent, pending })
}

fn by_agent(
    own: &Membership<'_>,
    token: &Token,
    watch: &mut dyn FnMut(u64, u64),
) -> std::result::Result<Resynced, Unread> {
    let request = sync_lock::ask_to_read_again(token.path())?;
    let mut cut_off = None::<Instant>;
    loop {
        let now = sync_lock::condition(token.path());
        match &now {
            Some(now) if now.resynced == request => break,
            Some(now) if now.connected || now.reading.is_some() => {
                cut_off = None;
                now.reading.iter().for_each(|(done, all)| watch(*done, *all));
            }
            _ => {
                let since = *cut_off.get_or_insert_with(Instant::now);
                let why = || now.map_or("nobody keeps this host in step now".into(), |now| now.last_error);
                if since.elapsed() >= LASTS {
                    return Err(Unread::Later(why()));
                }
            }
        }
        std::thread::sleep(LOOK / 4);
    }
    let begun = Instant::now();
    // The other process now sends what etcd lacks. What etcd does not accept stays in the outbox.
    let lacking = own.store.outbox_mark()?;
    let mut pending = own.store.pending_of(lacking)?;
    while pending > 0 && begun.elapsed() < LASTS {
        std::thread::sleep(LOOK / 4);
        pending = own.store.pending_of(lacking)?;
    }
    Ok(Resynced { by_agent: true, pending, ..Resynced::default() })
}
