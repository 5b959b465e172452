//! systemd socket activation: takes over the listening sockets passed to the service (sd_listen_fds(3)).
#![allow(unsafe_code)]

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::AddressFamily;
use rustix::net::sockopt::{socket_acceptconn, socket_domain};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::atomic::{AtomicBool, Ordering};

/// The file descriptor number of the first socket that systemd passes. Further sockets have consecutive numbers.
const LISTEN_FDS_START: i32 = 3;

/// Takes the sockets that systemd passed to this process. Later calls return an empty list. The error is the 1-based
/// position of a descriptor that is not a usable listening Unix socket.
pub(crate) fn take_systemd_listeners() -> Result<Vec<UnixListener>, i32> {
    static LISTENERS_TAKEN: AtomicBool = AtomicBool::new(false);
    let number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let is_ours =
        number("LISTEN_PID") == Some(std::process::id()) && !LISTENERS_TAKEN.swap(true, Ordering::Relaxed);
    let count = number("LISTEN_FDS").filter(|_| is_ours).and_then(|count| i32::try_from(count).ok());
    let listener = |index: i32| {
        // SAFETY: systemd passed this descriptor to this process, and the `LISTENERS_TAKEN` flag ensures that it gets only one
        // owner.
        let socket = unsafe { OwnedFd::from_raw_fd(LISTEN_FDS_START + index) };
        let is_unix_listener =
            socket_domain(&socket) == Ok(AddressFamily::UNIX) && socket_acceptconn(&socket) == Ok(true);
        // Child processes must not inherit the socket.
        let set_cloexec = fcntl_setfd(&socket, FdFlags::CLOEXEC);
        if is_unix_listener && set_cloexec.is_ok() { Ok(socket.into()) } else { Err(index + 1) }
    };
    (0..count.unwrap_or(0)).map(listener).collect()
}
