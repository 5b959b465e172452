//! What a host does after a new epoch began (`token::cluster::epochs` explains epochs). It takes the epoch's secret
//! from its record, and encrypts its own records anew. Then it does the same for values in etcd that are still under an
//! earlier epoch. At the end it discards the earlier secrets. All this happens in small steps between other work. A
//! host that is stopped in between begins again, and finds most of it done.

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

/// Records that are encrypted anew in one transaction.
const BATCH: usize = 64;
/// Values of etcd that are checked in one step.
const PAGE: i64 = 500;
/// How long both epochs are valid at least, so that values under way when the new one began are accepted.
const GRACE: Duration = Duration::from_secs(3);
/// The member that began the epoch is the first to go through etcd. Each further member waits this much longer, and
/// then checks whether anything is left.
const TURN: Duration = Duration::from_secs(2);
/// How often this host tries to begin an epoch while others are faster.
const TRIES: usize = 16;

/// How far this host is with the present epoch.
#[derive(Default)]
pub struct Transition {
    epoch: u32,
    step: Step,
}

#[derive(Default)]
enum Step {
    /// Going through the file: how far, and whether this pass found a record of an earlier epoch.
    File { mark: Mark, found: bool },
    /// Going through etcd: the pages that are left, when to start, what must be in etcd before, and whether this pass
    /// found a value of an earlier epoch.
    Engine { pages: Pages, not_before: Instant, sent_before: OutboxMark, found: bool },
    #[default]
    Done,
}

impl Step {
    fn file() -> Step {
        Step::File { mark: Mark::default(), found: false }
    }

    /// Goes through etcd from the beginning, after this delay.
    fn engine(host: &ThisHost<'_>, after: Duration) -> Result<Step> {
        let pages = Pages::of(host.member.places.records(), PAGE);
        let (not_before, sent_before) = (Instant::now() + after, host.member.store.outbox_mark()?);
        Ok(Step::Engine { pages, not_before, sent_before, found: false })
    }
}

impl Transition {
    /// Takes the next step into a new epoch. Returns whether another one can follow at once.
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
            log::info!("cluster: all records of this file are of epoch {present}");
            Step::engine(host, TURN * members_before(&host.member)?)
        }
    }
}

/// How many members go through etcd before this one.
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

/// Discards the earlier secrets, because everything here and in etcd is of the present epoch.
fn end_earlier(host: &mut ThisHost<'_>) -> Result<Step> {
    let gone = host.member.write(|change| {
        let gone = change.drop_epochs()?;
        for number in &gone {
            change.enter(Note::of(Event::EpochEnded).detail("epoch", number))?;
        }
        Ok(gone)
    })?;
    if gone.is_empty() {
        // Meanwhile, a process that did not know the new epoch yet wrote a record here.
        return Ok(Step::file());
    }
    host.member.store.refresh()?;
    host.etcd.history.outdate(host.etcd.position.revision);
    let present = host.member.store.ring().present();
    log::info!("cluster: everything is of epoch {present}; what came before is closed");
    Ok(Step::Done)
}

/// Begins an epoch and returns its number. If `remove` names a member, removes it from the cluster first. If that is
/// cut off in between, the same call again finishes it.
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
        // Sent before the epoch begins, whatever durability is configured: hosts that read of the epoch must know who
        // is a member.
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
                // Another officer's epoch is there, and is read now. Or no member wrote the value: then it is
                // overwritten.
                Err(there) => host.note_there(&key, new.row.record.header.id, there),
            }
        }
        Err(Stop::Host(Error::FunctionFailed.because("others begin epochs all the time")))
    })?
}
