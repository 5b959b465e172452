//! Majority writes to etcd from the caller's thread, when no process on this host replicates the token.
//!
//! For the duration of the write, the thread acts as an agent: it connects, catches up and sends the outbox. The
//! connection is kept for the process's next change, because opening one takes ten times as long as using it.

use super::background;
use super::canary::Canary;
use super::engine::{Engine, Fault};
use super::name_lookup::Names;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::{recognition, runtime};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ClusterConfig;
use strongroom_token::Token;
use strongroom_token::cluster::majority::{self, PendingWrite, Way, refused};
use strongroom_token::store::sync_lock::{self, SyncLock};
use strongroom_token::store::{Fate, Header, Store};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout, timeout_at};

/// How long this program's background thread may take to start replicating. After that, the caller sends the change
/// itself.
const HEARD: Duration = Duration::from_millis(300);
const LOOK: Duration = Duration::from_millis(2);
/// The delay before retrying to reach etcd.
const PAUSE: Duration = Duration::from_millis(50);

/// How long an idle connection is kept. etcd expires its login after 300 s.
const KEPT: Duration = Duration::from_secs(60);
/// How long etcd may take to respond on a reused connection before a new one is opened.
const STALE: Duration = Duration::from_secs(1);

/// Checks that a change can reach the majority: `MajorityWriter::ready`.
pub fn ready<'a>(
    token: &'a Token,
    cluster: &'a ClusterConfig,
    until: Instant,
) -> Result<Box<dyn PendingWrite + 'a>> {
    let mut asked = None;
    loop {
        match majority::way(token.path()) {
            Way::Open => return Ok(Box::new(Handed { token, cluster })),
            Way::Shut(why) => return Err(refused(&why)),
            Way::Opening => {}
            Way::Nobody if background::ring(token.path()) && heard(&mut asked) => {}
            Way::Nobody => match Own::begin(token, cluster, until) {
                Ok(Some(own)) => return Ok(Box::new(own)),
                Ok(None) => {}
                Err(Stop::Host(error)) => return Err(error),
                Err(stop) => return Err(refused(&stop.to_string())),
            },
        }
        if Instant::now() >= until {
            return Err(refused("the process that replicates this token did not reach etcd in time"));
        }
        std::thread::sleep(LOOK);
    }
}

/// Whether the background thread, which was woken at the first call, still has time to start.
fn heard(asked: &mut Option<Instant>) -> bool {
    asked.get_or_insert_with(Instant::now).elapsed() < HEARD
}

/// A write that another process or thread of this host sends. If that exits before the change is in etcd, the caller
/// takes over.
struct Handed<'a> {
    token: &'a Token,
    cluster: &'a ClusterConfig,
}

impl PendingWrite for Handed<'_> {
    fn await_fate(&mut self, store: &Store, changed: &[Header], until: Instant) -> Result<Fate> {
        let path = self.token.path();
        loop {
            let mut abandoned = || majority::way(path) == Way::Nobody && !background::ring(path);
            let fate = majority::wait(store, changed, until, &mut abandoned)?;
            if fate != Fate::Pending || Instant::now() >= until {
                return Ok(fate);
            }
            match Own::begin(self.token, self.cluster, until) {
                Ok(Some(mut own)) => return own.await_fate(store, changed, until),
                // Another process took over first, or etcd is unreachable. The change stays in the outbox.
                Ok(None) | Err(_) => std::thread::sleep(PAUSE),
            }
        }
    }
}

/// A connection, and the runtime that it needs.
struct Connection {
    engine: Engine,
    runtime: Runtime,
    canary: Canary,
}

impl Connection {
    fn close(self) {
        if !self.canary.is_intact() {
            return std::mem::forget(self);
        }
        drop(self.engine);
        // Does not wait for the runtime's tasks.
        self.runtime.shutdown_background();
    }
}

/// This process's cached connection. Only `try_lock` is safe here: another thread may have held the lock during a fork.
static IDLE: Mutex<Option<Idle>> = Mutex::new(None);

struct Idle {
    /// The ID of the process that opened the connection. A forked child inherits it, but must not use it.
    process: u32,
    to: ClusterConfig,
    since: Instant,
    connection: Connection,
}

fn idle(to: &ClusterConfig) -> Option<Connection> {
    let idle = IDLE.try_lock().ok()?.take()?;
    if idle.process != std::process::id() {
        std::mem::forget(idle);
        return None;
    }
    if idle.to != *to || idle.since.elapsed() > KEPT || !idle.connection.canary.is_intact() {
        idle.connection.close();
        return None;
    }
    Some(idle.connection)
}

/// Closes the connection that this process keeps for its next change.
pub fn forget() {
    let Some(idle) = IDLE.try_lock().ok().and_then(|mut idle| idle.take()) else { return };
    if idle.process == std::process::id() {
        idle.connection.close();
    } else {
        std::mem::forget(idle);
    }
}

