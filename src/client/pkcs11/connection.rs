//! The connection pool for one service.
//!
//! All connections belong to one PKCS#11 application at the service, so all threads share sessions and logins. A call
//! uses one connection exclusively. If the service accepts no more connections, calls wait for a free one.

mod dialing;
mod pooled;
mod state;

use crate::pkcs11::outage::CircuitBreaker;
use crate::transport::dial::{AddressChoice, ConnectionTimeouts, Dialer};
use crate::transport::dns_cache::{self, LookupUrgency};
use dialing::AcquiredConnection;
use rustix::net::{SendFlags, send};
use state::PoolState;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::{Address, MAX_HOSTS};

/// The maximum length, in bytes, of the requests that are sent together with a greeting. A host reads at most 8 KiB
/// before its TLS handshake is complete, and drains no more than that from a client that it rejects.
const MAX_EARLY_REQUESTS_LENGTH: usize = 4 << 10;

/// A short timeout, for waiting on a service that may be down.
const SHORT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the index of the host that holds `application` (this client's sessions and login on one server). The host
/// index is the application number modulo `MAX_HOSTS`.
pub(crate) fn host_index_of_application(application: u64) -> usize {
    application as usize % MAX_HOSTS
}

pub(crate) struct ConnectionPool {
    dialer: Arc<Dialer>,
    breaker: CircuitBreaker,
    /// The index of this pool's host among the slot's hosts.
    host: usize,
    address: Address,
    check_allocation: AllocationCheck,
    state: Mutex<PoolState>,
    /// Signalled when a connection becomes free, a connection attempt finishes, or the service loses this client's
    /// sessions.
    changed: Condvar,
}

/// The reason why a remote call got no response.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The service had already discarded the application (this client's sessions and login). The call was not executed.
    ApplicationEnded,
    /// The service is unreachable. Nothing was sent.
    Unreachable(Error),
    /// The connection failed after the request was sent, so the service may have executed it.
    OutcomeUnknown(Error),
    /// The call failed on the client's side, and must not be retried.
    Refused(Error),
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        CallError::Refused(error)
    }
}

/// Per-call options that affect the choice of a connection and its timeouts.
#[derive(Clone, Copy, Default)]
pub(crate) struct CallOptions {
    /// The call must not be executed twice, so check before sending that the service has not closed the connection.
    pub(crate) at_most_once: bool,
    /// Executing the requests twice in the same application does no harm, so they may be sent with the greeting of a new
    /// connection.
    pub(crate) is_repeatable: bool,
    /// Whether the call creates a resumable login (one that the client can restore without the PIN). A server on a Unix
    /// socket keeps that login only while the connection that created it stays open.
    pub(crate) keeps_login: bool,
    /// Another host is available for failover.
    pub(crate) can_fail_over: bool,
}

/// The result of a successful round trip.
pub(crate) struct CallOutcome {
    pub application: u64,
    /// The read-your-writes token that identifies the changes made by these calls. Empty if the host sent no token.
    pub(crate) write_token: Vec<u8>,
}

