//! A connection between a client and a service, at either end: a Unix socket, or TLS over TCP.

use crate::alive::Watch;
use crate::tls::failure;
use crate::waiting::Patience;
use rustix::net::{SendFlags, send};
use rustls::server::Acceptor;
use rustls::{ClientConnection, Connection, ServerConfig};
pub use socket2::Socket;
use socket2::TcpKeepalive;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An idle connection shows a sign of life this often, so that no firewall forgets it.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// A connection ends when the other machine has acknowledged nothing for so long.
const UNACKNOWLEDGED: Duration = Duration::from_secs(20);

/// SIGPIPE would end most programs.
const QUIETLY: SendFlags = cfg_select! { unix => SendFlags::NOSIGNAL, _ => SendFlags::empty() };

pub struct Stream {
    wire: Wire,
    tls: Option<Box<Connection>>,
}

/// The socket below TLS.
struct Wire {
    socket: Arc<Socket>,
    patience: Patience,
    /// What decides whether to wait on, when the socket's timeout is over. `None`: the wait ends.
    watch: Option<Watch>,
    /// From then on, nothing is read.
    deadline: Option<Instant>,
}

impl Wire {
    fn patiently(&mut self, mut step: impl FnMut(&mut Wire) -> Result<usize>) -> Result<usize> {
        loop {
            if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(Error::new(ErrorKind::TimedOut, "it takes too long"));
            }
            match (step(self), &self.watch) {
                (Err(error), _) if error.kind() == ErrorKind::Interrupted => {}
                (Err(error), Some(watch)) if is_silence(&error) => watch.ask()?,
                (Err(error), None) if is_silence(&error) => return Err(crate::alive::named(error)),
                (done, _) => return done,
            }
        }
    }
}

/// Whether a socket's timeout is over.
fn is_silence(error: &Error) -> bool {
    error.kind() == ErrorKind::WouldBlock
}

impl Read for Wire {
    fn read(&mut self, to: &mut [u8]) -> Result<usize> {
        self.patiently(|wire| wire.patience.read(&wire.socket, to))
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.patiently(|wire| Ok(send(&*wire.socket, bytes, QUIETLY)?))
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Stream {
    /// A stream without TLS.
    pub fn plain(socket: impl Into<Socket>) -> Stream {
        let (socket, patience) = (Arc::new(socket.into()), Patience::default());
        Stream { wire: Wire { socket, patience, watch: None, deadline: None }, tls: None }
    }

    /// Others may shut the socket down, or ask whether it is open.
    pub fn socket(&self) -> &Arc<Socket> {
        &self.wire.socket
    }

    /// From now on, a wait lasts for as long as the service shows a sign of life.
    pub(crate) fn watch(&mut self, watch: Watch) -> Result<()> {
        self.time_out_after(Some(watch.silence()))?;
        self.wire.watch = Some(watch);
        Ok(())
    }

    /// Sets how long the service has for a sign of life.
    pub(crate) fn allow(&mut self, answer: Duration) {
        if let Some(watch) = &mut self.wire.watch {
            watch.answer = answer;
        }
    }

    /// All that is read and written until the next call of this may take so long together. `None`: as long as it needs.
    pub fn limit(&mut self, time: Option<Duration>) -> Result<()> {
        self.wire.deadline = time.map(|time| Instant::now() + time);
        if self.wire.watch.is_none() { self.time_out_after(time) } else { Ok(()) }
    }

    fn time_out_after(&self, time: Option<Duration>) -> Result<()> {
        self.socket().set_read_timeout(time)?;
        // A write of Windows that timed out cannot go on.
        self.socket().set_write_timeout(if cfg!(windows) { Some(UNACKNOWLEDGED) } else { time })
    }

    /// The client's half of the TLS handshake.
    pub(crate) fn connect_tls(&mut self, tls: ClientConnection) -> Result<()> {
        self.shake_hands(tls.into()).map_err(|error| {
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(of_tls) => failure(of_tls),
                None => error,
            }
        })
    }

    /// The service's half of the TLS handshake. `config` gets the name that the client asks for.
    pub fn accept_tls(&mut self, config: impl FnOnce(Option<&str>) -> Result<ServerConfig>) -> Result<()> {
        let mut acceptor = Acceptor::default();
        let refused = |wire: &mut Wire, (error, mut alert): (_, rustls::server::AcceptedAlert)| {
            let _ = alert.write_all(wire);
            Error::new(ErrorKind::InvalidData, error)
        };
        let hello = loop {
            if acceptor.read_tls(&mut self.wire)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            if let Some(hello) = acceptor.accept().map_err(|why| refused(&mut self.wire, why))? {
                break hello;
            }
        };
        let config = Arc::new(config(hello.client_hello().server_name())?);
        let tls = hello.into_connection(config).map_err(|why| refused(&mut self.wire, why))?;
        self.shake_hands(tls.into())
    }

    fn shake_hands(&mut self, mut tls: Connection) -> Result<()> {
        let socket = self.socket();
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 3))?;
        #[cfg(unix)]
        socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED))?;
        while tls.is_handshaking() || tls.wants_write() {
            tls.complete_io(&mut self.wire)?;
        }
        self.tls = Some(Box::new(tls));
        Ok(())
    }

    /// The certificate whose key the other end proved.
    pub fn certificate(&self) -> Option<&[u8]> {
        self.tls.as_ref()?.peer_certificates()?.first().map(|certificate| &certificate[..])
    }
}

impl Read for Stream {
    fn read(&mut self, to: &mut [u8]) -> Result<usize> {
        let Some(tls) = &mut self.tls else { return self.wire.read(to) };
        loop {
            if tls.wants_read() {
                // Each message says how long it is, so TLS need not mark the end.
                if tls.read_tls(&mut self.wire)? == 0 {
                    return Ok(0);
                }
                tls.process_new_packets().map_err(|error| failure(&error))?;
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
