//! Resolves host names. The system resolver blocks for half a minute or more while the name servers are unreachable, so
//! it runs on a helper thread for callers that have other work or must be able to exit.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// Selects the thread that resolves host names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookupMode {
    /// A new helper thread for each lookup.
    HelperThread,
    /// The caller's thread, for programs that may not allow other threads.
    CallerThread,
}

/// The maximum number of concurrent lookups. Each uses a thread.
const MAX_CONCURRENT_LOOKUPS: usize = 8;

static LOOKUPS_IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);

pub(crate) async fn resolve_host_name(
    host: &str,
    port: u16,
    mode: LookupMode,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(number) = host.parse::<IpAddr>() {
        return Ok(vec![(number, port).into()]);
    }
    let host = host.to_owned();
    let look_up = move || (host.as_str(), port).to_socket_addrs().map(Iterator::collect);
    match mode {
        LookupMode::HelperThread => run_on_helper_thread(look_up).await,
        LookupMode::CallerThread => look_up(),
    }
}

/// A guard that counts one DNS lookup as in flight, until the guard is dropped.
struct LookupPermit;

impl LookupPermit {
    fn acquire() -> io::Result<LookupPermit> {
        let permit = LookupPermit;
        match LOOKUPS_IN_FLIGHT.fetch_add(1, Ordering::Relaxed) {
            0..MAX_CONCURRENT_LOOKUPS => Ok(permit),
            _ => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "too many earlier host name lookups are still running",
            )),
        }
    }
}

impl Drop for LookupPermit {
    fn drop(&mut self) {
        LOOKUPS_IN_FLIGHT.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs a DNS lookup on a new thread, which inherits the caller's signal mask. If the caller stops waiting, the thread
/// still exits when the lookup ends.
async fn run_on_helper_thread<T: Send + 'static>(
    look_up: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let permit = LookupPermit::acquire()?;
    std::thread::Builder::new().name("strongroom-names".into()).spawn(move || {
        let _permit = permit;
        let _ = sender.send(look_up());
    })?;
    receiver.await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// A copy of the crate's `block_on` helper. It is duplicated because the cluster benchmark includes this file
    /// without the rest of the crate.
    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    }

    fn resolve_blocking(host: &str, mode: LookupMode) -> Vec<SocketAddr> {
        block_on(resolve_host_name(host, 7, mode)).unwrap()
    }

    #[test]
    fn resolves_host_names_and_ip_literals() {
        for (host, want) in [("127.0.0.1", "127.0.0.1:7"), ("::1", "[::1]:7")] {
            assert_eq!(resolve_blocking(host, LookupMode::CallerThread), [want.parse().unwrap()]);
        }
        let here = resolve_blocking("localhost", LookupMode::CallerThread);
        assert!(here.iter().all(|address| address.ip().is_loopback()) && !here.is_empty());
        assert_eq!(resolve_blocking("localhost", LookupMode::HelperThread), here);
        check_hanging_lookups_are_bounded();
    }

    /// Checks that no more than `MAX_CONCURRENT_LOOKUPS` hung lookups can pile up. This is not a separate `#[test]`,
    /// because tests run in parallel and the lookup counter is global.
    fn check_hanging_lookups_are_bounded() {
        let mut hanging = Vec::new();
        block_on(async {
            for _ in 0..MAX_CONCURRENT_LOOKUPS {
                let (end, ended) = channel::<()>();
                hanging.push(end);
                let hangs = run_on_helper_thread(move || ended.recv().map_err(io::Error::other));
                assert!(tokio::time::timeout(Duration::from_millis(1), hangs).await.is_err());
            }
            // The limit is reached, so a new lookup fails until one of the hung lookups ends.
            assert_eq!(run_on_helper_thread(|| Ok(())).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
            drop(hanging.pop());
            while run_on_helper_thread(|| Ok(())).await.is_err() {
                tokio::task::yield_now().await;
            }
        });
    }
}
