//! Peer credentials of a Unix socket connection (`SO_PEERCRED`).
#![allow(unsafe_code)]

use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use strongroom_token::audit::AuditProcess;

/// Returns the process at the other end of a Unix socket, and its UID. The PID is 0 if the peer is in another PID
/// namespace (container). This uses libc because rustix fails on PID 0, which would lose the UID.
pub(crate) fn peer_process_and_uid(stream: &UnixStream) -> Result<(AuditProcess, u32)> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let expected_length = size_of_val(&peer) as libc::socklen_t;
    let mut length = expected_length;
    // SAFETY: the kernel writes at most `length` bytes to `peer`, which is that large, and any bytes are a valid
    // `ucred`.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Err(Error::last_os_error());
    }
    // Reject a partial result: `peer.uid` might still hold its initial value 0, and the peer would be taken for root.
    if length != expected_length {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok((AuditProcess::of(peer.pid.unsigned_abs(), peer.uid), peer.uid))
}
