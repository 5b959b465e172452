//! The connection pool for one service.
//!
//! All connections belong to one PKCS#11 application at the service, so all threads share sessions and logins. A call
//! uses one connection exclusively. If the service accepts no more connections, calls wait for a free one.

mod pooled;

use crate::pkcs11::outage::{CircuitBreaker, MAX_OUTAGE_WAIT};
use crate::protocol::{self, ApplicationCredential, VERSION};
use crate::transport::dial::{self, AddressChoice, ConnectionTimeouts, Dialer};
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health;
use crate::transport::receive_buffer::ReceiveBuffer;
use crate::transport::stream::Stream;
use pooled::PooledConnection;
use rustix::net::{SendFlags, send};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::descriptors::DescriptorRegistration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::{Address, MAX_HOSTS};

/// A short timeout, for waiting on a service that may be down.
const SHORT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The connect timeout for a host on which the program has no sessions yet. It applies only if failover to another host
/// is possible.
const INITIAL_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeout for connecting to a service that has just passed a health probe after a long outage.
const POST_OUTAGE_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// If opening an additional connection fails, the connection pool stops growing for a while. The pause is the duration
/// of the failed attempt times this factor, clamped between `MIN_GROWTH_PAUSE` and `MAX_GROWTH_PAUSE`.
const POOL_GROWTH_BACKOFF_FACTOR: u32 = 60;
const MIN_GROWTH_PAUSE: Duration = Duration::from_secs(5);
const MAX_GROWTH_PAUSE: Duration = Duration::from_secs(60);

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

#[derive(Default)]
struct PoolState {
    /// Identifies the latest application (this client's sessions and login at the service). The number is never 0, and
    /// is unique across hosts (see [`host_index_of_application`]). The service discards an application when the service exits or
    /// the application's last connection closes.
    number: u64,
    application: Option<ApplicationCredential>,
    /// Connections that are not in use.
    idle: Vec<PooledConnection>,
    /// The number of connections that calls are currently using.
    in_use: usize,
    /// The network address of the machine that holds this client's sessions. `None` for a Unix socket, or while
    /// disconnected.
    peer: Option<SocketAddr>,
    /// Whether a thread is opening a connection, which can be slow. Meanwhile, other threads wait for the result or for
    /// a free connection.
    is_connecting: bool,
    /// The number of threads that are waiting for a connection.
    waiting: usize,
    /// The pool opens no new connection until this time. It is set when opening an additional connection fails.
    no_growth_until: Option<Instant>,
    /// Whether a warning that the service is unreachable has been logged.
    has_logged_failure: bool,
    /// The number of failed attempts to reach the service.
    failures: u64,
    /// A counter that is incremented whenever the program's login ends. It identifies connections that belong to an
    /// earlier login.
    login_generation: u64,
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

impl PoolState {
    /// Forgets the current application (this client's sessions and login at the service), and returns its idle
    /// connections.
    fn end(&mut self) -> Vec<PooledConnection> {
        (self.application, self.peer, self.in_use, self.no_growth_until) = (None, None, 0, None);
        std::mem::take(&mut self.idle)
    }

    fn is_current(&self, number: u64) -> bool {
        self.number == number && self.application.is_some()
    }

    fn has_connection(&self) -> bool {
        self.in_use > 0 || !self.idle.is_empty()
    }

    /// Takes an idle connection, but leaves `reserved` connections for threads that have waited longer.
    fn take_idle(&mut self, options: CallOptions, reserved: usize) -> Option<PooledConnection> {
        while self.idle.len() > reserved {
            let connection = self.idle.pop()?;
            if connection.is_open() && (!options.at_most_once || connection.is_peer_connected()) {
                return Some(connection);
            }
        }
        None
    }
}

/// A guard that counts one connection as in use until the guard is dropped, even during a panic.
struct ConnectionLease<'a> {
    service: &'a ConnectionPool,
    /// Identifies the application (this client's sessions and login at the service) that the connection belongs to.
    number: u64,
}

impl ConnectionLease<'_> {
    /// Returns the connection to the connection pool. Set `keeps_login` if the server retains the program's resumable
    /// login only while this connection is open (see [`CallOptions`]).
    fn release(self, mut connection: PooledConnection, keeps_login: bool) {
        let mut state = locked(&self.service.state);
        if state.is_current(self.number) {
            if keeps_login {
                connection.login_generation = Some(state.login_generation);
                connection.entry.keep_open_in_children();
            }
            if connection.login_generation.is_none_or(|login| login == state.login_generation) {
                state.idle.push(connection);
            }
        }
        self.end(&mut state);
        std::mem::forget(self);
    }

    fn end(&self, state: &mut PoolState) {
        if state.is_current(self.number) {
            state.in_use -= 1;
        }
        // Notify only if a thread is waiting, because every notification costs a system call.
        if state.waiting > 0 {
            self.service.changed.notify_one();
        }
    }
}

