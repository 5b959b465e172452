//! Connects to a slot's service, and authenticates the service before any PIN is sent to it.

use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::{self, HealthMonitor};
use crate::transport::identity::ClientIdentity;
use crate::transport::stream::Stream;
use crate::transport::tls::{self, AcceptedKeys};
use crate::transport::{polling, socket};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::directory::IdentityKey;

/// The client's timeouts for one service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionTimeouts {
    pub connect: Duration,
    /// The total time for connecting, the TLS handshake and the protocol handshake.
    pub handshake: Duration,
    /// The timeout of a health check.
    pub(crate) health_check: Duration,
}

impl ConnectionTimeouts {
    /// The timeouts for a host while failover to another one is possible. They allow for one lost packet.
    pub(crate) const WITH_FAILOVER: ConnectionTimeouts = ConnectionTimeouts {
        connect: Duration::from_millis(1500),
        handshake: Duration::from_secs(20),
        health_check: health::FAILOVER_HEALTH_CHECK_TIMEOUT,
    };

    /// The timeouts for a host when all other hosts have failed. They are still fairly short, because another host may
    /// have recovered and should get the next attempt.
    #[cfg(unix)]
    pub(crate) const LAST_HOST: ConnectionTimeouts =
        ConnectionTimeouts { health_check: Duration::from_secs(5), ..ConnectionTimeouts::WITH_FAILOVER };

    /// The timeouts for a slot's only host.
    #[cfg(unix)]
    pub(crate) const SINGLE_HOST: ConnectionTimeouts = ConnectionTimeouts {
        connect: Duration::from_secs(5),
        health_check: health::HEALTH_CHECK_TIMEOUT,
        ..ConnectionTimeouts::LAST_HOST
    };

    pub(crate) const fn for_socket(timeout: Duration) -> ConnectionTimeouts {
        ConnectionTimeouts {
            connect: timeout,
            handshake: timeout,
            health_check: health::HEALTH_CHECK_TIMEOUT,
        }
    }

    /// Returns these timeouts with the connect and handshake timeouts capped at `limit`.
    #[cfg(unix)]
    pub(crate) fn capped_at(self, limit: Duration) -> ConnectionTimeouts {
        ConnectionTimeouts { connect: self.connect.min(limit), handshake: self.handshake.min(limit), ..self }
    }
}

/// Which of a host name's addresses a connection may go to. A Unix socket ignores it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AddressChoice {
    Any(LookupUrgency),
    /// Connect only to this IP address. Another address of the same host name may lead to a different server, which
    /// does not have this client's sessions.
    #[cfg_attr(windows, allow(dead_code))]
    Pinned(SocketAddr),
}

/// What a client needs to open a connection. Except for enrolment, the host selector creates one for each connection.
pub(crate) struct Dialer {
    slot: RemoteSlot,
    /// The keys of the trusted hosts.
    hosts: Vec<IdentityKey>,
    /// `None` for a Unix socket, and during enrolment.
    identity: Option<Arc<ClientIdentity>>,
}

impl Dialer {
    pub(crate) fn new(
        slot: RemoteSlot,
        hosts: Vec<IdentityKey>,
        identity: Option<Arc<ClientIdentity>>,
    ) -> Dialer {
        Dialer { slot, hosts, identity }
    }

    pub(crate) fn for_enrolment(slot: RemoteSlot, host: IdentityKey) -> Dialer {
        Dialer::new(slot, vec![host], None)
    }

    /// Opens a connection to a service. Reads and writes have a deadline until the caller completes the protocol
    /// handshake and calls [`finish_handshake`]. Fails with `ErrorKind::Other` if the process behind a Unix socket does
    /// not run as the configured OS account.
    fn dial(
        &self,
        address: &Address,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
    ) -> io::Result<Stream> {
        match (address, target) {
            (Address::Unix(path), _) => self.connect_unix_socket(path, timeouts),
            (Address::Tls(host), AddressChoice::Any(urgency)) => self.host(host, urgency, timeouts),
            (Address::Tls(host), AddressChoice::Pinned(peer)) => {
                self.connect_tls_to_any_address(host, &mut vec![peer], timeouts)
            }
        }
    }

