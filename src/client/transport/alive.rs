//! Health checks, which distinguish a busy service from one that hangs because it was stopped or its host is
//! overloaded.
//!
//! A call may take minutes, for example to generate an 8192-bit RSA key, but it blocks only its own connection. So when
//! no data has arrived for a while, the client probes the service over a separate connection.

use crate::transport::polling::{Attempt, next_finished};
use crate::transport::resolver;
use crate::transport::socket::open;
use crate::transport::stream::{QUIETLY, Stream};
use rustix::event::PollFlags;
use rustix::net::send;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The first byte of a connection that requests a health check or the list of connected clients. p11-kit clients send
/// their protocol version instead, which is small.
pub const STATUS: u8 = 0xff;

/// How long a call on a Unix socket may receive nothing before the service gets a health check.
const SILENCE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// How long a call to a remote host may receive nothing before a health check. It is short because a host can die
/// without closing its connections.
const SILENCE_OF_HOST: Duration = Duration::from_millis(400);
/// The default timeout of a health check.
pub const ANSWER: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
/// The handshake timeout on a Unix socket. It equals the time that systemd allows a service to start.
pub const START: Duration = Duration::from_secs(90);

/// The timeout of a health check while failover to another host is possible. It allows for one lost packet.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_millis(1200);
/// The timeout of a health probe that only checks whether a host or address is available again.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Probes all of these addresses in parallel, and returns those that respond, the fastest first. Each has `timeout` to
/// connect, and the same again to respond. Closing the connection counts as a response.
pub(crate) fn probe(addresses: &[SocketAddr], timeout: Duration) -> Vec<SocketAddr> {
    let start = |address: &SocketAddr| Attempt::start(*address, timeout).ok();
    let (mut attempts, mut answered) = (addresses.iter().filter_map(start).collect(), Vec::new());
    while let Some(finished) = next_finished(&mut attempts, None) {
        let Ok(attempt) = finished else { continue };
        if attempt.events == PollFlags::IN {
            answered.push(attempt.address);
        } else if send(&attempt.socket, &[STATUS], QUIETLY).is_ok() {
            attempts.push(Attempt { events: PollFlags::IN, deadline: Instant::now() + timeout, ..attempt });
        }
    }
    answered
}

/// Whether a health check of the service at a Unix socket times out. Other failures are detected by the connections
/// themselves.
pub(crate) fn socket_hangs(path: &Path, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let asked = open(path, timeout).map(Stream::plain).and_then(|mut stream| {
        stream.limit_to(Some(deadline))?;
        stream.write_all(&[STATUS])?;
        stream.read(&mut [0])
    });
    asked.is_err_and(|error| named(error).kind() == ErrorKind::TimedOut)
}

/// Turns the `WouldBlock` of an expired socket timeout, whose message is misleading, into a readable `TimedOut` error.
pub fn named(error: Error) -> Error {
    let hangs = error.kind() == ErrorKind::WouldBlock;
    if hangs { Error::new(ErrorKind::TimedOut, "it does not answer") } else { error }
}

/// Checks the health of the service at the other end of a connection.
pub(crate) struct Watch {
    place: Place,
    /// The timeout of a health check.
    pub answer: Duration,
}

enum Place {
    Socket(PathBuf),
    /// `HOST:PORT`, and the resolved address that the connection uses.
    Host(String, SocketAddr),
}

impl Watch {
    pub fn of_socket(path: &Path) -> Watch {
        Watch { place: Place::Socket(path.to_owned()), answer: ANSWER }
    }

    pub fn of_host(host: &str, address: SocketAddr, answer: Duration) -> Watch {
        Watch { place: Place::Host(host.to_owned(), address), answer }
    }

    /// The address at the other end of a TCP connection.
    pub fn peer(&self) -> Option<SocketAddr> {
        match self.place {
            Place::Socket(_) => None,
            Place::Host(_, address) => Some(address),
        }
    }

    /// How long the connection may be idle during a call before a health check is due.
    pub fn silence(&self) -> Duration {
        match self.place {
            Place::Socket(_) => SILENCE,
            Place::Host(..) => SILENCE_OF_HOST,
        }
    }

    /// Runs a health check. Returns `TimedOut` if the service does not respond within the timeout, or by the deadline.
    pub fn ask(&self, deadline: Option<Instant>) -> Result<()> {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = left.map_or(self.answer, |left| left.min(self.answer));
        let is_alive = match &self.place {
            Place::Socket(path) => !socket_hangs(path, timeout),
            Place::Host(host, address) => is_worth_waiting_for(host, *address, timeout),
        };
        let hangs = "it hangs: no response arrived, and it does not respond to other connections either";
        if is_alive { Ok(()) } else { Err(Error::new(ErrorKind::TimedOut, hangs)) }
    }
}

/// Whether this address of a host responds within the timeout. It gets only [`FAILOVER_TIMEOUT`] if another address of
/// the same name responds. That must be checked, because both may belong to the same stalled machine.
fn is_worth_waiting_for(host: &str, address: SocketAddr, mut timeout: Duration) -> bool {
    // Twice, because a packet may be lost.
    let answers = |timeout: Duration| (0..2).any(|_| !probe(&[address], timeout / 2).is_empty());
    let mut others = resolver::cached(host);
    others.retain(|other| *other != address);
    if !others.is_empty() && timeout > FAILOVER_TIMEOUT {
        if answers(FAILOVER_TIMEOUT) {
            return true;
        }
        // Probe it once more together with the others, in case the machine has just resumed.
        let answered = probe(&[&others[..], &[address]].concat(), PROBE_TIMEOUT);
        if answered.contains(&address) {
            return true;
        }
        if let Some(other) = answered.first() {
            resolver::demote(host, address);
            resolver::promote(host, *other);
            return false;
        }
        timeout = timeout.saturating_sub(FAILOVER_TIMEOUT + PROBE_TIMEOUT);
    }
    let is_alive = answers(timeout);
    if !is_alive {
        resolver::demote(host, address);
    }
    is_alive
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    /// Reads the response to a call that outlasts the idle interval. `is_alive`: the service responds to health checks.
    fn read(is_alive: bool) -> Result<usize> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let mut client = Stream::plain(open(&path, START).unwrap());
        client.watch(Watch::of_socket(&path)).unwrap();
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
    fn a_long_call_is_waited_for_and_a_service_that_hangs_is_not() {
        assert_eq!(read(true).unwrap(), 6);
        assert_eq!(read(false).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
