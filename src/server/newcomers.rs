//! Limits the resources that unauthenticated connections can use: their number, and the bytes that each may send.
//!
//! A pending connection has no thread. When the limit is reached, the oldest connection of the source with the most
//! connections is evicted. Rejecting the new connection instead would let an attacker lock out legitimate clients by
//! holding connections open.

use crate::MemoryCharge;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

const MAX_PLACES: usize = 10_000;
const MIN_PLACES: usize = 16;
/// Unauthenticated connections may use at most the service's memory divided by this number.
const MEMORY_DIVISOR: u64 = 8;
/// How long a connection is protected from eviction by its own source, so that a burst of legitimate clients gets
/// through.
const GRACE_PERIOD: Duration = Duration::from_millis(250);

/// The origin of a connection: an IP address, or the UID of a Unix socket peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    Address(IpAddr),
    Account(u32),
}

impl From<IpAddr> for Source {
    /// Groups IPv6 addresses by their /64 prefix, because providers assign a whole /64 to one customer.
    fn from(client: IpAddr) -> Source {
        Source::Address(match client.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::Address(address) => address.fmt(to),
            Source::Account(account) => write!(to, "account {account}"),
        }
    }
}

pub struct Newcomers {
    places: usize,
    /// The maximum memory that one connection uses, in bytes.
    cost: usize,
    present: Mutex<Present>,
    freed: Notify,
}

#[derive(Default)]
struct Present {
    last_serial: u64,
    /// The number of connections, including those that were evicted but have not closed yet.
    count: usize,
    /// The connections that have not been evicted, grouped by source, oldest first.
    by_source: HashMap<Source, BTreeMap<u64, Place>>,
    listed: usize,
}

struct Place {
    since: Instant,
    evicted: Arc<Notify>,
}

/// A guard for one admitted, unauthenticated connection. Dropping it frees the capacity for another.
pub struct Newcomer {
    all: Arc<Newcomers>,
    source: Source,
    serial: u64,
    evicted: Arc<Notify>,
    _memory: MemoryCharge,
}

impl Present {
    fn remove(&mut self, source: Source, serial: u64) -> Option<Place> {
        let places = self.by_source.get_mut(&source)?;
        let place = places.remove(&serial)?;
        if places.is_empty() {
            self.by_source.remove(&source);
        }
        self.listed -= 1;
        Some(place)
    }

    /// Tries to evict a connection in favour of one from the source `new`. Returns the maximum time to wait before the
    /// next attempt.
    fn evict_for(&mut self, new: Source) -> Duration {
        let own = self.by_source.get(&new).map_or(0, BTreeMap::len);
        let oldest = self.by_source.iter().filter_map(|(source, places)| {
            let (serial, place) = places.first_key_value()?;
            Some((places.len(), place.since.elapsed(), *source, *serial))
        });
        let Some((count, age, source, serial)) = oldest.max_by_key(|(count, age, ..)| (*count, *age)) else {
            return GRACE_PERIOD;
        };
        if count <= own + 1 && age < GRACE_PERIOD {
            return GRACE_PERIOD - age;
        }
        let all = self.listed;
        log::warn!(
            "a connection from {source} was closed: {all} are not authenticated, {count} of them from this source"
        );
        self.remove(source, serial).inspect(|place| place.evicted.notify_one());
        GRACE_PERIOD
    }
}

impl Newcomers {
    /// Creates a limiter for a service with `memory` bytes, where each unauthenticated connection uses up to `cost`
    /// bytes. These connections are also limited to half of the file descriptors.
    pub fn within(memory: u64, cost: usize) -> Arc<Newcomers> {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let places = (memory / MEMORY_DIVISOR / cost as u64).min(files.map_or(u64::MAX, |files| files / 2));
        Newcomers::new(usize::try_from(places).unwrap_or(MAX_PLACES).clamp(MIN_PLACES, MAX_PLACES), cost)
    }

    pub fn new(places: usize, cost: usize) -> Arc<Newcomers> {
        Arc::new(Newcomers { places, cost, present: Mutex::default(), freed: Notify::new() })
    }

