//! Everything that the service runs for a token with a managed etcd.
//!
//! One thread replicates the token. Another runs the relay, the supervisor and the control socket; it is etcd's parent,
//! so etcd is killed if it ends. Each thread has its own `Token`, so that etcd's traffic never waits for a client or for
//! replication.

use crate::control::{ControlRequest, read_message, write_message};
use crate::etcd::{Supervisor, SupervisorHandle};
use crate::layout::{EtcdLayout, bind_socket};
use crate::peer::{self, Peers, Quarantine};
use crate::report::{Generation, HostReport};
use crate::view::{ClusterView, EtcdMemberView, HostView};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::failure::{Failure, failure};
use strongroom_model::Id;
use strongroom_model::config::{ClusterConfig, SlotConfig};
use strongroom_replication::etcd_client::EtcdClient;
use strongroom_replication::{AgentHooks, ReplicationMetrics, run_with_lock};
use strongroom_server::disk_monitor::DiskMonitor;
use strongroom_server::host_connections::{HostConnection, HostConnectionHook, HostProtocol};
use strongroom_server::listeners::build_runtime;
use strongroom_server::readiness::{NotReady, Readiness};
use strongroom_store::sync_lock::{self, AgentLock};
use strongroom_token::Token;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a command may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long etcd may take to prove its quorum for a view.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long two hosts may take to dial each other at their new addresses.
const RECONNECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// How often they exchange their addresses during that time.
const RECONNECTION_INTERVAL: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Is called if one of a daemon's threads has panicked. The service must then exit.
pub type FailureCallback = Arc<dyn Fn() + Send + Sync>;

/// The running daemon of one token.
pub struct Daemon {
    state: Arc<DaemonState>,
    agent: AgentThread,
    etcd_thread: JoinHandle<()>,
    /// Held until etcd has stopped, so that a second service cannot touch etcd's files.
    _lock: Arc<AgentLock>,
}

/// What a daemon knows about its cluster. Any thread may read it.
pub struct DaemonState {
    token: &'static Token,
    member: Id,
    cluster: ClusterConfig,
    peers: Peers,
    supervisor: SupervisorHandle,
    metrics: Arc<Mutex<ReplicationMetrics>>,
}

/// Calls the callback if its thread panics.
pub(crate) struct PanicGuard(FailureCallback);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (self.0)();
        }
    }
}

impl Daemon {
    /// Starts the daemon of a slot. Returns `None` unless the slot has a managed etcd and its token is in a cluster.
    pub fn start(
        slot: &SlotConfig,
        disk: Arc<DiskMonitor>,
        on_failure: &FailureCallback,
    ) -> Result<Option<Daemon>, Failure> {
        let (Some(cluster), Some(managed)) = (&slot.cluster, slot.managed_etcd()) else { return Ok(None) };
        let token: &'static Token = Box::leak(Box::new(Token::new(slot.clone())));
        let failed = |cause: &dyn std::fmt::Display| {
            failure!("The cluster of {} cannot be started.", slot.path.display())
                .because(cause)
                .hint("run `strongroom doctor` on this host.")
        };
        let (token_failed, io_failed) =
            (|error: Error| failed(&error.meaning()).caused_by(error), |error: io::Error| failed(&error));
        let Some(member) = find_member_id(token).map_err(token_failed)? else { return Ok(None) };
        let lock = AgentLock::try_acquire(&slot.path).map_err(token_failed)?;
        let lock = Arc::new(lock.ok_or_else(|| build_lock_problem(slot))?);
        let layout = EtcdLayout::of_token(&slot.path);
        layout.create_directories().map_err(token_failed)?;

        let runtime = build_runtime().map_err(io_failed)?;
        let entered = runtime.enter();
        let control = bind_socket(&layout.control_socket()).map_err(io_failed)?;
        let (publish, report) = watch::channel(HostReport::default());
        let (etcd, supervisor) = Supervisor::new(managed.clone(), token, member, publish);
        let peers = Peers::start(token, disk, report).map_err(token_failed)?;
        let (cluster, metrics) = (cluster.clone(), Arc::default());
        let state =
            Arc::new(DaemonState { token, member, cluster, peers: peers.clone(), supervisor, metrics });
        tokio::spawn(Arc::clone(&state).serve_control_socket(control));
        drop(entered);

        let guard = || PanicGuard(Arc::clone(on_failure));
        let (etcd_guard, metrics) = (guard(), Arc::clone(&state.metrics));
        let etcd_thread = std::thread::Builder::new().name("strongroom-etcd".into()).spawn(move || {
            let _guard = etcd_guard;
            runtime.block_on(etcd.run(peers, metrics));
            // A name lookup may still be running.
            runtime.shutdown_background();
        });
        let etcd_thread = etcd_thread.map_err(io_failed)?;
        let agent = AgentThread::spawn(
            slot,
            &state.cluster,
            Arc::clone(&lock),
            Arc::clone(&state.metrics),
            state.peers.clone(),
            guard(),
        );
        Ok(Some(Daemon { state, agent: agent.map_err(io_failed)?, etcd_thread, _lock: lock }))
    }

