//! Connects to a slot's service, and makes sure that it is the right one before a PIN goes there.

use crate::address::{Address, RemoteSlot};
use crate::alive::{self, Watch};
use crate::identity::Identity;
use crate::socket;
use crate::stream::Stream;
use crate::tls::{self, PublicKey};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

/// How long a client waits for a service.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    pub connect: Duration,
    /// For the handshake and the greeting together.
    pub greeting: Duration,
    /// For a sign of life.
    pub answer: Duration,
}

impl Times {
    /// For a host, while another one could take its place. One packet may be lost.
    pub const ONE_OF_SEVERAL: Times = Times {
        connect: Duration::from_millis(1500),
        greeting: Duration::from_secs(20),
        answer: Duration::from_millis(1200),
    };

    /// For a host, while the others have failed. They may be back by now.
    #[cfg(unix)]
    pub const LAST: Times = Times { answer: Duration::from_secs(5), ..Times::ONE_OF_SEVERAL };

    /// For a slot's only host.
    #[cfg(unix)]
    pub const ONLY: Times = Times { connect: Duration::from_secs(5), answer: alive::ANSWER, ..Times::LAST };

    pub const fn of_socket(patience: Duration) -> Times {
        Times { connect: patience, greeting: patience, answer: alive::ANSWER }
    }
}

pub struct Dialer {
    pub slot: RemoteSlot,
    /// The one host that a machine believes before it is enrolled.
    enrolls_at: Option<PublicKey>,
}

impl Dialer {
    pub fn new(slot: RemoteSlot) -> Dialer {
        let dialer = Dialer { slot, enrolls_at: None };
        // Now the process may still have the right to read it. An error shows when a connection is needed.
        let _ = dialer.identity();
        dialer
    }

    pub fn to_enroll(slot: RemoteSlot, host: PublicKey) -> Dialer {
        Dialer { slot, enrolls_at: Some(host) }
    }

    fn identity(&self) -> io::Result<Identity> {
        Identity::latest(self.slot.identity.as_deref().ok_or(ErrorKind::InvalidInput)?)
    }

    /// A connection over which no call was sent. Its time is limited until the caller has greeted the service, and calls
    /// [`greeted`]. The kind of the error is `Other` if a socket's account is not the configured one.
    pub fn dial(&self, address: &Address, times: Times) -> io::Result<Stream> {
        match address {
            Address::Unix(path) => self.socket(path, times),
            Address::Tls(host) => self.host(host, times),
        }
    }

    fn host(&self, host: &str, times: Times) -> io::Result<Stream> {
        let tls = match self.enrolls_at {
            Some(host) => tls::client(&[host], None, self.slot.theirs)?,
            None => {
                let identity = self.identity()?;
                tls::client(&identity.hosts, Some(&identity), self.slot.theirs)?
            }
        };
        let (socket, reached) = alive::connect(host, times.connect)?;
        let mut stream = Stream::plain(socket);
        stream.watch(Watch::of_host(reached, times.answer))?;
        stream.limit(Some(times.greeting))?;
        stream.connect_tls(tls)?;
        Ok(stream)
    }

    fn socket(&self, path: &Path, times: Times) -> io::Result<Stream> {
        let stream = socket::open(path, times.connect)?;
        self.slot.account.iter().try_for_each(|wanted| socket::is_of(&stream, wanted))?;
        Ok(Stream::plain(stream))
    }
}

/// From now on, the connection is for calls of any length.
pub fn greeted(stream: &mut Stream, address: &Address) -> io::Result<()> {
    if let Address::Unix(path) = address {
        stream.watch(Watch::of_socket(path))?;
    }
    stream.limit(None)
}
