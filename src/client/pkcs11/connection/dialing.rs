//! Finds a connection for a call, and opens one if none is idle.
//!
//! The first connection creates the application at the service, so other threads wait for it. Further connections join
//! that application, and are opened in parallel.

use super::pooled::PooledConnection;
use super::{CallError, CallOptions, ConnectionPool, RequestBatch, SHORT_WAIT_TIMEOUT};
use crate::cluster::{MAX_HOSTS, MAX_OUTAGE_WAIT};
use crate::pkcs11::connection::{ConnectionLease, PoolState};
use crate::transport::dial::{self, AddressChoice, ConnectionTimeouts};
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::health;
use crate::transport::stream::Stream;
use std::io::{self, Read, Write};
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_base::lock::locked;
use strongroom_protocol::native::{self, ApplicationCredential, VERSION};
use strongroom_protocol::receive_buffer::ReceiveBuffer;

/// The maximum number of connections that a process opens to one TLS host at the same time. It is half of the host's
/// listen backlog.
const MAX_PARALLEL_CONNECTS: usize = 64;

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

/// A connection that a call may use.
pub(super) struct AcquiredConnection<'a> {
    pub(super) lease: ConnectionLease<'a>,
    pub(super) connection: PooledConnection,
    /// Whether the call's requests were already sent, together with the greeting.
    pub(super) has_sent_requests: bool,
}

/// Counts a thread in `PoolState::connecting` until this guard is dropped, even during a panic.
struct ConnectingGuard<'a>(&'a ConnectionPool);

impl Drop for ConnectingGuard<'_> {
    fn drop(&mut self) {
        locked(&self.0.state).connecting -= 1;
        self.0.changed.notify_all();
    }
}

