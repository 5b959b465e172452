//! The connection pool for one service.
//!
//! All connections belong to one PKCS#11 application at the service, so all threads share sessions and logins. A call
//! uses one connection exclusively. If the service accepts no more connections, calls wait for a free one.

use crate::pkcs11::outage::{Breaker, MAX_WAIT};
use crate::protocol::{self, Application, CHANGED, MOST_MARKS, VERSION};
use crate::transport::alive;
use crate::transport::dial::{self, Dialer, Target, Times};
use crate::transport::incoming::Incoming;
use crate::transport::polling::is_ready;
use crate::transport::resolver::{self, Need};
use crate::transport::stream::Stream;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use strongroom_base::RoomFor;
use strongroom_base::descriptors::Entry;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::{Address, MOST_HOSTS};

/// The maximum response length, in bytes.
const LONGEST: usize = u32::MAX as usize;

/// A short timeout, for waiting on a service that may be down.
const A_MOMENT: Duration = Duration::from_secs(1);

/// The connect timeout for a host where the program has no state yet, if failover to another host is possible.
const FIRST_LOOK: Duration = Duration::from_millis(300);

/// How long a new connection may take after a long outage, once the service has passed a health probe.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// After an additional connection fails, the pool does not grow for this multiple of the time lost, within the bounds
/// below.
const GROWTH_BACKOFF: u32 = 60;
const MIN_GROWTH_PAUSE: Duration = Duration::from_secs(5);
const MAX_GROWTH_PAUSE: Duration = Duration::from_secs(60);

/// Returns the index, among the slot's hosts, of the host that has this application.
pub fn host_of(application: u64) -> usize {
    application as usize % MOST_HOSTS
}

pub struct Service {
    dialer: Arc<Dialer>,
    breaker: Breaker,
    /// Its index among the slot's hosts.
    host: usize,
    address: Address,
    room_for: RoomFor,
    state: Mutex<State>,
    /// Signalled when a connection is free, an attempt to connect is over, or the application has ended.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The number of the latest application. It is never 0, and is unique across hosts (see [`host_of`]). The service
    /// discards an application when the service exits or the application's last connection closes.
    number: u64,
    application: Option<Application>,
    /// Connections that are not in use.
    idle: Vec<Line>,
    /// The number of the application's connections that are in use.
    in_use: usize,
    /// The network address of the application's host, if it is remote.
    peer: Option<SocketAddr>,
    /// A thread is connecting, which may take long. Others wait for its result, or for a free connection.
    is_connecting: bool,
    /// The number of threads that are waiting for a connection.
    waiting: usize,
    /// After an additional connection has failed, the pool does not grow until this time.
    no_growth_until: Option<Instant>,
    /// Whether a warning that the service is unreachable has been logged.
    was_told: bool,
    /// The number of failed attempts to reach the service.
    failures: u64,
    /// The login generation. It is incremented whenever a login ends.
    logins: u64,
}

/// The reason why a remote call got no response.
#[derive(Debug)]
pub enum Missed {
    /// The application had already ended at the service. The call was not executed.
    Ended,
    /// The service is unreachable. Nothing was sent.
    Absent(Error),
    /// The connection failed after the request was sent, so the service may have executed it.
    Cut(Error),
    /// The call failed on the client's side, and must not be retried.
    Refused(Error),
}

impl From<Error> for Missed {
    fn from(error: Error) -> Missed {
        Missed::Refused(error)
    }
}

/// Per-call options that affect the choice of a connection and its timeouts.
#[derive(Clone, Copy, Default)]
pub struct Manner {
    /// The call must not be executed twice, so check before sending that the service has not closed the connection.
    pub once: bool,
    /// The call makes a login resumable. A service on a Unix socket keeps it until this connection closes.
    pub keeps_login: bool,
    /// Another host is available for failover.
    pub has_other: bool,
}

/// The result of a successful round trip.
pub struct Answered {
    pub application: u64,
    /// The write token for what the calls changed, or empty if the host sent none.
    pub changed: Vec<u8>,
}

