//! Asks many hosts for their directories at once, with non-blocking TCP and TLS and without a thread.
//!
//! The handshake accepts any key, so this module sends nothing but the directory request. The host selector decides
//! which answers to believe, and which connection to keep.

use super::host_state::Standing;
use crate::cluster::{HostIndex, HostSet, MAX_HOSTS};
use crate::transport::identity::ClientIdentity;
use crate::transport::polling::{CONNECTION_ATTEMPT_DELAY, ConnectAttempt, poll_until};
use crate::transport::stream::{NO_SIGPIPE, Stream};
use crate::transport::tls::{self, AcceptedKeys};
use rustix::event::{PollFd, PollFlags};
use rustix::net::send;
use rustls::ClientConnection;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use strongroom_protocol::admin::frame;
use strongroom_protocol::directory::{
    DIRECTORY_REQUEST_BYTE, DirectoryResponse, IdentityKey, MAX_DIRECTORY_LENGTH,
};

/// The maximum number of IP addresses that a survey tries, beyond the first of each host.
const MAX_ADDITIONAL_ADDRESSES: usize = MAX_HOSTS;
/// The maximum number of bytes that a survey reads from one connection, including the overhead of TLS.
const MAX_RECEIVED_BYTES: usize = MAX_DIRECTORY_LENGTH + (64 << 10);

pub(super) struct Survey<'a> {
    identity: &'a ClientIdentity,
    service_slot: u64,
    /// The number of the client's member list.
    list_number: u64,
    /// Whether the addresses of one name may be different members, so that each of them is asked.
    asks_every_address: bool,
    additional_addresses: usize,
    queued: Vec<QueuedAddress>,
    running: Vec<DirectoryQuery>,
    pub(super) answers: Vec<Answer>,
    pub(super) failures: Vec<SurveyError>,
}

struct QueuedAddress {
    host: HostIndex,
    address: SocketAddr,
    start: Instant,
}

/// A host that has completed the handshake, and has sent its directory unless it runs an older release.
pub(super) struct Answer {
    pub(super) host: HostIndex,
    pub(super) address: SocketAddr,
    pub(super) key: IdentityKey,
    pub(super) response: Option<DirectoryResponse>,
    pub(super) round_trip_time: Duration,
    connection: (ConnectAttempt, ClientConnection),
}

pub(super) struct SurveyError {
    pub(super) host: HostIndex,
    /// The host's key, if the failure came after the handshake.
    pub(super) key: Option<IdentityKey>,
    pub(super) error: io::Error,
}

impl Answer {
    pub(super) fn is_behind(&self, list_number: u64) -> bool {
        self.response.as_ref().is_some_and(|response| response.is_behind(list_number))
    }

    /// The host's standing for a client that has the member list with this number.
    pub(super) fn standing(&self, list_number: u64) -> Standing {
        let reported = Standing::from(self.response.as_ref().map(|response| response.notice.availability));
        if self.is_behind(list_number) { reported.max(Standing::Stale) } else { reported }
    }

    /// The connection, at the point where the host expects the first byte of a protocol.
    pub(super) fn into_stream(self) -> io::Result<Stream> {
        Stream::from_connected_tls(self.connection.0, self.connection.1)
    }
}

