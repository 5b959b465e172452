//! Connects to a service's Unix socket, and checks which account listens on it.

use nix::unistd::User;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout, socket_peercred};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use std::io::{Error, Result};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_base::descriptors::avoid_standard_streams;

/// Connects to a Unix socket. Connecting, reading and writing fail with `WouldBlock` after `timeout` without progress.
pub fn open(path: &Path, timeout: Duration) -> Result<UnixStream> {
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    let socket = avoid_standard_streams(socket)?;
    let (address, deadline) = (SocketAddrUnix::new(path)?, Instant::now() + timeout);
    // `connect` blocks while the listener's backlog is full. A signal must not restart the timeout.
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Errno::AGAIN.into());
        }
        set_socket_timeout(&socket, Timeout::Send, Some(left))?;
        match connect(&socket, &address) {
            Err(Errno::INTR) => {}
            result => break result?,
        }
    }
    set_socket_timeout(&socket, Timeout::Send, Some(timeout))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(timeout))?;
    Ok(socket.into())
}

/// Checks that the process behind a Unix socket runs as the expected OS account (the `service_account` setting), and
/// fails with `ErrorKind::Other` if not. Without this check, anyone who can write to the socket's directory could
/// replace the socket and collect PINs.
pub(crate) fn check_peer_account(stream: &UnixStream, wanted: &str) -> Result<()> {
    let peer_uid = socket_peercred(stream)?.uid.as_raw();
    // Accept root too: with socket activation, systemd opens the socket as root on behalf of the service.
    if peer_uid == 0 || resolve_uid(wanted) == Some(peer_uid) {
        return Ok(());
    }
    Err(Error::other(format!(
        "the socket's listener runs as UID {peer_uid}, but service_account is {wanted:?}"
    )))
}

/// Resolves a local account's name or number to its UID.
fn resolve_uid(account: &str) -> Option<u32> {
    let named = || Some(User::from_name(account).ok()??.uid.as_raw());
    account.parse().ok().or_else(named)
}
