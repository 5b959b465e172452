//! Socket reads with adaptive busy-polling.
//!
//! An idle CPU takes longer to wake up than most calls take. So a thread spins briefly for the response before it
//! blocks, as long as spinning succeeds. On a loaded machine it rarely does, and the thread then blocks immediately.

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use std::io::Result;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// How long a thread busy-polls a socket before it blocks. This covers the round trip of a P-256 signature on a
/// slow virtual machine, where sleeping and waking up at both ends costs about as much.
const SPIN_DURATION: Duration = Duration::from_micros(70);
/// The maximum exponent of the busy-polling backoff. At this maximum, a thread busy-polls on only one read in 2^10.
const MAX_SPIN_BACKOFF_EXPONENT: u32 = 10;
/// The peer needs longer for a message of more bytes than a wake-up takes, so polling for its answer only wastes time.
const MAX_MESSAGE_BEFORE_SPIN: usize = 8 << 10;

/// Reads from a socket, and busy-polls before blocking as long as that has recently paid off on this connection.
#[derive(Default)]
pub(crate) struct SpinReader {
    failures: u32,
    /// The number of reads that will block without spinning first.
    reads_to_skip: u32,
}

impl SpinReader {
    /// Reads from a socket.
    pub(crate) fn read(&mut self, socket: impl AsFd, to: &mut [u8]) -> Result<usize> {
        if self.should_spin() {
            let start = Instant::now();
            while start.elapsed() < SPIN_DURATION {
                match recv(&socket, &mut *to, RecvFlags::DONTWAIT) {
                    Ok((length, _)) => {
                        self.record_spin(true);
                        return Ok(length);
                    }
                    Err(Errno::AGAIN | Errno::INTR) => std::hint::spin_loop(),
                    Err(error) => return Err(error.into()),
                }
            }
            self.record_spin(false);
        }
        Ok(recv(&socket, to, RecvFlags::empty())?.0)
    }

    /// Makes the next read block at once if a message of `length` bytes is large.
    #[inline]
    pub(crate) fn note_write(&mut self, length: usize) {
        if length > MAX_MESSAGE_BEFORE_SPIN {
            self.reads_to_skip = self.reads_to_skip.max(1);
        }
    }

    fn should_spin(&mut self) -> bool {
        let is_due = self.reads_to_skip == 0;
        self.reads_to_skip = self.reads_to_skip.saturating_sub(1);
        is_due
    }

    /// Records whether busy-polling received data in time, and adjusts the backoff. One failure cancels two successes.
    fn record_spin(&mut self, succeeded: bool) {
        match succeeded {
            true => self.failures = self.failures.saturating_sub(1),
            false => self.failures = (self.failures + 2).min(MAX_SPIN_BACKOFF_EXPONENT),
        }
        self.reads_to_skip = if succeeded { 0 } else { (1 << self.failures) - 1 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    #[test]
    fn spinning_backs_off_after_failures() {
        let mut reader = SpinReader::default();
        let mut spins = |waits: u32, succeeds: bool| {
            let mut spins = 0;
            for _ in 0..waits {
                if reader.should_spin() {
                    spins += 1;
                    reader.record_spin(succeeds);
                }
            }
            spins
        };
        assert_eq!(spins(100, true), 100);
        assert!(spins(10_000, false) < 20);
        assert!(spins(10_000, true) > 8000, "it pays again");
    }

    #[test]
    fn only_the_answer_to_a_large_message_is_not_polled_for() {
        let mut reader = SpinReader::default();
        reader.note_write(MAX_MESSAGE_BEFORE_SPIN);
        assert!(reader.should_spin());
        reader.note_write(MAX_MESSAGE_BEFORE_SPIN + 1);
        assert_eq!([reader.should_spin(), reader.should_spin()], [false, true]);
    }

    #[test]
    fn read_handles_early_data_late_data_and_eof() {
        let (local, mut remote) = UnixStream::pair().unwrap();
        let (mut reader, mut read) = (SpinReader::default(), [0; 8]);
        remote.write_all(b"early").unwrap();
        assert_eq!(reader.read(&local, &mut read).unwrap(), 5);
        let late = std::thread::spawn(move || {
            std::thread::sleep(100 * SPIN_DURATION);
            remote.write_all(b"late").unwrap();
        });
        assert_eq!(reader.read(&local, &mut read).unwrap(), 4);
        late.join().unwrap();
        assert_eq!(reader.read(&local, &mut read).unwrap(), 0);
    }
}
