//! A connection between a client and a service, at either end: a Unix socket, or TLS over TCP.

use crate::transport::health::HealthMonitor;
use crate::transport::polling::{ConnectAttempt, wait_until_ready};
use crate::transport::tls::{self, handshake_to_io_error, to_io_error};
use crate::transport::waiting::SpinReader;
use rustix::event::{PollFd, PollFlags};
use rustix::net::{SendFlags, send};
use rustls::{ClientConnection, Connection, ServerConnection};
pub use socket2::Socket;
use socket2::TcpKeepalive;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
#[cfg(unix)]
use strongroom_base::descriptors::DescriptorRegistration;
use strongroom_protocol::directory::IdentityKey;

/// The idle time before TCP keepalives, which keep firewalls from dropping the connection.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(15);
/// A connection is closed when sent data has remained unacknowledged for this long.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);

/// Flags for `send` that suppress SIGPIPE, which would kill most programs.
pub(crate) const NO_SIGPIPE: SendFlags = cfg_select! { unix => SendFlags::NOSIGNAL, _ => SendFlags::empty() };

pub struct Stream {
    /// Set for a client's TCP connection, so that forked children close it.
    #[cfg(unix)]
    registration: Option<DescriptorRegistration>,
    wire: TimedSocket,
    tls: Option<Box<Connection>>,
    /// The host's key, on a client's TLS connection.
    host_key: Option<IdentityKey>,
    /// Which occupant of its entry the host selector opened this connection for.
    pub(crate) host_generation: u64,
}

/// The socket underneath TLS, with its timeouts.
struct TimedSocket {
    socket: Arc<Socket>,
    spin_reader: SpinReader,
    /// Checks the service's health when a read or write times out, to decide whether to keep waiting. If `None`, the
    /// timeout fails the read or write.
    monitor: Option<HealthMonitor>,
    /// Reads and writes fail after this time.
    deadline: Option<Instant>,
    /// When the service last sent data. It is set only after a health check has failed.
    #[cfg_attr(windows, allow(dead_code))]
    silent_since: Option<Instant>,
}

impl TimedSocket {
    /// Runs one read or write (`step`). `events` says whether the socket must be readable or writable.
    ///
    /// Normally this is a single blocking system call, limited by the socket's timeout. A signal restarts that timeout.
    /// So after a signal, or if the stream has a deadline, this function first waits with `poll` until an absolute
    /// time.
    fn run_io(
        &mut self,
        events: PollFlags,
        mut step: impl FnMut(&mut TimedSocket) -> Result<usize>,
    ) -> Result<usize> {
        let mut must_poll = self.deadline.is_some();
        let mut since = self.monitor.as_ref().map(|_| Instant::now());
        loop {
            if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(Error::new(
                    ErrorKind::TimedOut,
                    "the connection timed out while sending or receiving data",
                ));
            }
            let result =
                match must_poll && !wait_until_ready(&self.socket, events, self.wait_deadline(since))? {
                    true => Err(ErrorKind::WouldBlock.into()),
                    false => step(self),
                };
            match (result, &self.monitor) {
                (Err(error), _) if error.kind() == ErrorKind::Interrupted => must_poll = true,
                (Err(error), Some(monitor)) if is_timeout(&error) => {
                    // The health check opens a new connection, which can fail while this connection still works. So
                    // give up only if this socket is not ready either.
                    match monitor.check(self.deadline, &PollFd::new(&self.socket, events)) {
                        Err(error) if !wait_until_ready(&self.socket, events, Some(Instant::now()))? => {
                            self.silent_since = since;
                            return Err(error);
                        }
                        checked => {
                            (since, must_poll) = (Some(checked.unwrap_or_else(|_| Instant::now())), true)
                        }
                    }
                }
                (Err(error), None) if is_timeout(&error) => {
                    return Err(crate::transport::health::normalize_timeout_error(error));
                }
                (done, _) => return done,
            }
        }
    }

    /// Returns when a wait that began at `since` must end: at the next health check or at the deadline.
    fn wait_deadline(&self, since: Option<Instant>) -> Option<Instant> {
        let probe = since.zip(self.monitor.as_ref()).map(|(since, watch)| since + watch.idle_interval());
        probe.into_iter().chain(self.deadline).min()
    }
}

