//! Framing of p11-kit messages. A frame holds a serial number that the response echoes, the length of the options, the
//! length of the message, and then both. The options are ignored; current clients put nothing meaningful there.

use super::wire::{RpcReader, RpcWriter};
use std::io::{Error, ErrorKind, Result, Write};
use strongroom_client::transport::stream::Socket;
use strongroom_crypto::guarded::heap;
use strongroom_protocol::receive_buffer::{MAX_RETAINED_BUFFER_SIZE, ReceiveBuffer};

const HEADER_LENGTH: usize = 12;

/// Reads request frames from a client.
pub(crate) struct RequestReader<'a> {
    stream: &'a Socket,
    /// The maximum request length, in bytes.
    max_length: usize,
    incoming: ReceiveBuffer,
}

pub(crate) struct Frame<'a> {
    pub number: u32,
    /// `None` if the request exceeded the length limit or the available memory.
    pub request: Option<&'a [u8]>,
}

impl<'a> RequestReader<'a> {
    pub(crate) fn new(stream: &'a Socket, max_length: usize) -> RequestReader<'a> {
        RequestReader { stream, max_length, incoming: ReceiveBuffer::new(heap::check_allocation) }
    }

    /// Reads the first byte of a connection, the client's highest protocol version. Returns `None` if the client
    /// disconnected.
    pub(crate) fn read_version(&mut self) -> Result<Option<u8>> {
        let received = self.incoming.fill_to(self.stream, 1)?;
        Ok(received.then(|| self.incoming.take(1)[0]))
    }

    /// Wipes the previous request and reads the next. Returns `None` if the client disconnected.
    pub(crate) fn read_frame(&mut self) -> Result<Option<Frame<'_>>> {
        self.incoming.wipe_consumed();
        if !self.incoming.fill_to(self.stream, HEADER_LENGTH)? {
            return Ok(None);
        }
        let (number, options, message) = parse_header(self.incoming.buffered())?;
        let length = HEADER_LENGTH + options + message;
        let received = self.incoming.fill_or_discard(self.stream, length, HEADER_LENGTH + self.max_length)?;
        let request = received.then(|| &self.incoming.take(length)[HEADER_LENGTH + options..]);
        Ok(Some(Frame { number, request }))
    }
}

fn parse_header(bytes: &[u8]) -> Result<(u32, usize, usize)> {
    let mut fields = RpcReader::new(bytes);
    let mut field = || fields.uint32().map_err(|_| Error::from(ErrorKind::InvalidData));
    Ok((field()?, field()? as usize, field()? as usize))
}

/// Starts a response, reserving space for its header.
pub(crate) fn begin_response_frame(response: &mut RpcWriter) {
    response.raw(&[0; HEADER_LENGTH]);
}

/// The offset of the message in a response frame.
pub(crate) const MESSAGE_OFFSET: usize = HEADER_LENGTH;

/// Sends a response with a single system call, and wipes it. A disconnected client causes an error rather than SIGPIPE,
/// because the standard library sends with MSG_NOSIGNAL.
pub(crate) fn send_response_frame(mut stream: &Socket, number: u32, response: &mut RpcWriter) -> Result<()> {
    let length = (response.bytes().len() - HEADER_LENGTH) as u32;
    response.bytes_mut()[..4].copy_from_slice(&number.to_be_bytes());
    response.bytes_mut()[8..HEADER_LENGTH].copy_from_slice(&length.to_be_bytes());
    let sent = stream.write_all(response.bytes());
    response.truncate(0);
    response.shrink(MAX_RETAINED_BUFFER_SIZE);
    sent
}
