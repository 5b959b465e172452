//! Health checks, which distinguish a busy service from one that hangs because it was stopped or its host is
//! overloaded.
//!
//! A call may take minutes, for example to generate an 8192-bit RSA key, but it blocks only its own connection. So when
//! no data has arrived for a while, the client probes the service over a separate connection.

use crate::transport::dns_cache;
use crate::transport::liveness::Liveness;
use crate::transport::polling::{ConnectAttempt, poll_until, wait_for_next_attempt};
use crate::transport::socket::open;
use crate::transport::stream::{NO_SIGPIPE, Stream};
use rustix::event::{PollFd, PollFlags};
use rustix::net::send;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_protocol::notice::Availability;

/// The first byte that a client sends to request a health check, or the list of connected clients. It cannot be
/// confused with the first byte from a p11-kit client, which is a small version number.
pub const STATUS_REQUEST_BYTE: u8 = 0xff;
/// A health probe over TCP. The second byte tells the host that the client reads the [`Availability`] in the response.
pub const HEALTH_PROBE: [u8; 2] = [STATUS_REQUEST_BYTE, 0x02];

/// How long a call on a Unix socket waits without receiving data before the client checks the service's health.
const SOCKET_IDLE_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// How long a call to a remote host waits without receiving data before the client checks that host's health. It is
/// short because a host can die without closing its connections.
const HOST_IDLE_INTERVAL: Duration = Duration::from_millis(400);
/// How soon a call learns the result of another thread's health check. Meanwhile it waits for its own socket.
const SHARED_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The default timeout of a health check.
pub const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
/// The handshake timeout on a Unix socket. It equals the time that systemd allows a service to start.
pub(crate) const SERVICE_START_TIMEOUT: Duration = Duration::from_secs(90);

/// The timeout of a health check while failover to another host is possible. It allows for one lost packet.
pub(crate) const FAILOVER_HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(1200);
/// The timeout of a health probe that only checks whether a host or address is available again.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// The response to a health probe. It is not authenticated.
pub(crate) struct ProbeResponse {
    pub address: SocketAddr,
    /// `None` if the host closed the connection without a byte, as older releases do.
    pub availability: Option<Availability>,
    pub round_trip_time: Duration,
}

/// Probes all of these addresses in parallel, and returns the responses, the fastest first. Each address has `timeout` to
/// connect, and the same again to respond.
pub(crate) fn probe(addresses: &[SocketAddr], timeout: Duration) -> Vec<ProbeResponse> {
    let start = |address: &SocketAddr| ConnectAttempt::start(*address, timeout).ok();
    let (mut attempts, mut responses) = (addresses.iter().filter_map(start).collect(), Vec::new());
    while let Some(finished) = wait_for_next_attempt(&mut attempts, None) {
        let Ok(attempt) = finished else { continue };
        let deadline = Instant::now() + timeout;
        if attempt.events == PollFlags::IN {
            let mut byte = [0];
            let availability = match (&attempt.socket).read(&mut byte) {
                Ok(1) => Some(Availability::from_byte(byte[0])),
                Err(error) if !is_reset(&error) => continue,
                _ => None,
            };
            // The time since the probe was sent. Connecting does not count, because a proxy accepts the connection for
            // a distant host.
            let round_trip_time = deadline.saturating_duration_since(attempt.deadline);
            responses.push(ProbeResponse { address: attempt.address, availability, round_trip_time });
        } else if send(&attempt.socket, &HEALTH_PROBE, NO_SIGPIPE).is_ok() {
            attempts.push(ConnectAttempt { events: PollFlags::IN, deadline, ..attempt });
        }
    }
    responses
}

/// Whether the peer has reset the connection. Linux reports a reset that follows the peer's FIN as a broken pipe.
fn is_reset(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
}

/// Like [`probe`] for one address, but also succeeds as soon as `connection` is ready. A call whose response is merely
/// late thus does not wait for the two round trips of the probe.
fn probe_until_ready(address: SocketAddr, timeout: Duration, connection: &PollFd<'_>) -> bool {
    let Ok(attempt) = ConnectAttempt::start(address, timeout) else { return false };
    for events in [PollFlags::OUT, PollFlags::IN] {
        let mut sockets = [connection.clone(), PollFd::new(&attempt.socket, events)];
        if !poll_until(&mut sockets, Some(Instant::now() + timeout)).unwrap_or(false) {
            return false;
        }
        if !sockets[0].revents().is_empty() {
            return true;
        }
        let has_failed = match attempt.socket.take_error() {
            Ok(None) => events == PollFlags::OUT && send(&attempt.socket, &HEALTH_PROBE, NO_SIGPIPE).is_err(),
            // An older host closes the connection without reading the probe's second byte, which causes a reset.
            Ok(Some(error)) => events == PollFlags::OUT || !is_reset(&error),
            Err(_) => true,
        };
        if has_failed {
            return false;
        }
    }
    true
}

/// Sends a health check to the service at a Unix socket, and returns whether it timed out. Other errors count as false,
/// because the caller's own connection detects those.
pub(crate) fn is_socket_unresponsive(path: &Path, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let result = open(path, timeout).map(Stream::plain).and_then(|mut stream| {
        stream.set_deadline(Some(deadline))?;
        stream.write_all(&[STATUS_REQUEST_BYTE])?;
        stream.read(&mut [0])
    });
    result.is_err_and(|error| normalize_timeout_error(error).kind() == ErrorKind::TimedOut)
}

/// Turns the `WouldBlock` of an expired socket timeout, whose message is misleading, into a readable `TimedOut` error.
pub fn normalize_timeout_error(error: Error) -> Error {
    let hangs = error.kind() == ErrorKind::WouldBlock;
    if hangs { Error::new(ErrorKind::TimedOut, "the service did not respond in time") } else { error }
}