    /// Connects, and then runs the `handshake` callback. If the handshake fails, tries the host name's other IP
    /// addresses. This is needed because a server that is full, or does not know this client yet, accepts the TCP
    /// connection and refuses only the handshake.
    pub(crate) fn dial_and_handshake<T, E>(
        &self,
        address: &Address,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
        handshake: impl Fn(io::Result<Stream>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut refused = Vec::new();
        loop {
            let dialed = self.dial(address, target, timeouts);
            let peer = address.host().zip(dialed.as_ref().ok().and_then(Stream::peer));
            let result = handshake(dialed);
            let (Err(_), Some((host, peer))) = (&result, peer) else { return result };
            dns_cache::demote_address(host, peer);
            let is_last =
                refused.contains(&peer) || refused.len() + 1 >= dns_cache::cached_addresses(host).len();
            if is_last || matches!(target, AddressChoice::Pinned(_)) {
                return result;
            }
            refused.push(peer);
        }
    }

    /// Connects to a host name's cached IP addresses. If all fail and no other host is available, repeats the DNS
    /// lookup and tries the new addresses.
    fn host(&self, host: &str, urgency: LookupUrgency, timeouts: ConnectionTimeouts) -> io::Result<Stream> {
        let mut addresses = dns_cache::addresses(host, urgency)?;
        // If the host's IP address has changed, the old address often drops packets instead of refusing the connection.
        // So use a short connect timeout first, to leave time for a new DNS lookup.
        let first = match urgency == LookupUrgency::Urgent && dns_cache::is_lookup_due(host, urgency) {
            true => timeouts.connect.min(ConnectionTimeouts::WITH_FAILOVER.connect),
            false => timeouts.connect,
        };
        let error = match self.connect_tls_to_any_address(
            host,
            &mut addresses,
            ConnectionTimeouts { connect: first, ..timeouts },
        ) {
            Err(error) if urgency == LookupUrgency::Urgent => error,
            result => return result,
        };
        if dns_cache::refresh(host, urgency) {
            return self.connect_tls_to_any_address(host, &mut dns_cache::cached_addresses(host), timeouts);
        }
        if first < timeouts.connect && error.kind() == ErrorKind::TimedOut && !addresses.is_empty() {
            let rest = ConnectionTimeouts {
                connect: timeouts.connect - first,
                handshake: timeouts.handshake - first,
                ..timeouts
            };
            return self.connect_tls_to_any_address(host, &mut addresses, rest);
        }
        Err(error)
    }

    /// Opens a TLS connection to one of `addresses`. Addresses whose handshake fails are removed from the list. If all
    /// fail, returns the first handshake error.
    fn connect_tls_to_any_address(
        &self,
        host: &str,
        addresses: &mut Vec<SocketAddr>,
        timeouts: ConnectionTimeouts,
    ) -> io::Result<Stream> {
        let (deadline, mut failure) = (Instant::now() + timeouts.handshake, None);
        loop {
            let tls = self.create_tls_client()?;
            let timeout = timeouts.connect.min(deadline.saturating_duration_since(Instant::now()));
            let (peer, mut stream) = match polling::connect(addresses, timeout) {
                Ok(connected) => (connected.address, Stream::from_attempt(connected)),
                Err(error) => return Err(failure.unwrap_or(error)),
            };
            stream.monitor(HealthMonitor::for_host(host, peer, timeouts.health_check))?;
            stream.set_deadline(Some(deadline))?;
            let Err(error) = stream.connect_tls(tls) else {
                dns_cache::promote_address(host, peer);
                return Ok(stream);
            };
            dns_cache::demote_address(host, peer);
            // Reload the addresses, because health probes during the handshake may have reordered them.
            *addresses = dns_cache::cached_addresses(host)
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

    fn create_tls_client(&self) -> io::Result<rustls::ClientConnection> {
        let hosts = AcceptedKeys::Pinned(self.hosts.clone());
        tls::create_client_connection(hosts, self.identity.as_deref(), self.slot.service_slot)
    }

    fn connect_unix_socket(&self, path: &Path, timeouts: ConnectionTimeouts) -> io::Result<Stream> {
        let deadline = Instant::now() + timeouts.handshake;
        let stream = socket::open(path, timeouts.connect)?;
        self.slot.account.iter().try_for_each(|wanted| socket::check_peer_account(&stream, wanted))?;
        let mut stream = Stream::plain(stream);
        stream.set_deadline(Some(deadline))?;
        Ok(stream)
    }
}

/// Removes the handshake deadline, so that calls may take any time as long as the service passes health checks.
pub(crate) fn finish_handshake(stream: &mut Stream, address: &Address) -> io::Result<()> {
    if let Address::Unix(path) = address {
        stream.monitor(HealthMonitor::for_socket(path))?;
    }
    stream.set_time_limit(None)
}
