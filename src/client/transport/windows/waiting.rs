//! Socket reads with a timeout, on Windows.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::Socket;
use std::io::{ErrorKind, Read, Result};

#[derive(Default)]
pub(crate) struct SpinReader {}

impl SpinReader {
    /// Reads from a socket, or returns `WouldBlock` when its timeout expires. It polls first, because on Windows a read
    /// that times out may lose data.
    pub(crate) fn read(&mut self, mut socket: &Socket, to: &mut [u8]) -> Result<usize> {
        let timeout = socket.read_timeout()?.and_then(|timeout| Timespec::try_from(timeout).ok());
        match poll(&mut [PollFd::new(socket, PollFlags::IN)], timeout.as_ref())? {
            0 => Err(ErrorKind::WouldBlock.into()),
            _ => socket.read(to),
        }
    }
}
