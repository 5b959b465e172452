//! Re-encryption after a new epoch (cluster key generation) has begun. `token::cluster::epochs` explains epochs.
//!
//! A host takes the epoch's secret from its record, and re-encrypts its local records. Then it does the same for values
//! in etcd that still use an earlier epoch. Finally it discards the earlier secrets. All this happens in small steps
//! between other work. A host that is interrupted starts over, and finds most of the work done.

use super::engine::Engine;
use super::membership::Membership;
use super::pages::Pages;
use super::receive::resend;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::{on_this_thread, recognition, wire};
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_token::audit::{Event, Note};
use strongroom_token::cluster::epochs;
use strongroom_token::store::{Mark, OutboxMark};
use strongroom_token::{Access, Token};

/// The number of records that are re-encrypted in one transaction.
const BATCH: usize = 64;
/// The number of etcd values that are checked in one step.
const PAGE: i64 = 500;
/// The minimum time for which both epochs are valid, so that values in transit at the start of the new one are
/// accepted.
const GRACE: Duration = Duration::from_secs(3);
/// The member that began the epoch scans etcd first. Each further member waits this much longer, and then checks
/// whether anything is left.
const TURN: Duration = Duration::from_secs(2);
/// The maximum number of attempts to begin an epoch when other hosts do so concurrently.
const TRIES: usize = 16;

/// This host's progress in moving to the current epoch.
#[derive(Default)]
pub struct Transition {
    epoch: u32,
    step: Step,
}

#[derive(Default)]
enum Step {
    /// Scanning the token file: the position, and whether this pass has found a record of an earlier epoch.
    File { mark: Mark, found: bool },
    /// Scanning etcd: the remaining pages, when to start, which outbox entries must be sent first, and whether this
    /// pass has found a value of an earlier epoch.
    Engine { pages: Pages, not_before: Instant, sent_before: OutboxMark, found: bool },
    #[default]
    Done,
}

impl Step {
    fn file() -> Step {
        Step::File { mark: Mark::default(), found: false }
    }

    /// Starts a new scan of etcd after this delay.
    fn engine(host: &ThisHost<'_>, after: Duration) -> Result<Step> {
        let pages = Pages::of(host.member.places.records(), PAGE);
        let (not_before, sent_before) = (Instant::now() + after, host.member.store.outbox_mark()?);
        Ok(Step::Engine { pages, not_before, sent_before, found: false })
    }
}

impl Transition {
    /// Performs the next step of the transition. Returns whether another step can follow immediately.
    pub async fn step(
        &mut self,
        host: &mut ThisHost<'_>,
        engine: &mut Engine,
    ) -> std::result::Result<bool, Stop> {
        let store = &host.member.store;
        if store.ring().epochs.len() < 2 {
            return Ok(false);
        }
        let present = store.ring().present();
        if std::mem::replace(&mut self.epoch, present) != present {
            self.step = Step::file();
        }
        if let Step::Engine { not_before, sent_before, .. } = &self.step
            && (*not_before > Instant::now() || store.pending_of(*sent_before)? > 0)
        {
            return Ok(false);
        }
        self.step = match std::mem::replace(&mut self.step, Step::file()) {
            Step::File { mark, found } => go_through_file(host, mark, found)?,
            Step::Engine { pages, found, .. } => go_through_etcd(host, engine, pages, found).await?,
            Step::Done => Step::file(),
        };
        Ok(!matches!(self.step, Step::Done))
    }
}

fn go_through_file(host: &ThisHost<'_>, mark: Mark, found: bool) -> Result<Step> {
    match host.member.write(|change| change.reseal(mark, BATCH))? {
        Some(mark) => Ok(Step::File { mark, found: true }),
        None if found => Ok(Step::file()),
        None => {
            let present = host.member.store.ring().present();
            log::info!("cluster: all records in this file now belong to epoch {present}");
            Step::engine(host, TURN * members_before(&host.member)?)
        }
    }
}

