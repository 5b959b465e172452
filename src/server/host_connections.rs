//! Connections from the other hosts of a cluster with a managed etcd. They arrive on the clients' port, and are told
//! apart by their ALPN protocol name (RFC 7301). The service reads only the ClientHello, and passes them to a hook.

pub use crate::certificates::load_certified_host_key;
use crate::pending_connections::{PendingConnection, ReadLimitedStream};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use strongroom_model::Id;
use tokio::net::TcpStream;
use tokio_rustls::rustls::server::ClientHello;
use tokio_rustls::server::StartHandshake;

/// How long a connection has to authenticate.
pub const HANDSHAKE_TIMEOUT: Duration = crate::listeners::HANDSHAKE_TIMEOUT;

/// Takes over a connection. It is called on a listener's runtime, and must not block.
pub type HostConnectionHook = Arc<dyn Fn(HostConnection) + Send + Sync>;

/// A TLS handshake of which only the ClientHello has been read.
pub type HostHello = StartHandshake<ReadLimitedStream<TcpStream>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostProtocol {
    /// Between members: reports, removal notices, and tunnels to etcd.
    Peer,
    /// From a host that has an invitation.
    Join,
}

/// A connection that has not authenticated yet.
pub struct HostConnection {
    pub protocol: HostProtocol,
    /// The server name (SNI) in the ClientHello.
    pub server_name: Option<String>,
    pub from: IpAddr,
    /// Counts the connection as unauthenticated until it is dropped.
    pub pending: PendingConnection,
    pub hello: HostHello,
}

/// Returns the server name (SNI) that asks for a member of a token's cluster.
pub fn peer_server_name(token: Id, member: Id) -> String {
    format!("m{member}.t{token}")
}

impl HostProtocol {
    pub fn alpn(self) -> &'static [u8] {
        match self {
            HostProtocol::Peer => b"strongroom-peer/1",
            HostProtocol::Join => b"strongroom-join/1",
        }
    }

    pub(crate) fn offered_in(hello: &ClientHello<'_>) -> Option<HostProtocol> {
        let known =
            |name| [HostProtocol::Peer, HostProtocol::Join].into_iter().find(|one| one.alpn() == name);
        hello.alpn()?.find_map(known)
    }
}
