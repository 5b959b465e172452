//! TCP and TLS between hosts.
//!
//! A handshake here only proves that the other end holds the key in its certificate. It accepts any key, and the caller
//! decides what that key may do.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use strongroom_client::transport::tls::{self, AcceptedKeys};
use strongroom_server::host_connections::{HostHello, HostProtocol, load_certified_host_key};
use strongroom_server::pending_connections::ReadLimitedStream;
use strongroom_token::Token;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ClientConfig, ServerConfig};

/// Long enough for one retransmitted SYN. A new attempt finds a healed network sooner than TCP's backoff would.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may go without an acknowledgement before the kernel closes it.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) type ClientStream = tokio_rustls::client::TlsStream<TcpStream>;
pub(crate) type ServerStream = tokio_rustls::server::TlsStream<ReadLimitedStream<TcpStream>>;

/// This host's key and certificate.
pub(super) type Identity = Arc<CertifiedKey>;

/// Completes a handshake in which the other host presents no certificate.
pub(crate) async fn accept_anonymous(
    token: &Token,
    hello: HostHello,
    protocol: HostProtocol,
) -> io::Result<ServerStream> {
    let identity = load_certified_host_key(token).map_err(|error| io::Error::other(error.to_line()))?;
    accept(hello, protocol, Arc::new(identity), Arc::new(NoClientAuth)).await
}

/// Connects to `HOST:PORT` without a certificate.
pub(crate) async fn connect_anonymous(
    address: &str,
    server_name: &str,
    protocol: HostProtocol,
) -> io::Result<ClientStream> {
    let addresses: Vec<_> = tokio::net::lookup_host(address).await?.collect();
    connect(&addresses, server_name, protocol, None).await
}

pub(super) async fn accept_peer(hello: HostHello, identity: Identity) -> io::Result<ServerStream> {
    accept(hello, HostProtocol::Peer, identity, tls::client_verifier(Arc::new(AnyClientKey))).await
}

async fn accept(
    hello: HostHello,
    protocol: HostProtocol,
    identity: Identity,
    verifier: Arc<dyn ClientCertVerifier>,
) -> io::Result<ServerStream> {
    configure_socket(&hello.io.stream)?;
    let groups = tls::groups_for_client(hello.client_hello().named_groups());
    let mut config = ServerConfig::builder_with_provider(tls::provider_with_groups(groups))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    config.alpn_protocols = vec![protocol.alpn().to_vec()];
    (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
    hello.into_stream(Arc::new(config)).await
}

/// Connects to the first of these addresses that accepts the connection.
pub(super) async fn connect(
    addresses: &[SocketAddr],
    server_name: &str,
    protocol: HostProtocol,
    identity: Option<Identity>,
) -> io::Result<ClientStream> {
    let builder = ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptedKeys::Any));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    (config.alpn_protocols, config.resumption) = (vec![protocol.alpn().to_vec()], Resumption::disabled());
    let name = ServerName::try_from(server_name.to_owned()).map_err(io::Error::other)?;
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, connect_tcp(addresses).await?);
    match within(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(stream) if stream.get_ref().1.alpn_protocol() == Some(protocol.alpn()) => Ok(stream),
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
        _ => Err(io::Error::other(
            "the listener there did not accept the connection, and may run no managed etcd for this cluster",
        )),
    }
}

async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut failure = io::Error::new(ErrorKind::NotFound, "the name has no address");
    for address in addresses {
        match within(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(stream) => return configure_socket(&stream).map(|()| stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(stream, TCP_USER_TIMEOUT.as_millis() as u32)?;
    stream.set_nodelay(true)
}

/// Runs a step that waits for another host, and fails with `TimedOut` after `limit`.
pub(super) async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "no response in time");
    timeout(limit, step).await.map_err(timed_out)?
}

/// Requires a client certificate, and proof that the client holds its key.
#[derive(Debug)]
struct AnyClientKey;

impl tls::ClientKeyPolicy for AnyClientKey {
    fn check_presented(&self, _: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        Ok(())
    }
}