impl ConnectionPool {
    /// Creates the connection pool for one of the slot's services. `host` is that service's index in the slot's
    /// configuration.
    pub(crate) fn new(
        dialer: &Arc<Dialer>,
        breaker: &CircuitBreaker,
        host: usize,
        check_allocation: AllocationCheck,
    ) -> ConnectionPool {
        ConnectionPool {
            dialer: Arc::clone(dialer),
            breaker: breaker.clone(),
            host,
            address: dialer.slot.service[host].clone(),
            check_allocation,
            state: Mutex::new(PoolState::new(host)),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    /// Whether the service is on this machine: its address is a Unix socket, or resolves only to loopback addresses.
    pub(crate) fn is_local(&self) -> bool {
        self.address
            .host()
            .is_none_or(|host| dns_cache::cached_addresses(host).iter().all(|one| one.ip().is_loopback()))
    }

    /// Reports to the circuit breaker that the service is unresponsive. `since` is when the client began to wait for
    /// it.
    fn report_failure(&self, since: Instant) {
        self.breaker.record_failure(self.host, since, self.is_local());
    }

    /// Checks whether the service is reachable. If a TLS host has no connection yet, `connect` must make a call to it,
    /// and return whether it responded.
    pub(crate) fn is_reachable(&self, options: CallOptions, connect: impl FnOnce() -> bool) -> bool {
        let (is_known, has_logged_failure) = {
            let mut state = locked(&self.state);
            state.idle.retain(|connection| connection.is_open() && connection.is_peer_connected());
            (state.has_connection(), state.has_logged_failure)
        };
        if is_known {
            return true;
        }
        if let Address::Tls(_) = self.address {
            // Only a full handshake shows whether the host accepts this client.
            return connect();
        }
        let (address, start) = (&self.address, Instant::now());
        let Err(error) = self.dialer.dial(
            address,
            AddressChoice::Any(LookupUrgency::Urgent),
            self.timeouts(false, options),
        ) else {
            self.breaker.record_accepted_connection();
            return true;
        };
        // Log the connection failure now. A program that finds no token in the slot usually makes no further call, so
        // there may be no later chance to log it.
        match error.kind() {
            io::ErrorKind::Other => log::warn!("the service at {address} is not trusted: {error}"),
            _ if has_logged_failure => {}
            _ => log::warn!("no service responds at {address}: {error}"),
        }
        self.report_failure(start);
        locked(&self.state).has_logged_failure = true;
        false
    }

    /// The network address of the machine that holds this client's sessions. `None` for a Unix socket, or while
    /// disconnected.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        locked(&self.state).peer
    }

    /// Returns the number that identifies this client's application (its sessions and login at the service), or `None`
    /// if the client has none there.
    pub(crate) fn current_application(&self) -> Option<u64> {
        let state = locked(&self.state);
        state.application.map(|_| state.number)
    }

    /// Sends `count` encoded requests, and passes each response to `on_response`. If a response does not fit into
    /// memory, the callback receives `HostMemory` instead.
    ///
    /// `application` selects the server-side state (sessions and login) that the requests need. `None` accepts the
    /// current state.
    pub(crate) fn call(
        &self,
        application: Option<u64>,
        options: CallOptions,
        (messages, count): (&[u8], usize),
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<CallOutcome, CallError> {
        let is_socket = matches!(self.address, Address::Unix(_));
        // If a new connection fails, its requests are sent again on another one. At a Unix socket, only the response to
        // the greeting shows that the peer is a Strongroom service, and waiting for it costs little.
        let is_repeatable = options.is_repeatable || application.is_none() && !options.at_most_once;
        let may_send_early = is_repeatable && !is_socket && messages.len() <= MAX_EARLY_REQUESTS_LENGTH;
        let AcquiredConnection { lease, mut connection, has_sent_requests } =
            self.acquire(application, options, may_send_early.then_some(messages))?;
        let number = lease.number;
        if !is_socket {
            connection.stream.set_health_check_timeout(self.host_timeouts(options).health_check);
        }
        if !has_sent_requests && connection.stream.write_all(messages).is_err() {
            // The service closed the connection, or stopped reading, before it received the whole request.
            self.mark_application_lost(number);
            if let Some(since) = connection.stream.unresponsive_since() {
                self.report_failure(since);
            }
            return Err(CallError::ApplicationEnded);
        }
        let write_token = connection.read_responses(count, on_response).map_err(|error| {
            self.mark_application_lost(number);
            let lost = Error::DeviceRemoved
                .because(format!("the connection to the service at {} was lost: {error}", self.address));
            // The response was malformed. Do not retry, because the service would send the same response again.
            if error.kind() == io::ErrorKind::Other {
                return CallError::Refused(lost);
            }
            self.report_failure(connection.stream.unresponsive_since().unwrap_or_else(Instant::now));
            CallError::OutcomeUnknown(lost)
        })?;
        self.breaker.record_success();
        lease.release(connection, options.keeps_login && is_socket);
        Ok(CallOutcome { application: number, write_token })
    }

    /// Sends a read-only request on an idle connection, or does nothing if no connection is idle. `number` identifies
    /// the application (this client's sessions and login at the service). If no response arrives within `timeout`,
    /// `on_response` is not called, and the sessions stay valid.
    pub(crate) fn send_query(
        &self,
        number: u64,
        message: &[u8],
        timeout: Duration,
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) {
        let mut state = locked(&self.state);
        if !state.is_current(number) {
            return;
        }
        let reserved = state.waiting;
        let Some(mut connection) = state.take_idle(CallOptions::default(), reserved) else { return };
        let lease = self.create_lease(&mut state);
        drop(state);
        match connection.send_query(message, timeout, on_response) {
            Ok(()) => lease.release(connection, false),
            Err(_) => self.mark_application_lost(number),
        }
    }

    /// Sends a request to a TLS host without waiting for its response, and returns whether it did so. The host must
    /// execute the request before any later one. So this needs a pool with a single, idle connection, and the pool does
    /// not grow until the response has been read.
    pub(crate) fn send_without_waiting(&self, number: u64, message: &[u8]) -> bool {
        let mut state = locked(&self.state);
        let has_single_idle_connection = matches!(&state.idle[..], [only] if !only.has_abandoned_response)
            && state.in_use + state.connecting == 0;
        if self.address.host().is_none() || !state.is_current(number) || !has_single_idle_connection {
            return false;
        }
        let Some(mut connection) = state.take_idle(CallOptions::default(), 0) else { return false };
        let lease = self.create_lease(&mut state);
        state.has_unconfirmed_request = true;
        drop(state);
        connection.has_abandoned_response = true;
        match connection.stream.write_all(message) {
            Ok(()) => lease.release(connection, false),
            Err(_) => self.mark_application_lost(number),
        }
        true
    }

    /// Records that the service has lost the application (this client's sessions and login) with this number.
    pub(crate) fn mark_application_lost(&self, number: u64) {
        let mut state = locked(&self.state);
        if state.number == number {
            state.end();
            self.changed.notify_all();
        }
    }

    /// Closes the idle connections and forgets this client's sessions at the service. First sends `final_request` on
    /// each connection that keeps a resumable login alive, without waiting for a response.
    pub(crate) fn end_application(&self, final_request: &[u8]) {
        let connections = locked(&self.state).end();
        self.changed.notify_all();
        for connection in connections
            .iter()
            .filter(|connection| connection.login_generation.is_some() && connection.is_open())
        {
            let _ =
                send(connection.stream.socket(), final_request, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
    }

    /// After a logout, closes the connections that were held open so that the server would keep the login resumable.
    pub(crate) fn close_resumable_login_connections(&self) {
        let mut state = locked(&self.state);
        state.login_generation += 1;
        let idle = std::mem::take(&mut state.idle);
        let (mut kept, others): (Vec<_>, _) =
            idle.into_iter().partition(|connection| connection.login_generation.is_some());
        state.idle = others;
        // The service discards a client's sessions when its last connection closes, so open a replacement connection
        // first.
        let Some(application) = state.application.filter(|_| state.idle.is_empty()) else { return };
        let Some(mut last) = kept.pop() else { return };
        let lease = self.create_lease(&mut state);
        drop(state);
        last.login_generation = None;
        match self.connect(
            (application, &[]),
            AddressChoice::Any(LookupUrgency::Urgent),
            ConnectionTimeouts::for_socket(SHORT_WAIT_TIMEOUT),
        ) {
            Ok((same, connection)) if same == application => lease.release(connection, false),
            Ok(_) => {}
            // The service accepts no further connection, so keep using the old one.
            Err(_) => lease.release(last, false),
        }
    }
}