impl<'a> Survey<'a> {
    pub(super) fn new(
        identity: &'a ClientIdentity,
        service_slot: u64,
        list_number: u64,
        asks_every_address: bool,
    ) -> Survey<'a> {
        Survey {
            identity,
            service_slot,
            list_number,
            asks_every_address,
            additional_addresses: 0,
            queued: Vec::new(),
            running: Vec::new(),
            answers: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Adds a host. Its IP addresses are tried one after another, with a delay (RFC 8305), until one leads to a host
    /// that is worth using.
    pub(super) fn ask(&mut self, host: HostIndex, mut addresses: Vec<SocketAddr>) {
        addresses.truncate(1 + MAX_ADDITIONAL_ADDRESSES - self.additional_addresses);
        self.additional_addresses += addresses.len().saturating_sub(1);
        let delay = if self.asks_every_address { Duration::ZERO } else { CONNECTION_ATTEMPT_DELAY };
        let now = Instant::now();
        let queue = |(address, turn)| QueuedAddress { host, address, start: now + delay * turn };
        self.queued.extend(addresses.into_iter().zip(0..).map(queue));
    }

    /// The hosts that may still answer.
    pub(super) fn pending(&self) -> HostSet {
        self.progressing(Duration::MAX)
    }

    /// The pending hosts, except those whose TCP connections have not been accepted within `connect_timeout`.
    pub(super) fn progressing(&self, connect_timeout: Duration) -> HostSet {
        let running =
            self.running.iter().filter(|one| one.is_connected || one.since.elapsed() < connect_timeout);
        HostSet::of(running.map(|one| one.host).chain(self.queued.iter().map(|one| one.host)))
    }

    /// The pending hosts that have already proved their keys.
    pub(super) fn pending_keys(&self) -> impl Iterator<Item = (usize, IdentityKey)> {
        self.running.iter().filter_map(|one| Some((one.host, one.key?)))
    }

    /// Waits until a socket is ready or `until` is reached, and advances all exchanges as far as they can go.
    pub(super) fn advance(&mut self, until: Instant) {
        let now = Instant::now();
        for due in self.queued.extract_if(.., |one| one.start <= now).collect::<Vec<_>>() {
            match DirectoryQuery::start(&due, self.identity, self.service_slot) {
                Ok(exchange) => self.running.push(exchange),
                Err(error) => self.fail(SurveyError { host: due.host, key: None, error }),
            }
        }
        let until = self.queued.iter().map(|one| one.start).fold(until, Instant::min);
        if self.running.is_empty() {
            return;
        }
        let mut sockets: Vec<_> = self.running.iter().map(DirectoryQuery::poll_fd).collect();
        // If polling fails, no socket is ready, and the caller's deadline ends the survey.
        let _ = poll_until(&mut sockets, Some(until));
        let ready: Vec<bool> = sockets.iter().map(|socket| !socket.revents().is_empty()).collect();
        // One arrival time serves all, so that the work for one host does not make the next one seem farther away.
        let (arrival, mut settled) = (Instant::now(), HostSet::NONE);
        for (mut exchange, is_ready) in std::mem::take(&mut self.running).into_iter().zip(ready) {
            let host = exchange.host;
            match if is_ready { exchange.advance(self.list_number, arrival) } else { Ok(None) } {
                Ok(None) => self.running.push(exchange),
                Ok(Some((key, response))) => {
                    let answer = exchange.into_answer(key, response);
                    match answer.standing(self.list_number) {
                        Standing::Fresh | Standing::Legacy if !self.asks_every_address => {
                            settled.insert(host)
                        }
                        _ => self.start_next_address(host),
                    }
                    self.answers.push(answer);
                }
                Err(error) => self.fail(SurveyError { host, key: exchange.key, error }),
            }
        }
        let is_open = |host: HostIndex| !settled.contains(host);
        self.running.retain(|one| is_open(one.host));
        self.queued.retain(|one| is_open(one.host));
    }

    fn fail(&mut self, failure: SurveyError) {
        self.start_next_address(failure.host);
        self.failures.push(failure);
    }

    fn start_next_address(&mut self, host: HostIndex) {
        if let Some(next) = self.queued.iter_mut().find(|one| one.host == host) {
            next.start = Instant::now();
        }
    }
}

/// The TCP connection, the TLS handshake and the directory request for one IP address.
struct DirectoryQuery {
    host: HostIndex,
    attempt: ConnectAttempt,
    tls: ClientConnection,
    is_connected: bool,
    key: Option<IdentityKey>,
    /// When the current round trip began.
    since: Instant,
    /// The shortest round trip so far. That of TCP does not count, because a proxy completes it for a distant host.
    round_trip_time: Duration,
    received_bytes: usize,
    response: Vec<u8>,
}

/// Writes to a non-blocking socket without SIGPIPE.
struct Sender<'a>(&'a ConnectAttempt);

