//! Framing of p11-kit messages. A frame holds a serial number that the response echoes, the length of the options, the
//! length of the message, and then both. The options are ignored; current clients put nothing meaningful there.

use super::wire::{Reader, Writer};
use std::io::{Error, ErrorKind, Result, Write};
use strongroom_client::transport::incoming::{Incoming, KEPT};
use strongroom_client::transport::stream::Socket;
use strongroom_crypto::guarded::heap;

const HEADER: usize = 12;

/// Reads request frames from a client.
pub struct Requests<'a> {
    stream: &'a Socket,
    /// The maximum request length, in bytes.
    most: usize,
    incoming: Incoming,
}

pub struct Frame<'a> {
    pub number: u32,
    /// `None` if the request exceeded the length limit or the available memory.
    pub request: Option<&'a [u8]>,
}

impl<'a> Requests<'a> {
    pub fn new(stream: &'a Socket, most: usize) -> Requests<'a> {
        Requests { stream, most, incoming: Incoming::new(heap::room_for) }
    }

    /// Reads the first byte of a connection, the client's highest protocol version. Returns `None` if the client
    /// disconnected.
    pub fn version(&mut self) -> Result<Option<u8>> {
        let came = self.incoming.wait_for(self.stream, 1)?;
        Ok(came.then(|| self.incoming.take(1)[0]))
    }

    /// Wipes the previous request and reads the next. Returns `None` if the client disconnected.
    pub fn next(&mut self) -> Result<Option<Frame<'_>>> {
        self.incoming.forget();
        if !self.incoming.wait_for(self.stream, HEADER)? {
            return Ok(None);
        }
        let (number, options, message) = header(self.incoming.here())?;
        let length = HEADER + options + message;
        let came = self.incoming.wait_for_whole(self.stream, length, HEADER + self.most)?;
        let request = came.then(|| &self.incoming.take(length)[HEADER + options..]);
        Ok(Some(Frame { number, request }))
    }
}

fn header(bytes: &[u8]) -> Result<(u32, usize, usize)> {
    let mut fields = Reader::new(bytes);
    let mut field = || fields.short().map_err(|_| Error::from(ErrorKind::InvalidData));
    Ok((field()?, field()? as usize, field()? as usize))
}

/// Starts a response, reserving space for its header.
pub fn begin(answer: &mut Writer) {
    answer.raw(&[0; HEADER]);
}

/// The offset of the message in a response frame.
pub const MESSAGE: usize = HEADER;

/// Sends a response with a single system call, and wipes it. A disconnected client causes an error rather than SIGPIPE,
/// because the standard library sends with MSG_NOSIGNAL.
pub fn send(mut stream: &Socket, number: u32, answer: &mut Writer) -> Result<()> {
    let length = (answer.bytes().len() - HEADER) as u32;
    answer.bytes_mut()[..4].copy_from_slice(&number.to_be_bytes());
    answer.bytes_mut()[8..HEADER].copy_from_slice(&length.to_be_bytes());
    let sent = stream.write_all(answer.bytes());
    answer.cut(0);
    answer.shrink(KEPT);
    sent
}
