//! Resolves host names. The system resolver blocks for half a minute or more while the name servers are unreachable, so
//! it runs on a helper thread for callers that have other work or must be able to exit.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::oneshot;

/// Selects the thread that resolves host names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// A new helper thread for each lookup.
    ByThread,
    /// The caller's thread, for programs that may not allow other threads.
    ByCaller,
}

/// The maximum number of concurrent lookups. Each uses a thread.
const MOST: usize = 8;

static UNDER_WAY: AtomicUsize = AtomicUsize::new(0);

pub async fn addresses(host: &str, port: u16, names: Names) -> io::Result<Vec<SocketAddr>> {
    if let Ok(number) = host.parse::<IpAddr>() {
        return Ok(vec![(number, port).into()]);
    }
    let host = host.to_owned();
    let look_up = move || (host.as_str(), port).to_socket_addrs().map(Iterator::collect);
    match names {
        Names::ByThread => by_thread(look_up).await,
        Names::ByCaller => look_up(),
    }
}

/// Counts one lookup as in flight until it is dropped.
struct Place;

impl Place {
    fn take() -> io::Result<Place> {
        let place = Place;
        match UNDER_WAY.fetch_add(1, Ordering::Relaxed) {
            0..MOST => Ok(place),
            _ => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the system's host name lookup timed out"))
            }
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        UNDER_WAY.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs a lookup on a new thread, which inherits this one's signal mask. It exits by itself even if nobody waits for it
/// any more.
async fn by_thread<T: Send + 'static>(
    look_up: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (say, hear) = oneshot::channel();
    let place = Place::take()?;
    std::thread::Builder::new().name("strongroom-names".into()).spawn(move || {
        let _place = place;
        let _ = say.send(look_up());
    })?;
    hear.await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// Duplicated here, because the cluster benchmark includes this file on its own.
    fn on_this_thread<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
    }

    fn found(host: &str, names: Names) -> Vec<SocketAddr> {
        on_this_thread(addresses(host, 7, names)).unwrap()
    }

    #[test]
    fn hosts_are_names_or_numbers_of_either_kind() {
        for (host, want) in [("127.0.0.1", "127.0.0.1:7"), ("::1", "[::1]:7")] {
            assert_eq!(found(host, Names::ByCaller), [want.parse().unwrap()]);
        }
        let here = found("localhost", Names::ByCaller);
        assert!(here.iter().all(|address| address.ip().is_loopback()) && !here.is_empty());
        assert_eq!(found("localhost", Names::ByThread), here);
        nobody_waits_for_a_look_up_that_hangs();
    }

    /// Called by the other test instead of running in parallel, because both share the global lookup counter.
    fn nobody_waits_for_a_look_up_that_hangs() {
        let mut hanging = Vec::new();
        on_this_thread(async {
            for _ in 0..MOST {
                let (end, ended) = channel::<()>();
                hanging.push(end);
                let hangs = by_thread(move || ended.recv().map_err(io::Error::other));
                assert!(tokio::time::timeout(Duration::from_millis(1), hangs).await.is_err());
            }
            // No further thread starts until one of them ends.
            assert_eq!(by_thread(|| Ok(())).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
            drop(hanging.pop());
            while by_thread(|| Ok(())).await.is_err() {
                tokio::task::yield_now().await;
            }
        });
    }
}
