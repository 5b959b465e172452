//! Who is at the other end of a socket, as the kernel knows it.
#![allow(unsafe_code)]

use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use strongroom_token::audit::Process;

/// The process that connected, and its account. The process has number 0 if it is in a container whose processes cannot be
/// seen from here. rustix takes that number for an error, and loses the account.
pub fn process(stream: &UnixStream) -> Result<(Process, u32)> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let whole = size_of_val(&peer) as libc::socklen_t;
    let mut length = whole;
    // SAFETY: the kernel writes at most `length` bytes to `peer`, which has as many, and any bytes are a `ucred`.
    let answer = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut length,
        )
    };
    if answer != 0 {
        return Err(Error::last_os_error());
    }
    // Without the whole answer the account would be root's.
    if length != whole {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok((Process::of(peer.pid.unsigned_abs(), peer.uid), peer.uid))
}
