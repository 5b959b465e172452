//! The connection pool for one service.
//!
//! All connections belong to one PKCS#11 application at the service, so all threads share sessions and logins. A call
//! uses one connection exclusively. If the service accepts no more connections, calls wait for a free one.

mod dialing;
mod pooled;

use crate::cluster::{HostIndex, HostSelector, HostSet, MAX_HOSTS};
use crate::transport::dial::{AddressChoice, ConnectionTimeouts};
use crate::transport::dns_cache::LookupUrgency;
use dialing::AcquiredConnection;
use pooled::{PooledConnection, Reply};
use rustix::net::{SendFlags, send};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::Address;
use strongroom_protocol::native::ApplicationCredential;
use strongroom_protocol::notice::Availability;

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
    selector: Arc<HostSelector>,
    /// Another host may take over this index.
    host: HostIndex,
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
    /// The host has this availability, and has executed none of the requests.
    Declined(Availability),
    /// The call's key is not open at this host, or a record is damaged there. Another host may execute the call.
    Redirected { other_host: HostIndex },
    /// The service is unreachable. Nothing was sent.
    Unreachable(Error),
    /// The connection failed after the request was sent, so the service may have executed it.
    OutcomeUnknown(Error),
    /// The call failed on the client's side, and must not be retried.
    Refused(Error),
}

impl CallError {
    /// Logs the reasons, for a caller that continues without the response.
    pub(crate) fn log(&self) {
        if let CallError::Unreachable(error) | CallError::OutcomeUnknown(error) | CallError::Refused(error) =
            self
        {
            error.log();
        }
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        CallError::Refused(error)
    }
}

/// At which hosts requests may be executed while a better host exists.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Tolerance {
    /// Only at a fresh host.
    NewWork,
    /// Also at a draining host. This is for the calls of a running operation, and for what they need.
    #[default]
    RunningWork,
    /// Also at a stale host. This is for requests that release something there.
    Any,
}

/// The requests of one round trip.
#[derive(Clone, Copy)]
pub(crate) struct RequestBatch<'a> {
    /// The encoded requests.
    pub messages: &'a [u8],
    pub count: usize,
    /// The worst availability at which the host may execute them.
    pub accepted: Availability,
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
    pub(crate) tolerance: Tolerance,
}

/// The result of a successful round trip.
pub(crate) struct CallOutcome {
    pub application: u64,
    /// The read-your-writes token that identifies the changes made by these calls. Empty if the host sent no token.
    pub(crate) write_token: Vec<u8>,
}

