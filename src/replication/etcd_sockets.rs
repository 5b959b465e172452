//! Chooses the member of a managed etcd that this host uses. Its own member may be a learner, stopped or partitioned, so
//! the service relays a socket to each of the other voters.

use super::etcd_client::{EtcdClient, EtcdError, Result};
use super::etcd_layout::{EtcdLayout, connect_socket};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use strongroom_model::config::ManagedEtcd;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The delay before the next socket is tried in parallel. A member without a quorum responds only after seconds.
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// How long a running service gets to start etcd or to reach another voter. Writers wait in the meantime, whereas they
/// fail at once after a connection attempt has failed.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The error is `None` if nothing listens on the socket.
type Attempt = std::result::Result<EtcdClient, Option<EtcdError>>;

impl EtcdClient {
    pub(crate) async fn connect_managed(config: &ManagedEtcd, prefix: &str) -> Result<EtcdClient> {
        let (layout, deadline) = (EtcdLayout::of_token(&config.token), Instant::now() + STARTUP_TIMEOUT);
        loop {
            let failure = match connect_to_any_voter(&layout, prefix).await {
                Ok(client) => return Ok(client),
                Err(failure) => failure,
            };
            check_service_runs(&layout).await?;
            if Instant::now() >= deadline {
                let reason = "it is not running on this host, and no other voter responds";
                return Err(failure.unwrap_or_else(|| EtcdError::Unavailable(reason.into())));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Connects to whichever voter first proves that it has a quorum, with staggered attempts.
async fn connect_to_any_voter(layout: &EtcdLayout, prefix: &str) -> Attempt {
    let (mut sockets, mut attempts, mut failure) =
        (layout.client_sockets().into_iter(), JoinSet::new(), None);
    loop {
        let ended = match sockets.next() {
            Some(socket) => {
                attempts.spawn(connect_to_voter(socket, prefix.to_owned()));
                timeout(ATTEMPT_DELAY, attempts.join_next()).await
            }
            None => Ok(attempts.join_next().await),
        };
        match ended {
            Ok(Some(Ok(Ok(client)))) => return Ok(client),
            Ok(Some(Ok(Err(error)))) => failure = error.or(failure),
            Ok(Some(Err(panic))) => failure = Some(EtcdError::Unavailable(panic.to_string())),
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

async fn connect_to_voter(socket: PathBuf, prefix: String) -> Attempt {
    let client = EtcdClient::connect_socket(&socket).await.map_err(|_| None)?;
    client.check_quorum(&prefix).await.map_err(|error| match error {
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