impl ConnectionPool {
    /// Acquires a connection for one call. If `wanted` is set, the connection must belong to the application with that
    /// number. If a new connection is needed, `early_requests` are sent together with its greeting.
    pub(super) fn acquire(
        &self,
        wanted: Option<u64>,
        options: CallOptions,
        early_requests: Option<RequestBatch<'_>>,
    ) -> Result<AcquiredConnection<'_>, CallError> {
        let mut state = locked(&self.state);
        let (failures, mut reserved) = (state.failures, state.waiting);
        loop {
            if wanted.is_some_and(|number| !state.is_current(number)) {
                return Err(CallError::ApplicationEnded);
            }
            if let Some(connection) = state.take_idle(options, reserved) {
                let lease = self.create_lease(&mut state);
                return Ok(AcquiredConnection { lease, connection, has_sent_requests: false });
            }
            if state.failures != failures && state.application.is_none() {
                return Err(CallError::Unreachable(Error::TokenNotPresent));
            }
            if state.has_unconfirmed_request && !state.has_connection() {
                // It is unknown whether the service executed the request, so start a new application.
                state.end();
            } else if state.connecting < self.max_parallel_connects(&state) {
                match self.add_connection(state, options, early_requests)? {
                    Some((lease, connection)) if wanted.is_none_or(|number| number == lease.number) => {
                        let has_sent_requests = early_requests.is_some();
                        return Ok(AcquiredConnection { lease, connection, has_sent_requests });
                    }
                    // The service has restarted, so the requests ran in an application that they were not meant for.
                    Some((lease, _)) if early_requests.is_some() => self.mark_application_lost(lease.number),
                    Some((lease, connection)) => lease.release(connection, false),
                    None => {}
                }
                state = locked(&self.state);
            } else {
                state.waiting += 1;
                state = self
                    .changed
                    .wait_timeout(state, SHORT_WAIT_TIMEOUT)
                    .unwrap_or_else(PoisonError::into_inner)
                    .0;
                state.waiting -= 1;
            }
            reserved = 0;
        }
    }

    /// Returns how many threads may be opening a connection now.
    fn max_parallel_connects(&self, state: &PoolState) -> usize {
        match state.no_growth_until {
            _ if !state.has_connection() => 1,
            _ if state.has_unconfirmed_request => 0,
            // After a failure and its pause, a single attempt finds out whether the service accepts connections again.
            Some(time) => usize::from(Instant::now() >= time),
            // At a Unix socket, calls are so short that a burst of connections would only use up the account's quota.
            None if self.selector.is_socket() => 1,
            None => MAX_PARALLEL_CONNECTS,
        }
    }

    /// Opens one more connection, and releases the pool's lock while connecting. Returns `None` if the caller should
    /// look for another connection.
    fn add_connection(
        &self,
        mut state: MutexGuard<'_, PoolState>,
        options: CallOptions,
        early_requests: Option<RequestBatch<'_>>,
    ) -> Result<Option<(ConnectionLease<'_>, PooledConnection)>, CallError> {
        let (known, number, peer) = (state.application, state.number, state.peer);
        let (is_additional, pause) = (state.has_connection(), state.no_growth_until);
        state.connecting += 1;
        drop(state);
        let (_connecting, start) = (ConnectingGuard(self), Instant::now());
        let need = if options.can_fail_over { LookupUrgency::Optional } else { LookupUrgency::Urgent };
        let mut timeouts = self.timeouts(known.is_some(), options);
        if is_additional && peer.is_some() {
            timeouts.connect = timeouts.connect.min(ConnectionTimeouts::WITH_FAILOVER.connect);
        }
        let connected = self.connect(
            known.unwrap_or([0; 24]),
            early_requests,
            peer.map_or(AddressChoice::Any(need), AddressChoice::Pinned),
            timeouts,
        );
        let (application, connection) = match connected {
            Ok(connected) => connected,
            Err(error) => return self.record_connect_failure(number, start, error).map(|()| None),
        };
        let mut state = locked(&self.state);
        if known.is_some() && !state.is_current(number) {
            // Another thread has given up the application in the meantime, and may have started a new one.
            return Ok(None);
        }
        if known != Some(application) {
            state.end();
            (state.application, state.peer) = (Some(application), connection.stream.peer());
            state.number += MAX_HOSTS as u64;
        } else if state.no_growth_until == pause {
            state.no_growth_until = None;
        }
        let lease = self.create_lease(&mut state);
        drop(state);
        self.selector.record_success();
        Ok(Some((lease, connection)))
    }

    /// Handles the failure of a connection attempt that began at `start`, when the application had this `number`.
    /// Returns an error if the pool has no other connection.
    fn record_connect_failure(&self, number: u64, start: Instant, error: io::Error) -> Result<(), CallError> {
        let (address, error) = (self.address(), health::normalize_timeout_error(error));
        let (mut state, now) = (locked(&self.state), Instant::now());
        // Other connections are still open, so only stop the pool from growing. If the service has exited, those
        // connections will fail too.
        if state.has_connection() {
            // Of several parallel attempts, the first to fail starts the pause.
            if state.is_current(number) && state.no_growth_until.is_none_or(|time| time <= now) {
                let pause =
                    ((now - start) * POOL_GROWTH_BACKOFF_FACTOR).clamp(MIN_GROWTH_PAUSE, MAX_GROWTH_PAUSE);
                state.no_growth_until = Some(now + pause);
                drop(state);
                log::warn!(
                    "cannot open an additional connection to {address}, so calls will wait for a free one: {error}"
                );
            }
            return Ok(());
        }
        state.end();
        state.failures += 1;
        drop(state);
        self.report_failure(start);
        let reason =
            self.selector.refusal().unwrap_or_else(|| format!("no service responds at {address}: {error}"));
        Err(CallError::Unreachable(Error::TokenNotPresent.because(reason)))
    }

    /// Opens a connection and presents `application`, the credential for this client's existing sessions and login at
    /// the service. If the service does not know the credential, it starts with empty state and returns a new
    /// credential. The caller must read the responses to `early_requests`.
    pub(super) fn connect(
        &self,
        application: ApplicationCredential,
        early_requests: Option<RequestBatch<'_>>,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
    ) -> io::Result<(ApplicationCredential, PooledConnection)> {
        let greeting = [&[VERSION][..], &application].concat();
        self.selector
            .connect(self.host, target, timeouts, |stream| self.handshake(&greeting, early_requests, stream))
    }

    fn handshake(
        &self,
        greeting: &[u8],
        early_requests: Option<RequestBatch<'_>>,
        mut stream: Stream,
    ) -> io::Result<(ApplicationCredential, PooledConnection)> {
        let mut connection = PooledConnection {
            entry: stream.take_registration()?,
            has_notices: stream.has_alpn(),
            stream: Box::new(stream),
            incoming: ReceiveBuffer::new(self.check_allocation),
            login_generation: None,
            has_abandoned_response: false,
            notice: None,
        };
        match early_requests {
            Some(batch) => connection.send(greeting, batch)?,
            None => connection.stream.write_all(greeting)?,
        }
        let (mut version, mut response) = ([0], [0; 24]);
        connection.stream.read_exact(&mut version)?;
        native::check_version(version[0]).map_err(io::Error::other)?;
        connection.stream.read_exact(&mut response)?;
        dial::finish_handshake(&mut connection.stream, &self.address())?;
        Ok((response, connection))
    }

    /// Returns the timeouts for a remote host, which are shorter if failover is possible.
    pub(super) fn host_timeouts(&self, options: CallOptions) -> ConnectionTimeouts {
        match options.can_fail_over {
            true => ConnectionTimeouts::WITH_FAILOVER,
            false if self.selector.count() > 1 => ConnectionTimeouts::LAST_HOST,
            false => ConnectionTimeouts::SINGLE_HOST,
        }
    }

    /// Returns the timeouts for a new connection. During an outage, calls wait for the service only until a deadline,
    /// so the timeouts are capped at that deadline.
    pub(super) fn timeouts(&self, has_application: bool, options: CallOptions) -> ConnectionTimeouts {
        let (is_socket, for_host) = (self.selector.is_socket(), self.host_timeouts(options));
        self.selector.update(|table, now| {
            let breaker = &table.breaker;
            let timeouts = match is_socket {
                false if options.can_fail_over && !has_application => {
                    ConnectionTimeouts { connect: INITIAL_CONNECT_TIMEOUT, ..for_host }
                }
                false => for_host,
                true if breaker.has_responded => ConnectionTimeouts::for_socket(MAX_OUTAGE_WAIT),
                true => ConnectionTimeouts::for_socket(health::SERVICE_START_TIMEOUT),
            };
            // If the Unix socket refused connections earlier, systemd may now be starting the service on demand, so allow
            // the full startup timeout.
            let may_be_starting = is_socket && breaker.is_refused_locally();
            match breaker.remaining_wait(now) {
                Some(left) if breaker.has_responded => timeouts.capped_at(left.max(SHORT_WAIT_TIMEOUT)),
                None if breaker.is_open() && !may_be_starting => {
                    timeouts.capped_at(POST_OUTAGE_CONNECT_TIMEOUT)
                }
                _ => timeouts,
            }
        })
    }
}
