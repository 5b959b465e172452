//! The connections to one service. All of them belong to one application there, so sessions and logins are the same for
//! all threads. Each call has a connection to itself while it runs.

use crate::RoomFor;
use crate::address::{Address, MOST_HOSTS};
use crate::alive;
use crate::descriptors::Entry;
use crate::dial::{self, Dialer, Times};
use crate::error::{Error, Result};
use crate::incoming::Incoming;
use crate::lock::locked;
use crate::protocol::{self, Application, CHANGED, MOST_MARKS, VERSION};
use crate::stream::Stream;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The longest answer.
const LONGEST: usize = u32::MAX as usize;

/// How long a service may be away, for a restart, before a program hears of it.
pub const AWAY: Duration = Duration::from_secs(30);

/// How long it may take to hear from a service that may be gone.
const A_MOMENT: Duration = Duration::from_secs(1);

/// How long a program waits to connect to a host where it has nothing to lose, while another one could take its place.
const FIRST_LOOK: Duration = Duration::from_millis(300);

/// The place among a slot's hosts of the one that has this application.
pub fn host_of(application: u64) -> usize {
    application as usize % MOST_HOSTS
}

pub struct Service {
    dialer: Arc<Dialer>,
    address: Address,
    room_for: RoomFor,
    /// A service answered before, to this program or to its parent.
    was_there: AtomicBool,
    state: Mutex<State>,
    /// Held while a thread connects, which may take long. Others then use its connection or its failure.
    connecting: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The number of the last application: never 0, and never one of another host ([`host_of`]). The service forgets an
    /// application when it ends, or when the last connection does.
    number: u64,
    application: Option<Application>,
    /// Connections without a call.
    idle: Vec<Line>,
    /// The log says that there was no service.
    was_told: bool,
    /// When the service first failed to answer.
    away: Option<Instant>,
    /// How often it did.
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

