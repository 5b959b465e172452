//! Waits for the other side of a socket, on Windows.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::Socket;
use std::io::{ErrorKind, Read, Result};

#[derive(Default)]
pub struct Patience {}

impl Patience {
    /// Reads from a socket. `WouldBlock` when its timeout is over. A read of Windows that times out may lose data, so none does.
    pub fn read(&mut self, mut socket: &Socket, to: &mut [u8]) -> Result<usize> {
        let timeout = socket.read_timeout()?.and_then(|timeout| Timespec::try_from(timeout).ok());
        match poll(&mut [PollFd::new(socket, PollFlags::IN)], timeout.as_ref())? {
            0 => Err(ErrorKind::WouldBlock.into()),
            _ => socket.read(to),
        }
    }
}
