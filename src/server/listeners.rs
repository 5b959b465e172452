//! Accepts the service's connections, and gives each a thread once it has authenticated.
//!
//! Until then a connection is a task of its listener, and has a place among the [`Newcomers`]. At the Unix socket the
//! kernel vouches for the account, so there a connection only has to send its first byte.

use crate::newcomers::{Newcomers, Source};
use crate::{Server, usable_memory, usable_threads};
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use strongroom_model::config::ServiceConfig;

/// The stack of a client's thread. A mechanism that needs more gets one of its own.
const STACK_SIZE: usize = 256 << 10;
/// The most memory that a connection takes during its handshake, in bytes.
const HANDSHAKE_COST: usize = 48 << 10;
/// How long a connection has to authenticate.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a free descriptor.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What all listeners of a service share.
pub struct Admission {
    pub newcomers: Arc<Newcomers>,
    max_threads: usize,
    threads: AtomicUsize,
}

/// One thread of [`Admission::threads`], until this is dropped.
struct ThreadCount(&'static AtomicUsize);

impl Drop for ThreadCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Admission {
    /// Lowers `connections` if the process may not have the memory for so many threads. Never freed, because threads
    /// use it to the end.
    pub fn new(config: &mut ServiceConfig) -> &'static Admission {
        let max_threads = usable_threads(STACK_SIZE);
        // Root and the service's own account have as many connections again, and must not take every thread.
        let connections = u32::try_from(max_threads - max_threads / 4).unwrap_or(u32::MAX);
        if connections < config.connections {
            log::warn!(
                "the memory limit of this process allows {connections} connections, not {}",
                config.connections
            );
            config.connections = connections;
        }
        let newcomers = Newcomers::within(usable_memory(config.memory_mib), HANDSHAKE_COST);
        Box::leak(Box::new(Admission { newcomers, max_threads, threads: AtomicUsize::new(0) }))
    }

    /// Answers a connection on a thread of its own, or closes it if there is no room for one.
    pub fn spawn(&'static self, answer: impl FnOnce() -> io::Result<()> + Send + 'static) {
        let (running, counted) = (self.threads.fetch_add(1, Ordering::Relaxed), ThreadCount(&self.threads));
        let answered = move || {
            let _counted = counted;
            if let Some(error) = answer().err().filter(|error| !is_hang_up(error)) {
                log::warn!("a connection ended: {error}");
            }
        };
        let spawned = match running < self.max_threads {
            true => std::thread::Builder::new().name("client".into()).stack_size(STACK_SIZE).spawn(answered),
            false => Err(ErrorKind::OutOfMemory.into()),
        };
        if let Err(error) = spawned {
            log::warn!("a connection was closed, because there is no thread for it: {error}");
        }
    }
}

/// Runs a listener on this thread.
pub fn run(listener: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().max_blocking_threads(1).thread_stack_size(STACK_SIZE).build()?.block_on(listener)
}

/// The next connection. Fails only if the listening socket is broken.
pub async fn next<T>(accept: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match accept().await {
            Err(error) if is_transient(&error) => log::warn!("a connection could not be accepted: {error}"),
            accepted => return accepted,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Answers programs at a Unix socket for ever. Fails if the socket does.
pub async fn at_socket(
    server: &'static Server,
    admission: &'static Admission,
    listener: UnixListener,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    loop {
        let (stream, _) = next(async || listener.accept().await).await?;
        let Ok(peer) = stream.peer_cred() else { continue };
        let newcomer = admission.newcomers.admit(Source::Account(peer.uid())).await;
        tokio::spawn(async move {
            let peek = || Ok(rustix::net::recv(&stream, &mut [0], rustix::net::RecvFlags::PEEK)?);
            let first = stream.async_io(tokio::io::Interest::READABLE, peek);
            let (length, _) = newcomer.within(HANDSHAKE_TIMEOUT, first).await?.ok()?;
            let stream = stream.into_std().ok()?;
            // Many connections that are closed at once must not each cost a thread.
            (length > 0).then(|| {
                admission.spawn(move || stream.set_nonblocking(false).and_then(|()| server.converse(stream)));
            })
        });
    }
}

/// Whether the client just closed its connection without reading the last response, as C_Finalize does.
fn is_hang_up(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

/// Whether `accept` failed because the client is gone already, or because descriptors or memory are short for a moment.
fn is_transient(error: &io::Error) -> bool {
    use rustix::io::Errno;
    const SHORTAGES: [Errno; 4] = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    // Linux reports what went wrong on a new connection's way here.
    const OF_NETWORK: [Errno; 11] = [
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
    Errno::from_io_error(error).is_some_and(|code| SHORTAGES.contains(&code) || OF_NETWORK.contains(&code))
}