/// The number of members that scan etcd before this one.
fn members_before(member: &Membership<'_>) -> Result<u32> {
    let first = epochs::begun_by(&member.store)?;
    let members: Vec<Id> = member.signers.keys().copied().collect();
    let at = |id: Id| members.iter().position(|member| *member == id).unwrap_or_default();
    let (own, first) = (at(member.signer.id), first.map_or(0, at));
    let count = members.len().max(1);
    Ok(((own + count - first) % count) as u32)
}

async fn go_through_etcd(
    host: &mut ThisHost<'_>,
    engine: &mut Engine,
    mut pages: Pages,
    mut found: bool,
) -> std::result::Result<Step, Stop> {
    let member = &host.member;
    let values = pages.next(engine).await?.map(|page| page.values).unwrap_or_default();
    let old = values.iter().filter(|kv| !wire::is_present(&member.store, &kv.key, &kv.value));
    let mut again = Vec::new();
    for kv in old {
        let Some(id) = member.places.id(&kv.key) else { continue };
        if member.unpack_record(&kv.key, &kv.value).is_ok() || member.store.has(id)? {
            again.push(id);
        }
    }
    found |= !again.is_empty();
    if !again.is_empty() {
        member.write(|change| again.iter().try_for_each(|id| resend(change, *id)))?;
    }
    Ok(match found {
        _ if pages.more() => {
            Step::Engine { pages, not_before: Instant::now(), sent_before: OutboxMark::default(), found }
        }
        true => Step::engine(host, GRACE)?,
        false => end_earlier(host)?,
    })
}

/// Discards the earlier epochs' secrets, once all records here and in etcd use the current epoch.
fn end_earlier(host: &mut ThisHost<'_>) -> Result<Step> {
    let gone = host.member.write(|change| {
        let gone = change.drop_epochs()?;
        for number in &gone {
            change.enter(Note::of(Event::EpochEnded).detail("epoch", number))?;
        }
        Ok(gone)
    })?;
    if gone.is_empty() {
        // In the meantime, a local process that did not know the new epoch yet has written a record.
        return Ok(Step::file());
    }
    host.member.store.refresh()?;
    host.etcd.history.outdate(host.etcd.position.revision);
    let present = host.member.store.ring().present();
    log::info!("cluster: all records now belong to epoch {present}; earlier epochs are closed");
    Ok(Step::Done)
}

/// Begins a new epoch and returns its number. If `remove` names a member, first removes it from the cluster. If this is
/// interrupted, repeating the call completes it.
pub fn rotate(
    token: &Token,
    config: &ClusterConfig,
    access: Access<'_>,
    remove: Option<Id>,
) -> std::result::Result<u32, Stop> {
    let mut host = ThisHost::new(token, &config.prefix)?;
    on_this_thread(async {
        let mut engine = Engine::connect(config).await?;
        // Checked first: an officer who cannot begin an epoch must not remove a member either.
        recognition::check_members(&mut host, &mut engine).await?;
        if let Some(member) = remove {
            token.remove_member(access, member)?;
            host.expel(member)?;
        }
        // Send these before the epoch begins, whatever durability is configured: hosts that see the new epoch must know
        // the current members.
        host.send_members(&mut engine).await?;
        for _ in 0..TRIES {
            host.read_members(&mut engine).await?;
            host.check_epoch()?;
            if let Some(member) = remove
                && token.is_shut_out(member)?
            {
                return Ok(host.member.store.ring().present());
            }
            let new = token.new_epoch(access)?;
            let put = host.packed(&new.row)?;
            let key = put.key.clone();
            match engine.swap(vec![put]).await? {
                Ok(_) => {
                    token.keep_epoch(access, &host.member.store, &new)?;
                    return Ok(new.number);
                }
                // Another officer began an epoch first, which the next iteration reads. Or the value was not written by
                // a member, and will be overwritten.
                Err(there) => host.note_there(&key, new.row.record.header.id, there),
            }
        }
        Err(Stop::Host(Error::FunctionFailed.because("other members keep starting new epochs")))
    })?
}