impl Write for Sender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(send(&self.0.socket, bytes, NO_SIGPIPE)?)
    }

    /// Sends all TLS records in one packet.
    fn write_vectored(&mut self, records: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.write(&records.iter().map(|record| &**record).collect::<Vec<_>>().concat())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The host's key, and its directory unless it runs an older release.
type ExchangeOutcome = (IdentityKey, Option<DirectoryResponse>);

impl DirectoryQuery {
    fn start(
        target: &QueuedAddress,
        identity: &ClientIdentity,
        service_slot: u64,
    ) -> io::Result<DirectoryQuery> {
        Ok(DirectoryQuery {
            host: target.host,
            // The survey has its own deadlines, and ignores that of the attempt.
            attempt: ConnectAttempt::start(target.address, Duration::ZERO)?,
            tls: tls::create_client_connection(AcceptedKeys::Any, Some(identity), service_slot)?,
            is_connected: false,
            key: None,
            since: Instant::now(),
            round_trip_time: Duration::MAX,
            received_bytes: 0,
            response: Vec::new(),
        })
    }

    fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.attempt.socket, if self.tls.wants_write() { PollFlags::OUT } else { PollFlags::IN })
    }

    /// Reads and writes what it can without blocking. The socket became ready at `arrival`.
    fn advance(&mut self, list_number: u64, arrival: Instant) -> io::Result<Option<ExchangeOutcome>> {
        match self.step(list_number, arrival) {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
            other => other,
        }
    }

    fn step(&mut self, list_number: u64, arrival: Instant) -> io::Result<Option<ExchangeOutcome>> {
        if !self.is_connected {
            self.attempt.socket.take_error()?.map_or(Ok(()), Err)?;
            self.attempt.socket.set_tcp_nodelay(true)?;
            (self.is_connected, self.since) = (true, Instant::now());
        } else if !self.tls.wants_write() {
            self.receive()?;
        }
        if self.key.is_none() && !self.tls.is_handshaking() {
            self.key = Some(tls::peer_key(&self.tls).ok_or(ErrorKind::InvalidData)?);
            self.end_round_trip(arrival);
            if tls::has_alpn(&self.tls) {
                self.tls
                    .writer()
                    .write_all(&[&[DIRECTORY_REQUEST_BYTE][..], &list_number.to_le_bytes()].concat())?;
            }
        }
        while self.tls.wants_write() {
            self.tls.write_tls(&mut Sender(&self.attempt))?;
        }
        let Some(key) = self.key else { return Ok(None) };
        if !tls::has_alpn(&self.tls) {
            return Ok(Some((key, None)));
        }
        let Some(response) = decode_frame(&self.response)? else { return Ok(None) };
        self.end_round_trip(arrival);
        Ok(Some((key, Some(response))))
    }

    /// Reads from the socket once, so that a host which never stops sending cannot hold up the others.
    fn receive(&mut self) -> io::Result<()> {
        let length = self.tls.read_tls(&mut &self.attempt.socket)?;
        self.received_bytes += length;
        if length == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the host closed the connection"));
        }
        if self.received_bytes > MAX_RECEIVED_BYTES {
            return Err(invalid_directory());
        }
        let convert = if self.key.is_some() { tls::to_io_error } else { tls::handshake_to_io_error };
        let state = self.tls.process_new_packets().map_err(|error| convert(&error))?;
        let start = self.response.len();
        self.response.resize(start + state.plaintext_bytes_to_read(), 0);
        self.tls.reader().read_exact(&mut self.response[start..])
    }

    fn end_round_trip(&mut self, arrival: Instant) {
        self.round_trip_time = self.round_trip_time.min(arrival.saturating_duration_since(self.since));
        self.since = Instant::now();
    }

    fn into_answer(self, key: IdentityKey, response: Option<DirectoryResponse>) -> Answer {
        let DirectoryQuery { host, attempt, tls, round_trip_time, .. } = self;
        Answer { host, address: attempt.address, key, response, round_trip_time, connection: (attempt, tls) }
    }
}

fn invalid_directory() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the host sent an invalid directory")
}

/// Decodes a length-prefixed response. Returns `None` while it is incomplete.
fn decode_frame(received: &[u8]) -> io::Result<Option<DirectoryResponse>> {
    let Some(length) = frame::announced_length(received) else { return Ok(None) };
    let response = &received[frame::PREFIX_LENGTH..];
    match length {
        length if length > MAX_DIRECTORY_LENGTH || length < response.len() => Err(invalid_directory()),
        length if length > response.len() => Ok(None),
        _ => DirectoryResponse::decode(response).map(Some).map_err(|_| invalid_directory()),
    }
}
