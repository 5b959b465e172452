//! Connects to a slot's service, and makes sure that it is the right one before a PIN goes there.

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

/// How long a client waits for a service.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    pub connect: Duration,
    /// For the connect, the handshake and the greeting together.
    pub greeting: Duration,
    /// For a sign of life.
    pub answer: Duration,
}

impl Times {
    /// For a host, while another one could take its place. One packet may be lost.
    pub const ONE_OF_SEVERAL: Times = Times {
        connect: Duration::from_millis(1500),
        greeting: Duration::from_secs(20),
        answer: alive::FAILOVER_TIMEOUT,
    };

    /// For a host, while the others have failed. They may be back by now.
    #[cfg(unix)]
    pub const LAST: Times = Times { answer: Duration::from_secs(5), ..Times::ONE_OF_SEVERAL };

    /// For a slot's only host.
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
    /// The one host that a machine believes before it is enrolled.
    enrolls_at: Option<PublicKey>,
}

impl Dialer {
    pub fn new(slot: RemoteSlot) -> Dialer {
        let dialer = Dialer { slot, enrolls_at: None };
        // Now the process may still have the right to read it. An error shows when a connection is needed.
        let _ = dialer.identity();
        dialer
    }

    pub fn to_enroll(slot: RemoteSlot, host: PublicKey) -> Dialer {
        Dialer { slot, enrolls_at: Some(host) }
    }

    fn identity(&self) -> io::Result<Identity> {
        Identity::latest(self.slot.identity.as_deref().ok_or(ErrorKind::InvalidInput)?)
    }

    /// Why this program can reach no host at all: it cannot read its key. `None` if it can, or needs none.
    #[cfg(unix)]
    pub fn key_problem(&self) -> Option<String> {
        let error = self.slot.identity.as_ref().and_then(|_| self.identity().err())?;
        Some(format!("this program cannot read the client's key for slot {}: {error}", self.slot.id))
    }

    /// A connection over which no call was sent. Its time is limited until the caller has greeted the service, and calls
    /// [`greeted`]. The kind of the error is `Other` if a socket's account is not the configured one.
    pub fn dial(&self, address: &Address, target: Target, times: Times) -> io::Result<Stream> {
        match (address, target) {
            (Address::Unix(path), _) => self.socket(path, times),
            (Address::Tls(host), Target::Any(need)) => self.host(host, need, times),
            (Address::Tls(host), Target::Pinned(peer)) => self.any_of(host, &mut vec![peer], times),
        }
    }

    /// Dials, and lets `greet` finish the connection. A host that is full, or does not know this client yet, refuses only then.
    /// So the other addresses of its name are tried too.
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

    /// Tries the cached addresses of a name. If they fail and no other host can serve, looks for new ones.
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

/// From now on, the connection is for calls of any length.
pub fn greeted(stream: &mut Stream, address: &Address) -> io::Result<()> {
    if let Address::Unix(path) = address {
        stream.watch(Watch::of_socket(path))?;
    }
    stream.limit(None)
}