/// Whether the error means that the socket's timeout expired.
fn is_timeout(error: &Error) -> bool {
    error.kind() == ErrorKind::WouldBlock
}

impl Read for TimedSocket {
    fn read(&mut self, to: &mut [u8]) -> Result<usize> {
        let length = self.run_io(PollFlags::IN, |wire| wire.spin_reader.read(&wire.socket, to))?;
        if let Some(liveness) = self.monitor.as_ref().and_then(HealthMonitor::liveness).filter(|_| length > 0)
        {
            liveness.record_response();
        }
        Ok(length)
    }
}

impl Write for TimedSocket {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        #[cfg(unix)]
        self.spin_reader.note_write(bytes.len());
        self.run_io(PollFlags::OUT, |wire| Ok(send(&*wire.socket, bytes, NO_SIGPIPE)?))
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Stream {
    /// A stream without TLS.
    pub fn plain(socket: impl Into<Socket>) -> Stream {
        let (socket, spin_reader) = (Arc::new(socket.into()), SpinReader::default());
        Stream {
            #[cfg(unix)]
            registration: None,
            wire: TimedSocket { socket, spin_reader, monitor: None, deadline: None, silent_since: None },
            tls: None,
            host_key: None,
            host_generation: 0,
        }
    }

    /// A stream without TLS, for a client's TCP connection that has just been established.
    pub(crate) fn from_attempt(connected: ConnectAttempt) -> Stream {
        Stream {
            #[cfg(unix)]
            registration: Some(connected.registration),
            ..Stream::plain(connected.socket)
        }
    }

    /// Wraps a client-side connection whose TLS handshake is complete, and switches the socket to blocking mode.
    pub(crate) fn from_connected_tls(connected: ConnectAttempt, tls: ClientConnection) -> Result<Stream> {
        let host_key = tls::peer_key(&tls);
        let stream = Stream { host_key, tls: Some(Box::new(tls.into())), ..Stream::from_attempt(connected) };
        stream.socket().set_nonblocking(false)?;
        stream.set_tcp_options()?;
        Ok(stream)
    }

    /// Whether both ends have agreed on [`ALPN_PROTOCOL`](strongroom_protocol::directory::ALPN_PROTOCOL).
    pub fn has_alpn(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls::has_alpn(tls))
    }

