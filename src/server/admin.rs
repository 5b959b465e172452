//! The server side of the admin protocol, which the `strongroom` CLI uses to reach the service. Each connection has its
//! own PKCS#11 sessions and login state.

#[cfg(test)]
mod tests;

use crate::Server;
use crate::administration::{ChunkWriter, ServiceConnection};
use crate::call_statistics::CallKind;
use crate::callers::Caller;
use crate::counters::ConnectionCounters;
use crate::gate::{GatedRequest, RequestGate, Verdict};
use crate::quota::AccountQuota;
use crate::reasons::filter_for_typed_call;
use cryptoki_sys::{CKR_ARGUMENTS_BAD, CKR_OK};
use std::io::{self, ErrorKind, Write};
use std::time::Duration;
use strongroom_base::codec::{
    DecodeError, DecodeLimits, DecodeResult as Outcome, Field, Fields, Reader, Writer,
};
use strongroom_base::error::{Cause, Code, Error, Result};
use strongroom_client::transport::stream::Stream;
use strongroom_crypto::guarded::heap;
use strongroom_protocol::admin::envelope::ADMINISTRATIVE_CALLS;
use strongroom_protocol::admin::{ADMIN_PROTOCOL_BYTE, RESUME_MESSAGE_NAME, frame};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::receive_buffer::ReceiveBuffer;
use strongroom_session::Library;
use strongroom_session::admin::LocalSession;
use strongroom_session::application::ApplicationHost;
use strongroom_store::with_one_busy_timeout;

/// The maximum total number of list items in one request.
const MAX_REQUEST_ITEMS: usize = 100_000;

/// The estimated response size per object, in bytes, which limits how many objects one list response may hold. Most
/// objects need only a quarter of this.
const RESPONSE_BYTES_PER_OBJECT: usize = 1024;

/// The responses to pipelined requests are collected, and sent when they reach this length.
const MAX_COLLECTED_RESPONSE_BYTES: usize = 16 << 10;

/// How long a client may take to accept one chunk.
const CHUNK_WRITE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Who has connected, and what their calls count against.
pub(crate) struct AdminClient<'a> {
    pub caller: &'a Caller,
    pub counts: &'a ConnectionCounters,
    pub quota: &'a AccountQuota,
}

/// Serves one connection, whose first byte has already been read, until the client disconnects. `max_length` limits a
/// request, in bytes. `server` executes the administrative requests.
pub(crate) fn serve(
    host: &ApplicationHost,
    server: Option<&'static Server>,
    stream: &mut Stream,
    AdminClient { caller, counts, quota }: AdminClient<'_>,
    gate: &RequestGate,
    max_length: usize,
) -> io::Result<()> {
    let to_io_error = |error: Error| io::Error::other(error.to_line());
    let application = caller.application(host).map_err(to_io_error)?;
    application.initialize().map_err(to_io_error)?;
    stream.write_all(&[ADMIN_PROTOCOL_BYTE])?;
    let serve_requests = || {
        let library = Library::current().map_err(to_io_error)?;
        gate.set_library(library);
        let mut connection = ServedConnection {
            server,
            caller,
            library,
            gate,
            counts,
            max_length,
            session: None,
            accepted: Some(Availability::Fresh),
            notice: None,
        };
        let (mut incoming, mut responses) = (ReceiveBuffer::new(heap::check_allocation), Vec::new());
        while let Some(message) = incoming.read_message(&mut *stream, max_length)? {
            counts.begin_call();
            let mut permit = Some(quota.acquire_call_permit());
            if gate.activity().is_closing() {
                return Ok(());
            }
            let mut chunk_error = None;
            let response = connection.build_response(message, &mut |chunk| {
                // A stream lasts as long as its reader likes, so it must not hold up the client's other calls.
                permit = None;
                if chunk_error.is_none() {
                    chunk_error = write_chunk(stream, std::mem::take(&mut responses), chunk).err();
                }
                chunk_error.as_ref().map_or(Ok(()), |error: &io::Error| Err(error.kind().into()))
            });
            drop(permit);
            if let Some(error) = chunk_error {
                // A client ends a stream by disconnecting.
                return if error.kind() == ErrorKind::TimedOut { Err(error) } else { Ok(()) };
            }
            incoming.wipe_consumed();
            let response = match response {
                Ok(response) => response,
                // The earlier requests were executed, so answer them before the connection closes.
                Err(error) => return stream.write_all(&responses).and(Err(error)),
            };
            if responses.is_empty() {
                responses = response;
            } else {
                responses.extend_from_slice(&response);
            }
            if gate.activity().is_closing() {
                return stream.write_all(&responses);
            }
            if responses.len() >= MAX_COLLECTED_RESPONSE_BYTES || !frame::is_complete(incoming.buffered()) {
                stream.write_all(&std::mem::take(&mut responses))?;
            }
        }
        Ok(())
    };
    // A command's login and its changes are separate requests.
    application.run(|| with_one_busy_timeout(serve_requests))
}

