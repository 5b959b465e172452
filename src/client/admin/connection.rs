//! The client's connection for the administration protocol. It carries one session.

use super::calls::Request;
use super::{ADMIN_PROTOCOL_BYTE, frame};
use crate::transport::dial::{self, AddressChoice, ConnectionTimeouts, Dialer};
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::health;
use crate::transport::receive_buffer::ReceiveBuffer;
use crate::transport::stream::Stream;
use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind, Read, Write};
use strongroom_base::AllocationCheck;
use strongroom_base::codec::{DecodeError, DecodeLimits, DecodeResult as Outcome, Field, Fields, Reader};
use strongroom_base::error::{Error, Reasons, Result};
use strongroom_model::config::{Address, RemoteSlot};

/// The reason why a session could not be opened on a remote slot.
#[derive(Debug)]
pub enum ConnectError {
    /// Connecting failed with this error from [`Dialer::dial`].
    NoService(io::Error),
    /// The service closed the connection immediately: the client's OS account is not allowed, or there are too many
    /// connections.
    ConnectionRejected,
    /// The service is too old to support the administration protocol.
    UnsupportedProtocol,
    /// The service has no such slot.
    Refused(Error),
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> ConnectError {
        let hung_up = [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
        if hung_up.contains(&error.kind()) {
            ConnectError::ConnectionRejected
        } else {
            ConnectError::NoService(health::normalize_timeout_error(error))
        }
    }
}

pub struct Connection {
    address: Address,
    stream: RefCell<Stream>,
    incoming: RefCell<ReceiveBuffer>,
    check_allocation: AllocationCheck,
    /// The maximum request length, in bytes.
    max_request_length: usize,
    is_closed: Cell<bool>,
    has_sent_login: Cell<bool>,
}

impl Connection {
    /// Connects to the first reachable service of a slot. Every CLI command tries the services in the same order, so
    /// that each command sees the changes of the previous one. If all services fail, returns the error of the first.
    pub fn open(
        slot: &RemoteSlot,
        check_allocation: AllocationCheck,
    ) -> std::result::Result<Connection, ConnectError> {
        let (dialer, mut failure) = (Dialer::new(slot.clone()), None);
        let open = Request::new("open", &[("slot", &slot.service_slot)]);
        for address in &slot.service {
            let opened = Connection::handshake_and_send(&dialer, address, check_allocation, &open.frame)
                .and_then(|connection| {
                    let max_request_length = connection.receive(&open).map_err(ConnectError::Refused)?;
                    Ok(Connection { max_request_length, ..connection })
                });
            match opened {
                Ok(connection) => return Ok(connection),
                Err(reason) => drop(failure.get_or_insert(reason)),
            }
        }
        Err(failure.unwrap_or(ConnectError::ConnectionRejected))
    }

    pub(crate) fn handshake(
        dialer: &Dialer,
        address: &Address,
        check_allocation: AllocationCheck,
    ) -> std::result::Result<Connection, ConnectError> {
        Connection::handshake_and_send(dialer, address, check_allocation, &[])
    }

    /// Connects, and sends `first_request` together with the protocol byte, which saves a round trip.
    fn handshake_and_send(
        dialer: &Dialer,
        address: &Address,
        check_allocation: AllocationCheck,
        first_request: &[u8],
    ) -> std::result::Result<Connection, ConnectError> {
        let timeouts = match address {
            Address::Unix(_) => ConnectionTimeouts::for_socket(health::SERVICE_START_TIMEOUT),
            Address::Tls(_) => ConnectionTimeouts::WITH_FAILOVER,
        };
        let mut stream = dialer.dial_and_handshake(
            address,
            AddressChoice::Any(LookupUrgency::Urgent),
            timeouts,
            |dialed| {
                let (mut stream, mut first) =
                    (dialed.map_err(ConnectError::NoService)?, [ADMIN_PROTOCOL_BYTE]);
                stream.write_all(&[&first, first_request].concat())?;
                stream.read_exact(&mut first)?;
                if first == [ADMIN_PROTOCOL_BYTE] {
                    Ok(stream)
                } else {
                    Err(ConnectError::UnsupportedProtocol)
                }
            },
        )?;
        dial::finish_handshake(&mut stream, address)?;
        // An administration session cannot fail over once it is open, so wait longer before treating the service as
        // dead.
        stream.set_health_check_timeout(health::HEALTH_CHECK_TIMEOUT);
        Ok(Connection {
            address: address.clone(),
            stream: RefCell::new(stream),
            incoming: RefCell::new(ReceiveBuffer::new(check_allocation)),
            check_allocation,
            max_request_length: frame::MAX_MESSAGE_LENGTH,
            is_closed: Cell::new(false),
            has_sent_login: Cell::new(false),
        })
    }