    /// The name of the TLS group that both ends have agreed on.
    pub(crate) fn key_exchange(&self) -> Option<&'static str> {
        self.tls.as_ref()?.negotiated_key_exchange_group()?.name().as_str()
    }

    /// The host's key, on a client's TLS connection.
    pub(crate) fn host_key(&self) -> Option<&IdentityKey> {
        self.host_key.as_ref()
    }

    /// Whether the program has closed the socket's descriptor, whose number may now belong to another file.
    pub(crate) fn has_lost_descriptor(&self) -> bool {
        cfg_select! {
            unix => self.registration.as_ref().is_some_and(|entry| !entry.is_same_file(self.socket())),
            _ => false,
        }
    }

    /// Returns the registration that makes forked children close this stream's socket.
    #[cfg(unix)]
    pub(crate) fn take_registration(&mut self) -> Result<DescriptorRegistration> {
        self.registration.take().map_or_else(|| DescriptorRegistration::register(self.socket()), Ok)
    }

    /// The underlying socket. It is shared so that other code can shut it down, or check whether it is open.
    pub fn socket(&self) -> &Arc<Socket> {
        &self.wire.socket
    }

    /// Enables health checks: reads and writes then wait as long as the service passes them.
    pub(crate) fn monitor(&mut self, monitor: HealthMonitor) -> Result<()> {
        self.set_socket_timeouts(Some(monitor.idle_interval()))?;
        self.wire.monitor = Some(monitor);
        Ok(())
    }

    /// The address at the other end of a client's TCP connection.
    pub(crate) fn peer(&self) -> Option<std::net::SocketAddr> {
        self.wire.monitor.as_ref()?.peer()
    }

    /// If a read or write failed because the service is hung, returns the time since which the service has sent
    /// nothing.
    #[cfg(unix)]
    pub(crate) fn unresponsive_since(&self) -> Option<Instant> {
        self.wire.silent_since
    }

    /// Sets the timeout of this stream's health checks.
    pub(crate) fn set_health_check_timeout(&mut self, timeout: Duration) {
        if let Some(watch) = &mut self.wire.monitor {
            watch.probe_timeout = timeout;
        }
    }

    /// Limits the total time of all reads and writes until this is called again. `None` removes the limit.
    pub fn set_time_limit(&mut self, time: Option<Duration>) -> Result<()> {
        self.set_deadline(time.map(|time| Instant::now() + time))
    }

    /// Writes to a peer that may stop reading for as long as `timeout`, such as a command whose output goes to a pager.
    #[cfg(unix)]
    pub fn write_to_slow_reader(&mut self, bytes: &[u8], timeout: Duration) -> Result<()> {
        let is_tcp = self.tls.is_some();
        // Linux also applies the user timeout to a peer whose receive window stays closed.
        if is_tcp {
            self.socket().set_tcp_user_timeout(Some(timeout))?;
        }
        self.set_time_limit(Some(timeout))?;
        self.write_all(bytes)?;
        self.set_time_limit(None)
    }

    /// Like [`Stream::set_time_limit`], but with an absolute deadline.
    pub(crate) fn set_deadline(&mut self, deadline: Option<Instant>) -> Result<()> {
        self.wire.deadline = deadline;
        // Use at least 1 ms, because a socket timeout of zero means "wait forever".
        let time =
            deadline.map(|at| at.saturating_duration_since(Instant::now()).max(Duration::from_millis(1)));
        if self.wire.monitor.is_none() { self.set_socket_timeouts(time) } else { Ok(()) }
    }

    fn set_socket_timeouts(&self, time: Option<Duration>) -> Result<()> {
        self.socket().set_read_timeout(time)?;
        // On Windows, a write cannot be resumed after it has timed out, so use a long, fixed write timeout there.
        self.socket().set_write_timeout(if cfg!(windows) { Some(TCP_USER_TIMEOUT) } else { time })
    }

    /// Performs the TLS handshake as the client.
    pub(crate) fn connect_tls(&mut self, tls: ClientConnection) -> Result<()> {
        self.tls_handshake(tls.into()).map_err(|error| {
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(of_tls) => handshake_to_io_error(of_tls),
                None => error,
            }
        })
    }

    /// Wraps a server-side connection whose TLS handshake is complete, and switches the socket to blocking mode.
    pub fn from_accepted_tls(socket: impl Into<Socket>, tls: ServerConnection) -> Result<Stream> {
        let stream = Stream { tls: Some(Box::new(tls.into())), ..Stream::plain(socket) };
        stream.socket().set_nonblocking(false)?;
        stream.set_tcp_options()?;
        Ok(stream)
    }

    fn set_tcp_options(&self) -> Result<()> {
        let socket = self.socket();
        socket.set_tcp_nodelay(true)?;
        #[cfg(unix)]
        socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
        socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(KEEPALIVE_IDLE_TIME).with_interval(KEEPALIVE_IDLE_TIME / 3),
        )
    }

    fn tls_handshake(&mut self, mut tls: Connection) -> Result<()> {
        self.set_tcp_options()?;
        while tls.is_handshaking() || tls.wants_write() {
            tls.complete_io(&mut self.wire)?;
        }
        self.host_key = tls::peer_key(&tls);
        self.tls = Some(Box::new(tls));
        Ok(())
    }
}

impl Read for Stream {
    fn read(&mut self, to: &mut [u8]) -> Result<usize> {
        let Some(tls) = &mut self.tls else { return self.wire.read(to) };
        loop {
            if tls.wants_read() {
                // Messages are length-prefixed, so truncation is detected without TLS's `close_notify`.
                if tls.read_tls(&mut self.wire)? == 0 {
                    return Ok(0);
                }
                tls.process_new_packets().map_err(|error| to_io_error(&error))?;
            }
            match tls.reader().read(to) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                done => return done,
            }
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let Some(tls) = &mut self.tls else { return self.wire.write(bytes) };
        let length = tls.writer().write(bytes)?;
        while tls.wants_write() {
            tls.write_tls(&mut self.wire)?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}