/// Sends a chunk, after the responses to earlier requests.
fn write_chunk(stream: &mut Stream, mut responses: Vec<u8>, chunk: &[u8]) -> io::Result<()> {
    let mut message = Writer::with_prefix(frame::begin());
    message.fields(&[("chunk", &chunk.to_vec())]);
    responses.append(&mut frame::end(message.finish()).ok_or(ErrorKind::OutOfMemory)?);
    stream.write_to_slow_reader(&responses, CHUNK_WRITE_TIMEOUT)
}

/// The state of one connection.
struct ServedConnection<'a> {
    server: Option<&'static Server>,
    caller: &'a Caller,
    library: &'static Library,
    gate: &'a RequestGate,
    counts: &'a ConnectionCounters,
    max_length: usize,
    session: Option<LocalSession>,
    /// The worst state of this host in which the client wants its requests executed. It is `None` from a declined request
    /// until the client resumes, so that no request overtakes a declined one.
    accepted: Option<Availability>,
    /// The notice for the current request's response.
    notice: Option<HostNotice>,
}

/// What became of a well-formed request.
enum RequestOutcome {
    Executed(Result<Box<dyn Field>>),
    Declined,
    /// The client is of an older release, which does not know declining.
    SentAway,
    /// The message has no response.
    None,
}

