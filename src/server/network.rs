//! The service's TCP listener for remote clients. It identifies the client and its token by mutual TLS, and enrols new
//! clients. Connections from the other hosts of a cluster go to a hook.
//!
//! It also answers the unauthenticated health probe with one byte, the host's availability.

use crate::host_connections::{HostConnection, HostConnectionHook, HostProtocol};
use crate::host_state::ServingState;
use crate::listeners::{self, ConnectionAdmission, HANDSHAKE_TIMEOUT};
use crate::pending_connections::{PendingConnection, ReadLimitedStream};
use crate::supervision::classify_bind_failure;
use crate::{EnrolledClient, Server, certificates, frame};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use strongroom_base::codec::{DecodeLimits, Fields, Reader, Writer};
use strongroom_base::error::{Error, Result};
use strongroom_base::failure::{Failure, failure};
use strongroom_client::transport::health::STATUS_REQUEST_BYTE;
use strongroom_client::transport::stream::Stream;
use strongroom_client::transport::tls;
use strongroom_protocol::admin::ADMIN_PROTOCOL_BYTE;
use strongroom_protocol::directory::{ALPN_PROTOCOL, IdentityKey};
use strongroom_protocol::enrolment::{ENROLL_REQUEST_NAME, EnrolmentCode, IDENTIFY_REQUEST_NAME};
use strongroom_protocol::notice::Availability;
use strongroom_store::sync_time::boot_clock;
use strongroom_token::audit::AuditProcess;
use strongroom_token::{Client, Refusal, Token};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::crypto::SupportedKxGroup;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::{
    Accepted, Acceptor, ClientHello, NoServerSessionStorage, ResolvesServerCert, ServerConnection,
};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{self, CertificateError, ServerConfig};
use tokio_rustls::server::{StartHandshake, TlsStream};

/// How long a rejected connection stays open, so that the peer can read the reason.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than a client waits, because it takes a closed connection for an answer.
const HEALTH_PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum length of an enrolment request, in bytes.
const MAX_ENROLMENT_REQUEST_LENGTH: usize = 1024;
/// The maximum number of bytes that a peer may send before it has authenticated. A handshake takes 1 KiB, or 3 KiB with
/// ML-KEM.
const MAX_HANDSHAKE_BYTES: usize = 8 << 10;

type LimitedTcpStream = ReadLimitedStream<TcpStream>;

pub fn listen(address: SocketAddr, is_dual_stack: bool) -> std::result::Result<TcpListener, Failure> {
    crate::tcp::bind(address, is_dual_stack).map_err(|error| {
        let is_sandboxed = error.raw_os_error() == Some(libc::EAFNOSUPPORT);
        let failure = failure!("The service cannot listen on {address}: {error}.").hint(match is_sandboxed {
            true => "give the service's systemd unit network access, as docs/guide/clients.md shows.",
            false => "choose another address with `listen` in [service], or with --listen.",
        });
        classify_bind_failure(failure, &error)
    })
}

/// Serves remote clients, and returns only if the socket fails. Several threads may run this on the same socket.
/// Without a `hook`, connections from other hosts are closed.
pub async fn serve_remote_clients(
    server: &'static Server,
    admission: &'static ConnectionAdmission,
    listener: TcpListener,
    hook: Option<HostConnectionHook>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        let (socket, from) = listeners::accept_with_retry(async || listener.accept().await).await?;
        let from = from.ip().to_canonical();
        let pending = admission.pending_connections.admit(from.into()).await;
        let hook = hook.clone();
        tokio::spawn(async move {
            let mut wire = ReadLimitedStream { stream: socket, remaining: Some(MAX_HANDSHAKE_BYTES) };
            match identify_client(server, &mut wire, &pending, from).await {
                Ok(Some(RemoteParty::Client(enrolled, tls))) => admission.spawn_client_thread({
                    let socket = wire.stream.into_std();
                    move || {
                        let mut stream = Stream::from_accepted_tls(socket?, *tls)?;
                        stream.set_time_limit(Some(HANDSHAKE_TIMEOUT))?;
                        server.serve_remote_client(stream, *enrolled, from)
                    }
                }),
                Ok(Some(RemoteParty::Host(protocol, accepted))) => {
                    let server_name = accepted.client_hello().server_name().map(str::to_owned);
                    if let (HostProtocol::Peer, Some(name)) = (protocol, &server_name) {
                        server.host_states().iter().for_each(|state| state.record_peer_connection(name));
                    }
                    let hello = StartHandshake::from_parts(*accepted, wire);
                    if let Some(hook) = hook {
                        hook(HostConnection { protocol, server_name, from, pending, hello });
                    }
                }
                Ok(None) => {}
                Err(error) => {
                    log::warn!("a connection from {from} was refused: {error}");
                    pending.within(LINGER_TIMEOUT, close_gracefully(&mut wire)).await;
                }
            }
        });
    }
}

