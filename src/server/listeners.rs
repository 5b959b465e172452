//! Accepts the service's connections, and starts a thread for each one after it has authenticated.
//!
//! Before that, a connection is an async task, and counts towards the limit in [`PendingConnections`]. On the Unix
//! socket the kernel identifies the peer, so a connection counts as authenticated once it sends its first byte.

use crate::pending_connections::{ConnectionSource, PendingConnections};
use crate::{Server, max_client_threads, usable_memory};
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use strongroom_model::config::ServiceConfig;

/// The stack size of a client's thread, in bytes. Cryptographic operations that need more switch to a separate, larger
/// stack.
const CLIENT_THREAD_STACK_SIZE: usize = 256 << 10;
/// The maximum memory that a connection uses during its handshake, in bytes.
const MAX_HANDSHAKE_MEMORY_BYTES: usize = 48 << 10;
/// How long a connection has to authenticate.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before retrying `accept` after a transient error, such as running out of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Admission control shared by all listeners of a service: limits pending connections and client threads.
pub struct ConnectionAdmission {
    pub pending_connections: Arc<PendingConnections>,
    max_threads: usize,
    threads: AtomicUsize,
}

/// Counts one thread in [`ConnectionAdmission::threads`], and decrements the count when dropped.
struct ThreadCountGuard(&'static AtomicUsize);

impl Drop for ThreadCountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ConnectionAdmission {
    /// Creates the admission state, and lowers `config.connections` if the memory limit does not allow that many
    /// threads. The result is leaked, because threads use it until the process exits.
    pub fn new(config: &mut ServiceConfig) -> &'static ConnectionAdmission {
        let max_threads = max_client_threads(CLIENT_THREAD_STACK_SIZE);
        // Allow ordinary clients at most three quarters of the threads. Privileged clients (root and the service's
        // account) are counted separately against the same limit, so neither kind can take every thread.
        let connections = u32::try_from(max_threads - max_threads / 4).unwrap_or(u32::MAX);
        if connections < config.connections {
            log::warn!(
                "the memory limit of this process allows only {connections} connections instead of {}",
                config.connections
            );
            config.connections = connections;
        }
        let pending_connections =
            PendingConnections::within(usable_memory(config.memory_mib), MAX_HANDSHAKE_MEMORY_BYTES);
        Box::leak(Box::new(ConnectionAdmission {
            pending_connections,
            max_threads,
            threads: AtomicUsize::new(0),
        }))
    }

    /// Serves a connection on a new thread, or closes it if no thread is available.
    pub(crate) fn spawn_client_thread(
        &'static self,
        serve: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) {
        let (running, guard) =
            (self.threads.fetch_add(1, Ordering::Relaxed), ThreadCountGuard(&self.threads));
        let thread_main = move || {
            let _guard = guard;
            if let Some(error) = serve().err().filter(|error| !is_client_disconnect(error)) {
                log::warn!("a connection ended with an error: {error}");
            }
        };
        let spawned = match running < self.max_threads {
            true => std::thread::Builder::new()
                .name("client".into())
                .stack_size(CLIENT_THREAD_STACK_SIZE)
                .spawn(thread_main),
            false => Err(ErrorKind::OutOfMemory.into()),
        };
        if let Err(error) = spawned {
            log::warn!("a connection was closed, because no thread could be started for it: {error}");
        }
    }
}

/// Runs a listener to completion on a single-threaded Tokio runtime.
pub fn run_listener(listener: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_all()
        .max_blocking_threads(1)
        .thread_stack_size(CLIENT_THREAD_STACK_SIZE)
        .build()?
        .block_on(listener)
}

/// Accepts the next connection, retrying after transient errors. Fails only if the listening socket is broken.
pub(crate) async fn accept_with_retry<T>(accept: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match accept().await {
            Err(error) if is_transient_accept_error(&error) => {
                log::warn!("a connection could not be accepted: {error}")
            }
            accepted => return accepted,
        }
        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
    }
}

/// Serves clients on a Unix socket. Returns only if the socket fails.
pub async fn serve_unix_socket(
    server: &'static Server,
    admission: &'static ConnectionAdmission,
    listener: UnixListener,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    loop {
        let (stream, _) = accept_with_retry(async || listener.accept().await).await?;
        let Ok(peer) = stream.peer_cred() else { continue };
        let pending = admission.pending_connections.admit(ConnectionSource::Account(peer.uid())).await;
        tokio::spawn(async move {
            let peek = || Ok(rustix::net::recv(&stream, &mut [0], rustix::net::RecvFlags::PEEK)?);
            let first = stream.async_io(tokio::io::Interest::READABLE, peek);
            let (length, _) = pending.within(HANDSHAKE_TIMEOUT, first).await?.ok()?;
            let stream = stream.into_std().ok()?;
            // Do not spawn a thread for a connection that was closed without sending anything.
            (length > 0).then(|| {
                admission.spawn_client_thread(move || {
                    stream.set_nonblocking(false).and_then(|()| server.serve_local_client(stream))
                });
            })
        });
    }
}

/// Returns whether an I/O error only means that the client closed its connection. Clients do this in C_Finalize,
/// without reading the last response.
fn is_client_disconnect(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

/// Checks whether an `accept` error is transient: the client has already disconnected, or file descriptors or memory
/// are temporarily exhausted.
fn is_transient_accept_error(error: &io::Error) -> bool {
    use rustix::io::Errno;
    const RESOURCE_ERRORS: [Errno; 4] = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    // On Linux, `accept` also reports network errors that are pending on the new connection.
    const NETWORK_ERRORS: [Errno; 11] = [
        Errno::CONNABORTED,
        Errno::INTR,
        Errno::NETDOWN,
        Errno::NETUNREACH,
        Errno::HOSTDOWN,
        Errno::HOSTUNREACH,
        Errno::PROTO,
        Errno::PERM,
        Errno::NOPROTOOPT,
        Errno::NONET,
        Errno::OPNOTSUPP,
    ];
    Errno::from_io_error(error)
        .is_some_and(|code| RESOURCE_ERRORS.contains(&code) || NETWORK_ERRORS.contains(&code))
}

/// Builds a runtime that runs on the calling thread. The library has its own way, in `replication`, because a program may
/// close its descriptors.
pub fn build_runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}
