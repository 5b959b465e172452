//! The connections to one service. All of them belong to one application there, so sessions and logins are the same for
//! all threads. Each call has a connection to itself while it runs. If the service accepts no further connection, calls share those
//! that there are.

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

/// The longest answer.
const LONGEST: usize = u32::MAX as usize;

/// How long it may take to hear from a service that may be gone.
const A_MOMENT: Duration = Duration::from_secs(1);

/// How long a program waits to connect to a host where it has nothing to lose, while another one could take its place.
const FIRST_LOOK: Duration = Duration::from_millis(300);

/// How long a new connection may take after a long outage, once the service has passed a health probe.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// After an additional connection has failed, the next one waits for this multiple of the time lost, within these bounds.
const GROWTH_BACKOFF: u32 = 60;
const MIN_GROWTH_PAUSE: Duration = Duration::from_secs(5);
const MAX_GROWTH_PAUSE: Duration = Duration::from_secs(60);

/// The place among a slot's hosts of the one that has this application.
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
    /// The number of the last application: never 0, and never one of another host ([`host_of`]). The service forgets an
    /// application when it ends, or when the last connection does.
    number: u64,
    application: Option<Application>,
    /// Connections without a call.
    idle: Vec<Line>,
    /// How many of the application's connections are in a call.
    in_use: usize,
    /// The address at which the application is, if it is on another host.
    peer: Option<SocketAddr>,
    /// A thread is connecting, which may take long. Others wait for its result, or for a free connection.
    is_connecting: bool,
    /// How many threads wait.
    waiting: usize,
    /// An additional connection has failed, and no other is tried until then.
    no_growth_until: Option<Instant>,
    /// The log says that there was no service.
    was_told: bool,
    /// How often the service could not be reached.
    failures: u64,
    /// Counts the logins that ended.
    logins: u64,
}

/// Why a call has no answer.
#[derive(Debug)]
pub enum Missed {
    /// The application ended before. Nothing was sent.
    Ended,
    /// No service answers. Nothing was sent.
    Absent(Error),
    /// The service may have carried the call out.
    Cut(Error),
    /// The call is refused here.
    Refused(Error),
}

impl From<Error> for Missed {
    fn from(error: Error) -> Missed {
        Missed::Refused(error)
    }
}

/// What a call asks of its connection.
#[derive(Clone, Copy, Default)]
pub struct Manner {
    /// The call must not be carried out twice. So look first whether the service closed the connection.
    pub once: bool,
    /// A socket's service keeps a login until this connection ends.
    pub keeps_login: bool,
    /// Another host could take this one's place.
    pub has_other: bool,
}

/// Calls that were answered.
pub struct Answered {
    pub application: u64,
    /// The marks of what they changed in the token, if a host sent some.
    pub changed: Vec<u8>,
}

/// A connection. If the program closed its descriptor, and perhaps put a file of its own there, that is left alone.
struct Line {
    entry: Entry,
    stream: Stream,
    incoming: Incoming,
    /// The login that is kept as long as this connection is open, by its place in `State::logins`.
    keeps: Option<u64>,
    /// The response to a [`Service::query`] is outstanding, and nobody wants it any more.
    has_abandoned_response: bool,
}

impl Line {
    fn is_open(&self) -> bool {
        self.entry.is_still(self.stream.socket())
    }

    /// Whether the service has not closed it. Nothing comes unasked.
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

    /// Gives so many answers to `take`. Returns the marks that came with them.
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
            // The descriptor is closed with the last owner, which this one makes never go away.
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

    /// Takes a connection without a call, but leaves `reserved` of them to threads that have waited longer.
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
    /// Makes the connection available to the next call. `keeps_login`: see [`Manner`].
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
        // Waking nobody would still be a system call.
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

/// Clears `State::is_connecting` when it is dropped, even by a panic.
struct Connecting<'a>(&'a Service);

impl Drop for Connecting<'_> {
    fn drop(&mut self) {
        locked(&self.0.state).is_connecting = false;
        self.0.changed.notify_all();
    }
}

impl Service {
    /// The service at this index among the slot's.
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

    /// Tells the circuit breaker that the service has not answered from `since` on.
    fn report_failure(&self, since: Instant) {
        self.breaker.failed(self.host, since, self.is_local());
    }

    /// Tells if a service answers.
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
            // Only the greeting shows whether the host accepts this client.
            return self.call(None, manner, (&[], 0), |_| Ok(())).is_ok();
        }
        let (place, begun) = (&self.address, Instant::now());
        let Err(error) = self.dialer.dial(place, Target::Any(Need::Urgent), self.times(false, manner)) else {
            self.breaker.accepted();
            return true;
        };
        // Programs that look for tokens first never get to a call that would log it.
        match error.kind() {
            io::ErrorKind::Other => log::warn!("the service at {place} is not believed: {error}"),
            _ if was_told => {}
            _ => log::warn!("no service answers at {place}: {error}"),
        }
        self.report_failure(begun);
        locked(&self.state).was_told = true;
        false
    }

    /// How long to wait for a host.
    fn times_of_host(&self, manner: Manner) -> Times {
        match manner.has_other {
            true => Times::ONE_OF_SEVERAL,
            false if self.dialer.slot.service.len() > 1 => Times::LAST,
            false => Times::ONLY,
        }
    }

    /// How long a new connection may take. During an outage, that is no longer than calls still wait.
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

    /// The address at which the present application is, if it is on another host.
    pub fn peer(&self) -> Option<SocketAddr> {
        locked(&self.state).peer
    }

    /// The number of the present application.
    pub fn present(&self) -> Option<u64> {
        let state = locked(&self.state);
        state.application.map(|_| state.number)
    }

    /// Sends calls of the application with this number, or of the present one. `take` gets each answer, or `HostMemory` for
    /// an answer that this process has no memory for.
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
            // The service closed the connection before it had the whole call, or it hangs.
            self.lose(number);
            if let Some(since) = line.stream.silent_since() {
                self.report_failure(since);
            }
            return Err(Missed::Ended);
        }
        let changed = line.answers(count, take).map_err(|error| {
            self.lose(number);
            let lost =
                Error::DeviceRemoved.because(format!("the service at {} ended: {error}", self.address));
            // An answer that makes no sense would come again.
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

    /// Sends a read-only request of this application, if a connection is idle. A slow service costs at most `timeout`, and the
    /// application survives it: `take` is then not called.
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

    /// Forgets an application, whose sessions are gone.
    pub fn lose(&self, number: u64) {
        let mut state = locked(&self.state);
        if state.number == number {
            state.end();
            self.changed.notify_all();
        }
    }

    /// Ends the application. The connection that keeps the login says these last words, and nobody waits for an answer.
    pub fn forget(&self, last_words: &[u8]) {
        let lines = locked(&self.state).end();
        self.changed.notify_all();
        for line in lines.iter().filter(|line| line.keeps.is_some() && line.is_open()) {
            let _ = send(line.stream.socket(), last_words, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
    }

    /// The login ended: this process closes the connections that kept it.
    pub fn forget_login(&self) {
        let mut state = locked(&self.state);
        state.logins += 1;
        let idle = std::mem::take(&mut state.idle);
        let (mut kept, others): (Vec<_>, _) = idle.into_iter().partition(|line| line.keeps.is_some());
        state.idle = others;
        // The application ends with its last connection, and its sessions must not. So that one is replaced first.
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

    /// A connection for one call, of the application with this number or of the present one.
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

    /// Opens one more connection, without holding the lock. `None`: that failed, but the application has others.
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

    /// A new connection: to this application, or to a new one if the service does not know it.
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