/// Shuts down the connection and drains its input. Closing a socket with unread data sends a TCP reset, and the client
/// would not learn why it was rejected.
async fn close_gracefully(wire: &mut LimitedTcpStream) -> io::Result<()> {
    wire.shutdown().await?;
    while wire.read(&mut [0; 256]).await? > 0 {}
    Ok(())
}

/// The other end of a connection that remains to be served.
enum RemoteParty {
    Client(Box<EnrolledClient>, Box<ServerConnection>),
    /// Another host, which has not authenticated. Only its ClientHello has been read.
    Host(HostProtocol, Box<Accepted>),
}

/// The outcome of a handshake: a caller, an enrolment request or a health check.
enum HandshakeOutcome<'a> {
    Caller(RemoteParty),
    Enrolment(&'static Token, EnrolmentCode, IdentityKey, Box<TlsStream<&'a mut LimitedTcpStream>>),
    HealthProbe(&'a mut TcpStream),
    /// The connection needs no further response.
    Finished,
}

/// Performs the TLS handshake, and returns the caller. Returns `None` if nothing is left to serve: the handshake timed
/// out, or the connection was a health check or an enrolment, which this function completes itself.
async fn identify_client(
    server: &'static Server,
    wire: &mut LimitedTcpStream,
    pending: &PendingConnection,
    from: IpAddr,
) -> io::Result<Option<RemoteParty>> {
    match pending.within(HANDSHAKE_TIMEOUT, handshake(server, wire, from)).await.transpose()? {
        Some(HandshakeOutcome::Caller(caller)) => Ok(Some(caller)),
        Some(HandshakeOutcome::Enrolment(token, code, key, mut tls)) => {
            // Enrol on a blocking thread, because enrolment waits for the disk and etcd. No timeout or eviction applies
            // to this step, because cancelling it could waste the client's one-time code.
            let response = tokio::task::spawn_blocking(move || enroll(token, &code, &key, from)).await?;
            let sent = frame::write(&mut tls, &response);
            pending.within(HANDSHAKE_TIMEOUT, sent).await.transpose().map(|_| None)
        }
        Some(HandshakeOutcome::HealthProbe(socket)) => {
            let answered = pending.within(HEALTH_PROBE_TIMEOUT, answer_health_probe(server, socket));
            answered.await.transpose().map(|_| None)
        }
        Some(HandshakeOutcome::Finished) | None => Ok(None),
    }
}

async fn handshake<'a>(
    server: &'static Server,
    wire: &'a mut LimitedTcpStream,
    from: IpAddr,
) -> io::Result<HandshakeOutcome<'a>> {
    let mut first = [0];
    if wire.stream.peek(&mut first).await? == 0 || first == [STATUS_REQUEST_BYTE] {
        return Ok(HandshakeOutcome::HealthProbe(&mut wire.stream));
    }
    wire.stream.set_nodelay(true)?;
    let hello = LazyConfigAcceptor::new(Acceptor::default(), wire).await?;
    if let Some(protocol) = HostProtocol::offered_in(&hello.client_hello()) {
        return Ok(HandshakeOutcome::Caller(RemoteParty::Host(protocol, Box::new(hello.accepted))));
    }
    let slot = hello.client_hello().server_name().and_then(tls::slot_from_server_name);
    let token = server.tokens().iter().find(|token| slot.is_none_or(|slot| slot == token.config().id));
    let has_alpn =
        hello.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == ALPN_PROTOCOL));
    let verifier = Arc::new(HandshakeVerifier { token, has_alpn, from, client: OnceLock::new() });
    let groups = match server.config.require_hybrid_tls {
        true => vec![tls::X25519MLKEM768],
        false => tls::groups_for_client(hello.client_hello().named_groups()),
    };
    let lacks_required_group = server.config.require_hybrid_tls
        && !hello.client_hello().named_groups().unwrap_or_default().contains(&tls::X25519MLKEM768.name());
    let mut tls = match hello.into_stream(Arc::new(Arc::clone(&verifier).config(groups)?)).await {
        Err(_) if lacks_required_group => {
            return Err(io::Error::other(
                "require_hybrid_tls is set, and the client does not offer X25519MLKEM768; upgrade that client",
            ));
        }
        // A client that surveys its hosts does not wait for the slowest ones.
        Err(error) if has_alpn && is_disconnect(&error) => return Ok(HandshakeOutcome::Finished),
        tls => tls?,
    };
    let token = token.ok_or(ErrorKind::NotFound)?;
    if let Some(Ok(client)) = verifier.client.get() {
        let enrolled = EnrolledClient { slot: token.config().id, client: client.clone() };
        return Ok(HandshakeOutcome::Caller(RemoteParty::Client(
            Box::new(enrolled),
            Box::new(tls.into_inner().1),
        )));
    }
    match read_anonymous_request(&mut tls).await? {
        AnonymousRequest::Enrol(code, key) => {
            // A reverted host may have forgotten that the line was used or revoked.
            if let Some(reason) =
                server.host_state(token.config().id).and_then(ServingState::find_reason_to_yield)
            {
                return Err(io::Error::other(format!("this host enrols no client, because {reason}")));
            }
            Ok(HandshakeOutcome::Enrolment(token, code, key, Box::new(tls)))
        }
        AnonymousRequest::Identify => {
            let mut response = Writer::with_prefix(Vec::new());
            response.fields(&[("value", &token.id().map_err(|error| io::Error::other(error.to_line()))?)]);
            frame::write(&mut tls, &response.finish()).await.map(|()| HandshakeOutcome::Finished)
        }
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
}

