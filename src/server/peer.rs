//! Peer credentials of a Unix socket connection (`SO_PEERCRED`).
#![allow(unsafe_code)]

use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use strongroom_token::audit::AuditProcess;

/// Returns the connecting process and its uid. The pid is 0 if the peer is in a container whose processes are not
/// visible here. This calls libc directly, because rustix treats that pid as an error and drops the uid.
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
    // After a short read the uid could still be 0, which would mean root.
    if length != expected_length {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok((AuditProcess::of(peer.pid.unsigned_abs(), peer.uid), peer.uid))
}
