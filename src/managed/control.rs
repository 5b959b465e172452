//! The control socket, on which commands on this host talk to the service about its managed etcd.
//!
//! A connection carries one request and one response, each a JSON document that ends when the sender shuts down its
//! side. Whoever can reach the socket can also write to the token file, so there is no authentication.

use crate::layout::{EtcdLayout, connect_socket};
use crate::report::Generation;
pub use crate::view::{ClusterView, EtcdMemberView, HostView};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strongroom_server::listeners::build_runtime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// How long a command waits for the service.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_BYTES: u64 = 1 << 20;

/// The client of a token's control socket. Its calls block, and must not be made in a tokio runtime.
pub struct ControlClient {
    socket: PathBuf,
}

/// Why a call on the control socket failed. It displays as a clause.
#[derive(Debug)]
pub enum ControlError {
    /// No service runs the token's etcd.
    NotRunning,
    Failed(String),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "request")]
pub(crate) enum ControlRequest {
    View,
    Found,
    AnnounceRemovals,
    Reconnect { address: String },
    Drain { member: [u8; 16] },
}

impl ControlClient {
    pub fn of_token(token: &Path) -> ControlClient {
        ControlClient { socket: EtcdLayout::of_token(token).control_socket() }
    }

    /// Returns what the service knows about the hosts and etcd. Without a quorum, this takes about two seconds.
    pub fn view(&self) -> Result<ClusterView, ControlError> {
        self.call(&ControlRequest::View)
    }

    /// Makes the service replace its etcd by an empty one of a new generation, with this host as its only member.
    /// Returns once the new etcd serves requests, and a full resync has been requested.
    pub fn found(&self) -> Result<Generation, ControlError> {
        self.call(&ControlRequest::Found)
    }

    /// Makes the service send the removals that this host's token holds to all other hosts, including the removed ones.
    /// Returns when each host has received them, or has not responded.
    pub fn announce_removals(&self) -> Result<(), ControlError> {
        self.call(&ControlRequest::AnnounceRemovals)
    }

    /// Makes the service exchange addresses with the member at `HOST:PORT`. Returns that member, once the hosts have had
    /// time to dial each other.
    pub fn reconnect(&self, address: &str) -> Result<HostView, ControlError> {
        self.call(&ControlRequest::Reconnect { address: address.into() })
    }

    /// Makes a member refuse changes, and returns whether this host got all its earlier ones within a few seconds.
    pub fn drain(&self, member: strongroom_model::Id) -> Result<bool, ControlError> {
        self.call(&ControlRequest::Drain { member: member.0 })
    }

    fn call<T: DeserializeOwned>(&self, request: &ControlRequest) -> Result<T, ControlError> {
        let exchange = async {
            let mut stream = connect_socket(&self.socket).await?;
            write_message(&mut stream, request).await?;
            read_message::<Result<T, String>>(&mut stream).await
        };
        let response = build_runtime().and_then(|runtime| {
            runtime.block_on(async { tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await? })
        });
        match response {
            Ok(response) => response.map_err(ControlError::Failed),
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) =>
            {
                Err(ControlError::NotRunning)
            }
            Err(error) => Err(ControlError::Failed(format!("{}: {error}", self.socket.display()))),
        }
    }
}

impl std::fmt::Display for ControlError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ControlError::NotRunning => f.write_str("this host's service is not running"),
            ControlError::Failed(reason) => f.write_str(reason),
        }
    }
}

pub(crate) async fn write_message(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

pub(crate) async fn read_message<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut message = Vec::new();
    stream.take(MAX_MESSAGE_BYTES).read_to_end(&mut message).await?;
    Ok(serde_json::from_slice(&message)?)
}