/// A pooled connection. If the program has closed its file descriptor, and perhaps reused the number, the descriptor is
/// not touched again.
struct Line {
    entry: Entry,
    stream: Stream,
    incoming: Incoming,
    /// The generation (see `PoolState::login_generation`) of the resumable login that this connection keeps alive.
    keeps: Option<u64>,
    /// A [`ConnectionPool::query`] timed out. Its response is still outstanding and must be discarded.
    has_abandoned_response: bool,
}

impl Line {
    fn is_open(&self) -> bool {
        self.entry.is_still(self.stream.socket())
    }

    /// Checks without blocking that the service has not closed the connection. The service never sends unsolicited
    /// data.
    fn is_answered(&self) -> bool {
        let came = recv(self.stream.socket(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        matches!(came, Ok((1.., _)) | Err(Errno::AGAIN | Errno::INTR))
    }

    /// Sends one request, and abandons its response unless that begins to arrive within `timeout`.
    fn query(
        &mut self,
        message: &[u8],
        timeout: Duration,
        take: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> io::Result<()> {
        let arrives =
            |line: &Line, wait| is_ready(line.stream.socket(), PollFlags::IN, Some(Instant::now() + wait));
        if self.has_abandoned_response {
            if !arrives(self, Duration::ZERO)? {
                return Ok(());
            }
            self.answers(0, |_| Ok(()))?;
        }
        self.stream.write_all(message)?;
        self.has_abandoned_response = !arrives(self, timeout)?;
        if self.has_abandoned_response { Ok(()) } else { self.answers(1, take).map(drop) }
    }

    /// Reads `count` responses and passes each to `on_response`. Returns the write token that came with them.
    fn answers(
        &mut self,
        count: usize,
        mut take: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> io::Result<Vec<u8>> {
        if std::mem::take(&mut self.has_abandoned_response) {
            self.incoming
                .message(&mut self.stream, LONGEST)?
                .ok_or(io::ErrorKind::UnexpectedEof)
                .map(drop)?;
        }
        let (mut changed, mut left) = (Vec::new(), count);
        while left > 0 {
            let answer =
                self.incoming.message(&mut self.stream, LONGEST)?.ok_or(io::ErrorKind::UnexpectedEof)?;
            match answer.ok().and_then(|answer| answer.strip_prefix(&CHANGED)) {
                Some(marks) if marks.len() <= MOST_MARKS => changed = marks.to_vec(),
                _ => {
                    take(answer).map_err(|error| io::Error::other(error.name()))?;
                    left -= 1;
                }
            }
        }
        self.incoming.forget();
        Ok(changed)
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        if !self.is_open() {
            // Leak a reference to the socket, so that a descriptor that is no longer ours is never closed.
            std::mem::forget(Arc::clone(self.stream.socket()));
        }
    }
}

impl State {
    /// Ends the application. Returns its idle connections.
    fn end(&mut self) -> Vec<Line> {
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
    fn take_idle(&mut self, manner: Manner, reserved: usize) -> Option<Line> {
        while self.idle.len() > reserved {
            let line = self.idle.pop()?;
            if line.is_open() && (!manner.once || line.is_answered()) {
                return Some(line);
            }
        }
        None
    }
}

/// Counts a connection as in use until it is dropped, even by a panic.
struct Lease<'a> {
    service: &'a Service,
    /// The number of the application.
    number: u64,
}

impl Lease<'_> {
    /// Returns the connection to the pool. For `keeps_login`, see [`CallOptions`].
    fn give_back(self, mut line: Line, keeps_login: bool) {
        let mut state = locked(&self.service.state);
        if state.is_current(self.number) {
            if keeps_login {
                line.keeps = Some(state.logins);
                line.entry.leave_to_children();
            }
            if line.keeps.is_none_or(|login| login == state.logins) {
                state.idle.push(line);
            }
        }
        self.end(&mut state);
        std::mem::forget(self);
    }

    fn end(&self, state: &mut State) {
        if state.is_current(self.number) {
            state.in_use -= 1;
        }
        // A notification costs a system call even if no thread is waiting.
        if state.waiting > 0 {
            self.service.changed.notify_one();
        }
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        self.end(&mut locked(&self.service.state));
    }
}

/// Clears `PoolState::is_connecting` when it is dropped, even by a panic.
struct Connecting<'a>(&'a Service);

impl Drop for Connecting<'_> {
    fn drop(&mut self) {
        locked(&self.0.state).is_connecting = false;
        self.0.changed.notify_all();
    }
}

impl Service {
    /// Creates the pool for the slot's service with index `host`.
    pub fn new(dialer: &Arc<Dialer>, breaker: &Breaker, host: usize, room_for: RoomFor) -> Service {
        Service {
            dialer: Arc::clone(dialer),
            breaker: breaker.clone(),
            host,
            address: dialer.slot.service[host].clone(),
            room_for,
            state: Mutex::new(State { number: host as u64, ..State::default() }),
            changed: Condvar::new(),
        }
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Whether the service is reached without a network.
    pub fn is_local(&self) -> bool {
        self.address.host().is_none_or(|host| resolver::cached(host).iter().all(|one| one.ip().is_loopback()))
    }

    /// Reports to the circuit breaker that the service has been unresponsive since `since`.
    fn report_failure(&self, since: Instant) {
        self.breaker.failed(self.host, since, self.is_local());
    }

    /// Checks whether the service is reachable.
    pub fn is_there(&self, manner: Manner) -> bool {
        let (is_known, was_told) = {
            let mut state = locked(&self.state);
            state.idle.retain(|line| line.is_open() && line.is_answered());
            (state.has_connection(), state.was_told)
        };
        if is_known {
            return true;
        }
        if let Address::Tls(_) = self.address {
            // Only a full handshake shows whether the host accepts this client.
            return self.call(None, manner, (&[], 0), |_| Ok(())).is_ok();
        }
        let (place, begun) = (&self.address, Instant::now());
        let Err(error) = self.dialer.dial(place, Target::Any(Need::Urgent), self.times(false, manner)) else {
            self.breaker.accepted();
            return true;
        };
        // Log here: a program that first checks for tokens never makes a call that would log the failure.
        match error.kind() {
            io::ErrorKind::Other => log::warn!("the service at {place} is not trusted: {error}"),
            _ if was_told => {}
            _ => log::warn!("no service answers at {place}: {error}"),
        }
        self.report_failure(begun);
        locked(&self.state).was_told = true;
        false
    }

    /// Returns the timeouts for a remote host, which are shorter if failover is possible.
    fn times_of_host(&self, manner: Manner) -> Times {
        match manner.has_other {
            true => Times::ONE_OF_SEVERAL,
            false if self.dialer.slot.service.len() > 1 => Times::LAST,
            false => Times::ONLY,
        }
    }

    /// Returns the timeouts for a new connection. During an outage they are capped at the time for which calls still
    /// wait.
    fn times(&self, has_application: bool, manner: Manner) -> Times {
        let times = match &self.address {
            Address::Tls(_) if manner.has_other && !has_application => {
                Times { connect: FIRST_LOOK, ..Times::ONE_OF_SEVERAL }
            }
            Address::Tls(_) => self.times_of_host(manner),
            Address::Unix(_) => {
                Times::of_socket(if self.breaker.has_answered() { MAX_WAIT } else { alive::START })
            }
        };
        // If a socket was missing and now accepts, systemd may be starting its service.
        let may_be_starting = self.address.host().is_none() && self.breaker.is_refused_locally();
        match self.breaker.time_left() {
            Some(left) if self.breaker.has_answered() => times.within(left.max(A_MOMENT)),
            None if self.breaker.is_open() && !may_be_starting => times.within(RECOVERY_TIMEOUT),
            _ => times,
        }
    }

    /// The network address of the current application's host, if it is remote.
    pub fn peer(&self) -> Option<SocketAddr> {
        locked(&self.state).peer
    }

    /// The number of the current application, if there is one.
    pub fn present(&self) -> Option<u64> {
        let state = locked(&self.state);
        state.application.map(|_| state.number)
    }

    /// Sends `count` requests in the given application, or in the current one if that is `None`. `on_response` receives
    /// each response, or `HostMemory` if there was no memory for it.
    pub fn call(
        &self,
        application: Option<u64>,
        manner: Manner,
        (messages, count): (&[u8], usize),
        take: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<Answered, Missed> {
        let (lease, mut line) = self.line(application, manner)?;
        let number = lease.number;
        let is_socket = matches!(self.address, Address::Unix(_));
        if !is_socket {
            line.stream.allow(self.times_of_host(manner).answer);
        }
        if line.stream.write_all(messages).is_err() {
            // The service closed the connection, or stopped reading, before it received the whole request.
            self.lose(number);
            if let Some(since) = line.stream.silent_since() {
                self.report_failure(since);
            }
            return Err(Missed::Ended);
        }
        let changed = line.answers(count, take).map_err(|error| {
            self.lose(number);
            let lost =
                Error::DeviceRemoved.because(format!("the connection to the service at {} was lost: {error}", self.address));
            // A retry would get the same malformed response.
            if error.kind() == io::ErrorKind::Other {
                return Missed::Refused(lost);
            }
            self.report_failure(line.stream.silent_since().unwrap_or_else(Instant::now));
            Missed::Cut(lost)
        })?;
        self.breaker.succeeded();
        lease.give_back(line, manner.keeps_login && is_socket);
        Ok(Answered { application: number, changed })
    }

    /// Sends a read-only request in this application, if a connection is idle. If the service does not respond within
    /// `timeout`, `on_response` is not called, and the application stays valid.
    pub fn query(
        &self,
        number: u64,
        message: &[u8],
        timeout: Duration,
        take: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) {
        let mut state = locked(&self.state);
        if !state.is_current(number) {
            return;
        }
        let reserved = state.waiting;
        let Some(mut line) = state.take_idle(Manner::default(), reserved) else { return };
        let lease = self.lease(&mut state);
        drop(state);
        match line.query(message, timeout, take) {
            Ok(()) => lease.give_back(line, false),
            Err(_) => self.lose(number),
        }
    }

    /// Marks an application, and with it its sessions, as lost.
    pub fn lose(&self, number: u64) {
        let mut state = locked(&self.state);
        if state.number == number {
            state.end();
            self.changed.notify_all();
        }
    }

    /// Ends the application. Sends `final_request` on the connection that keeps the resumable login, without waiting
    /// for a response.
    pub fn forget(&self, last_words: &[u8]) {
        let lines = locked(&self.state).end();
        self.changed.notify_all();
        for line in lines.iter().filter(|line| line.keeps.is_some() && line.is_open()) {
            let _ = send(line.stream.socket(), last_words, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
    }

    /// Closes the connections that kept a resumable login alive, after that login has ended.
    pub fn forget_login(&self) {
        let mut state = locked(&self.state);
        state.logins += 1;
        let idle = std::mem::take(&mut state.idle);
        let (mut kept, others): (Vec<_>, _) = idle.into_iter().partition(|line| line.keeps.is_some());
        state.idle = others;
        // Closing the last connection would end the application and its sessions, so open a replacement first.
        let Some(application) = state.application.filter(|_| state.idle.is_empty()) else { return };
        let Some(mut last) = kept.pop() else { return };
        let lease = self.lease(&mut state);
        drop(state);
        last.keeps = None;
        match self.connect(application, Target::Any(Need::Urgent), Times::of_socket(A_MOMENT)) {
            Ok((same, line)) if same == application => lease.give_back(line, false),
            Ok(_) => {}
            // The service accepts no further connection.
            Err(_) => lease.give_back(last, false),
        }
    }

    fn lease(&self, state: &mut State) -> Lease<'_> {
        state.in_use += 1;
        Lease { service: self, number: state.number }
    }

    /// Acquires a connection for one call, in the application `wanted` or else in the current one.
    fn line(&self, wanted: Option<u64>, manner: Manner) -> std::result::Result<(Lease<'_>, Line), Missed> {
        let mut state = locked(&self.state);
        let (failures, mut reserved) = (state.failures, state.waiting);
        loop {
            if wanted.is_some_and(|number| !state.is_current(number)) {
                return Err(Missed::Ended);
            }
            if let Some(line) = state.take_idle(manner, reserved) {
                return Ok((self.lease(&mut state), line));
            }
            if state.failures != failures && state.application.is_none() {
                return Err(Missed::Absent(Error::TokenNotPresent));
            }
            let is_full =
                state.has_connection() && state.no_growth_until.is_some_and(|at| Instant::now() < at);
            if state.is_connecting || is_full {
                state.waiting += 1;
                state = self.changed.wait_timeout(state, A_MOMENT).unwrap_or_else(PoisonError::into_inner).0;
                state.waiting -= 1;
            } else {
                match self.add_line(state, manner)? {
                    Some((lease, line)) if wanted.is_none_or(|number| number == lease.number) => {
                        return Ok((lease, line));
                    }
                    Some((lease, line)) => lease.give_back(line, false),
                    None => {}
                }
                state = locked(&self.state);
            }
            reserved = 0;
        }
    }

    /// Opens one more connection, without holding the lock. Returns `None` if that fails but the application has other
    /// connections.
    fn add_line(
        &self,
        mut state: MutexGuard<'_, State>,
        manner: Manner,
    ) -> std::result::Result<Option<(Lease<'_>, Line)>, Missed> {
        let (known, peer, is_additional) = (state.application, state.peer, state.has_connection());
        state.is_connecting = true;
        drop(state);
        let (_connecting, begun) = (Connecting(self), Instant::now());
        let need = if manner.has_other { Need::Optional } else { Need::Urgent };
        let mut times = self.times(known.is_some(), manner);
        if is_additional && peer.is_some() {
            times.connect = times.connect.min(Times::ONE_OF_SEVERAL.connect);
        }
        let connected =
            self.connect(known.unwrap_or([0; 24]), peer.map_or(Target::Any(need), Target::Pinned), times);
        let mut state = locked(&self.state);
        let (address, error) = match connected {
            Ok((application, line)) => {
                if state.application != Some(application) {
                    state.end();
                    (state.application, state.peer) = (Some(application), line.stream.peer());
                    state.number += MOST_HOSTS as u64;
                }
                let lease = self.lease(&mut state);
                drop(state);
                self.breaker.succeeded();
                return Ok(Some((lease, line)));
            }
            Err(error) => (&self.address, alive::named(error)),
        };
        // If the service has ended, the other connections will show it.
        if state.has_connection() {
            let pause = (begun.elapsed() * GROWTH_BACKOFF).clamp(MIN_GROWTH_PAUSE, MAX_GROWTH_PAUSE);
            state.no_growth_until = Some(Instant::now() + pause);
            drop(state);
            log::warn!("no additional connection to {address}, so calls wait for a free one: {error}");
            return Ok(None);
        }
        state.end();
        state.failures += 1;
        drop(state);
        self.report_failure(begun);
        let why =
            self.dialer.key_problem().unwrap_or_else(|| format!("no service answers at {address}: {error}"));
        Err(Missed::Absent(Error::TokenNotPresent.because(why)))
    }

    /// Opens a connection that joins this application. The service creates a new application if it does not know this
    /// one.
    fn connect(
        &self,
        application: Application,
        target: Target,
        times: Times,
    ) -> io::Result<(Application, Line)> {
        self.dialer.dial_and_greet(&self.address, target, times, |stream| self.greet(application, stream?))
    }

    fn greet(&self, application: Application, stream: Stream) -> io::Result<(Application, Line)> {
        let (entry, incoming) = (Entry::of(stream.socket())?, Incoming::new(self.room_for));
        let mut line = Line { entry, stream, incoming, keeps: None, has_abandoned_response: false };
        line.stream.write_all(&[&[VERSION][..], &application].concat())?;
        let (mut version, mut answer) = ([0], [0; 24]);
        line.stream.read_exact(&mut version)?;
        protocol::check(version[0]).map_err(io::Error::other)?;
        line.stream.read_exact(&mut answer)?;
        dial::greeted(&mut line.stream, &self.address)?;
        Ok((answer, line))
    }
}
