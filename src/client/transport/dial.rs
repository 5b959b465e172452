//! Connects to a slot's service, and authenticates the service before any PIN is sent to it.

use crate::transport::alive::{self, Watch};
use crate::transport::identity::Identity;
use crate::transport::resolver::{self, Need};
use crate::transport::stream::Stream;
use crate::transport::tls::{self, PublicKey};
use crate::transport::{polling, socket};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_model::config::{Address, RemoteSlot};

/// The client's timeouts for one service.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    pub connect: Duration,
    /// The total time for connecting, the TLS handshake and the protocol handshake.
    pub greeting: Duration,
    /// The timeout of a health check.
    pub answer: Duration,
}

impl Times {
    /// The timeouts for a host while failover to another one is possible. They allow for one lost packet.
    pub const ONE_OF_SEVERAL: Times = Times {
        connect: Duration::from_millis(1500),
        greeting: Duration::from_secs(20),
        answer: alive::FAILOVER_TIMEOUT,
    };

    /// The timeouts for a host when all others have failed. They stay fairly short, because the others may have
    /// recovered.
    #[cfg(unix)]
    pub const LAST: Times = Times { answer: Duration::from_secs(5), ..Times::ONE_OF_SEVERAL };

    /// The timeouts for a slot's only host.
    #[cfg(unix)]
    pub const ONLY: Times = Times { connect: Duration::from_secs(5), answer: alive::ANSWER, ..Times::LAST };

    pub const fn of_socket(patience: Duration) -> Times {
        Times { connect: patience, greeting: patience, answer: alive::ANSWER }
    }

    /// The same timeouts, but a new connection takes no longer than `limit`.
    #[cfg(unix)]
    pub fn within(self, limit: Duration) -> Times {
        Times { connect: self.connect.min(limit), greeting: self.greeting.min(limit), ..self }
    }
}

/// Which of a host name's addresses a connection may go to. A Unix socket ignores it.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    Any(Need),
    /// Only this one: another address may lead to another service, which does not know the application.
    #[cfg_attr(windows, allow(dead_code))]
    Pinned(SocketAddr),
}

pub struct Dialer {
    pub slot: RemoteSlot,
    /// The pinned key of the only host that is trusted during enrolment.
    enrolls_at: Option<PublicKey>,
}

impl Dialer {
    pub fn new(slot: RemoteSlot) -> Dialer {
        let dialer = Dialer { slot, enrolls_at: None };
        // Read the key now, before the process may drop its privileges. Any error is reported when a connection is
        // needed.
        let _ = dialer.identity();
        dialer
    }

    pub fn to_enroll(slot: RemoteSlot, host: PublicKey) -> Dialer {
        Dialer { slot, enrolls_at: Some(host) }
    }

    fn identity(&self) -> io::Result<Identity> {
        Identity::latest(self.slot.identity.as_deref().ok_or(ErrorKind::InvalidInput)?)
    }

    /// Returns an error message if the program cannot read its client key, and so cannot reach any host. Returns `None`
    /// if it can, or needs no key.
    #[cfg(unix)]
    pub fn key_problem(&self) -> Option<String> {
        let error = self.slot.identity.as_ref().and_then(|_| self.identity().err())?;
        Some(format!("this program cannot read the client's key for slot {}: {error}", self.slot.id))
    }

    /// Opens a connection. A deadline applies to it until the caller has completed the protocol handshake and calls
    /// [`finish_handshake`]. The error kind is `Other` if a socket's service does not run under the configured account.
    pub fn dial(&self, address: &Address, target: Target, times: Times) -> io::Result<Stream> {
        match (address, target) {
            (Address::Unix(path), _) => self.socket(path, times),
            (Address::Tls(host), Target::Any(need)) => self.host(host, need, times),
            (Address::Tls(host), Target::Pinned(peer)) => self.any_of(host, &mut vec![peer], times),
        }
    }

