//! The client's connection for the administration protocol. It carries one session, and sends one request at a time.

use super::{FIRST, frame};
use crate::transport::alive;
use crate::transport::dial::{self, Dialer, Target, Times};
use crate::transport::incoming::Incoming;
use crate::transport::resolver::Need;
use crate::transport::stream::Stream;
use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind, Read, Write};
use strongroom_base::RoomFor;
use strongroom_base::codec::{Fault, Field, Fields, Limits, Read as Outcome, Reader, Writer};
use strongroom_base::error::{Error, Reasons, Result};
use strongroom_model::config::{Address, RemoteSlot};

/// The reason why a session could not be opened at a service.
#[derive(Debug)]
pub enum Unreached {
    /// Connecting failed with this error from [`Dialer::dial`].
    NoService(io::Error),
    /// The service closed the connection immediately: this account is not allowed, or there are too many connections.
    TurnedAway,
    /// The service is too old to support the administration protocol.
    Older,
    /// The service has no such slot.
    Refused(Error),
}

impl From<io::Error> for Unreached {
    fn from(error: io::Error) -> Unreached {
        let hung_up = [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
        if hung_up.contains(&error.kind()) {
            Unreached::TurnedAway
        } else {
            Unreached::NoService(alive::named(error))
        }
    }
}

pub struct Connection {
    place: Address,
    stream: RefCell<Stream>,
    incoming: RefCell<Incoming>,
    room_for: RoomFor,
    /// The maximum request length, in bytes.
    most: usize,
    is_over: Cell<bool>,
}

impl Connection {
    /// Connects to the first reachable service of a slot. Every command tries the services in the same order, so it
    /// sees the previous command's changes. If all fail, returns the error of the first service.
    pub fn open(slot: &RemoteSlot, room_for: RoomFor) -> std::result::Result<Connection, Unreached> {
        let (dialer, mut failure) = (Dialer::new(slot.clone()), None);
        for address in &slot.service {
            let opened = Connection::greet(&dialer, address, room_for).and_then(|connection| {
                let most = connection.ask("open", &[("slot", &slot.theirs)]).map_err(Unreached::Refused)?;
                Ok(Connection { most, ..connection })
            });
            match opened {
                Ok(connection) => return Ok(connection),
                Err(why) => drop(failure.get_or_insert(why)),
            }
        }
        Err(failure.unwrap_or(Unreached::TurnedAway))
    }

    pub(crate) fn greet(
        dialer: &Dialer,
        address: &Address,
        room_for: RoomFor,
    ) -> std::result::Result<Connection, Unreached> {
        let times = match address {
            Address::Unix(_) => Times::of_socket(alive::START),
            Address::Tls(_) => Times::ONE_OF_SEVERAL,
        };
        let mut stream = dialer.dial_and_greet(address, Target::Any(Need::Urgent), times, |dialed| {
            let (mut stream, mut first) = (dialed.map_err(Unreached::NoService)?, [FIRST]);
            stream.write_all(&first)?;
            stream.read_exact(&mut first)?;
            if first == [FIRST] { Ok(stream) } else { Err(Unreached::Older) }
        })?;
        dial::greeted(&mut stream, address)?;
        // Failover is not possible after the handshake, so use the long response timeout.
        stream.allow(alive::ANSWER);
        Ok(Connection {
            place: address.clone(),
            stream: RefCell::new(stream),
            incoming: RefCell::new(Incoming::new(room_for)),
            room_for,
            most: frame::LONGEST,
            is_over: Cell::new(false),
        })
    }

    /// The maximum request length, in bytes.
    pub fn most(&self) -> usize {
        self.most
    }

    /// Shortens the response timeout, for callers that can fail over to another host.
    pub fn is_one_of_several(&self) {
        self.stream.borrow_mut().allow(Times::ONE_OF_SEVERAL.answer);
    }

    /// Whether the connection, and with it the session, was lost.
    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    /// Sends a request and reads its response.
    pub fn ask<T: Field>(&self, name: &str, arguments: &[(&str, &dyn Field)]) -> Result<T> {
        let name = name.to_owned();
        let call: (&str, &dyn Field) = ("call", &name);
        let mut request = Writer::after(frame::begin());
        request.fields(&[&[call], arguments].concat());
        let request = frame::end(request.finish()).filter(|request| request.len() <= self.most);
        let Some(request) = request else {
            let most = self.most >> 20;
            let why = format!("the service at {} accepts at most {most} MiB per request (request_mib)", self.place);
            return Err(Error::DataLenRange.because(why));
        };
        let mut incoming = self.incoming.borrow_mut();
        let answer = self.exchange(&mut incoming, &request).map_err(|error| {
            self.is_over.set(true);
            Error::DeviceRemoved.because(format_args!("the connection to the service at {} was lost: {error}", self.place))
        })?;
        let answer = answer.map(|answer| read(answer, self.room_for));
        incoming.forget();
        answer?.unwrap_or_else(|fault| Err(self.misunderstood(&fault)))
    }

    fn exchange<'a>(&self, incoming: &'a mut Incoming, request: &[u8]) -> io::Result<Result<&'a [u8]>> {
        let mut stream = self.stream.borrow_mut();
        stream.write_all(request)?;
        incoming.message(&mut *stream, frame::LONGEST)?.ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }

    fn misunderstood(&self, fault: &Fault) -> Error {
        let place = &self.place;
        match fault {
            Fault::Unknown(name) => Error::FunctionNotSupported.because(format_args!(
                "the service at {place} is older than this command, and does not know {name:?}"
            )),
            Fault::TooLarge => Error::HostMemory,
            Fault::Nonsense => Error::GeneralError.because(format_args!(
                "this command does not understand the service at {place}: they are of different versions"
            )),
        }
    }
}

/// Decodes a response into its value, or into its error. The service's reasons for an error are recorded.
fn read<T: Field>(answer: &[u8], room_for: RoomFor) -> Outcome<Result<T>> {
    let limits = Limits::new(usize::MAX, room_for);
    let mut fields = Fields::read(&mut Reader::new(answer, &limits))?;
    if let Some(name) = fields.take::<Option<String>>("unknown")? {
        return Err(Fault::Unknown(name));
    }
    if let Some(error) = fields.take::<Option<Error>>("error")? {
        let reasons: Option<Reasons> = fields.take("reasons")?;
        for (error, reason) in reasons.unwrap_or_default() {
            let _ = error.because(reason);
        }
        return Ok(Err(error));
    }
    Ok(Ok(fields.take("value")?))
}
