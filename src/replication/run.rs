//! The replication loop. It connects to etcd and catches up, then applies other members' changes and sends this host's.
//! When the connection fails, it reconnects with backoff.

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

/// How often this host checks that etcd has a quorum.
const PULSE: Duration = Duration::from_secs(1);
/// How often a host publishes its status when nothing has changed.
const STATUS: Duration = Duration::from_secs(5);
/// The maximum backoff between two attempts to reach etcd.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// If etcd responded within this many seconds, it is probably still available, and only the connection broke.
const LATELY: u64 = 3;
/// How often a long catch-up reports its progress.
const PROGRESS: Duration = Duration::from_millis(200);
/// How often a new agent checks whether the locks that it waits for are free.
const LOOK: Duration = Duration::from_millis(50);
/// How long a new agent waits for another process to release the replication lock before it reports the delay. The
/// handover normally takes less.
const SHOULD_BE_GONE: Duration = Duration::from_secs(2);

/// Callbacks through which the replication loop reports its state, and learns when to stop.
pub trait Agent {
    /// Called when the state changes. `connected` means that the host has caught up and etcd has a quorum. `reason` is
    /// the last error, if any.
    fn changed(&self, connected: bool, why: &str);
    /// Reports the progress of catching up: `done` of `all` records.
    fn reading(&self, _done: u64, _all: u64) {}
    /// Called whenever the metrics may have changed.
    fn numbers(&self, _now: &Numbers) {}
    /// Called when another process holds a lock that this one needs. The argument is a message that names the process.
    fn waits(&self, _why: &str) {}
    /// Completes when the process is to stop.
    fn stopped(&self) -> impl Future<Output = ()>;
}

/// Runs as this host's agent: replicates the token on this thread until `agent` is stopped. A program that was
/// replicating in the background hands over.
///
/// Returns `ActionProhibited` if the token is not a member of a cluster. Returns `CantLock` if another agent is
/// running, unless `standby` is set: then it waits for that agent to exit.
pub fn run(token: &Token, config: &ClusterConfig, agent: &impl Agent, standby: bool) -> Result<()> {
    let none = || Error::ActionProhibited.because("this token is not a member of a cluster");
    token.member_id()?.ok_or_else(none)?;
    on_this_thread(async {
        let mut stopped = std::pin::pin!(agent.stopped());
        let (_agent, sync_lock) = tokio::select! {
            // `biased` polls `stopped` first, so that from here on a signal shuts the process down cleanly.
            biased;
            () = &mut stopped => return Ok(()),
            place = take_place(token.path(), agent, standby) => place?,
        };
        keep(token, config, agent, sync_lock, stopped).await
    })?
}

/// Acquires the agent lock and then the replication lock. Holding the first makes other processes release the second.
async fn take_place(path: &Path, agent: &impl Agent, standby: bool) -> Result<(sync_lock::Agent, SyncLock)> {
    let mut said = false;
    let place = loop {
        if let Some(place) = sync_lock::Agent::become_for(path)? {
            break place;
        }
        let other = sync_lock::agent(path).unwrap_or_default();
        let why = format!("another agent, process {other}, is already replicating this token");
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
            agent.waits(&format!("waiting for process {other}, which has not handed over"));
        }
        sleep(LOOK).await;
    }
}

/// Replicates a token until `stopped` completes.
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
        // Reconnecting does not help in these cases, so writers need not wait for it.
        work.is_shut_out =
            matches!(ended, Stop::Stranger(_) | Stop::WrongEpoch(..) | Stop::WrongCluster(_) | Stop::Removed);
        let is_engine = matches!(ended, Stop::Engine(_));
        let why = match ended {
            Stop::Host(Error::DeviceMemory) => "the disk is full".to_owned(),
            Stop::Host(error) if work.host.member.is_valid() => error.cause().to_owned(),
            // The token file was recreated, or now belongs to another cluster.
            Stop::Host(error) => return Err(error),
            stop => stop.to_string(),
        };
        let report = &mut work.host.report;
        let was_connected = report.condition.connected;
        report.cut_off(&why);
        report.numbers.cut_off += u64::from(was_connected);
        report.numbers.connected = false;
        agent.numbers(&report.numbers);
        // A broken connection does not mean that etcd has lost its quorum. Only the next attempt will show that.
        let answered = is_engine && super::report::now().saturating_sub(report.numbers.contact) < LATELY;
        report.condition.returning = was_connected && answered;
        report.condition.connected = false;
        report.condition.reading = None;
        report.condition.last_error = why;
        // A full disk also makes this write fail. The loop continues, and recovers when there is space.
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

