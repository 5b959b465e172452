//! The loop that synchronises a host. It connects to etcd and reads everything new. Then it applies what others write,
//! and sends what this host writes, until etcd cannot be reached. Then it starts again.

use super::commit_watch::CommitWatch;
use super::engine::{Engine, Fault};
use super::epochs::Transition;
use super::host_status::HostStatus;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::upkeep::Upkeep;
use super::{Numbers, on_this_thread, status};
use std::convert::Infallible;
use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ClusterConfig;
use strongroom_token::Token;
use strongroom_token::store::sync_lock::{self, SyncLock};
use tokio::time::{MissedTickBehavior, sleep};

/// How often this host checks that etcd has a majority.
const PULSE: Duration = Duration::from_secs(1);
/// How often a host publishes its status when nothing changed.
const STATUS: Duration = Duration::from_secs(5);
/// The longest pause between two attempts to reach etcd.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// If etcd answered within this many seconds, it is probably still there, and only the connection broke.
const LATELY: u64 = 3;
/// How often a long reading reports its progress.
const PROGRESS: Duration = Duration::from_millis(200);
/// How often a new agent checks whether the locks that it waits for are free.
const LOOK: Duration = Duration::from_millis(50);
/// How long a new agent waits for another process to make room before it reports that. Normally that takes less.
const SHOULD_BE_GONE: Duration = Duration::from_secs(2);

/// Receives the reports of a process that synchronises a token, and tells it when to stop.
pub trait Agent {
    /// Called when the state changes. `connected`: everything is read, and etcd has a majority. `why`: the last error,
    /// if any.
    fn changed(&self, connected: bool, why: &str);
    /// Progress while the process reads what this host missed: `done` of `all` records.
    fn reading(&self, _done: u64, _all: u64) {}
    /// Called whenever the numbers for monitoring may have changed.
    fn numbers(&self, _now: &Numbers) {}
    /// Another process holds a lock that this one needs. `why` is a sentence that names it.
    fn waits(&self, _why: &str) {}
    /// Completes when the process is to stop.
    fn stopped(&self) -> impl Future<Output = ()>;
}

/// Runs as this host's agent: synchronises the token on this thread until `agent` is stopped. A program that did so
/// until now makes room. `ActionProhibited`: the token is no member of a cluster. `CantLock`: another process is this
/// host's agent. With `standby`, this one waits for that process to end instead.
pub fn run(token: &Token, config: &ClusterConfig, agent: &impl Agent, standby: bool) -> Result<()> {
    let none = || Error::ActionProhibited.because("this token is no member of a cluster");
    token.member_id()?.ok_or_else(none)?;
    on_this_thread(async {
        let mut stopped = std::pin::pin!(agent.stopped());
        let (_agent, sync_lock) = tokio::select! {
            // `biased` asks `stopped` first: from then on, a signal ends this process in order.
            biased;
            () = &mut stopped => return Ok(()),
            place = take_place(token.path(), agent, standby) => place?,
        };
        keep(token, config, agent, sync_lock, stopped).await
    })?
}

/// Takes the agent's two locks. The first one makes other processes release the second.
async fn take_place(path: &Path, agent: &impl Agent, standby: bool) -> Result<(sync_lock::Agent, SyncLock)> {
    let mut said = false;
    let place = loop {
        if let Some(place) = sync_lock::Agent::become_for(path)? {
            break place;
        }
        let other = sync_lock::agent(path).unwrap_or_default();
        let why = format!("another agent, process {other}, keeps this token in step");
        if !standby {
            return Err(Error::CantLock.because(why));
        }
        if !std::mem::replace(&mut said, true) {
            agent.waits(&format!("standing by: {why}"));
        }
        sleep(LOOK).await;
    };
    let (since, mut said) = (Instant::now(), false);
    loop {
        if let Some(sync_lock) = SyncLock::become_for(path)? {
            return Ok((place, sync_lock));
        }
        if since.elapsed() > SHOULD_BE_GONE && !std::mem::replace(&mut said, true) {
            let other = sync_lock::holder(path).unwrap_or_default();
            agent.waits(&format!("waiting for process {other}, which does not make room"));
        }
        sleep(LOOK).await;
    }
}