impl ServedConnection<'_> {
    /// Executes an admin request and returns the frame of its response, which is empty if it has none. `message` is `Err`
    /// if the request was too long, which produces an error response. Fails only for a malformed request, after which
    /// the connection is closed.
    fn build_response(&mut self, message: Result<&[u8]>, chunks: ChunkWriter<'_>) -> io::Result<Vec<u8>> {
        let reply = self.handle_request(message, chunks);
        let (mut response, notice) = (Writer::with_prefix(frame::begin()), self.notice.take());
        let notice = notice.map(|notice| notice.encode());
        let mut write = |fields: &[(&str, &dyn Field)]| match &notice {
            Some(notice) => response.fields(&[fields, &[("notice", notice as &dyn Field)]].concat()),
            None => response.fields(fields),
        };
        match reply {
            Ok(RequestOutcome::Executed(Ok(value))) => write(&[("value", &*value)]),
            Ok(RequestOutcome::Executed(Err(error))) => {
                error.log();
                let login = self.session.as_ref().map(LocalSession::current_login);
                let reasons = filter_for_typed_call(&error, matches!(login, Some(Ok(Some(_)))));
                let code = error.code();
                match error.is(Cause::KeyClosed) {
                    true => write(&[("error", &code), ("reasons", &reasons), ("closed", &true)]),
                    false if error.is_damage() => {
                        write(&[("error", &code), ("reasons", &reasons), ("damaged", &true)])
                    }
                    false => write(&[("error", &code), ("reasons", &reasons)]),
                }
            }
            Ok(RequestOutcome::Declined) => write(&[("declined", &true)]),
            Ok(RequestOutcome::SentAway) => {
                let error = Code::TokenNotPresent;
                write(&[("error", &error), ("reasons", &vec![(error, self.gate.refusal())])]);
            }
            Ok(RequestOutcome::None) => return Ok(Vec::new()),
            Err(DecodeError::Unknown(name)) => write(&[("unknown", &name)]),
            Err(DecodeError::TooLarge) => write(&[("error", &Code::HostMemory)]),
            Err(DecodeError::Malformed) => {
                return Err(io::Error::new(ErrorKind::InvalidData, "the client sent a malformed request"));
            }
        }
        Ok(frame::end(response.finish()).ok_or(ErrorKind::OutOfMemory)?)
    }

    fn handle_request(&mut self, message: Result<&[u8]>, chunks: ChunkWriter<'_>) -> Outcome<RequestOutcome> {
        let limits = DecodeLimits::new(MAX_REQUEST_ITEMS, heap::check_allocation);
        let mut reader = Reader::new(message.map_err(|_| DecodeError::TooLarge)?, &limits);
        let mut arguments = Fields::read(&mut reader)?;
        reader.check_fully_consumed()?;
        let name: String = arguments.take("call")?;
        let gate = self.gate;
        if name == RESUME_MESSAGE_NAME && gate.notice().is_some() {
            let accepted = arguments.take::<u64>("accepted").ok().and_then(|byte| byte.try_into().ok());
            self.accepted = Some(Availability::from_byte(accepted.ok_or(DecodeError::Malformed)?));
            return Ok(RequestOutcome::None);
        }
        let Some(accepted) = self.accepted else {
            self.notice = gate.notice();
            return Ok(RequestOutcome::Declined);
        };
        // A command that has opened its session may finish at a draining host. The notices make it leave afterwards.
        let kind = if self.session.is_none() { GatedRequest::Start } else { GatedRequest::Continuation };
        let (verdict, notice) = gate.check(kind, accepted);
        self.notice = notice;
        match verdict {
            Verdict::Execute(running) if ADMINISTRATIVE_CALLS.contains(&&*name) => {
                // A drain does not wait for a stream, which may be the drain's own.
                let mut running = Some(running);
                let mut chunks = |chunk: &[u8]| {
                    drop(running.take());
                    chunks(chunk)
                };
                self.administer(&name, &mut arguments, &mut chunks).map(RequestOutcome::Executed)
            }
            Verdict::Execute(_running) => self.execute(&name, &mut arguments).map(RequestOutcome::Executed),
            Verdict::Decline => {
                self.accepted = None;
                Ok(RequestOutcome::Declined)
            }
            Verdict::SendAway => Ok(RequestOutcome::SentAway),
        }
    }

    fn administer(
        &self,
        name: &str,
        arguments: &mut Fields<'_>,
        chunks: ChunkWriter<'_>,
    ) -> Outcome<Result<Box<dyn Field>>> {
        let session = self.session.as_ref().ok_or(DecodeError::Malformed)?;
        let hook = self.server.and_then(|server| Some((server, server.administration.get()?)));
        let (server, administration) = hook.ok_or_else(|| DecodeError::Unknown(name.to_owned()))?;
        if !heap::has_reserve() {
            return Err(DecodeError::TooLarge);
        }
        let token = match session.token() {
            Ok(token) => token,
            Err(error) => return Ok(Err(error)),
        };
        let connection = ServiceConnection {
            server,
            caller: self.caller,
            library: self.library,
            token,
            session,
            activity: self.gate.activity(),
        };
        let result = administration.serve(&connection, name, arguments, chunks);
        self.counts.record_call(CallKind::Admin, if result.is_ok() { CKR_OK } else { CKR_ARGUMENTS_BAD });
        Ok(Ok(Box::new(result?)))
    }

    fn execute(&mut self, name: &str, arguments: &mut Fields<'_>) -> Outcome<Result<Box<dyn Field>>> {
        if let Some(session) = &self.session {
            if !heap::has_reserve() {
                return Err(DecodeError::TooLarge);
            }
            let kind = CallKind::of_typed_call(name, arguments.peek("purpose"));
            let result = strongroom_protocol::admin::calls::dispatch(session, name, arguments);
            let code = match &result {
                Ok(Ok(_)) => CKR_OK,
                Ok(Err(error)) => error.rv(),
                Err(_) => CKR_ARGUMENTS_BAD,
            };
            self.counts.record_call(kind, code);
            return result;
        }
        // The first request on a connection must select the slot.
        if name != "open" {
            return Err(DecodeError::Malformed);
        }
        let (slot, max_length) = (arguments.take("slot")?, self.max_length);
        arguments.check_fully_consumed()?;
        self.session = Some(LocalSession::new(self.library, slot, max_length / RESPONSE_BYTES_PER_OBJECT));
        Ok(self.library.token(slot).map(|_| Box::new(max_length) as Box<dyn Field>))
    }
}
