//! Majority writes to etcd from the caller's thread, when no process on this host replicates the token.
//!
//! For the duration of the write, the thread does the work of the replication daemon: it connects, catches up and sends
//! the unsent changes. The connection is kept for the process's next change, because opening one takes ten times as
//! long as using it.

use super::canary::DescriptorCanary;
use super::error::ReplicationError;
use super::etcd_client::{EtcdClient, EtcdError};
use super::name_lookup::LookupMode;
use super::replica::Replica;
use super::{background, build_runtime, recognition};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::stack::with_enough_stack;
use strongroom_model::config::ClusterConfig;
use strongroom_store::sync_lock::{self, SyncLock};
use strongroom_store::{RecordHeader, ReplicationOutcome, ReplicationWait, Store};
use strongroom_token::Token;
use strongroom_token::replica::majority::{self, PendingWrite, QuorumReachability, build_no_quorum_error};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout, timeout_at};

/// How long a writer waits for this program's background thread to start replicating. After that, the writer sends its
/// change to etcd itself.
const BACKGROUND_START_TIMEOUT: Duration = Duration::from_millis(300);
/// The delay before retrying to reach etcd.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long an idle connection to etcd is kept for reuse. It is well below the 300 s after which etcd expires the
/// connection's auth token.
const MAX_IDLE_TIME: Duration = Duration::from_secs(60);
/// How long etcd may take to respond on a reused connection before a new one is opened.
const REUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that a majority of etcd's members is reachable, before a change is committed locally. Returns a handle for
/// waiting until the change is in etcd. Implements `MajorityWriter::prepare_write`.
pub(crate) fn prepare_majority_write<'a>(
    token: &'a Token,
    cluster: &'a ClusterConfig,
    until: Instant,
) -> Result<Box<dyn PendingWrite + 'a>> {
    let (mut woken_at, mut wait) = (None, ReplicationWait::new(token.path()));
    loop {
        match majority::quorum_reachability(token.path()) {
            QuorumReachability::Reachable => return Ok(Box::new(DelegatedWrite { token, cluster })),
            // A service with a managed etcd keeps the agent lock after the removal has ended its replication.
            _ if token.was_removed_from_cluster()? => {
                return Err(build_no_quorum_error(&ReplicationError::Removed.to_string()));
            }
            QuorumReachability::Unreachable(reason) => return Err(build_no_quorum_error(&reason)),
            QuorumReachability::Connecting => {}
            QuorumReachability::NoAgent
                if background::wake(token.path()) && is_within_start_timeout(&mut woken_at) => {}
            QuorumReachability::NoAgent => {
                match with_enough_stack(|| DirectWrite::begin(token, cluster, until)) {
                    Ok(Some(direct)) => return Ok(Box::new(direct)),
                    Ok(None) => {}
                    Err(ReplicationError::Local(error)) => return Err(error),
                    Err(stop) => return Err(build_no_quorum_error(&stop.to_string())),
                }
            }
        }
        if !wait.pause(until) {
            return Err(build_no_quorum_error(
                "the process that replicates this token did not reach etcd in time",
            ));
        }
    }
}

/// Returns whether the background replication thread may still be starting up. The first call starts the timeout, by
/// storing the current time in `woken_at`.
fn is_within_start_timeout(woken_at: &mut Option<Instant>) -> bool {
    woken_at.get_or_insert_with(Instant::now).elapsed() < BACKGROUND_START_TIMEOUT
}

/// A write that is sent by whichever process or thread replicates the token on this host. If that sender exits before
/// the change is in etcd, the caller takes over.
struct DelegatedWrite<'a> {
    token: &'a Token,
    cluster: &'a ClusterConfig,
}

impl PendingWrite for DelegatedWrite<'_> {
    fn await_outcome(
        &mut self,
        store: &Store,
        changed: &[RecordHeader],
        until: Instant,
    ) -> Result<ReplicationOutcome> {
        let path = self.token.path();
        loop {
            let mut abandoned = || {
                majority::quorum_reachability(path) == QuorumReachability::NoAgent && !background::wake(path)
            };
            let outcome =
                majority::wait_for_replication_outcome(self.token, store, changed, until, &mut abandoned)?;
            if outcome != ReplicationOutcome::Pending || Instant::now() >= until {
                return Ok(outcome);
            }
            match with_enough_stack(|| DirectWrite::begin(self.token, self.cluster, until))
                .inspect_err(ReplicationError::log)
            {
                Ok(Some(mut direct)) => return direct.await_outcome(store, changed, until),
                // Another process has started replicating, or etcd is unreachable. The change stays queued, so wait and
                // check again.
                Ok(None) | Err(_) => std::thread::sleep(RETRY_DELAY),
            }
        }
    }
}