/// Synchronises a token until `stopped` completes.
pub async fn keep(
    token: &Token,
    config: &ClusterConfig,
    agent: &impl Agent,
    sync_lock: SyncLock,
    mut stopped: Pin<&mut impl Future<Output = ()>>,
) -> Result<()> {
    let mut host = ThisHost::new(token, &config.prefix)?;
    host.resume()?;
    sync_lock.tell(&host.report.condition)?;
    let commit_watch = CommitWatch::new(token.path());
    let (transition, upkeep) = (Transition::default(), Upkeep::default());
    let mut work =
        Work { host, is_shut_out: false, transition, upkeep, sync_lock, commit_watch, agent, config };
    let mut pause = Duration::from_millis(100);
    loop {
        let ended = tokio::select! {
            ended = work.run() => ended,
            () = &mut stopped => return Ok(()),
        };
        // A new connection changes nothing in these cases, so callers with a change need not wait for one.
        work.is_shut_out =
            matches!(ended, Stop::Stranger(_) | Stop::WrongEpoch(..) | Stop::WrongCluster(_) | Stop::Removed);
        let is_engine = matches!(ended, Stop::Engine(_));
        let why = match ended {
            Stop::Host(Error::DeviceMemory) => "the disk is full".to_owned(),
            Stop::Host(error) if work.host.member.is_valid() => error.cause().to_owned(),
            // The file was made anew, or belongs to another cluster: it is no member of this one now.
            Stop::Host(error) => return Err(error),
            stop => stop.to_string(),
        };
        let report = &mut work.host.report;
        let was_connected = report.condition.connected;
        report.cut_off(&why);
        report.numbers.cut_off += u64::from(was_connected);
        report.numbers.connected = false;
        agent.numbers(&report.numbers);
        // A broken connection does not mean that etcd has lost its majority. Only the next attempt can tell.
        let answered = is_engine && super::report::now().saturating_sub(report.numbers.contact) < LATELY;
        report.condition.returning = was_connected && answered;
        report.condition.connected = false;
        report.condition.reading = None;
        report.condition.last_error = why;
        // A full disk prevents this report, too. The loop goes on, and works again when there is room.
        let _ = work.sync_lock.tell(&report.condition);
        agent.changed(false, &report.condition.last_error);
        if work.host.etcd.removed {
            return Err(Error::ActionProhibited);
        }
        pause = if was_connected { Duration::from_millis(100) } else { (pause * 2).min(LONGEST_PAUSE) };
        tokio::select! {
            () = sleep(pause) => {}
            () = &mut stopped => return Ok(()),
        }
    }
}

/// The work of the loop.
struct Work<'a, A> {
    host: ThisHost<'a>,
    /// When this host was connected last, it could not take part: it was removed, not known to other members, without
    /// the secret of the present epoch, or at the wrong etcd.
    is_shut_out: bool,
    transition: Transition,
    upkeep: Upkeep,
    sync_lock: SyncLock,
    commit_watch: CommitWatch,
    agent: &'a A,
    config: &'a ClusterConfig,
}

