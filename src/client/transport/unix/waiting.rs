//! Socket reads with adaptive busy-polling.
//!
//! An idle CPU takes longer to wake up than most calls take. So a thread spins briefly for the response before it
//! blocks, as long as spinning succeeds. On a loaded machine it rarely does, and the thread then blocks immediately.

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use std::io::Result;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// How long a thread spins: about the cost of sleeping and waking up.
const MOMENT: Duration = Duration::from_micros(40);
/// The cap on the backoff exponent. At the cap, a thread spins once in 2^10 reads.
const MOST_FAILURES: u32 = 10;

/// Tracks how often spinning has recently succeeded on one connection.
#[derive(Default)]
pub struct Patience {
    failures: u32,
    /// The number of reads that will block without spinning first.
    pause: u32,
}

impl Patience {
    /// Reads from a socket.
    pub fn read(&mut self, socket: impl AsFd, to: &mut [u8]) -> Result<usize> {
        if self.looks() {
            let begun = Instant::now();
            while begun.elapsed() < MOMENT {
                match recv(&socket, &mut *to, RecvFlags::DONTWAIT) {
                    Ok((length, _)) => {
                        self.learn(true);
                        return Ok(length);
                    }
                    Err(Errno::AGAIN | Errno::INTR) => std::hint::spin_loop(),
                    Err(error) => return Err(error.into()),
                }
            }
            self.learn(false);
        }
        Ok(recv(&socket, to, RecvFlags::empty())?.0)
    }

    fn looks(&mut self) -> bool {
        let looks = self.pause == 0;
        self.pause = self.pause.saturating_sub(1);
        looks
    }

    /// Records whether spinning succeeded. A failure weighs as much as two successes.
    fn learn(&mut self, paid: bool) {
        match paid {
            true => self.failures = self.failures.saturating_sub(1),
            false => self.failures = (self.failures + 2).min(MOST_FAILURES),
        }
        self.pause = if paid { 0 } else { (1 << self.failures) - 1 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_thread_looks_less_often_when_it_does_not_pay() {
        let mut patience = Patience::default();
        let mut looks = |waits: u32, pays: bool| {
            let mut looks = 0;
            for _ in 0..waits {
                if patience.looks() {
                    looks += 1;
                    patience.learn(pays);
                }
            }
            looks
        };
        assert_eq!(looks(100, true), 100);
        assert!(looks(10_000, false) < 20);
        assert!(looks(10_000, true) > 8000, "it pays again");
    }

    #[test]
    fn what_comes_early_late_or_never_is_read() {
        let (near, mut far) = UnixStream::pair().unwrap();
        let (mut patience, mut read) = (Patience::default(), [0; 8]);
        far.write_all(b"early").unwrap();
        assert_eq!(patience.read(&near, &mut read).unwrap(), 5);
        let late = std::thread::spawn(move || {
            std::thread::sleep(100 * MOMENT);
            far.write_all(b"late").unwrap();
        });
        assert_eq!(patience.read(&near, &mut read).unwrap(), 4);
        late.join().unwrap();
        assert_eq!(patience.read(&near, &mut read).unwrap(), 0);
    }
}