/// A connection to etcd, together with the tokio runtime that drives it.
struct EtcdConnectionWithRuntime {
    client: EtcdClient,
    runtime: Runtime,
    canary: DescriptorCanary,
}

impl EtcdConnectionWithRuntime {
    fn close(self) {
        if !self.canary.is_intact() {
            return std::mem::forget(self);
        }
        drop(self.client);
        // Shut the runtime down without waiting for its tasks.
        self.runtime.shutdown_background();
    }
}

/// The etcd connection that this process keeps for its next write. Use only `try_lock` on this mutex, because a forked
/// child may have inherited it in the locked state.
static IDLE_CONNECTION: Mutex<Option<IdleConnection>> = Mutex::new(None);

struct IdleConnection {
    /// The ID of the process that opened the connection. A forked child inherits the connection, but must not use it.
    process: u32,
    to: ClusterConfig,
    since: Instant,
    connection: EtcdConnectionWithRuntime,
}

fn take_idle_connection(to: &ClusterConfig) -> Option<EtcdConnectionWithRuntime> {
    let idle = IDLE_CONNECTION.try_lock().ok()?.take()?;
    if idle.process != std::process::id() {
        std::mem::forget(idle);
        return None;
    }
    if idle.to != *to || idle.since.elapsed() > MAX_IDLE_TIME || !idle.connection.canary.is_intact() {
        idle.connection.close();
        return None;
    }
    Some(idle.connection)
}

/// Closes the etcd connection that this process has cached for its next write.
pub(crate) fn close_idle_connection() {
    let Some(idle) = IDLE_CONNECTION.try_lock().ok().and_then(|mut idle| idle.take()) else { return };
    if idle.process == std::process::id() {
        idle.connection.close();
    } else {
        std::mem::forget(idle);
    }
}

/// A change that the calling thread sends to etcd itself, because nothing else on this host is replicating the token.
struct DirectWrite<'a> {
    host: Replica<'a>,
    /// The connection to etcd. It is `None` only during `drop`.
    connection: Option<EtcdConnectionWithRuntime>,
    /// Whether etcd responded to every request. Only then is the connection reused.
    is_healthy: bool,
    cluster: &'a ClusterConfig,
    _sync_lock: SyncLock,
}

impl<'a> DirectWrite<'a> {
    /// Connects to etcd and applies the changes that this host has missed. Returns `None` if another process has
    /// started replicating the token.
    fn begin(
        token: &'a Token,
        cluster: &'a ClusterConfig,
        until: Instant,
    ) -> std::result::Result<Option<DirectWrite<'a>>, ReplicationError> {
        if token.was_removed_from_cluster()? {
            return Err(ReplicationError::Removed);
        }
        let path = token.path();
        if sync_lock::agent_pid(path).is_some() {
            return Ok(None);
        }
        let Some(sync_lock) = SyncLock::try_acquire(path)? else { return Ok(None) };
        let mut host = Replica::new(token, &cluster.prefix)?;
        let (client, (canary, runtime)) = match take_idle_connection(cluster) {
            Some(EtcdConnectionWithRuntime { client, runtime, canary }) => (Some(client), (canary, runtime)),
            None => (None, DescriptorCanary::open_around(build_runtime)?),
        };
        let client = runtime.block_on(async {
            let late = || {
                EtcdError::Unavailable(
                    "timed out while connecting to etcd and reading the latest changes".into(),
                )
            };
            let reached = timeout_at(until.into(), connect_and_catch_up(&mut host, client, cluster)).await;
            reached.unwrap_or_else(|_| Err(late().into()))
        });
        let client = match client {
            Ok(client) => client,
            Err(stop) => {
                runtime.shutdown_background();
                return Err(stop);
            }
        };
        host.report.condition.connected = true;
        sync_lock.publish_status(&host.report.condition)?;
        let connection = Some(EtcdConnectionWithRuntime { client, runtime, canary });
        Ok(Some(DirectWrite { host, connection, is_healthy: true, cluster, _sync_lock: sync_lock }))
    }
}