    /// Gives so many answers to `take`. Returns the marks that came with them.
    fn answers(
        &mut self,
        count: usize,
        mut take: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> io::Result<Vec<u8>> {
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
    /// Ends the application. Returns its connections.
    fn end(&mut self) -> Vec<Line> {
        self.application = None;
        std::mem::take(&mut self.idle)
    }

    /// A connection without a call, of the application with this number or of the present one.
    fn line(&mut self, wanted: Option<u64>, manner: Manner) -> std::result::Result<Option<Line>, Missed> {
        if wanted.is_some_and(|one| one != self.number || self.application.is_none()) {
            return Err(Missed::Ended);
        }
        while let Some(line) = self.idle.pop() {
            if line.is_open() && (!manner.once || line.is_answered()) {
                return Ok(Some(line));
            }
        }
        Ok(None)
    }
}

impl Service {
    /// The service at this place among the slot's. `was_there`: a parent process reached it.
    pub fn new(dialer: &Arc<Dialer>, host: usize, room_for: RoomFor, was_there: bool) -> Service {
        Service {
            dialer: Arc::clone(dialer),
            address: dialer.slot.service[host].clone(),
            room_for,
            was_there: AtomicBool::new(was_there),
            state: Mutex::new(State { number: host as u64, ..State::default() }),
            connecting: Mutex::default(),
        }
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Whether a service answered before. Takes no lock, so a forked child may ask.
    pub fn was_there(&self) -> bool {
        self.was_there.load(Ordering::Relaxed)
    }

    pub fn is_away_for_long(&self) -> bool {
        locked(&self.state).away.is_some_and(|since| since.elapsed() >= AWAY)
    }

    /// Tells if a service answers.
    pub fn is_there(&self, manner: Manner) -> bool {
        let (is_known, was_told) = {
            let mut state = locked(&self.state);
            state.idle.retain(|line| line.is_open() && line.is_answered());
            (!state.idle.is_empty(), state.was_told)
        };
        if let Address::Tls(_) = self.address {
            // Only the greeting shows whether the host accepts this client.
            return is_known || self.call(None, manner, (&[], 0), |_| Ok(())).is_ok();
        }
        let place = &self.address;
        // Programs that look for tokens first never get to a call that would log it.
        let why = |error: &io::Error| match error.kind() {
            io::ErrorKind::Other => log::warn!("the service at {place} is not believed: {error}"),
            _ if was_told => {}
            _ => log::warn!("no service answers at {place}: {error}"),
        };
        let is_there =
            is_known || self.dialer.dial(place, Times::of_socket(alive::START)).inspect_err(why).is_ok();
        let mut state = locked(&self.state);
        match is_there {
            true => state.away = None,
            false => drop(state.away.get_or_insert_with(Instant::now)),
        }
        state.was_told |= !is_there;
        is_there
    }

    /// How long to wait for a host.
    fn times_of_host(&self, manner: Manner) -> Times {
        match manner.has_other {
            true => Times::ONE_OF_SEVERAL,
            false if self.dialer.slot.service.len() > 1 => Times::LAST,
            false => Times::ONLY,
        }
    }

    /// How long a new connection may take.
    fn times(&self, state: &State, manner: Manner) -> Times {
        match (&self.address, state.away) {
            (Address::Tls(_), _) if manner.has_other && state.application.is_none() => {
                Times { connect: FIRST_LOOK, ..Times::ONE_OF_SEVERAL }
            }
            (Address::Tls(_), _) => self.times_of_host(manner),
            (_, Some(since)) => Times::of_socket(AWAY.saturating_sub(since.elapsed()).max(A_MOMENT)),
            (_, None) => Times::of_socket(if self.was_there() { AWAY } else { alive::START }),
        }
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
        let (number, mut line) = self.line(application, manner)?;
        let is_socket = matches!(self.address, Address::Unix(_));
        if !is_socket {
            line.stream.allow(self.times_of_host(manner).answer);
        }
        if line.stream.write_all(messages).is_err() {
            // The service closed the connection before it had the whole call.
            self.lose(number);
            return Err(Missed::Ended);
        }
        let changed = line.answers(count, take).map_err(|error| {
            self.lose(number);
            let lost =
                Error::DeviceRemoved.because(format!("the service at {} ended: {error}", self.address));
            // An answer that makes no sense would come again.
            if error.kind() == io::ErrorKind::Other { Missed::Refused(lost) } else { Missed::Cut(lost) }
        })?;
        let mut state = locked(&self.state);
        if state.number == number && state.application.is_some() {
            if manner.keeps_login && is_socket {
                line.keeps = Some(state.logins);
                line.entry.leave_to_children();
            }
            if line.keeps.is_none_or(|login| login == state.logins) {
                state.idle.push(line);
            }
        }
        Ok(Answered { application: number, changed })
    }

    /// Forgets an application, whose sessions are gone.
    pub fn lose(&self, number: u64) {
        let mut state = locked(&self.state);
        if state.number == number {
            state.end();
        }
    }

    /// Ends the application. The connection that keeps the login says these last words, and nobody waits for an answer.
    pub fn forget(&self, last_words: &[u8]) {
        let lines = locked(&self.state).end();
        for line in lines.iter().filter(|line| line.keeps.is_some() && line.is_open()) {
            let _ = send(line.stream.socket(), last_words, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
    }

    /// The login ended: this process closes the connections that kept it.
    pub fn forget_login(&self) {
        let (kept, application) = {
            let mut state = locked(&self.state);
            state.logins += 1;
            let idle = std::mem::take(&mut state.idle);
            let (kept, others): (Vec<_>, _) = idle.into_iter().partition(|line| line.keeps.is_some());
            state.idle = others;
            (kept, state.application.filter(|_| state.idle.is_empty()))
        };
        // The application ends with its last connection, and its sessions must not.
        if let Some(application) = application.filter(|_| !kept.is_empty())
            && let Ok((same, line)) = self.connect(application, Times::of_socket(A_MOMENT))
            && same == application
        {
            locked(&self.state).idle.push(line);
        }
    }

    /// A connection for one call.
    fn line(&self, wanted: Option<u64>, manner: Manner) -> std::result::Result<(u64, Line), Missed> {
        let failures = {
            let mut state = locked(&self.state);
            if let Some(line) = state.line(wanted, manner)? {
                return Ok((state.number, line));
            }
            state.failures
        };
        let _others_wait = locked(&self.connecting);
        let (known, times) = {
            let mut state = locked(&self.state);
            if let Some(line) = state.line(wanted, manner)? {
                return Ok((state.number, line));
            }
            if state.failures != failures {
                return Err(Missed::Absent(Error::TokenNotPresent));
            }
            (state.application, self.times(&state, manner))
        };
        let connected = self.connect(known.unwrap_or([0; 24]), times);
        let mut state = locked(&self.state);
        match connected {
            Ok((application, line)) => {
                self.was_there.store(true, Ordering::Relaxed);
                state.away = None;
                if state.application != Some(application) {
                    (state.application, state.number) = (Some(application), state.number + MOST_HOSTS as u64);
                }
                if wanted.is_none_or(|one| one == state.number) {
                    return Ok((state.number, line));
                }
                state.idle.push(line);
                Err(Missed::Ended)
            }
            Err(error) => {
                state.application = None;
                state.failures += 1;
                state.away.get_or_insert_with(Instant::now);
                let why = format!("no service answers at {}: {}", self.address, alive::named(error));
                Err(Missed::Absent(Error::TokenNotPresent.because(why)))
            }
        }
    }

    /// A new connection: to this application, or to a new one if the service does not know it.
    fn connect(&self, application: Application, times: Times) -> io::Result<(Application, Line)> {
        let stream = self.dialer.dial(&self.address, times)?;
        let (entry, incoming) = (Entry::of(stream.socket())?, Incoming::new(self.room_for));
        let mut line = Line { entry, stream, incoming, keeps: None };
        line.stream.write_all(&[&[VERSION][..], &application].concat())?;
        let (mut version, mut answer) = ([0], [0; 24]);
        line.stream.read_exact(&mut version)?;
        protocol::check(version[0]).map_err(io::Error::other)?;
        line.stream.read_exact(&mut answer)?;
        dial::greeted(&mut line.stream, &self.address)?;
        Ok((answer, line))
    }
}
