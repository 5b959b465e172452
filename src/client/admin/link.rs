//! One connection of the administration protocol to one host. It reads and writes messages, and decides nothing.

use crate::transport::dial::{self, ConnectionTimeouts};
use crate::transport::health;
use crate::transport::stream::Stream;
use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;
use strongroom_base::AllocationCheck;
use strongroom_base::codec::{DecodeError, DecodeLimits, DecodeResult, Field, Fields, Reader};
use strongroom_base::error::{Cause, Code, Error, Result};
use strongroom_model::config::Address;
use strongroom_protocol::admin::calls::CallRequest;
use strongroom_protocol::admin::{ADMIN_PROTOCOL_BYTE, RESUME_MESSAGE_NAME, frame};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::reasons::rebuild_error;
use strongroom_protocol::receive_buffer::ReceiveBuffer;

pub(crate) struct Link {
    pub(super) address: Address,
    pub(super) stream: Stream,
    incoming: ReceiveBuffer,
    check_allocation: AllocationCheck,
    /// The host's latest notice. Hosts of older releases, and services at a Unix socket, send none.
    pub(super) notice: Option<HostNotice>,
    /// How long one read or write may take, even if the host passes its health checks.
    pub(super) time_limit: Option<Duration>,
}

/// A host's response to one request.
pub(crate) enum LinkReply<T> {
    Executed(Result<T>),
    /// The host did not execute the request, because its state is worse than the client has accepted.
    Declined,
    /// The host does not know a name in the request, or the response cannot be decoded.
    NotUnderstood(DecodeError),
}

/// The timeouts for connecting to this address.
pub(crate) fn connection_timeouts(address: &Address) -> ConnectionTimeouts {
    match address {
        Address::Unix(_) => ConnectionTimeouts::for_socket(health::SERVICE_START_TIMEOUT),
        Address::Tls(_) => ConnectionTimeouts::WITH_FAILOVER,
    }
}

/// Exchanges the protocol byte, and sends `first_requests` with it, which saves a round trip. Fails with
/// `ErrorKind::Unsupported` if the service is too old for this protocol.
pub(crate) fn greet(mut stream: Stream, first_requests: &[u8]) -> io::Result<Stream> {
    let mut first = [ADMIN_PROTOCOL_BYTE];
    stream.write_all(&[&first, first_requests].concat())?;
    stream.read_exact(&mut first)?;
    if first == [ADMIN_PROTOCOL_BYTE] { Ok(stream) } else { Err(ErrorKind::Unsupported.into()) }
}

/// Builds the message that makes a host execute requests while its state is `accepted` or better.
pub(super) fn resume_message(accepted: Availability) -> CallRequest {
    CallRequest::new(RESUME_MESSAGE_NAME, &[("accepted", &(accepted as u64))])
}

/// Takes the result out of a response.
pub(crate) fn take_value<T: Field>(response: &mut Fields<'_>) -> DecodeResult<T> {
    response.take("value")
}

impl Link {
    /// Takes over a stream after [`greet`].
    pub(crate) fn new(
        mut stream: Stream,
        address: Address,
        check_allocation: AllocationCheck,
    ) -> io::Result<Link> {
        dial::finish_handshake(&mut stream, &address)?;
        let time_limit = address.host().map(|_| connection_timeouts(&address).handshake);
        let incoming = ReceiveBuffer::new(check_allocation);
        Ok(Link { address, stream, incoming, check_allocation, notice: None, time_limit })
    }

    /// The host's state according to its latest notice.
    pub(super) fn availability(&self) -> Availability {
        self.notice.map_or(Availability::Fresh, |notice| notice.availability)
    }

    fn start_time_limit(&mut self) -> io::Result<()> {
        self.time_limit.map_or(Ok(()), |limit| self.stream.set_time_limit(Some(limit)))
    }

    pub(crate) fn set_time_limit(&mut self, limit: Option<Duration>) -> io::Result<()> {
        self.time_limit = limit;
        self.stream.set_time_limit(None)
    }

    pub(crate) fn write(&mut self, requests: &[CallRequest]) -> io::Result<()> {
        self.start_time_limit()?;
        match requests {
            [request] => self.stream.write_all(&request.frame),
            _ => {
                self.stream.write_all(&requests.iter().map(|one| &one.frame[..]).collect::<Vec<_>>().concat())
            }
        }
    }

