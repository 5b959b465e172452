//! The server side of the admin protocol: executes each request within the client's own PKCS#11 application.

#[cfg(test)]
mod tests;

use crate::callers::Caller;
use crate::numbers::Counts;
use crate::reasons::concerns_caller;
use crate::share::Share;
use cryptoki_sys::{CKR_ARGUMENTS_BAD, CKR_OK};
use std::io::{self, ErrorKind, Write};
use strongroom_base::codec::{Fault, Field, Fields, Limits, Read as Outcome, Reader, Writer};
use strongroom_base::error::{Error, Result, with_reasons};
use strongroom_client::admin::{FIRST, frame};
use strongroom_client::transport::incoming::Incoming;
use strongroom_client::transport::stream::Stream;
use strongroom_crypto::guarded::heap;
use strongroom_token::admin::LocalSession;
use strongroom_token::session::Library;
use strongroom_token::session::application::Host;

/// The maximum total number of list items in one request.
const MOST_ITEMS: usize = 100_000;

/// The response space budgeted for each listed object, in bytes. Most objects need a quarter of it.
const ROOM_FOR_OBJECT: usize = 1024;

/// Serves one connection, whose first byte has already been read, until the client disconnects. `max_length` limits a
/// request, in bytes.
pub fn serve(
    host: &Host,
    stream: &mut Stream,
    (caller, counts, share): (&Caller, &Counts, &Share),
    most: usize,
) -> io::Result<()> {
    let refused = |error: Error| io::Error::other(error.name());
    let application = caller.application(host).map_err(refused)?;
    application.initialize().map_err(refused)?;
    stream.write_all(&[FIRST])?;
    application.run(|| {
        let library = Library::current().map_err(refused)?;
        let (mut session, mut incoming) = (None, Incoming::new(heap::room_for));
        while let Some(message) = incoming.message(&mut *stream, most)? {
            let turn = share.turn();
            let answer = answered(message, library, &mut session, (most, counts))?;
            drop(turn);
            incoming.forget();
            stream.write_all(&frame::end(answer).ok_or(ErrorKind::OutOfMemory)?)?;
        }
        Ok(())
    })
}

/// Builds the response to a request, including one that was too long. An error means that the request was malformed,
/// and ends the connection.
fn answered(
    message: Result<&[u8]>,
    library: &'static Library,
    session: &mut Option<LocalSession>,
    (most, counts): (usize, &Counts),
) -> io::Result<Vec<u8>> {
    let (done, reasons) = with_reasons(|| run(message, library, session, (most, counts)));
    let mut answer = Writer::after(frame::begin());
    match done {
        Ok(Ok(value)) => answer.fields(&[("value", &*value)]),
        Ok(Err(error)) => {
            let logged_in = || matches!(session.as_ref().map(LocalSession::current_login), Some(Ok(Some(_))));
            let reasons = if concerns_caller(error) && logged_in() { reasons } else { Vec::new() };
            answer.fields(&[("error", &error), ("reasons", &reasons)]);
        }
        Err(Fault::Unknown(name)) => answer.fields(&[("unknown", &name)]),
        Err(Fault::TooLarge) => answer.fields(&[("error", &Error::HostMemory)]),
        Err(Fault::Nonsense) => {
            return Err(io::Error::new(ErrorKind::InvalidData, "a malformed request"));
        }
    }
    Ok(answer.finish())
}

fn run(
    message: Result<&[u8]>,
    library: &'static Library,
    session: &mut Option<LocalSession>,
    (most, counts): (usize, &Counts),
) -> Outcome<Result<Box<dyn Field>>> {
    let limits = Limits::new(MOST_ITEMS, heap::room_for);
    let mut reader = Reader::new(message.map_err(|_| Fault::TooLarge)?, &limits);
    let mut arguments = Fields::read(&mut reader)?;
    reader.end()?;
    let name: String = arguments.take("call")?;
    if let Some(session) = session {
        if !heap::has_reserve() {
            return Err(Fault::TooLarge);
        }
        let done = strongroom_client::admin::dispatch(session, &name, &mut arguments);
        let code = match &done {
            Ok(Ok(_)) => CKR_OK,
            Ok(Err(error)) => error.code(),
            Err(_) => CKR_ARGUMENTS_BAD,
        };
        counts.answered(if name == "login" { "C_Login" } else { "" }, code);
        return done;
    }
    // The first request on a connection must select the slot.
    if name != "open" {
        return Err(Fault::Nonsense);
    }
    let slot = arguments.take("slot")?;
    arguments.end()?;
    *session = Some(LocalSession::new(library, slot, most / ROOM_FOR_OBJECT));
    Ok(library.token(slot).map(|_| Box::new(most) as Box<dyn Field>))
}