/// The requests that are allowed without a client certificate.
enum AnonymousRequest {
    Enrol(EnrolmentCode, IdentityKey),
    /// Asks for the token's id, which is not secret.
    Identify,
}

async fn read_anonymous_request(tls: &mut TlsStream<&mut LimitedTcpStream>) -> io::Result<AnonymousRequest> {
    if tls.read_u8().await? != ADMIN_PROTOCOL_BYTE {
        return Err(io::Error::other("the client presented no certificate"));
    }
    tls.write_u8(ADMIN_PROTOCOL_BYTE).await?;
    tls.flush().await?;
    let not_an_enrolment =
        || io::Error::other("the client presented no certificate, and did not request enrolment");
    let request = frame::read(tls, MAX_ENROLMENT_REQUEST_LENGTH).await;
    let request =
        request.map_err(|e| if e.kind() == ErrorKind::FileTooLarge { not_an_enrolment() } else { e })?;
    parse_anonymous_request(&request).ok_or_else(not_an_enrolment)
}

/// Enrols the client at address `from`, and returns the encoded response.
fn enroll(token: &Token, code: &EnrolmentCode, key: &IdentityKey, from: IpAddr) -> Vec<u8> {
    let machine = AuditProcess { pid: 0, program: from.to_string(), account: None, client: None };
    let certify = |client: &Client| certificates::issue_client_certificate(token, client, key);
    let enrolled = AuditProcess::on_behalf_of(machine, || token.enroll_client(code, certify));
    let enrolled = enrolled.and_then(|certificate| {
        let (list, addresses) = (token.member_list()?, token.published_addresses()?);
        let own = token.host_identity()?.map(|own| own.public);
        let addresses: Vec<_> = addresses.into_iter().map(|address| address.signed).collect();
        let mut keys = list.hosts;
        keys.sort_by_key(|key| Some(*key) != own);
        Ok(((certificate, keys), list.token, list.number, addresses))
    });
    let mut response = Writer::with_prefix(Vec::new());
    match enrolled {
        Ok((value, token, number, addresses)) => {
            response.fields(&[
                ("value", &value),
                ("token", &token),
                ("number", &number),
                ("addresses", &addresses),
            ]);
        }
        Err(error) => {
            error.log();
            response.fields(&[("error", &error.code())])
        }
    }
    response.finish()
}

fn parse_anonymous_request(request: &[u8]) -> Option<AnonymousRequest> {
    let limits = DecodeLimits::new(MAX_ENROLMENT_REQUEST_LENGTH, |_| Ok(()));
    let mut fields = Fields::read(&mut Reader::new(request, &limits)).ok()?;
    match fields.take::<String>("call").ok()?.as_str() {
        ENROLL_REQUEST_NAME => {
            Some(AnonymousRequest::Enrol(fields.take("code").ok()?, fields.take("key").ok()?))
        }
        IDENTIFY_REQUEST_NAME => Some(AnonymousRequest::Identify),
        _ => None,
    }
}

/// Verifies the client certificate and supplies the host certificate for one TLS handshake. It queries the token each
/// time, so a revocation takes effect immediately.
struct HandshakeVerifier {
    /// The requested token, or `None` if the service has no such slot.
    token: Option<&'static Token>,
    /// Whether the client has offered [`ALPN_PROTOCOL`].
    has_alpn: bool,
    from: IpAddr,
    /// The client that the presented certificate belongs to, or why it no longer has access. The peer has not proved
    /// that it holds the private key until the handshake completes.
    client: OnceLock<std::result::Result<Client, Refusal>>,
}

impl std::fmt::Debug for HandshakeVerifier {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("HandshakeVerifier")
    }
}

