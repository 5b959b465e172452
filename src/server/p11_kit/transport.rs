//! Frames on the socket: a number that the answer repeats, the length of the options, the length of the message,
//! and then both. The options of today's clients mean nothing.

use super::wire::{Reader, Writer};
use std::io::{Error, ErrorKind, Result, Write};
use strongroom_client::transport::incoming::{Incoming, KEPT};
use strongroom_client::transport::stream::Socket;
use strongroom_crypto::guarded::heap;

const HEADER: usize = 12;

/// What clients send.
pub struct Requests<'a> {
    stream: &'a Socket,
    /// The most bytes in a request.
    most: usize,
    incoming: Incoming,
}

pub struct Frame<'a> {
    pub number: u32,
    /// `None`: it was longer than the most bytes, or than there is memory.
    pub request: Option<&'a [u8]>,
}

impl<'a> Requests<'a> {
    pub fn new(stream: &'a Socket, most: usize) -> Requests<'a> {
        Requests { stream, most, incoming: Incoming::new(heap::room_for) }
    }

    /// The first byte on a connection: the highest version that the client speaks. `None`: it hung up.
    pub fn version(&mut self) -> Result<Option<u8>> {
        let came = self.incoming.wait_for(self.stream, 1)?;
        Ok(came.then(|| self.incoming.take(1)[0]))
    }

    /// The next request; `None` if the client hung up after the last one, which is wiped.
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

/// Begins an answer with room for its header.
pub fn begin(answer: &mut Writer) {
    answer.raw(&[0; HEADER]);
}

/// Where the message begins in an answer.
pub const MESSAGE: usize = HEADER;

/// Sends an answer with a single system call, and wipes it. A client that is gone is an error, and no signal: the
/// standard library sends with MSG_NOSIGNAL.
pub fn send(mut stream: &Socket, number: u32, answer: &mut Writer) -> Result<()> {
    let length = (answer.bytes().len() - HEADER) as u32;
    answer.bytes_mut()[..4].copy_from_slice(&number.to_be_bytes());
    answer.bytes_mut()[8..HEADER].copy_from_slice(&length.to_be_bytes());
    let sent = stream.write_all(answer.bytes());
    answer.cut(0);
    answer.shrink(KEPT);
    sent
}