    /// Reads the next response. If it reports success, `take` extracts the result.
    pub(crate) fn read<T>(
        &mut self,
        take: impl Fn(&mut Fields<'_>) -> DecodeResult<T>,
    ) -> io::Result<LinkReply<T>> {
        self.start_time_limit()?;
        let message = self.incoming.read_message(&mut self.stream, frame::MAX_MESSAGE_LENGTH)?;
        let limits = DecodeLimits::new(usize::MAX, self.check_allocation);
        let reply = match message.ok_or(ErrorKind::UnexpectedEof)? {
            Ok(message) => Fields::read(&mut Reader::new(message, &limits)).and_then(|mut response| {
                if self.stream.has_alpn() {
                    let notice: Option<Vec<u8>> = response.take("notice")?;
                    self.notice = notice.and_then(|notice| HostNotice::decode(&notice)).or(self.notice);
                    if response.take("declined") == Ok(Some(true)) {
                        return Ok(LinkReply::Declined);
                    }
                }
                decode_result(&mut response, take)
            }),
            Err(error) => Ok(LinkReply::Executed(Err(error))),
        };
        self.incoming.wipe_consumed();
        Ok(reply.unwrap_or_else(LinkReply::NotUnderstood))
    }

    /// Like [`Link::read`], but fails as soon as a response announces more than `max_length` bytes.
    pub(super) fn read_at_most<T>(
        &mut self,
        max_length: usize,
        take: impl Fn(&mut Fields<'_>) -> DecodeResult<T>,
    ) -> io::Result<LinkReply<T>> {
        self.start_time_limit()?;
        self.incoming.fill_to(&mut self.stream, frame::PREFIX_LENGTH)?;
        if frame::announced_length(self.incoming.buffered()).is_some_and(|length| length > max_length) {
            return Err(io::Error::new(ErrorKind::InvalidData, "the host's response is too long"));
        }
        self.read(take)
    }

    /// Reads the response to a request that a host declines only if it refuses everybody.
    pub(crate) fn read_result<T>(&mut self, take: impl Fn(&mut Fields<'_>) -> DecodeResult<T>) -> Result<T> {
        let reply = self.read(take);
        self.result_of(reply)
    }

    pub(super) fn result_of<T>(&self, reply: io::Result<LinkReply<T>>) -> Result<T> {
        match reply {
            Ok(LinkReply::Executed(result)) => result,
            Ok(LinkReply::Declined) => Err(Error::TokenNotPresent),
            Ok(LinkReply::NotUnderstood(fault)) => Err(self.build_protocol_error(&fault)),
            Err(error) => Err(self.build_lost_error(&error)),
        }
    }

    pub(super) fn build_lost_error(&self, error: &io::Error) -> Error {
        Error::DeviceRemoved
            .because(format_args!("the connection to the service at {} was lost: {error}", self.address))
    }

    pub(super) fn build_protocol_error(&self, fault: &DecodeError) -> Error {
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

/// Decodes a response into its value or its error.
fn decode_result<T>(
    response: &mut Fields<'_>,
    take: impl Fn(&mut Fields<'_>) -> DecodeResult<T>,
) -> DecodeResult<LinkReply<T>> {
    if let Some(name) = response.take::<Option<String>>("unknown")? {
        return Err(DecodeError::Unknown(name));
    }
    if let Some(code) = response.take::<Option<Code>>("error")? {
        let reasons: Option<Vec<(Code, String)>> = response.take("reasons")?;
        let is_key_closed = response.take::<Option<bool>>("closed")? == Some(true);
        let reasons = reasons.iter().flatten().map(|(code, text)| (*code, &**text));
        let error = rebuild_error(code, is_key_closed, reasons);
        let is_damage = response.take::<Option<bool>>("damaged")? == Some(true);
        return Ok(LinkReply::Executed(Err(if is_damage {
            error.with_cause(Cause::DamagedRecord)
        } else {
            error
        })));
    }
    Ok(LinkReply::Executed(Ok(take(response)?)))
}