impl HandshakeVerifier {
    fn config(
        self: Arc<HandshakeVerifier>,
        groups: Vec<&'static dyn SupportedKxGroup>,
    ) -> io::Result<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(tls::provider_with_groups(groups));
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
        let protocols = self.has_alpn.then(|| ALPN_PROTOCOL.to_vec()).into_iter().collect();
        let mut config = builder
            .with_client_cert_verifier(tls::client_verifier(Arc::clone(&self) as _))
            .with_cert_resolver(self);
        config.alpn_protocols = protocols;
        // Disable session resumption, because a resumed handshake presents no client certificate.
        (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        Ok(config)
    }

    fn is_revoked(&self, certificate: &[u8]) -> bool {
        self.token.is_some_and(|token| {
            token.is_certificate_revoked(certificate).inspect_err(Error::log).unwrap_or(false)
        })
    }

    /// Audits an attempt with a certificate that this token issued. The write runs on a blocking thread, so that other
    /// handshakes do not wait for the disk.
    fn record_refusal(&self, certificate: &[u8], refusal: Refusal) {
        let (Some(token), Some(name)) = (self.token, certificates::read_client_name(certificate)) else {
            return;
        };
        let machine =
            AuditProcess { pid: 0, program: self.from.to_string(), account: None, client: Some(name) };
        tokio::task::spawn_blocking(move || {
            AuditProcess::on_behalf_of(machine, || token.record_refused_connection(refusal));
        });
    }

    /// Returns this host's TLS key and certificate. Fails if the host was removed from its cluster: such a host no
    /// longer learns of revoked clients, so it must not accept any.
    fn host_key(&self) -> Result<CertifiedKey> {
        let token = self.token.ok_or(Error::SlotIdInvalid)?;
        if token.was_removed_from_cluster()? {
            return Err(Error::TokenNotRecognized);
        }
        certificates::load_certified_host_key(token)
    }
}

impl ResolvesServerCert for HandshakeVerifier {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.host_key().inspect_err(Error::log).ok().map(Arc::new)
    }
}

impl tls::ClientKeyPolicy for HandshakeVerifier {
    fn requires_certificate(&self) -> bool {
        false
    }

    fn check_presented(&self, certificate: &CertificateDer<'_>) -> std::result::Result<(), rustls::Error> {
        let client = self.token.map_or(Ok(None), |token| token.client_by_certificate(certificate));
        let client =
            client.inspect_err(Error::log).map_err(|error| rustls::Error::General(error.name().into()))?;
        // A former client is refused after it has proved its key, so that its certificate alone cannot cause an audit
        // entry in its name.
        let client = match client {
            Some(client) if client.has_expired() => Err(Refusal::Expired),
            Some(client) => Ok(client),
            None if self.is_revoked(certificate) => Err(Refusal::Revoked),
            None => return Err(CertificateError::UnknownIssuer.into()),
        };
        self.client.get_or_init(|| client);
        Ok(())
    }

    fn check_proved(&self, certificate: &CertificateDer<'_>) -> std::result::Result<(), rustls::Error> {
        let Some(&Err(refusal)) = self.client.get() else { return Ok(()) };
        self.record_refusal(certificate, refusal);
        Err(rustls::Error::from(match refusal {
            Refusal::Expired => CertificateError::Expired,
            _ if self.has_alpn => CertificateError::Revoked,
            // Older clients do not know the alert for a revocation.
            _ => CertificateError::UnknownIssuer,
        }))
    }
}

/// How late a host that wants no clients answers the probe of an older library.
///
/// Such a library returns to a host that it has left once the host answers within 250 ms, or when all other hosts have
/// failed. It gives up on a running call only after 600 ms without an answer. So this delay keeps it away for as long
/// as it has a choice, and lets its calls finish.
const OLDER_CLIENT_DELAY: Duration = Duration::from_millis(300);

const HUNG_DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn answer_health_probe(server: &Server, socket: &mut TcpStream) -> io::Result<()> {
    // The probe of an older library has one byte, and the current one has two.
    let length = socket.read(&mut [0; 2]).await?;
    if length == 0 {
        return Ok(());
    }
    // A client probes while it waits for a call, and every release gives that up only if no answer comes.
    while server.host_states().iter().all(ServingState::should_fail_over) {
        if tokio::time::timeout(HUNG_DISK_POLL_INTERVAL, socket.read(&mut [0])).await.is_ok() {
            return Ok(());
        }
    }
    // The probe names no slot. If the best state is wrong for the client's token, its first request corrects that.
    let states = server.host_states().iter().map(|state| state.notice(boot_clock()).availability);
    let availability = states.min().unwrap_or(Availability::Refusing);
    if length == 1 && (server.drain.since().is_some() || availability == Availability::Refusing) {
        tokio::time::sleep(OLDER_CLIENT_DELAY).await;
    }
    // The prober may have stopped waiting.
    let _ = socket.write_all(&[availability as u8]).await;
    Ok(())
}