    pub fn state(&self) -> &Arc<DaemonState> {
        &self.state
    }

    /// Stops replication, and then etcd. The relay runs until etcd has exited, so that a leader can hand over.
    pub fn stop(self) {
        self.agent.stop();
        self.state.supervisor.stop();
        let _ = self.etcd_thread.join();
    }
}

/// Returns the hook that takes the connections of other hosts from the service's port, if there is a daemon.
pub fn host_connection_hook(daemons: &[Daemon]) -> Option<HostConnectionHook> {
    let (peers, tokens): (Vec<Peers>, Vec<&'static Token>) =
        daemons.iter().map(|daemon| (daemon.state.peers.clone(), daemon.state.token)).unzip();
    let hook: HostConnectionHook = Arc::new(move |connection: HostConnection| match connection.protocol {
        HostProtocol::Peer => drop(tokio::spawn(peer::accept(peers.clone(), connection))),
        HostProtocol::Join => drop(tokio::spawn(crate::join::accept(tokens.clone(), connection))),
    });
    (!daemons.is_empty()).then_some(hook)
}

fn find_member_id(token: &Token) -> Result<Option<Id>, Error> {
    let member = if token.file_exists() { token.member_id()? } else { None };
    if member.is_none() {
        token.close();
        log::warn!(
            "cluster: etcd is not started, because {} is not in a cluster: run `strongroom cluster create` or \
             `strongroom cluster join LINE`",
            token.path().display()
        );
    }
    Ok(member)
}

fn build_lock_problem(slot: &SlotConfig) -> Failure {
    let other = sync_lock::agent_pid(&slot.path).unwrap_or_default();
    failure!("Process {other} is already replicating {}.", slot.path.display())
        .hint("stop that service or agent first.")
}

impl DaemonState {
    pub fn token(&self) -> &'static Token {
        self.token
    }

    pub fn replication_metrics(&self) -> ReplicationMetrics {
        *self.metrics.lock()
    }

    /// Returns why this host must leave its clients to another member, as a clause.
    pub fn find_reason_to_yield(&self) -> Option<&'static str> {
        self.peers.find_reason_to_yield()
    }

    /// Adds the reasons why this host could not take over from another one that stops now.
    pub fn check_takeover(&self, readiness: Readiness) -> Readiness {
        readiness
            .with_cause_if(!self.peers.is_reachable(), NotReady::Unreachable)
            .with_cause_if(self.view().lacks_own_vote(), NotReady::NotVoting)
    }

    /// Returns the view without asking etcd. It counts as having a quorum while replication is connected.
    pub fn view(&self) -> ClusterView {
        let own = self
            .token
            .members()
            .inspect_err(Error::log)
            .unwrap_or_default()
            .into_iter()
            .find(|member| member.id == self.member);
        let addresses = self.token.published_addresses().inspect_err(Error::log).unwrap_or_default();
        let mut addresses = addresses.into_iter().map(|published| published.signed);
        let address = addresses.find(|signed| own.as_ref().is_some_and(|own| own.signing_key == signed.host));
        let this_host = HostView {
            id: self.member.to_string(),
            name: own.map(|member| member.name).unwrap_or_default(),
            address: address.map(|signed| signed.address),
            responds: true,
            report: Some(self.peers.own_report()),
            error: None,
        };
        let peers = self.peers.list().into_iter().map(|peer| HostView {
            id: peer.id.to_string(),
            name: peer.name,
            address: peer.address.map(|address| address.to_string()),
            responds: peer.responds,
            report: peer.report,
            error: peer.problem,
        });
        let etcd_members = Some(self.supervisor.etcd_members()).filter(|members| !members.is_empty());
        ClusterView {
            pid: std::process::id(),
            this_host,
            peers: peers.collect(),
            etcd_members: etcd_members.map(EtcdMemberView::of_members),
            has_quorum: self.replication_metrics().connected,
            is_copy: self.peers.quarantine() == Some(Quarantine::Copy),
        }
    }

    async fn serve_control_socket(self: Arc<Self>, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(Arc::clone(&self).answer(stream))),
                // The process has probably run out of file descriptors.
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }

    async fn answer(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        let response = match timeout(REQUEST_TIMEOUT, read_message(&mut stream)).await? {
            Ok(ControlRequest::View) => Ok(serde_json::to_value(self.query_view().await)?),
            Ok(ControlRequest::Found) => self.found().await.map(|generation| serde_json::json!(generation)),
            Ok(ControlRequest::Drain { member }) => Ok(self.peers.drain(Id(member)).await.into()),
            Ok(ControlRequest::AnnounceRemovals) => {
                self.peers.announce_removals().await;
                Ok(serde_json::Value::Null)
            }
            Ok(ControlRequest::Reconnect { address }) => {
                self.reconnect(&address).await.map(|host| serde_json::json!(host))
            }
            Err(_) => Err("the service does not know this request: restart it after an upgrade".to_owned()),
        };
        write_message(&mut stream, &response).await
    }

    /// Returns the view, with the quorum and the member list that etcd has at this moment.
    async fn query_view(&self) -> ClusterView {
        self.peers.refresh().await;
        let members = async { EtcdClient::connect(&self.cluster).await?.member_list().await };
        let members = timeout(QUORUM_TIMEOUT, members).await.ok().and_then(Result::ok);
        let view = self.view();
        ClusterView {
            has_quorum: members.is_some(),
            etcd_members: members.map(EtcdMemberView::of_members).or(view.etcd_members),
            ..view
        }
    }

    async fn found(&self) -> Result<Generation, String> {
        // The removals that made this necessary must be in effect before the other hosts see the new generation.
        self.peers.refresh().await;
        self.supervisor.found().await.map_err(|problem| problem.to_line())
    }

    async fn reconnect(&self, address: &str) -> Result<HostView, String> {
        let member = self.peers.reconnect(address).await.map_err(|error| error.to_string())?;
        let is_connected = || {
            self.peers.list().iter().any(|peer| peer.id == member && peer.problem.is_none() && peer.responds)
        };
        let (mut changes, deadline) = (self.peers.changes(), Instant::now() + RECONNECTION_TIMEOUT);
        let mut next_exchange = Instant::now() + RECONNECTION_INTERVAL;
        while !is_connected() && Instant::now() < deadline {
            if timeout_at(next_exchange, changes.changed()).await.is_err() {
                // A service that has just started answers before it has published its new address. The exchange has its own
                // task, so that a host that hangs cannot prolong the wait.
                let (peers, address) = (self.peers.clone(), address.to_owned());
                tokio::spawn(async move { peers.reconnect(&address).await });
                next_exchange = Instant::now() + RECONNECTION_INTERVAL;
            }
        }
        self.view().host(member).cloned().ok_or_else(|| "that host was removed".into())
    }
}