    /// The maximum request length, in bytes.
    pub(crate) fn max_request_length(&self) -> usize {
        self.max_request_length
    }

    /// Shortens the response timeout, for callers that can fail over to another host.
    pub fn use_failover_timeout(&self) {
        self.stream.borrow_mut().set_health_check_timeout(ConnectionTimeouts::WITH_FAILOVER.health_check);
    }

    /// Whether the connection, and with it the session, was lost.
    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    /// Whether a login was attempted. Each connection has its own login state, so until then nobody is logged in.
    pub(super) fn has_sent_login(&self) -> bool {
        self.has_sent_login.get()
    }

    /// Sends a request and reads its response.
    pub fn request<T: Field>(&self, name: &'static str, arguments: &[(&str, &dyn Field)]) -> Result<T> {
        self.request_if_supported(name, arguments)?.ok_or_else(|| self.build_unknown_call_error(name))
    }

    /// Like [`Connection::request`], but returns `None`, and logs nothing, if the service does not know the call.
    pub(super) fn request_if_supported<T: Field>(
        &self,
        name: &'static str,
        arguments: &[(&str, &dyn Field)],
    ) -> Result<Option<T>> {
        let request = Request::new(name, arguments);
        self.check_length(&request)?;
        self.has_sent_login.set(self.has_sent_login() || name == "login");
        self.send(&request.frame)?;
        self.receive_if_supported(&request)
    }

    /// Fails if the service would not accept a request of this length.
    pub(super) fn check_length(&self, request: &Request) -> Result<()> {
        if (1..=self.max_request_length).contains(&request.frame.len()) {
            return Ok(());
        }
        let (address, mib) = (&self.address, self.max_request_length >> 20);
        Err(Error::DataLenRange.because(format_args!(
            "the service at {address} accepts at most {mib} MiB per request (request_mib)"
        )))
    }

    pub(super) fn send(&self, frames: &[u8]) -> Result<()> {
        self.use_stream(|stream| stream.write_all(frames))
    }

    /// Reads the next response, which must be the one to `request`.
    pub(super) fn receive<T: Field>(&self, request: &Request) -> Result<T> {
        self.receive_if_supported(request)?.ok_or_else(|| self.build_unknown_call_error(request.name))
    }

    fn receive_if_supported<T: Field>(&self, request: &Request) -> Result<Option<T>> {
        let mut incoming = self.incoming.borrow_mut();
        let response = self.use_stream(|stream| {
            let response =
                incoming.read_message(stream, frame::MAX_MESSAGE_LENGTH)?.ok_or(ErrorKind::UnexpectedEof)?;
            Ok(response.map(|response| decode_response(response, self.check_allocation)))
        })?;
        incoming.wipe_consumed();
        match response? {
            Ok(result) => result.map(Some),
            Err(DecodeError::Unknown(unknown)) if unknown == request.name => Ok(None),
            Err(error) => Err(self.build_protocol_error(&error)),
        }
    }

    /// Reads or writes. After an error the stream is not used again, because a late response would be mistaken for the
    /// response to a later request.
    fn use_stream<T>(&self, io: impl FnOnce(&mut Stream) -> io::Result<T>) -> Result<T> {
        if self.is_closed() {
            return Err(Error::DeviceRemoved);
        }
        io(&mut self.stream.borrow_mut()).map_err(|error| {
            self.is_closed.set(true);
            Error::DeviceRemoved
                .because(format_args!("the connection to the service at {} was lost: {error}", self.address))
        })
    }

    fn build_unknown_call_error(&self, name: &str) -> Error {
        self.build_protocol_error(&DecodeError::Unknown(name.to_owned()))
    }

    fn build_protocol_error(&self, fault: &DecodeError) -> Error {
        let address = &self.address;
        match fault {
            DecodeError::Unknown(name) => Error::FunctionNotSupported.because(format_args!(
                "the service at {address} is older than this command, and does not support {name:?}"
            )),
            DecodeError::TooLarge => Error::HostMemory,
            DecodeError::Malformed => Error::GeneralError.because(format_args!(
                "this command cannot decode the response from the service at {address}: their versions differ"
            )),
        }
    }
}

/// Decodes a response into its value or its error. For an error, also logs the reasons that the server sent.
fn decode_response<T: Field>(response: &[u8], check_allocation: AllocationCheck) -> Outcome<Result<T>> {
    let limits = DecodeLimits::new(usize::MAX, check_allocation);
    let mut fields = Fields::read(&mut Reader::new(response, &limits))?;
    if let Some(name) = fields.take::<Option<String>>("unknown")? {
        return Err(DecodeError::Unknown(name));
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