impl ConnectionPool {
    /// Creates the connection pool for the host with this index.
    pub(crate) fn new(
        selector: &Arc<HostSelector>,
        host: HostIndex,
        check_allocation: AllocationCheck,
    ) -> ConnectionPool {
        ConnectionPool {
            selector: Arc::clone(selector),
            host,
            check_allocation,
            state: Mutex::new(PoolState::new(host)),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn address(&self) -> Address {
        self.selector.address(self.host)
    }

    /// Reports to the circuit breaker that the service is unresponsive. `since` is when the client began to wait for
    /// it.
    fn report_failure(&self, since: Instant) {
        self.selector.record_outage(HostSet::only(self.host), since);
    }

    /// Whether anything may be sent on a connection. Nothing may once its host has been removed from the cluster.
    fn may_use(&self, connection: &PooledConnection) -> bool {
        self.selector.may_use(self.host, &connection.stream)
    }

    /// Returns false if the pool's idle connections may no longer be used.
    pub(crate) fn is_trusted(&self) -> bool {
        locked(&self.state).idle.first().is_none_or(|connection| self.may_use(connection))
    }

    /// Checks whether the service is reachable. If a TLS host has no connection yet, `connect` must make a call to it,
    /// and return whether it responded.
    pub(crate) fn is_reachable(&self, connect: impl FnOnce() -> bool) -> bool {
        let (is_known, has_logged_failure) = {
            let mut state = locked(&self.state);
            state.idle.retain(|connection| {
                connection.is_open() && connection.is_peer_connected() && self.may_use(connection)
            });
            (state.has_connection(), state.has_logged_failure)
        };
        if is_known {
            return true;
        }
        if !self.selector.is_socket() {
            // Only a full handshake shows whether the host accepts this client.
            return connect();
        }
        let (address, start, target) =
            (self.address(), Instant::now(), AddressChoice::Any(LookupUrgency::Urgent));
        let Err(error) =
            self.selector.connect(self.host, target, self.timeouts(false, CallOptions::default()), Ok)
        else {
            self.selector.with_table(|table| table.breaker.record_accepted_connection());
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

    /// Sends a batch of requests, and passes each response to `on_response`. If a response does not fit into
    /// memory, the callback receives `HostMemory` instead.
    ///
    /// `application` selects the server-side state (sessions and login) that the requests need. `None` accepts the
    /// current state.
    pub(crate) fn call(
        &self,
        application: Option<u64>,
        options: CallOptions,
        batch: RequestBatch<'_>,
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<CallOutcome, CallError> {
        let is_socket = self.selector.is_socket();
        // If a new connection fails, its requests are sent again on another one. At a Unix socket, only the response to
        // the greeting shows that the peer is a Strongroom service, and waiting for it costs little.
        let is_repeatable = options.is_repeatable || application.is_none() && !options.at_most_once;
        let may_send_early = is_repeatable && !is_socket && batch.messages.len() <= MAX_EARLY_REQUESTS_LENGTH;
        let AcquiredConnection { lease, mut connection, has_sent_requests } =
            self.acquire(application, options, may_send_early.then_some(batch))?;
        let number = lease.number;
        if !is_socket {
            connection.stream.set_health_check_timeout(self.host_timeouts(options).health_check);
        }
        if !has_sent_requests && (!self.may_use(&connection) || connection.send(&[], batch).is_err()) {
            // The host was removed, or it closed the connection or stopped reading before it had the whole request.
            self.mark_application_lost(number);
            if let Some(since) = connection.stream.unresponsive_since() {
                self.report_failure(since);
            }
            return Err(CallError::ApplicationEnded);
        }
        let reply = connection.read_responses(batch, on_response).map_err(|error| {
            self.mark_application_lost(number);
            let lost = Error::DeviceRemoved
                .because(format!("the connection to the service at {} was lost: {error}", self.address()));
            // The response was malformed. Do not retry, because the service would send the same response again.
            if error.kind() == io::ErrorKind::Other {
                return CallError::Refused(lost);
            }
            self.report_failure(connection.stream.unresponsive_since().unwrap_or_else(Instant::now));
            CallError::OutcomeUnknown(lost)
        })?;
        self.selector.record_success();
        self.selector.record_response(self.host, &connection.stream, connection.notice);
        lease.release(connection, options.keeps_login && is_socket);
        match reply {
            Reply::Executed { write_token } => Ok(CallOutcome { application: number, write_token }),
            Reply::Declined(availability) => Err(CallError::Declined(availability)),
        }
    }

    /// Sends a read-only request on an idle connection, or does nothing if no connection is idle. `number` identifies
    /// the application (this client's sessions and login at the service). If no response arrives within `timeout`,
    /// or the host declines, `on_response` is not called, and the sessions stay valid.
    pub(crate) fn send_query(
        &self,
        number: u64,
        query: RequestBatch<'_>,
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
        if !self.may_use(&connection) || connection.send_query(query, timeout, on_response).is_err() {
            return self.mark_application_lost(number);
        }
        if !connection.has_abandoned_response {
            self.selector.record_response(self.host, &connection.stream, connection.notice);
        }
        lease.release(connection, false);
    }

    /// Sends a request to a TLS host without waiting for its response, and returns whether it did so. The host must
    /// execute the request before any later one. So this needs a pool with a single, idle connection, and the pool does
    /// not grow until the response has been read.
    pub(crate) fn send_without_waiting(&self, number: u64, message: &[u8]) -> bool {
        let mut state = locked(&self.state);
        let has_single_idle_connection = matches!(&state.idle[..], [only] if !only.has_abandoned_response)
            && state.in_use + state.connecting == 0;
        if self.selector.is_socket() || !state.is_current(number) || !has_single_idle_connection {
            return false;
        }
        let Some(mut connection) = state.take_idle(CallOptions::default(), 0) else { return false };
        let lease = self.create_lease(&mut state);
        state.has_unconfirmed_request = true;
        drop(state);
        connection.has_abandoned_response = true;
        let batch = RequestBatch { messages: message, count: 1, accepted: Availability::Stale };
        match self.may_use(&connection) && connection.send(&[], batch).is_ok() {
            true => lease.release(connection, false),
            false => self.mark_application_lost(number),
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
            application,
            None,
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
    /// The number of threads that are opening a connection.
    connecting: usize,
    /// The number of threads that are waiting for a connection.
    waiting: usize,
    /// The pool opens no new connection until this time. It is set when opening an additional connection fails, and
    /// cleared when a later attempt succeeds.
    no_growth_until: Option<Instant>,
    /// Whether the pool's only connection carries a request whose response has not been read (see
    /// [`ConnectionPool::send_without_waiting`]).
    has_unconfirmed_request: bool,
    /// Whether a warning that the service is unreachable has been logged.
    has_logged_failure: bool,
    /// The number of failed attempts to reach the service.
    failures: u64,
    /// A counter that is incremented whenever the program's login ends. It identifies connections that belong to an
    /// earlier login.
    login_generation: u64,
}

impl PoolState {
    fn new(host: HostIndex) -> PoolState {
        PoolState { number: host as u64, ..PoolState::default() }
    }

    /// Forgets the current application (this client's sessions and login at the service), and returns its idle
    /// connections.
    fn end(&mut self) -> Vec<PooledConnection> {
        (self.application, self.peer, self.in_use, self.no_growth_until) = (None, None, 0, None);
        self.has_unconfirmed_request = false;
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
            if state.has_unconfirmed_request && !connection.has_abandoned_response {
                state.has_unconfirmed_request = false;
                self.service.changed.notify_all();
            }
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