/// The cause of a timeout at a service that has accepted the connection, and then failed a health check.
#[derive(Debug)]
pub(crate) struct HungService;

impl HungService {
    pub(crate) fn is_cause_of(error: &Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<HungService>())
    }
}

impl std::fmt::Display for HungService {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str(
            "the service is hung: no response arrived, and it failed a health check on a separate connection",
        )
    }
}

impl std::error::Error for HungService {}

/// Checks the health of the service at the other end of a connection.
pub(crate) struct HealthMonitor {
    endpoint: Endpoint,
    /// The timeout of a health check.
    pub(crate) probe_timeout: Duration,
}

enum Endpoint {
    Socket(PathBuf),
    /// `HOST:PORT`, and the resolved address that the connection uses.
    Host(String, Arc<Liveness>),
}

impl HealthMonitor {
    pub(crate) fn for_socket(path: &Path) -> HealthMonitor {
        HealthMonitor { endpoint: Endpoint::Socket(path.to_owned()), probe_timeout: HEALTH_CHECK_TIMEOUT }
    }

    pub(crate) fn for_host(host: &str, address: SocketAddr, probe_timeout: Duration) -> HealthMonitor {
        HealthMonitor { endpoint: Endpoint::Host(host.to_owned(), Liveness::of(address)), probe_timeout }
    }

    /// The address at the other end of a TCP connection.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.liveness().map(|liveness| liveness.address)
    }

    pub(super) fn liveness(&self) -> Option<&Liveness> {
        match &self.endpoint {
            Endpoint::Socket(_) => None,
            Endpoint::Host(_, liveness) => Some(liveness),
        }
    }

    /// How long the connection may be idle during a call before a health check is due.
    pub(crate) fn idle_interval(&self) -> Duration {
        match self.endpoint {
            Endpoint::Socket(_) => SOCKET_IDLE_INTERVAL,
            Endpoint::Host(..) => HOST_IDLE_INTERVAL,
        }
    }

    /// Checks the service's health, and returns when it last responded. Returns `TimedOut` if it does not respond within
    /// the timeout, or by the deadline. `connection` is the socket that the caller is waiting for.
    pub(crate) fn check(&self, deadline: Option<Instant>, connection: &PollFd<'_>) -> Result<Instant> {
        let now = Instant::now();
        let silence = now.checked_sub(HOST_IDLE_INTERVAL).unwrap_or(now)..now;
        loop {
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let timeout = left.map_or(self.probe_timeout, |left| left.min(self.probe_timeout));
            let is_alive = match &self.endpoint {
                Endpoint::Socket(path) => Some(!is_socket_unresponsive(path, timeout)),
                Endpoint::Host(host, shared) => shared.check(&silence, timeout, || {
                    is_address_responsive(host, shared.address, timeout, connection)
                }),
            };
            let until = Instant::now() + SHARED_CHECK_INTERVAL;
            match is_alive {
                Some(true) => return Ok(self.liveness().map_or_else(Instant::now, Liveness::last_response)),
                Some(false) => return Err(Error::new(ErrorKind::TimedOut, HungService)),
                None if poll_until(&mut [connection.clone()], Some(until))? => return Ok(Instant::now()),
                None => {}
            }
        }
    }
}

/// Returns whether one IP address of a host name responds within the timeout.
///
/// If the name has other addresses, they are probed after [`FAILOVER_HEALTH_CHECK_TIMEOUT`]. If one of them responds,
/// this returns false early so that the caller can fail over. If none does, all may belong to the same stalled machine,
/// so this waits for the full timeout.
fn is_address_responsive(
    host: &str,
    address: SocketAddr,
    mut timeout: Duration,
    connection: &PollFd<'_>,
) -> bool {
    // Probe twice, because a packet may be lost.
    let responds = |timeout: Duration| (0..2).any(|_| probe_until_ready(address, timeout / 2, connection));
    let mut others = dns_cache::cached_addresses(host);
    others.retain(|other| *other != address);
    if !others.is_empty() && timeout > FAILOVER_HEALTH_CHECK_TIMEOUT {
        if responds(FAILOVER_HEALTH_CHECK_TIMEOUT) {
            return true;
        }
        // Probe this address once more together with the others, in case the machine has just resumed.
        let responsive = probe(&[&others[..], &[address]].concat(), PROBE_TIMEOUT);
        if responsive.iter().any(|response| response.address == address) {
            return true;
        }
        if let Some(other) = responsive.first() {
            dns_cache::demote_address(host, address);
            dns_cache::promote_address(host, other.address);
            return false;
        }
        timeout = timeout.saturating_sub(FAILOVER_HEALTH_CHECK_TIMEOUT + PROBE_TIMEOUT);
    }
    let is_alive = responds(timeout);
    if !is_alive {
        dns_cache::demote_address(host, address);
    }
    is_alive
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    /// Reads the response to a call that takes longer than the idle interval. `is_alive` says whether the mock service
    /// responds to health checks.
    fn read(is_alive: bool) -> Result<usize> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let mut client = Stream::plain(open(&path, SERVICE_START_TIMEOUT).unwrap());
        client.monitor(HealthMonitor::for_socket(&path)).unwrap();
        let (call, _) = listener.accept().unwrap();
        std::thread::scope(|scope| {
            if is_alive {
                scope.spawn(|| {
                    drop(listener.accept().unwrap());
                    (&call).write_all(b"answer").unwrap();
                });
            }
            client.read(&mut [0; 9])
        })
    }

    #[test]
    fn slow_call_completes_but_hung_service_times_out() {
        assert_eq!(read(true).unwrap(), 6);
        assert_eq!(read(false).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