/// The state of the replication loop.
struct Work<'a, A> {
    host: ThisHost<'a>,
    /// On its last connection this host could not participate: it was removed, was not recognised by other members,
    /// lacked the current epoch's secret, or was connected to the wrong etcd.
    is_shut_out: bool,
    transition: Transition,
    upkeep: Upkeep,
    sync_lock: SyncLock,
    commit_watch: CommitWatch,
    agent: &'a A,
    config: &'a ClusterConfig,
}

impl<A: Agent> Work<'_, A> {
    /// Replicates over one connection to etcd, until that fails.
    async fn run(&mut self) -> Stop {
        match self.connected().await {
            Err(stop) => stop,
            Ok(never) => match never {},
        }
    }

    async fn connected(&mut self) -> std::result::Result<Infallible, Stop> {
        let mut config = self.config.clone();
        // Try the previous endpoint last. It may be partitioned from the other etcd members too, and would respond late
        // or never.
        config.endpoints.sort_by_key(|endpoint| *endpoint == self.host.report.condition.endpoint);
        let mut engine = Engine::connect(&config).await?;
        self.host.report.connected(&engine.endpoint);
        self.host.report.condition.endpoint.clone_from(&engine.endpoint);
        if !self.is_shut_out {
            // The reason for the disconnection has already been logged.
            self.host.report.condition.last_error.clear();
            self.host.report.condition.returning = true;
        }
        self.sync_lock.tell(&self.host.report.condition)?;
        self.host.etcd.read_again |= self.sync_lock.asked_to_read_again().is_some();
        loop {
            match self.in_step(&mut engine).await {
                // The connection still works, so programs that write on this host notice nothing.
                Err(Stop::Engine(fault @ Fault::Compacted)) => {
                    // If the host is not marked as connected yet, it has just done a full resync, during which etcd
                    // compacted its history. It continues from there.
                    if self.host.report.condition.connected {
                        self.host.read_again_because(fault.to_string());
                    }
                }
                ended => return ended,
            }
        }
    }

    /// Catches up, and then keeps applying other members' changes and sending this host's.
    async fn in_step(&mut self, engine: &mut Engine) -> std::result::Result<Infallible, Stop> {
        self.read(engine).await?;
        let host = &self.host;
        let mut watch = engine.watch(&host.member.places.all(), host.etcd.position.revision + 1).await?;
        let (mut published, mut reported) = (None, None);
        let mut pulse = tokio::time::interval(PULSE);
        pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Send one batch per iteration, so that a host that writes continuously still receives changes.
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
                // `biased` keeps this order: the heartbeat comes first, however much there is to receive and send. Each
                // iteration of the loop sends a batch.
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

    /// Runs the tasks that are due once a second, however busy the loop is.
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
            self.host.read_again_because("requested by `strongroom cluster resync`");
            self.read(engine).await?;
            self.sync_lock.has_read_again(&request);
            self.host.report.condition.resynced = request;
        }
        Ok(())
    }

    /// Catches up with etcd, and reports progress. Meanwhile programs keep using the local records.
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
            // Ignore a failure here: the report after catching up fails for the same reason, and returns the error.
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
            // Clear the progress, so that other processes see that catching up has finished.
            condition.reading = None;
            sync_lock.tell(&condition)?;
        }
        Ok(())
    }
}