    /// Waits until a connection can be admitted. The caller accepts no further connections meanwhile, so they queue in
    /// the kernel's backlog.
    pub async fn admit(self: &Arc<Self>, source: Source) -> Newcomer {
        loop {
            let freed = pin!(self.freed.notified());
            match self.try_admit(source) {
                Ok(newcomer) => return newcomer,
                Err(wait) => drop(tokio::time::timeout(wait, freed).await),
            }
        }
    }

    /// Tries to admit a connection. On failure, returns the maximum time to wait before the next attempt.
    fn try_admit(self: &Arc<Self>, source: Source) -> Result<Newcomer, Duration> {
        let mut present = self.present.lock();
        if present.listed >= self.places {
            return Err(present.evict_for(source));
        }
        if present.count >= self.places {
            return Err(GRACE_PERIOD);
        }
        present.last_serial += 1;
        present.count += 1;
        present.listed += 1;
        let (serial, evicted) = (present.last_serial, Arc::new(Notify::new()));
        let place = Place { since: Instant::now(), evicted: Arc::clone(&evicted) };
        present.by_source.entry(source).or_default().insert(serial, place);
        Ok(Newcomer { all: Arc::clone(self), source, serial, evicted, _memory: MemoryCharge::of(self.cost) })
    }
}

impl Newcomer {
    /// Runs one step of authentication. Returns `None` if it takes longer than `limit`, or if the connection is
    /// evicted.
    pub async fn within<T>(&self, limit: Duration, step: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = tokio::time::timeout(limit, step) => done.ok(),
            () = self.evicted.notified() => None,
        }
    }
}

impl Drop for Newcomer {
    fn drop(&mut self) {
        let mut present = self.all.present.lock();
        present.remove(self.source, self.serial);
        present.count -= 1;
        drop(present);
        self.all.freed.notify_waiters();
    }
}

/// A stream that limits how many bytes can be read. Without it, rustls would buffer up to 64 KiB of an unfinished
/// handshake.
pub struct Limited<S> {
    pub stream: S,
    /// The number of bytes that may still be read, or `None` once the limit is lifted.
    pub remaining: Option<usize>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Limited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(remaining) = self.remaining else {
            return Pin::new(&mut self.stream).poll_read(context, to);
        };
        if remaining == 0 {
            return Poll::Ready(Err(io::Error::other("it sent too much before it had authenticated")));
        }
        let mut part = ReadBuf::new(to.initialize_unfilled_to(remaining.min(to.remaining())));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut part))?;
        let length = part.filled().len();
        to.advance(length);
        self.remaining = Some(remaining - length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Limited<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(address: &str) -> Source {
        address.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn addresses_of_one_customer_are_one_source() {
        assert_eq!(source("192.0.2.1"), source("::ffff:192.0.2.1"));
        assert_eq!(source("2001:db8::1"), source("2001:db8::2:0:0:1"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
    }

    #[test]
    fn the_largest_source_loses_its_oldest_connection() {
        let (newcomers, flood) = (Newcomers::new(4, 0), source("192.0.2.1"));
        let client = newcomers.try_admit(source("192.0.2.2")).unwrap();
        let mut flooding: Vec<_> = (0..3).map(|_| newcomers.try_admit(flood).unwrap()).collect();
        let is_listed =
            |one: &Newcomer| newcomers.present.lock().by_source[&one.source].contains_key(&one.serial);
        // Capacity is freed only when the evicted connection has closed, and no second connection is evicted meanwhile.
        assert!((0..2).all(|_| newcomers.try_admit(Source::Account(7)).is_err()));
        assert_eq!(flooding.iter().map(is_listed).collect::<Vec<_>>(), [false, true, true]);
        flooding.remove(0);
        assert!(newcomers.try_admit(Source::Account(7)).is_ok() && is_listed(&client));
        drop((client, flooding));
        assert!(newcomers.present.lock().by_source.is_empty());
    }
}
