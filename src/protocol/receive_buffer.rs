//! The receive buffer of a connection, for any protocol. Messages that arrive together are read in one system call.
//!
//! The peer is untrusted. The buffer grows to at most twice what the peer has really sent in one message, not to the length
//! that it announces, and running out of memory for a message does not abort the process.

use std::io::{self, ErrorKind, Read};
use strongroom_base::AllocationCheck;

/// The buffer size of an idle connection, in bytes.
const DEFAULT_BUFFER_SIZE: usize = 4 << 10;
/// A buffer of up to this size is kept between messages, to avoid repeated allocations.
pub const MAX_RETAINED_BUFFER_SIZE: usize = 64 << 10;

pub struct ReceiveBuffer {
    check_allocation: AllocationCheck,
    buffer: Vec<u8>,
    /// The offset in `buffer` of the first byte that has not been consumed yet.
    begin: usize,
    end: usize,
    /// The length that the buffer had before it was last shrunk. The peer has really sent that much.
    former_length: usize,
}

impl ReceiveBuffer {
    pub fn new(check_allocation: AllocationCheck) -> ReceiveBuffer {
        ReceiveBuffer { check_allocation, buffer: Vec::new(), begin: 0, end: 0, former_length: 0 }
    }

    /// The bytes that have been received but not consumed yet.
    pub fn buffered(&self) -> &[u8] {
        &self.buffer[self.begin..self.end]
    }

    /// Reads until `length` bytes are buffered. Returns `false` if the peer closed the connection between two messages.
    /// After an `OutOfMemory` error, the caller can still discard the message with `skip`.
    pub fn fill_to(&mut self, mut from: impl Read, length: usize) -> io::Result<bool> {
        while self.buffered().len() < length {
            if self.end == self.buffer.len() {
                self.compact_or_grow(length)?;
            }
            match from.read(&mut self.buffer[self.end..]) {
                Ok(0) if self.begin == self.end => return Ok(false),
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(more) => self.end += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Reads a whole message of `length` bytes into the buffer. If the message exceeds `max_length` or the available
    /// memory, reads and discards it, and returns `false`.
    ///
    /// Closing the connection instead would raise SIGPIPE in the peer, which is still writing the message. That signal
    /// kills most programs.
    pub fn fill_or_discard(
        &mut self,
        mut from: impl Read,
        length: usize,
        max_length: usize,
    ) -> io::Result<bool> {
        let result = match length <= max_length {
            true => self.fill_to(&mut from, length),
            false => Err(ErrorKind::OutOfMemory.into()),
        };
        match result {
            Err(error) if error.kind() == ErrorKind::OutOfMemory => {
                self.skip(from, length)?;
                Ok(false)
            }
            result => result,
        }
    }

    /// Consumes and returns the next `length` bytes, which must already be buffered.
    pub fn take(&mut self, length: usize) -> &[u8] {
        let start = self.begin;
        self.begin += length;
        &self.buffer[start..self.begin]
    }

    /// Reads and discards the next `length` bytes.
    pub fn skip(&mut self, mut from: impl Read, mut length: usize) -> io::Result<()> {
        while length > 0 {
            if !self.fill_to(&mut from, 1)? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let buffered = self.buffered().len().min(length);
            self.take(buffered);
            self.wipe_consumed();
            length -= buffered;
        }
        Ok(())
    }

    /// Zeroizes the consumed messages, which may contain a PIN or a key, and shrinks a large buffer.
    pub fn wipe_consumed(&mut self) {
        if self.buffer.len() > MAX_RETAINED_BUFFER_SIZE && self.buffered().len() <= DEFAULT_BUFFER_SIZE {
            // The allocator wipes the large buffer.
            let mut rest = self.buffered().to_vec();
            (self.former_length, self.begin, self.end) = (self.buffer.len(), 0, rest.len());
            rest.resize(DEFAULT_BUFFER_SIZE, 0);
            self.buffer = rest;
        } else {
            self.compact();
        }
    }

    fn compact(&mut self) {
        let rest = self.end - self.begin;
        self.buffer.copy_within(self.begin..self.end, 0);
        self.buffer[rest..self.end].fill(0);
        (self.begin, self.end) = (0, rest);
    }

    /// Frees space by compacting the buffer, or else grows it to at most twice the size that it has or had.
    fn compact_or_grow(&mut self, wanted: usize) -> io::Result<()> {
        if self.begin > 0 {
            self.compact();
            return Ok(());
        }
        let length = wanted.min(2 * self.buffer.len().max(self.former_length)).max(DEFAULT_BUFFER_SIZE);
        let more = length - self.buffer.len();
        (self.check_allocation)(length).map_err(|_| ErrorKind::OutOfMemory)?;
        self.buffer.try_reserve_exact(more).map_err(|_| ErrorKind::OutOfMemory)?;
        self.buffer.resize(length, 0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns its bytes in chunks of the given length.
    struct ChunkedReader<'a>(&'a [u8], usize);

    impl Read for ChunkedReader<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            let length = self.1.min(to.len());
            self.0.read(&mut to[..length])
        }
    }

    #[test]
    fn messages_are_reassembled_from_partial_reads() {
        let all: Vec<u8> = (0..200_000u32).map(|number| number as u8).collect();
        for piece in [1, 7, 4096, 1 << 20] {
            let (mut pieces, mut incoming) = (ChunkedReader(&all, piece), ReceiveBuffer::new(|_| Ok(())));
            let mut start = 0;
            for length in [1, 5000, 3, 150_000, 100] {
                assert!(incoming.fill_to(&mut pieces, length).expect("bytes"));
                assert!(incoming.take(length) == &all[start..start + length]);
                start += length;
                if length != 3 {
                    incoming.wipe_consumed();
                }
            }
            incoming.skip(&mut pieces, all.len() - start - 1).expect("bytes");
            assert_eq!(
                incoming.fill_to(&mut pieces, 2).expect_err("one byte").kind(),
                ErrorKind::UnexpectedEof
            );
            incoming.skip(&mut pieces, 1).expect("the last byte");
            assert!(!incoming.fill_to(&mut pieces, 1).expect("the end"));
        }
    }

    #[test]
    fn consumed_bytes_are_wiped_and_large_buffer_shrinks() {
        let all = vec![7; 1 << 20];
        let mut incoming = ReceiveBuffer::new(|_| Ok(()));
        assert!(incoming.fill_to(&all[..], all.len()).expect("bytes"));
        incoming.take(all.len() - 10);
        incoming.wipe_consumed();
        assert_eq!((incoming.buffered(), incoming.buffer.len()), (&[7; 10][..], DEFAULT_BUFFER_SIZE));
        assert!(incoming.buffer[10..].iter().all(|byte| *byte == 0));
    }
}
