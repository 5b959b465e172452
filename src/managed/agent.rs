//! Replication inside the service, which is the agent of each token that has a managed etcd.

use crate::daemon::PanicGuard;
use crate::peer::Peers;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;
use strongroom_model::config::{ClusterConfig, SlotConfig};
use strongroom_replication::{AgentHooks, ReplicationMetrics, run_with_lock};
use strongroom_store::sync_lock::AgentLock;
use strongroom_token::Token;
use tokio::sync::watch;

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
                hooks.metrics.lock().connected = false;
                if token.was_removed_from_cluster() == Ok(true) {
                    return log::warn!(
                        "cluster: this host was removed from its cluster, and no longer replicates"
                    );
                }
                log::warn!(
                    "cluster: replication of {} has stopped: {}",
                    token.path().display(),
                    error.cause()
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

    fn on_lock_wait(&self, reason: &str) {
        log::warn!("cluster: {reason}");
    }

    async fn stopped(&self) {
        let _ = self.stop.clone().changed().await;
    }
}