impl<A: Agent> Work<'_, A> {
    /// Works over one connection to etcd, from its beginning to its end.
    async fn run(&mut self) -> Stop {
        match self.connected().await {
            Err(stop) => stop,
            Ok(never) => match never {},
        }
    }

    async fn connected(&mut self) -> std::result::Result<Infallible, Stop> {
        let mut config = self.config.clone();
        // Tries the last endpoint last. The other members of etcd may have lost it, too: it would answer late, or
        // never.
        config.endpoints.sort_by_key(|endpoint| *endpoint == self.host.report.condition.endpoint);
        let mut engine = Engine::connect(&config).await?;
        self.host.report.connected(&engine.endpoint);
        self.host.report.condition.endpoint.clone_from(&engine.endpoint);
        if !self.is_shut_out {
            // The log has the reason why it was cut off.
            self.host.report.condition.last_error.clear();
            self.host.report.condition.returning = true;
        }
        self.sync_lock.tell(&self.host.report.condition)?;
        self.host.etcd.read_again |= self.sync_lock.asked_to_read_again().is_some();
        loop {
            match self.in_step(&mut engine).await {
                // The connection still works, so programs that write on this host notice nothing.
                Err(Stop::Engine(fault @ Fault::Compacted)) => {
                    // A host that is not connected yet has just read everything, and took so long that etcd
                    // compacted its history meanwhile. It goes on from there.
                    if self.host.report.condition.connected {
                        self.host.read_again_because(fault.to_string());
                    }
                }
                ended => return ended,
            }
        }
    }

    /// Reads what this host missed. Then applies what others write, and sends what this host writes.
    async fn in_step(&mut self, engine: &mut Engine) -> std::result::Result<Infallible, Stop> {
        self.read(engine).await?;
        let host = &self.host;
        let mut watch = engine.watch(&host.member.places.all(), host.etcd.position.revision + 1).await?;
        let (mut published, mut reported) = (None, None);
        let mut pulse = tokio::time::interval(PULSE);
        pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // One batch in each turn: a host that writes without pause must also read what others write.
            self.host.check_epoch()?;
            let more = self.host.send(engine).await?;
            let turns = self.transition.step(&mut self.host, engine).await?;
            if self.host.etcd.read_again {
                self.read(engine).await?;
                continue;
            }
            let host = &mut self.host;
            if published.is_none() {
                // A host counts as connected only after it could write to etcd, which may be full.
                status::publish(host, engine, &mut published, STATUS).await?;
                if std::mem::take(&mut self.is_shut_out) {
                    host.report.condition.last_error.clear();
                }
            }
            (host.report.condition.connected, host.report.condition.returning) = (true, false);
            host.report.numbers.connected = true;
            host.report.numbers.applied = host.etcd.position.revision;
            host.report.numbers.engine = host.report.numbers.engine.max(host.etcd.position.revision);
            self.agent.numbers(&host.report.numbers);
            if reported.as_ref() != Some(&host.report.condition) {
                self.sync_lock.tell(&host.report.condition)?;
                self.agent.changed(true, &host.report.condition.last_error);
                reported = Some(host.report.condition.clone());
            }
            tokio::select! {
                // `biased` keeps this order: the pulse comes first, however much there is to read and to send. Each
                // turn of the loop sends a batch.
                biased;
                _ = pulse.tick() => self.pulse(engine, &mut published).await?,
                news = watch.next() => {
                    let news = news?;
                    let newest = news.iter().map(|seen| seen.revision).max();
                    host.take(news)?;
                    host.etcd.position.revision = host.etcd.position.revision.max(newest.unwrap_or_default());
                }
                () = self.commit_watch.committed() => {}
                () = std::future::ready(()), if more || turns => {}
            }
        }
    }

    /// What is due once a second, however busy the loop is.
    async fn pulse(
        &mut self,
        engine: &mut Engine,
        published: &mut Option<(Instant, HostStatus)>,
    ) -> std::result::Result<(), Stop> {
        let position = self.host.etcd.position;
        self.host.save(position)?;
        let revision = self.host.report.numbers.engine;
        self.host.etcd.history.compact(engine, revision).await?;
        status::publish(&mut self.host, engine, published, STATUS).await?;
        self.upkeep.check(&mut self.host, engine).await?;
        if let Some(request) = self.sync_lock.asked_to_read_again() {
            self.host.read_again_because("`strongroom cluster resync` asked for it");
            self.read(engine).await?;
            self.sync_lock.has_read_again(&request);
            self.host.report.condition.resynced = request;
        }
        Ok(())
    }

    /// Reads what this host missed, and reports progress. Meanwhile programs use the records that are here already.
    async fn read(&mut self, engine: &mut Engine) -> std::result::Result<(), Stop> {
        let (begun, taken) = (Instant::now(), self.host.report.numbers.taken);
        let (sync_lock, agent, mut reported) = (&self.sync_lock, self.agent, None::<Instant>);
        let mut condition = self.host.report.condition.clone();
        let mut progress = |done, all| {
            if reported.is_some_and(|reported| reported.elapsed() < PROGRESS) {
                return;
            }
            reported = Some(Instant::now());
            condition.reading = Some((done, all));
            // A failure is ignored here: the report after the reading fails for the same reason, and returns it.
            let _ = sync_lock.tell(&condition);
            agent.reading(done, all);
        };
        self.host.catch_up(engine, &mut progress).await?;
        let host = &mut self.host;
        host.report.numbers.contact = super::report::now();
        host.report.caught_up(
            host.report.numbers.taken - taken,
            begun.elapsed(),
            host.etcd.position.revision,
        );
        self.agent.numbers(&host.report.numbers);
        if reported.is_some() {
            // Other processes must not believe that it still reads.
            condition.reading = None;
            sync_lock.tell(&condition)?;
        }
        Ok(())
    }
}
