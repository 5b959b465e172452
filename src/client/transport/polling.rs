//! Waits for sockets until a deadline, and connects to several addresses in parallel without threads.
//!
//! A signal restarts a socket's own timeout (signal(7)), so in a program with an interval timer it would never expire.
//! The waits here use absolute deadlines instead.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
#[cfg(unix)]
use strongroom_base::descriptors::{DescriptorRegistration, avoid_standard_streams};

/// The delay between starting connection attempts to successive IP addresses: the "Connection Attempt Delay" of RFC
/// 8305 §5.
pub(crate) const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// Waits until one of the sockets is ready, and returns whether one is. Polls at least once, even after the deadline.
pub(crate) fn poll_until(sockets: &mut [PollFd<'_>], deadline: Option<Instant>) -> Result<bool> {
    loop {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        match poll(sockets, left.and_then(|left| Timespec::try_from(left).ok()).as_ref()) {
            Ok(1..) => return Ok(true),
            Ok(0) | Err(Errno::INTR) if left == Some(Duration::ZERO) => return Ok(false),
            Ok(0) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits until the socket is ready for `events`, or has an error. Returns false at the deadline.
pub(crate) fn wait_until_ready(
    socket: &Socket,
    events: PollFlags,
    deadline: Option<Instant>,
) -> Result<bool> {
    poll_until(&mut [PollFd::new(socket, events)], deadline)
}

/// A TCP connection attempt in progress: a non-blocking socket, the poll events that it waits for, and its deadline.
pub(crate) struct ConnectAttempt {
    /// Makes a child close the socket if another thread forks while this one is connecting.
    #[cfg(unix)]
    pub registration: DescriptorRegistration,
    pub socket: Socket,
    pub address: SocketAddr,
    pub events: PollFlags,
    pub deadline: Instant,
}

impl ConnectAttempt {
    /// Starts a non-blocking TCP connection to `address`.
    pub(crate) fn start(address: SocketAddr, timeout: Duration) -> Result<ConnectAttempt> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        #[cfg(unix)]
        let socket = avoid_standard_streams(socket)?;
        let attempt = ConnectAttempt {
            #[cfg(unix)]
            registration: DescriptorRegistration::register(&socket)?,
            socket,
            address,
            events: PollFlags::OUT,
            deadline: Instant::now() + timeout,
        };
        attempt.socket.set_nonblocking(true)?;
        if let Err(error) = attempt.socket.connect(&address.into())
            && error.kind() != ErrorKind::WouldBlock
            && Errno::from_io_error(&error) != Some(Errno::INPROGRESS)
        {
            return Err(error);
        }
        Ok(attempt)
    }
}

/// Waits for the next attempt that is ready, has failed or has timed out, and removes it from the list. Returns `None`
/// if the list is empty, or if the time `until` is reached first. If an attempt waits for data, the caller's read reports
/// any error.
pub(crate) fn wait_for_next_attempt(
    attempts: &mut Vec<ConnectAttempt>,
    until: Option<Instant>,
) -> Option<Result<ConnectAttempt>> {
    let (oldest, deadline) =
        attempts.iter().map(|attempt| attempt.deadline).enumerate().min_by_key(|(_, deadline)| *deadline)?;
    let mut sockets: Vec<_> = attempts.iter().map(|one| PollFd::new(&one.socket, one.events)).collect();
    let polled = poll_until(&mut sockets, Some(until.map_or(deadline, |until| until.min(deadline))));
    if let Some(ready) = sockets.iter().position(|socket| !socket.revents().is_empty()) {
        let attempt = attempts.remove(ready);
        if attempt.events == PollFlags::IN {
            return Some(Ok(attempt));
        }
        return Some(attempt.socket.take_error().and_then(|error| error.map_or(Ok(attempt), Err)));
    }
    if polled.is_ok() && Instant::now() < deadline {
        return None;
    }
    attempts.remove(oldest);
    Some(polled.and(Err(Error::new(ErrorKind::TimedOut, "connection timed out"))))
}

/// Connects to the first of these addresses that accepts, with staggered attempts ("Happy Eyeballs", RFC 8305). Each attempt has
/// the whole timeout. The error is that of the last attempt to fail.
pub(crate) fn connect(addresses: &[SocketAddr], timeout: Duration) -> Result<ConnectAttempt> {
    let (mut waiting, mut attempts) = (addresses.iter(), Vec::new());
    let mut failure = Error::from(ErrorKind::NotFound);
    while waiting.len() > 0 || !attempts.is_empty() {
        match waiting.next().map(|address| ConnectAttempt::start(*address, timeout)) {
            Some(Ok(attempt)) => attempts.push(attempt),
            Some(Err(error)) => {
                failure = error;
                continue;
            }
            None => {}
        }
        match wait_for_next_attempt(
            &mut attempts,
            (waiting.len() > 0).then(|| Instant::now() + CONNECTION_ATTEMPT_DELAY),
        ) {
            Some(Ok(attempt)) => {
                attempt.socket.set_nonblocking(false)?;
                return Ok(attempt);
            }
            Some(Err(error)) => failure = error,
            None => {}
        }
    }
    Err(failure)
}
