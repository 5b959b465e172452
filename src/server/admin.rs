//! The server side of the admin protocol, which the `strongroom` CLI uses to reach the service. Each connection has its
//! own PKCS#11 sessions and login state.

#[cfg(test)]
mod tests;

use crate::callers::Caller;
use crate::counters::ConnectionCounters;
use crate::quota::AccountQuota;
use crate::reasons::is_caused_by_caller_input;
use cryptoki_sys::{CKR_ARGUMENTS_BAD, CKR_OK};
use std::io::{self, ErrorKind, Write};
use strongroom_base::codec::{
    DecodeError, DecodeLimits, DecodeResult as Outcome, Field, Fields, Reader, Writer,
};
use strongroom_base::error::{Error, Result, with_reasons};
use strongroom_client::admin::{ADMIN_PROTOCOL_BYTE, frame};
use strongroom_client::transport::receive_buffer::ReceiveBuffer;
use strongroom_client::transport::stream::Stream;
use strongroom_crypto::guarded::heap;
use strongroom_token::admin::LocalSession;
use strongroom_token::session::Library;
use strongroom_token::session::application::ApplicationHost;

/// The maximum total number of list items in one request.
const MAX_REQUEST_ITEMS: usize = 100_000;

/// The estimated response size per object, in bytes, which limits how many objects one list response may hold. Most
/// objects need only a quarter of this.
const RESPONSE_BYTES_PER_OBJECT: usize = 1024;

/// The responses to pipelined requests are collected, and sent when they reach this length.
const MAX_COLLECTED_RESPONSE_BYTES: usize = 16 << 10;

/// Serves one connection, whose first byte has already been read, until the client disconnects. `max_length` limits a
/// request, in bytes.
pub(crate) fn serve(
    host: &ApplicationHost,
    stream: &mut Stream,
    (caller, counts, quota): (&Caller, &ConnectionCounters, &AccountQuota),
    max_length: usize,
) -> io::Result<()> {
    let to_io_error = |error: Error| io::Error::other(error.name());
    let application = caller.application(host).map_err(to_io_error)?;
    application.initialize().map_err(to_io_error)?;
    stream.write_all(&[ADMIN_PROTOCOL_BYTE])?;
    application.run(|| {
        let library = Library::current().map_err(to_io_error)?;
        let (mut session, mut incoming) = (None, ReceiveBuffer::new(heap::check_allocation));
        let mut responses = Vec::new();
        while let Some(message) = incoming.read_message(&mut *stream, max_length)? {
            let permit = quota.acquire_call_permit();
            let response = build_response(message, library, &mut session, (max_length, counts));
            drop(permit);
            incoming.wipe_consumed();
            let response =
                match response.and_then(|response| Ok(frame::end(response).ok_or(ErrorKind::OutOfMemory)?)) {
                    Ok(response) => response,
                    // The earlier requests were executed, so answer them before the connection closes.
                    Err(error) => return stream.write_all(&responses).and(Err(error)),
                };
            if responses.is_empty() {
                responses = response;
            } else {
                responses.extend_from_slice(&response);
            }
            if responses.len() >= MAX_COLLECTED_RESPONSE_BYTES || !frame::is_complete(incoming.buffered()) {
                stream.write_all(&std::mem::take(&mut responses))?;
            }
        }
        Ok(())
    })
}

/// Executes an admin request and encodes its response. `message` is `Err` if the request was too long, which produces
/// an error response. Fails only for a malformed request, after which the connection is closed.
fn build_response(
    message: Result<&[u8]>,
    library: &'static Library,
    session: &mut Option<LocalSession>,
    (max_length, counts): (usize, &ConnectionCounters),
) -> io::Result<Vec<u8>> {
    let (result, reasons) = with_reasons(|| execute_request(message, library, session, (max_length, counts)));
    let mut response = Writer::with_prefix(frame::begin());
    match result {
        Ok(Ok(value)) => response.fields(&[("value", &*value)]),
        Ok(Err(error)) => {
            let logged_in = || matches!(session.as_ref().map(LocalSession::current_login), Some(Ok(Some(_))));
            let reasons = if is_caused_by_caller_input(error) && logged_in() { reasons } else { Vec::new() };
            response.fields(&[("error", &error), ("reasons", &reasons)]);
        }
        Err(DecodeError::Unknown(name)) => response.fields(&[("unknown", &name)]),
        Err(DecodeError::TooLarge) => response.fields(&[("error", &Error::HostMemory)]),
        Err(DecodeError::Malformed) => {
            return Err(io::Error::new(ErrorKind::InvalidData, "the client sent a malformed request"));
        }
    }
    Ok(response.finish())
}

fn execute_request(
    message: Result<&[u8]>,
    library: &'static Library,
    session: &mut Option<LocalSession>,
    (max_length, counts): (usize, &ConnectionCounters),
) -> Outcome<Result<Box<dyn Field>>> {
    let limits = DecodeLimits::new(MAX_REQUEST_ITEMS, heap::check_allocation);
    let mut reader = Reader::new(message.map_err(|_| DecodeError::TooLarge)?, &limits);
    let mut arguments = Fields::read(&mut reader)?;
    reader.check_fully_consumed()?;
    let name: String = arguments.take("call")?;
    if let Some(session) = session {
        if !heap::has_reserve() {
            return Err(DecodeError::TooLarge);
        }
        let result = strongroom_client::admin::dispatch(session, &name, &mut arguments);
        let code = match &result {
            Ok(Ok(_)) => CKR_OK,
            Ok(Err(error)) => error.code(),
            Err(_) => CKR_ARGUMENTS_BAD,
        };
        counts.record_call(if name == "login" { "C_Login" } else { "" }, code);
        return result;
    }
    // The first request on a connection must select the slot.
    if name != "open" {
        return Err(DecodeError::Malformed);
    }
    let slot = arguments.take("slot")?;
    arguments.check_fully_consumed()?;
    *session = Some(LocalSession::new(library, slot, max_length / RESPONSE_BYTES_PER_OBJECT));
    Ok(library.token(slot).map(|_| Box::new(max_length) as Box<dyn Field>))
}