/// The delay before replication starts again after a local error, such as a full disk.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The thread that replicates one token.
pub(crate) struct AgentThread {
    /// Dropping these stops the thread, while it replicates and while it waits to restart.
    stop: (watch::Sender<()>, mpsc::Sender<()>),
    thread: JoinHandle<()>,
}

struct Hooks {
    peers: Peers,
    metrics: Arc<Mutex<ReplicationMetrics>>,
    stop: watch::Receiver<()>,
}

impl AgentThread {
    pub(crate) fn spawn(
        slot: &SlotConfig,
        config: &ClusterConfig,
        lock: Arc<AgentLock>,
        metrics: Arc<Mutex<ReplicationMetrics>>,
        peers: Peers,
        guard: PanicGuard,
    ) -> std::io::Result<AgentThread> {
        let ((stop, stopped), (wake, woken)) = (watch::channel(()), mpsc::channel());
        let (token, config) = (Token::new(slot.clone()), config.clone());
        let hooks = Hooks { peers, metrics, stop: stopped };
        let thread = std::thread::Builder::new().name("strongroom-sync".into()).spawn(move || {
            let _guard = guard;
            while let Err(error) = run_with_lock(&token, &config, &hooks, &lock) {
                error.log();
                hooks.metrics.lock().connected = false;
                if token.was_removed_from_cluster() == Ok(true) {
                    return log::warn!(
                        "cluster: this host was removed from its cluster, and no longer replicates"
                    );
                }
                log::warn!(
                    "cluster: replication of {} has stopped: {}",
                    token.path().display(),
                    error.meaning()
                );
                token.close();
                if woken.recv_timeout(RESTART_DELAY) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
        Ok(AgentThread { stop: (stop, wake), thread })
    }

    pub(crate) fn stop(self) {
        drop(self.stop);
        let _ = self.thread.join();
    }
}

impl AgentHooks for Hooks {
    fn on_state_change(&self, _connected: bool, _reason: &str) {}

    fn on_metrics(&self, now: &ReplicationMetrics) {
        *self.metrics.lock() = *now;
    }

    fn doubt(&self) -> Option<String> {
        self.peers.doubt()
    }

    fn lacks_member_records(&self) -> bool {
        self.peers.has_outdated_list()
    }

    fn knows_all_removals(&self) -> bool {
        self.peers.have_same_members()
    }

    fn generation(&self) -> Option<u64> {
        let Generation { number, nonce } = self.peers.own_report().generation?;
        Some(u64::from(number) << 32 | u64::from(nonce))
    }

    fn on_lock_wait(&self, reason: &str) {
        log::warn!("cluster: {reason}");
    }

    async fn stopped(&self) {
        let _ = self.stop.clone().changed().await;
    }
}
