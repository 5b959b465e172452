//! Chooses the member of a managed etcd that this host uses. Its own member may be a learner, stopped or partitioned, so
//! the service relays a socket to each of the other voters.

use super::etcd_client::{EtcdClient, EtcdError, Result};
use super::etcd_layout::{EtcdLayout, connect_socket};
use super::etcd_messages::{EmptyRequest, STATUS_PATH, StatusResponse};
use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strongroom_model::config::ManagedEtcd;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The delay before the next socket is tried in parallel. A member without a quorum responds only after seconds.
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// How long a running service gets to start etcd or to reach another voter. Writers wait in the meantime, whereas they
/// fail at once after a connection attempt has failed.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often a request that has no response yet checks whether the leader has changed.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The error is `None` if nothing listens on the socket.
type DialResult = std::result::Result<EtcdClient, Option<EtcdError>>;

impl EtcdClient {
    /// Connects to whichever voter first proves that it has a quorum, with staggered attempts.
    pub(crate) async fn connect_managed(config: &ManagedEtcd, prefix: &str) -> Result<EtcdClient> {
        let (layout, deadline) = (EtcdLayout::of_token(&config.token), Instant::now() + STARTUP_TIMEOUT);
        let mut attempts = PendingDials::default();
        loop {
            for socket in layout.client_sockets() {
                if attempts.start(socket, prefix)
                    && let Ok(Some(client)) = timeout(ATTEMPT_DELAY, attempts.wait_for_next()).await
                {
                    return Ok(client);
                }
            }
            if Instant::now() >= deadline {
                break;
            }
            let next_round = Instant::now() + RETRY_INTERVAL;
            match timeout_at(next_round, attempts.wait_for_success()).await {
                Ok(Some(client)) => return Ok(client),
                Ok(None) => check_service_runs(&layout).await?,
                Err(_) => {}
            }
            sleep_until(next_round).await;
        }
        if let Some(client) = attempts.wait_for_success().await {
            return Ok(client);
        }
        check_service_runs(&layout).await?;
        let reason = "it is not running on this host, and no other voter responds";
        Err(attempts.failure.unwrap_or_else(|| EtcdError::Unavailable(reason.into())))
    }

    /// Completes when the member has lost the leader that it had when the connection was opened. It sends nothing unless
    /// it is polled for `LEADER_CHECK_INTERVAL`, and never completes with an external etcd.
    ///
    /// A leader that hands over or dies drops the writes that were forwarded to it, and etcd reports that only after
    /// 7 s. That is longer than a writer waits for the majority.
    pub(crate) fn wait_for_leader_change(&self) -> impl Future<Output = ()> + use<> {
        let watched = self.watched_term.clone();
        async move {
            // The future is boxed, because it would otherwise enlarge every request on the stack of a program's thread.
            if let Some((socket, term)) = watched
                && Box::pin(poll_until_leader_changes(&socket, term)).await.is_some()
            {
                return;
            }
            std::future::pending().await
        }
    }
}

/// Uses a connection of its own, because responses on the waiting one would suspend its idle timeout. Returns `None` if
/// the member cannot be asked.
async fn poll_until_leader_changes(socket: &Path, term: u64) -> Option<()> {
    sleep(LEADER_CHECK_INTERVAL).await;
    let mut client = EtcdClient::connect_socket(socket).await.ok()?;
    loop {
        let status: StatusResponse = client.unary(STATUS_PATH, EmptyRequest {}).await.ok()?.ok()?;
        if status.leader == 0 || status.raft_term != term {
            return Some(());
        }
        sleep(LEADER_CHECK_INTERVAL).await;
    }
}

/// The connection attempts that are in progress, at most one for each socket. An election fails those at the live
/// voters, which must be tried again while the attempt at a frozen leader still waits.
#[derive(Default)]
struct PendingDials {
    tasks: JoinSet<(PathBuf, DialResult)>,
    sockets: HashSet<PathBuf>,
    failure: Option<EtcdError>,
}

impl PendingDials {
    /// Returns false if an attempt at this socket is already in progress.
    fn start(&mut self, socket: PathBuf, prefix: &str) -> bool {
        let is_new = self.sockets.insert(socket.clone());
        if is_new {
            let prefix = prefix.to_owned();
            self.tasks.spawn(async move { (socket.clone(), connect_to_voter(socket, prefix).await) });
        }
        is_new
    }

    /// Waits until an attempt ends, and returns its connection if it has one.
    async fn wait_for_next(&mut self) -> Option<EtcdClient> {
        let attempt = match self.tasks.join_next().await? {
            Ok((socket, attempt)) => {
                self.sockets.remove(&socket);
                attempt
            }
            Err(panic) => Err(Some(EtcdError::Unavailable(panic.to_string()))),
        };
        attempt.map_err(|error| self.failure = error.or(self.failure.take())).ok()
    }

    /// Returns `None` once all attempts have failed.
    async fn wait_for_success(&mut self) -> Option<EtcdClient> {
        while !self.tasks.is_empty() {
            if let Some(client) = self.wait_for_next().await {
                return Some(client);
            }
        }
        None
    }
}

async fn connect_to_voter(socket: PathBuf, prefix: String) -> DialResult {
    let client = EtcdClient::connect_socket(&socket).await.map_err(|_| None)?;
    let checked = async {
        let mut client = client.check_quorum(&prefix).await?;
        client.watched_term = Some((socket, client.member_status().await?.raft_term));
        Ok(client)
    };
    checked.await.map_err(|error| match error {
        EtcdError::Unavailable(reason) => {
            Some(EtcdError::Unavailable(format!("no voter with a quorum responds ({reason})")))
        }
        other => Some(other),
    })
}

async fn check_service_runs(layout: &EtcdLayout) -> Result<()> {
    connect_socket(&layout.control_socket()).await.map(drop).map_err(|error| {
        EtcdError::Unavailable(match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
                "this host's service, `strongroom serve`, is not running".into()
            }
            _ => format!("{}: {error}", layout.directory().display()),
        })
    })
}
