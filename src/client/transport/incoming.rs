//! The bytes that come in over a connection, by any protocol. Messages that arrive together are read together.
//!
//! The other side is a stranger. A length that it announces takes no memory before as many bytes came, and a message for
//! which there is no memory ends no process.

use std::io::{self, ErrorKind, Read};
use strongroom_base::RoomFor;

/// What a connection without a call keeps.
const USUAL: usize = 4 << 10;
/// A busy connection keeps this much, so that it does not ask for memory again and again.
pub const KEPT: usize = 64 << 10;

pub struct Incoming {
    room_for: RoomFor,
    buffer: Vec<u8>,
    /// Where the next message begins, and where the bytes end that came so far.
    begin: usize,
    end: usize,
}

impl Incoming {
    pub fn new(room_for: RoomFor) -> Incoming {
        Incoming { room_for, buffer: Vec::new(), begin: 0, end: 0 }
    }

    /// What came since the last message that was taken.
    pub fn here(&self) -> &[u8] {
        &self.buffer[self.begin..self.end]
    }

    /// Reads until so many bytes are here. `false`: the other side hung up between two messages. `OutOfMemory`: they can
    /// still be skipped.
    pub fn wait_for(&mut self, mut from: impl Read, length: usize) -> io::Result<bool> {
        while self.here().len() < length {
            if self.end == self.buffer.len() {
                self.make_room(length)?;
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

    /// Reads a message of this length. `false`: it is longer than `most`, or than there is memory, and was thrown away. The
    /// other side writes all of it before it reads the answer, so the connection cannot end here: that would be a signal
    /// (SIGPIPE), which ends most programs.
    pub fn wait_for_whole(&mut self, mut from: impl Read, length: usize, most: usize) -> io::Result<bool> {
        let came = match length <= most {
            true => self.wait_for(&mut from, length),
            false => Err(ErrorKind::OutOfMemory.into()),
        };
        match came {
            Err(error) if error.kind() == ErrorKind::OutOfMemory => {
                self.skip(from, length)?;
                Ok(false)
            }
            came => came,
        }
    }

    /// The next message, which must be here.
    pub fn take(&mut self, length: usize) -> &[u8] {
        let start = self.begin;
        self.begin += length;
        &self.buffer[start..self.begin]
    }

    /// Reads the next message, and throws it away.
    pub fn skip(&mut self, mut from: impl Read, mut length: usize) -> io::Result<()> {
        while length > 0 {
            if !self.wait_for(&mut from, 1)? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let here = self.here().len().min(length);
            self.take(here);
            self.forget();
            length -= here;
        }
        Ok(())
    }

    /// Wipes the messages that were taken: they may have a PIN or a key.
    pub fn forget(&mut self) {
        self.move_up();
        if self.buffer.len() > KEPT && self.end <= USUAL {
            self.buffer.truncate(USUAL);
            self.buffer.shrink_to_fit();
        }
    }

    fn move_up(&mut self) {
        let rest = self.end - self.begin;
        self.buffer.copy_within(self.begin..self.end, 0);
        self.buffer[rest..self.end].fill(0);
        (self.begin, self.end) = (0, rest);
    }

    /// Doubles the buffer, if nothing else makes room.
    fn make_room(&mut self, wanted: usize) -> io::Result<()> {
        if self.begin > 0 {
            self.move_up();
            return Ok(());
        }
        let length = wanted.min(2 * self.buffer.len()).max(USUAL);
        let more = length - self.buffer.len();
        (self.room_for)(length).map_err(|_| ErrorKind::OutOfMemory)?;
        self.buffer.try_reserve_exact(more).map_err(|_| ErrorKind::OutOfMemory)?;
        self.buffer.resize(length, 0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hands out its bytes in pieces of the given length.
    struct Pieces<'a>(&'a [u8], usize);

    impl Read for Pieces<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            let length = self.1.min(to.len());
            self.0.read(&mut to[..length])
        }
    }

    #[test]
    fn bytes_come_in_pieces() {
        let all: Vec<u8> = (0..200_000u32).map(|number| number as u8).collect();
        for piece in [1, 7, 4096, 1 << 20] {
            let (mut pieces, mut incoming) = (Pieces(&all, piece), Incoming::new(|_| Ok(())));
            let mut start = 0;
            for length in [1, 5000, 3, 150_000, 100] {
                assert!(incoming.wait_for(&mut pieces, length).expect("bytes"));
                assert!(incoming.take(length) == &all[start..start + length]);
                start += length;
                if length != 3 {
                    incoming.forget();
                }
            }
            incoming.skip(&mut pieces, all.len() - start - 1).expect("bytes");
            assert_eq!(
                incoming.wait_for(&mut pieces, 2).expect_err("one byte").kind(),
                ErrorKind::UnexpectedEof
            );
            incoming.skip(&mut pieces, 1).expect("the last byte");
            assert!(!incoming.wait_for(&mut pieces, 1).expect("the end"));
        }
    }

    #[test]
    fn what_was_taken_is_wiped_and_a_large_buffer_given_back() {
        let all = vec![7; 1 << 20];
        let mut incoming = Incoming::new(|_| Ok(()));
        assert!(incoming.wait_for(&all[..], all.len()).expect("bytes"));
        incoming.take(all.len() - 10);
        incoming.forget();
        assert_eq!((incoming.here(), incoming.buffer.len()), (&[7; 10][..], USUAL));
        assert!(incoming.buffer[10..].iter().all(|byte| *byte == 0));
    }
}