/// Applies the changes that this host has missed in etcd, and checks that the other members recognise this host. Reuses
/// the `cached` connection if it still works.
async fn connect_and_catch_up(
    host: &mut Replica<'_>,
    cached: Option<EtcdClient>,
    cluster: &ClusterConfig,
) -> std::result::Result<EtcdClient, ReplicationError> {
    if let Some(mut client) = cached {
        match timeout(REUSE_TIMEOUT, catch_up_and_verify(host, &mut client)).await {
            Ok(Ok(())) => return Ok(client),
            Ok(Err(ReplicationError::Etcd(_))) | Err(_) => {}
            Ok(Err(stop)) => return Err(stop),
        }
    }
    let mut client = EtcdClient::connect_with(cluster, LookupMode::CallerThread, "").await?;
    catch_up_and_verify(host, &mut client).await?;
    Ok(client)
}

async fn catch_up_and_verify(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
) -> std::result::Result<(), ReplicationError> {
    host.catch_up(client, &mut |_, _| {}).await?;
    recognition::check_host_is_recognised(host, client).await
}

/// Sends this host's unsent records to etcd, oldest first, until the records in `changed` have been replicated or have
/// lost a conflict.
async fn send_until_outcome_known(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
    cluster: &ClusterConfig,
    store: &Store,
    changed: &[RecordHeader],
) -> Result<ReplicationOutcome> {
    loop {
        let failure = match send_batch(host, client).await {
            Ok(more) => match store.replication_outcome(changed)? {
                ReplicationOutcome::Pending if more => continue,
                // The outcome is final, or is still pending because etcd rejects the record. The reason for a rejection
                // is in the log.
                outcome => return Ok(outcome),
            },
            Err(ReplicationError::Local(error)) => return Err(error),
            Err(ReplicationError::Etcd(failure)) => failure,
            // The change is committed on this host, but cannot reach the others.
            Err(
                ReplicationError::Removed
                | ReplicationError::NotRecognised(_)
                | ReplicationError::WrongEpoch(..)
                | ReplicationError::WrongCluster(_),
            ) => {
                return Ok(ReplicationOutcome::Pending);
            }
        };
        log::info!("cluster: {failure}; trying again");
        sleep(RETRY_DELAY).await;
        if let Ok(again) = EtcdClient::connect_with(cluster, LookupMode::CallerThread, "").await {
            *client = again;
        }
    }
}

async fn send_batch(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
) -> std::result::Result<bool, ReplicationError> {
    if host.etcd.needs_full_resync {
        host.catch_up(client, &mut |_, _| {}).await?;
    }
    host.send_outbox(client, Duration::MAX).await
}

impl PendingWrite for DirectWrite<'_> {
    fn has_caught_up(&self) -> bool {
        true
    }

    fn await_outcome(
        &mut self,
        store: &Store,
        changed: &[RecordHeader],
        until: Instant,
    ) -> Result<ReplicationOutcome> {
        let EtcdConnectionWithRuntime { client, runtime, .. } =
            self.connection.as_mut().ok_or(Error::GeneralError)?;
        let settled = with_enough_stack(|| {
            let sending = send_until_outcome_known(&mut self.host, client, self.cluster, store, changed);
            let in_time = async { timeout_at(until.into(), sending).await };
            runtime.block_on(in_time).unwrap_or(Ok(ReplicationOutcome::Pending))
        });
        self.is_healthy =
            matches!(settled, Ok(ReplicationOutcome::Replicated | ReplicationOutcome::Overruled));
        settled
    }
}

impl Drop for DirectWrite<'_> {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        if !self.is_healthy {
            return connection.close();
        }
        let (process, to, since) = (std::process::id(), self.cluster.clone(), Instant::now());
        let Ok(mut cache) = IDLE_CONNECTION.try_lock() else { return connection.close() };
        if let Some(other) = cache.replace(IdleConnection { process, to, since, connection }) {
            other.connection.close();
        }
    }
}
