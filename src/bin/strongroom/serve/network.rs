//! The service's port for other machines: it finds out by TLS which client of which token connects, and enrols new ones.

use super::certificates::{self, HostKey};
use crate::output::Failure;
use crate::service::newcomers::Newcomers;
use parking_lot::Mutex;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};
use strongroom::error::{Error, Result};
use strongroom::service::command::Hosts;
use strongroom::service::{Enrolled, Server, accept};
use strongroom::token::{Client, Token};
use strongroom_client::alive::STATUS;
use strongroom_client::command::value::{Fields, Limits, Reader, Writer};
use strongroom_client::command::{FIRST, frame};
use strongroom_client::enrolment::{Code, ENROLL};
use strongroom_client::incoming::Incoming;
use strongroom_client::stream::Stream;
use strongroom_client::tls::{self, PublicKey};
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{
    self, CertificateError, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};

/// How long a machine has to show who it is.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long a machine that was refused has to read why.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// The longest request of a machine that is not enrolled, in bytes.
const LONGEST: usize = 1024;
/// The least time between two lines in the log about machines that were refused: anybody can cause them.
const PAUSE: Duration = Duration::from_secs(10);

static NEWCOMERS: LazyLock<Newcomers> = LazyLock::new(Newcomers::default);

pub fn listen(address: SocketAddr) -> std::result::Result<TcpListener, Failure> {
    TcpListener::bind(address).map_err(|error| {
        let is_walled = error.raw_os_error() == Some(libc::EAFNOSUPPORT);
        Failure::new(format!("The service cannot listen at {address}: {error}.")).next(match is_walled {
            true => "give its unit a network, as examples/hosts/README.md shows.",
            false => "name another address with `listen` in [service], or with --listen.",
        })
    })
}

/// Answers other machines for ever. Fails if the socket does.
pub fn run(server: &'static Server, listener: &TcpListener) -> io::Result<()> {
    accept(|| listener.accept(), move |(socket, from)| converse(server, socket, from))
}

fn converse(server: &'static Server, socket: TcpStream, from: SocketAddr) -> io::Result<()> {
    let from = from.ip().to_canonical();
    let Some(newcomer) = NEWCOMERS.admit(from) else { return Ok(()) };
    let mut stream = Stream::plain(socket);
    match identify(server, &mut stream) {
        Ok(Some(enrolled)) => {
            drop(newcomer);
            return server.answer_client(stream, enrolled, from);
        }
        Ok(None) => {}
        Err(error) => {
            complain(format_args!("a connection from {from} was refused: {error}"));
            // A socket with unread data is reset when it is closed, and the client would not learn the reason.
            let _ = stream.socket().shutdown(Shutdown::Write).and_then(|()| {
                stream.limit(Some(LAST_WORDS))?;
                (&**stream.socket())
                    .read(&mut [0; LONGEST])
                    .and_then(|_| io::copy(&mut stream, &mut io::sink()))
            });
        }
    }
    Ok(())
}

fn complain(line: std::fmt::Arguments<'_>) {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST.lock();
    if last.is_none_or(|last| last.elapsed() > PAUSE) {
        *last = Some(Instant::now());
        log::warn!("{line}");
    }
}

/// The client at the other end. `None`: the machine wanted a sign of life or a certificate, and has its answer.
fn identify(server: &'static Server, stream: &mut Stream) -> io::Result<Option<Enrolled>> {
    stream.limit(Some(HANDSHAKE))?;
    let mut first = [0];
    let (came, _) = rustix::net::recv(stream.socket(), &mut first, rustix::net::RecvFlags::PEEK)?;
    if came == 0 || first == [STATUS] {
        return stream.read(&mut first).map(|_| None);
    }
    let mut door = None;
    stream.accept_tls(|name| {
        let slot = name.and_then(tls::slot_named);
        let token = server.tokens().iter().find(|token| slot.is_none_or(|slot| slot == token.config().id));
        Arc::clone(door.insert(Arc::new(Door { token, client: OnceLock::new() }))).config()
    })?;
    let Some(Door { token: Some(token), client }) = door.as_deref() else { return Ok(None) };
    match client.get() {
        Some(client) => Ok(Some(Enrolled { slot: token.config().id, client: client.clone() })),
        None => enroll(token, stream).map(|()| None),
    }
}

/// Answers the one request of a machine without a certificate.
fn enroll(token: &Token, stream: &mut Stream) -> io::Result<()> {
    let mut first = [0];
    stream.read_exact(&mut first)?;
    if first != [FIRST] {
        return Err(io::Error::other("it has no certificate"));
    }
    stream.write_all(&first)?;
    let mut incoming = Incoming::new(|_| Ok(()));
    let request = incoming.message(&mut *stream, LONGEST)?.and_then(Result::ok).and_then(enrolment);
    let (code, key) = request.ok_or_else(|| io::Error::other("it has no certificate, and asks for none"))?;
    let enrolled = token.enroll(&code, |client| certificates::of_client(token, client, &key));
    let mut answer = Writer::after(frame::begin());
    match enrolled.and_then(|certificate| Ok((certificate, Hosts::of(token)?.keys))) {
        Ok(value) => answer.fields(&[("value", &value)]),
        Err(error) => answer.fields(&[("error", &error)]),
    }
    stream.limit(Some(HANDSHAKE))?;
    stream.write_all(&frame::end(answer.finish()).ok_or(ErrorKind::OutOfMemory)?)
}

/// The code and the public key in a request to be enrolled.
fn enrolment(request: &[u8]) -> Option<(Code, PublicKey)> {
    let limits = Limits::new(LONGEST, |_| Ok(()));
    let mut fields = Fields::read(&mut Reader::new(request, &limits)).ok()?;
    fields.take::<String>("call").ok().filter(|call| call == ENROLL)?;
    Some((fields.take("code").ok()?, fields.take("key").ok()?))
}

/// One handshake. The token is asked each time, so a revocation counts at once.
struct Door {
    /// `None`: the service has no such slot.
    token: Option<&'static Token>,
    /// The client whose certificate was shown. It has proved its key only when the handshake is over.
    client: OnceLock<Client>,
}

impl std::fmt::Debug for Door {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("Door")
    }
}

impl Door {
    fn config(self: Arc<Door>) -> io::Result<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(tls::provider());
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
        let mut config = builder.with_client_cert_verifier(Arc::clone(&self) as _).with_cert_resolver(self);
        // A resumed connection would show no certificate.
        (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        Ok(config)
    }

    /// A host that was removed from its cluster shows no key: it would hear of no revocation.
    fn host_key(&self) -> Result<CertifiedKey> {
        let token = self.token.ok_or(Error::SlotIdInvalid)?;
        if token.was_removed()? {
            return Err(Error::TokenNotRecognized);
        }
        HostKey::of(token)?.certified()
    }
}

impl ResolvesServerCert for Door {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.host_key().ok().map(Arc::new)
    }
}

impl ClientCertVerifier for Door {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> std::result::Result<ClientCertVerified, rustls::Error> {
        let client = self.token.map_or(Ok(None), |token| token.client_with(certificate));
        let client = client.map_err(|error| rustls::Error::General(error.name().into()))?;
        let client = client.ok_or(CertificateError::UnknownIssuer)?;
        if client.has_expired() {
            return Err(CertificateError::Expired.into());
        }
        self.client.get_or_init(|| client);
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        tls::verify(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![tls::SCHEME]
    }
}