/// A write that the caller's thread sends itself.
struct Own<'a> {
    host: ThisHost<'a>,
    /// `None` only while this is dropped.
    connection: Option<Connection>,
    /// Whether etcd responded to every request. Only then is the connection reused.
    works: bool,
    cluster: &'a ClusterConfig,
    _sync_lock: SyncLock,
}

impl<'a> Own<'a> {
    /// Connects and catches up. Returns `None` if another process has started replicating the token.
    fn begin(
        token: &'a Token,
        cluster: &'a ClusterConfig,
        until: Instant,
    ) -> std::result::Result<Option<Own<'a>>, Stop> {
        if token.was_removed()? {
            return Err(Stop::Removed);
        }
        let path = token.path();
        if sync_lock::agent(path).is_some() {
            return Ok(None);
        }
        let Some(sync_lock) = SyncLock::become_for(path)? else { return Ok(None) };
        let mut host = ThisHost::new(token, &cluster.prefix)?;
        let (engine, (canary, runtime)) = match idle(cluster) {
            Some(Connection { engine, runtime, canary }) => (Some(engine), (canary, runtime)),
            None => (None, Canary::around(runtime)?),
        };
        let engine = runtime.block_on(async {
            let late = || Fault::CutOff("timed out while connecting and reading the latest changes".into());
            let reached = timeout_at(until.into(), reach(&mut host, engine, cluster)).await;
            reached.unwrap_or_else(|_| Err(late().into()))
        });
        let engine = match engine {
            Ok(engine) => engine,
            Err(stop) => {
                runtime.shutdown_background();
                return Err(stop);
            }
        };
        host.report.condition.connected = true;
        sync_lock.tell(&host.report.condition)?;
        let connection = Some(Connection { engine, runtime, canary });
        Ok(Some(Own { host, connection, works: true, cluster, _sync_lock: sync_lock }))
    }
}

/// Catches up, and checks that the other members recognise this host. Reuses the `cached` connection if it still works.
async fn reach(
    host: &mut ThisHost<'_>,
    left: Option<Engine>,
    cluster: &ClusterConfig,
) -> std::result::Result<Engine, Stop> {
    if let Some(mut engine) = left {
        match timeout(STALE, read(host, &mut engine)).await {
            Ok(Ok(())) => return Ok(engine),
            Ok(Err(Stop::Engine(_))) | Err(_) => {}
            Ok(Err(stop)) => return Err(stop),
        }
    }
    let mut engine = Engine::connect_with(cluster, Names::ByCaller).await?;
    read(host, &mut engine).await?;
    Ok(engine)
}

async fn read(host: &mut ThisHost<'_>, engine: &mut Engine) -> std::result::Result<(), Stop> {
    host.catch_up(engine, &mut |_, _| {}).await?;
    recognition::check(host, engine).await
}

/// Sends the outbox, oldest records first, until the outcome of the change is known.
async fn send(
    host: &mut ThisHost<'_>,
    engine: &mut Engine,
    cluster: &ClusterConfig,
    (store, changed): (&Store, &[Header]),
) -> Result<Fate> {
    loop {
        let fault = match step(host, engine).await {
            Ok(more) => match store.fate(changed)? {
                Fate::Pending if more => continue,
                // etcd does not accept the record. The log says why.
                fate => return Ok(fate),
            },
            Err(Stop::Host(error)) => return Err(error),
            Err(Stop::Engine(fault)) => fault,
            // The change is committed on this host, but cannot reach the others.
            Err(Stop::Removed | Stop::Stranger(_) | Stop::WrongEpoch(..) | Stop::WrongCluster(_)) => {
                return Ok(Fate::Pending);
            }
        };
        log::info!("cluster: {fault}; trying again");
        sleep(PAUSE).await;
        if let Ok(again) = Engine::connect_with(cluster, Names::ByCaller).await {
            *engine = again;
        }
    }
}

async fn step(host: &mut ThisHost<'_>, engine: &mut Engine) -> std::result::Result<bool, Stop> {
    if host.etcd.read_again {
        host.catch_up(engine, &mut |_, _| {}).await?;
    }
    host.send(engine).await
}

impl PendingWrite for Own<'_> {
    fn await_fate(&mut self, store: &Store, changed: &[Header], until: Instant) -> Result<Fate> {
        let Connection { engine, runtime, .. } = self.connection.as_mut().ok_or(Error::GeneralError)?;
        let sending = send(&mut self.host, engine, self.cluster, (store, changed));
        let in_time = async { timeout_at(until.into(), sending).await };
        let settled = runtime.block_on(in_time).unwrap_or(Ok(Fate::Pending));
        self.works = matches!(settled, Ok(Fate::Sent | Fate::Overruled));
        settled
    }
}

impl Drop for Own<'_> {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        if !self.works {
            return connection.close();
        }
        let (process, to, since) = (std::process::id(), self.cluster.clone(), Instant::now());
        let Ok(mut place) = IDLE.try_lock() else { return connection.close() };
        if let Some(other) = place.replace(Idle { process, to, since, connection }) {
            other.connection.close();
        }
    }
}