    /// Connects, and runs the protocol handshake with `handshake`. A host that is at capacity, or does not know this
    /// client yet, refuses only at that stage, so the host name's other addresses are then tried too.
    pub fn dial_and_greet<T, E>(
        &self,
        address: &Address,
        target: Target,
        times: Times,
        greet: impl Fn(io::Result<Stream>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut refused = Vec::new();
        loop {
            let dialed = self.dial(address, target, times);
            let peer = address.host().zip(dialed.as_ref().ok().and_then(Stream::peer));
            let greeted = greet(dialed);
            let (Err(_), Some((host, peer))) = (&greeted, peer) else { return greeted };
            resolver::demote(host, peer);
            let is_last = refused.contains(&peer) || refused.len() + 1 >= resolver::cached(host).len();
            if is_last || matches!(target, Target::Pinned(_)) {
                return greeted;
            }
            refused.push(peer);
        }
    }

    /// Connects to a host name's cached addresses. If they fail and failover is not possible, resolves the name again.
    fn host(&self, host: &str, need: Need, times: Times) -> io::Result<Stream> {
        let mut addresses = resolver::addresses(host, need)?;
        // The address of a host that has moved is often silent. Do not spend the whole timeout on it before the lookup.
        let first = match need == Need::Urgent && resolver::is_due(host, need) {
            true => times.connect.min(Times::ONE_OF_SEVERAL.connect),
            false => times.connect,
        };
        let error = match self.any_of(host, &mut addresses, Times { connect: first, ..times }) {
            Err(error) if need == Need::Urgent => error,
            done => return done,
        };
        if resolver::refresh(host, need) {
            return self.any_of(host, &mut resolver::cached(host), times);
        }
        if first < times.connect && error.kind() == ErrorKind::TimedOut && !addresses.is_empty() {
            let rest = Times { connect: times.connect - first, greeting: times.greeting - first, ..times };
            return self.any_of(host, &mut addresses, rest);
        }
        Err(error)
    }

    /// A TLS connection to one of these addresses. Removes those that fail in the handshake, and returns the first such error.
    fn any_of(&self, host: &str, addresses: &mut Vec<SocketAddr>, times: Times) -> io::Result<Stream> {
        let (deadline, mut failure) = (Instant::now() + times.greeting, None);
        loop {
            let tls = self.tls()?;
            let timeout = times.connect.min(deadline.saturating_duration_since(Instant::now()));
            let (socket, peer) = match polling::connect(addresses, timeout) {
                Ok(connected) => connected,
                Err(error) => return Err(failure.unwrap_or(error)),
            };
            let mut stream = Stream::plain(socket);
            stream.watch(Watch::of_host(host, peer, times.answer))?;
            stream.limit_to(Some(deadline))?;
            let Err(error) = stream.connect_tls(tls) else {
                resolver::promote(host, peer);
                return Ok(stream);
            };
            resolver::demote(host, peer);
            // Health probes during the handshake may have found a better order.
            *addresses = resolver::cached(host)
                .into_iter()
                .filter(|one| *one != peer && addresses.contains(one))
                .collect();
            let error = failure.take().unwrap_or(error);
            if addresses.is_empty() || Instant::now() >= deadline {
                addresses.clear();
                return Err(error);
            }
            failure = Some(error);
        }
    }

    fn tls(&self) -> io::Result<rustls::ClientConnection> {
        match self.enrolls_at {
            Some(host) => tls::client(&[host], None, self.slot.theirs),
            None => {
                let identity = self.identity()?;
                tls::client(&identity.hosts, Some(&identity), self.slot.theirs)
            }
        }
    }

    fn socket(&self, path: &Path, times: Times) -> io::Result<Stream> {
        let deadline = Instant::now() + times.greeting;
        let stream = socket::open(path, times.connect)?;
        self.slot.account.iter().try_for_each(|wanted| socket::is_of(&stream, wanted))?;
        let mut stream = Stream::plain(stream);
        stream.limit_to(Some(deadline))?;
        Ok(stream)
    }
}

/// Removes the handshake deadline, so that calls may take any time as long as the service passes health checks.
pub fn greeted(stream: &mut Stream, address: &Address) -> io::Result<()> {
    if let Address::Unix(path) = address {
        stream.watch(Watch::of_socket(path))?;
    }
    stream.limit(None)
}
