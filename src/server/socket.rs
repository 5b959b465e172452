//! The service's Unix sockets: inherited through systemd socket activation, or created from the configuration.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_base::failure::{Failure, failure};
use strongroom_model::config::ServiceConfig;

/// How long the service keeps rejecting connections after a startup failure, before it exits. Without this delay,
/// reconnecting clients would start the service 20 times in 2 seconds, and systemd would disable the socket.
const REJECTION_PERIOD: Duration = Duration::from_secs(1);

/// Returns the listening sockets that systemd passed to this process.
pub fn systemd_listeners() -> Result<Vec<UnixListener>, Failure> {
    crate::take_systemd_listeners().map_err(|number| {
        failure!("Socket {number} from systemd is not a listening Unix socket.")
            .hint("set each ListenStream= in strongroom-serve.socket to the path of a Unix socket.")
    })
}

/// Accepts and immediately closes connections on systemd's sockets for a short time. Called when the service cannot
/// start.
///
/// Otherwise a connection would stay in the socket's backlog, where it would block its client and make systemd restart
/// the service at once. Instead, clients get an error, and the next connection tries to start the service again.
pub fn reject_clients(sockets: &[UnixListener]) {
    let sockets: Vec<_> = sockets.iter().filter(|socket| socket.set_nonblocking(true).is_ok()).collect();
    let mut waiting: Vec<_> = sockets.iter().map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
    let deadline = Instant::now() + REJECTION_PERIOD;
    while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|_| !sockets.is_empty()) {
        // Ignore errors from `poll` and `accept`: the loop retries until the deadline.
        let _ = poll(&mut waiting, Some(&Timespec::try_from(left).unwrap_or_default()));
        sockets.iter().for_each(|socket| drop(socket.accept()));
    }
}

/// Creates a listening socket at the configured path.
pub fn create_listener(config: &ServiceConfig) -> Result<UnixListener, Failure> {
    let path = &config.socket;
    let failed = |error: std::io::Error| {
        failure!("The socket {} cannot be created: {error}.", path.display())
            .hint("use --socket to choose a path in a directory that you own.")
    };
    remove_stale_socket(path)?;
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).map_err(failed)?;
    }
    let listener = UnixListener::bind(path).map_err(failed)?;
    std::fs::set_permissions(path, Permissions::from_mode(mode(config))).map_err(failed)?;
    Ok(listener)
}

/// Returns the file mode for the service's socket. With a `[[service.client]]` list it is 0666, because the service
/// checks each peer's UID itself. Without one it is 0660, so that the socket's group controls access.
pub fn mode(config: &ServiceConfig) -> u32 {
    if config.clients.is_empty() { 0o660 } else { 0o666 }
}

/// Removes a stale socket left by a previous service. Fails if a service is still listening on it.
fn remove_stale_socket(path: &Path) -> Result<(), Failure> {
    match UnixStream::connect(path) {
        Ok(_) => Err(failure!("A service is already listening on {}.", path.display())
            .hint("use the running service, or stop it first, or choose another socket with --socket.")),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            let _ = std::fs::remove_file(path);
            Ok(())
        }
        Err(_) => Ok(()),
    }
}
