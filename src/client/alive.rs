//! Tells a service that works for long from one that hangs, because it was stopped or its host has no time for it.
//!
//! A call may take minutes, such as one that makes an RSA key of 8192 bits. It keeps only its own connection waiting. So when
//! nothing came for a while, the client asks the service over another one.

use crate::socket::open;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The first byte of a connection that asks for a sign of life, or who is connected. Clients of p11-kit send the number of their
/// protocol, which is small.
pub const STATUS: u8 = 0xff;

/// How long nothing may come in a call before the service is asked.
const SILENCE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// A host may be silent for so long before it is asked for a sign of life. It may die without closing its connections.
const SILENCE_OF_HOST: Duration = Duration::from_millis(400);
/// How long a service has for the answer.
pub const ANSWER: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 20 });
/// How long a connection waits for its greeting: as long as systemd lets a service start.
pub const START: Duration = Duration::from_secs(90);

/// A connection to `HOST:PORT`, and the address that took it. Each address of the name has so long.
pub(crate) fn connect(host: &str, patience: Duration) -> Result<(TcpStream, SocketAddr)> {
    let mut failure = Error::new(ErrorKind::NotFound, "its name has no address");
    for address in host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, patience) {
            Ok(stream) => return Ok((stream, address)),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Whether a service at `HOST:PORT` shows a sign of life within this time.
pub fn answers(host: &str, patience: Duration) -> bool {
    host.to_socket_addrs().is_ok_and(|mut addresses| addresses.any(|address| host_answers(address, patience)))
}

fn host_answers(address: SocketAddr, patience: Duration) -> bool {
    let asked = TcpStream::connect_timeout(&address, patience).and_then(|stream| {
        stream.set_read_timeout(Some(patience))?;
        ask(stream)
    });
    asked.is_ok()
}

/// Being hung up on is an answer, too.
fn ask(mut stream: impl Read + Write) -> Result<usize> {
    stream.write_all(&[STATUS])?;
    loop {
        match stream.read(&mut [0]) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}

/// The error of a connection for people: the system's words for a wait that was too long do not say what happened.
pub fn named(error: Error) -> Error {
    let hangs = error.kind() == ErrorKind::WouldBlock;
    if hangs { Error::new(ErrorKind::TimedOut, "it does not answer") } else { error }
}

/// The service at the other end of a connection.
pub(crate) struct Watch {
    place: Place,
    /// How long it has for a sign of life.
    pub answer: Duration,
}

enum Place {
    Socket(PathBuf),
    Host(SocketAddr),
}

impl Watch {
    pub fn of_socket(path: &Path) -> Watch {
        Watch { place: Place::Socket(path.to_owned()), answer: ANSWER }
    }

    pub fn of_host(address: SocketAddr, answer: Duration) -> Watch {
        Watch { place: Place::Host(address), answer }
    }

    /// How long nothing may move before the service is asked.
    pub fn silence(&self) -> Duration {
        match self.place {
            Place::Socket(_) => SILENCE,
            Place::Host(_) => SILENCE_OF_HOST,
        }
    }

    /// `TimedOut` if the service shows no sign of life.
    pub fn ask(&self) -> Result<()> {
        let is_alive = match &self.place {
            // What else is wrong with a socket's service, its connections tell.
            Place::Socket(path) => !open(path, self.answer)
                .and_then(ask)
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock),
            // Twice, because a packet may be lost.
            Place::Host(address) => (0..2).any(|_| host_answers(*address, self.answer / 2)),
        };
        let hangs = "it hangs: nothing came, and it does not answer others either";
        if is_alive { Ok(()) } else { Err(Error::new(ErrorKind::TimedOut, hangs)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    /// What a client reads whose call takes longer than it waits in silence, while others are answered or not.
    fn read(is_alive: bool) -> Result<usize> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let mut client = crate::stream::Stream::plain(open(&path, START).unwrap());
        client.watch(Watch::of_socket(&path)).unwrap();
        let (call, _) = listener.accept().unwrap();
        std::thread::scope(|scope| {
            if is_alive {
                scope.spawn(|| {
                    drop(listener.accept().unwrap());
                    (&call).write_all(b"answer").unwrap();
                });
            }
            client.read(&mut [0; 9])
        })
    }

    #[test]
    fn a_long_call_is_waited_for_and_a_service_that_hangs_is_not() {
        assert_eq!(read(true).unwrap(), 6);
        assert_eq!(read(false).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