impl Drop for ConnectionLease<'_> {
    fn drop(&mut self) {
        self.end(&mut locked(&self.service.state));
    }
}

/// Resets `PoolState::is_connecting` when this guard is dropped, even during a panic.
struct ConnectingGuard<'a>(&'a ConnectionPool);

impl Drop for ConnectingGuard<'_> {
    fn drop(&mut self) {
        locked(&self.0.state).is_connecting = false;
        self.0.changed.notify_all();
    }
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
            state: Mutex::new(PoolState { number: host as u64, ..PoolState::default() }),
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

    /// Checks whether the service is reachable.
    pub(crate) fn is_reachable(&self, options: CallOptions) -> bool {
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
            return self.call(None, options, (&[], 0), |_| Ok(())).is_ok();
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

    /// Returns the timeouts for a remote host, which are shorter if failover is possible.
    fn host_timeouts(&self, options: CallOptions) -> ConnectionTimeouts {
        match options.can_fail_over {
            true => ConnectionTimeouts::WITH_FAILOVER,
            false if self.dialer.slot.service.len() > 1 => ConnectionTimeouts::LAST_HOST,
            false => ConnectionTimeouts::SINGLE_HOST,
        }
    }

    /// Returns the timeouts for a new connection. During an outage, calls wait for the service only until a deadline,
    /// so the timeouts are capped at that deadline.
    fn timeouts(&self, has_application: bool, options: CallOptions) -> ConnectionTimeouts {
        let timeouts = match &self.address {
            Address::Tls(_) if options.can_fail_over && !has_application => {
                ConnectionTimeouts { connect: INITIAL_CONNECT_TIMEOUT, ..ConnectionTimeouts::WITH_FAILOVER }
            }
            Address::Tls(_) => self.host_timeouts(options),
            Address::Unix(_) => ConnectionTimeouts::for_socket(if self.breaker.has_responded() {
                MAX_OUTAGE_WAIT
            } else {
                health::SERVICE_START_TIMEOUT
            }),
        };
        // If the Unix socket refused connections earlier, systemd may now be starting the service on demand, so allow
        // the full startup timeout.
        let may_be_starting = self.address.host().is_none() && self.breaker.is_refused_locally();
        match self.breaker.remaining_outage_wait() {
            Some(left) if self.breaker.has_responded() => timeouts.capped_at(left.max(SHORT_WAIT_TIMEOUT)),
            None if self.breaker.is_open() && !may_be_starting => {
                timeouts.capped_at(POST_OUTAGE_CONNECT_TIMEOUT)
            }
            _ => timeouts,
        }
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
        let (lease, mut connection) = self.connection(application, options)?;
        let number = lease.number;
        let is_socket = matches!(self.address, Address::Unix(_));
        if !is_socket {
            connection.stream.set_health_check_timeout(self.host_timeouts(options).health_check);
        }
        if connection.stream.write_all(messages).is_err() {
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
            application,
            AddressChoice::Any(LookupUrgency::Urgent),
            ConnectionTimeouts::for_socket(SHORT_WAIT_TIMEOUT),
        ) {
            Ok((same, connection)) if same == application => lease.release(connection, false),
            Ok(_) => {}
            // The service accepts no further connection, so keep using the old one.
            Err(_) => lease.release(last, false),
        }
    }

    fn create_lease(&self, state: &mut PoolState) -> ConnectionLease<'_> {
        state.in_use += 1;
        ConnectionLease { service: self, number: state.number }
    }

    /// Acquires a connection for one call. If `wanted` is set, the connection must belong to the application (this
    /// client's sessions and login at the service) with that number.
    fn connection(
        &self,
        wanted: Option<u64>,
        options: CallOptions,
    ) -> std::result::Result<(ConnectionLease<'_>, PooledConnection), CallError> {
        let mut state = locked(&self.state);
        let (failures, mut reserved) = (state.failures, state.waiting);
        loop {
            if wanted.is_some_and(|number| !state.is_current(number)) {
                return Err(CallError::ApplicationEnded);
            }
            if let Some(connection) = state.take_idle(options, reserved) {
                return Ok((self.create_lease(&mut state), connection));
            }
            if state.failures != failures && state.application.is_none() {
                return Err(CallError::Unreachable(Error::TokenNotPresent));
            }
            let is_full =
                state.has_connection() && state.no_growth_until.is_some_and(|at| Instant::now() < at);
            if state.is_connecting || is_full {
                state.waiting += 1;
                state = self
                    .changed
                    .wait_timeout(state, SHORT_WAIT_TIMEOUT)
                    .unwrap_or_else(PoisonError::into_inner)
                    .0;
                state.waiting -= 1;
            } else {
                match self.add_connection(state, options)? {
                    Some((lease, connection)) if wanted.is_none_or(|number| number == lease.number) => {
                        return Ok((lease, connection));
                    }
                    Some((lease, connection)) => lease.release(connection, false),
                    None => {}
                }
                state = locked(&self.state);
            }
            reserved = 0;
        }
    }

    /// Opens one more connection, and releases the pool's lock while connecting. Returns `None` if connecting fails
    /// while other connections to the service are still open.
    fn add_connection(
        &self,
        mut state: MutexGuard<'_, PoolState>,
        options: CallOptions,
    ) -> std::result::Result<Option<(ConnectionLease<'_>, PooledConnection)>, CallError> {
        let (known, peer, is_additional) = (state.application, state.peer, state.has_connection());
        state.is_connecting = true;
        drop(state);
        let (_connecting, start) = (ConnectingGuard(self), Instant::now());
        let need = if options.can_fail_over { LookupUrgency::Optional } else { LookupUrgency::Urgent };
        let mut timeouts = self.timeouts(known.is_some(), options);
        if is_additional && peer.is_some() {
            timeouts.connect = timeouts.connect.min(ConnectionTimeouts::WITH_FAILOVER.connect);
        }
        let connected = self.connect(
            known.unwrap_or([0; 24]),
            peer.map_or(AddressChoice::Any(need), AddressChoice::Pinned),
            timeouts,
        );
        let mut state = locked(&self.state);
        let (address, error) = match connected {
            Ok((application, connection)) => {
                if state.application != Some(application) {
                    state.end();
                    (state.application, state.peer) = (Some(application), connection.stream.peer());
                    state.number += MAX_HOSTS as u64;
                }
                let lease = self.create_lease(&mut state);
                drop(state);
                self.breaker.record_success();
                return Ok(Some((lease, connection)));
            }
            Err(error) => (&self.address, health::normalize_timeout_error(error)),
        };
        // Other connections are still open, so only stop the pool from growing. If the service has exited, those
        // connections will fail too.
        if state.has_connection() {
            let pause =
                (start.elapsed() * POOL_GROWTH_BACKOFF_FACTOR).clamp(MIN_GROWTH_PAUSE, MAX_GROWTH_PAUSE);
            state.no_growth_until = Some(Instant::now() + pause);
            drop(state);
            log::warn!(
                "cannot open an additional connection to {address}, so calls will wait for a free one: {error}"
            );
            return Ok(None);
        }
        state.end();
        state.failures += 1;
        drop(state);
        self.report_failure(start);
        let reason = self
            .dialer
            .client_key_error_message()
            .unwrap_or_else(|| format!("no service responds at {address}: {error}"));
        Err(CallError::Unreachable(Error::TokenNotPresent.because(reason)))
    }

    /// Opens a connection and presents `application`, the credential for this client's existing sessions and login at
    /// the service. If the service does not know the credential, it starts with empty state and returns a new
    /// credential.
    fn connect(
        &self,
        application: ApplicationCredential,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
    ) -> io::Result<(ApplicationCredential, PooledConnection)> {
        self.dialer.dial_and_handshake(&self.address, target, timeouts, |stream| {
            self.handshake(application, stream?)
        })
    }

    fn handshake(
        &self,
        application: ApplicationCredential,
        stream: Stream,
    ) -> io::Result<(ApplicationCredential, PooledConnection)> {
        let (entry, incoming) =
            (DescriptorRegistration::register(stream.socket())?, ReceiveBuffer::new(self.check_allocation));
        let mut connection = PooledConnection {
            entry,
            stream,
            incoming,
            login_generation: None,
            has_abandoned_response: false,
        };
        connection.stream.write_all(&[&[VERSION][..], &application].concat())?;
        let (mut version, mut response) = ([0], [0; 24]);
        connection.stream.read_exact(&mut version)?;
        protocol::check_version(version[0]).map_err(io::Error::other)?;
        connection.stream.read_exact(&mut response)?;
        dial::finish_handshake(&mut connection.stream, &self.address)?;
        Ok((response, connection))
    }
}
