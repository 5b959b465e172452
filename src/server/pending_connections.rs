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

const MAX_PENDING_CONNECTIONS: usize = 10_000;
const MIN_PENDING_CONNECTIONS: usize = 16;
/// Unauthenticated connections may use at most the service's memory divided by this number.
const PENDING_MEMORY_DIVISOR: u64 = 8;
/// How long a new unauthenticated connection is protected from eviction, so that a burst of legitimate clients can
/// finish their handshakes. The protection does not apply if its source (IP address or UID) has at least two more such
/// connections than the newcomer's source.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// The origin of a connection: an IP address, or the UID of a Unix socket peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionSource {
    Address(IpAddr),
    Account(u32),
}

impl From<IpAddr> for ConnectionSource {
    /// Groups IPv6 addresses by their /64 prefix, because providers assign a whole /64 to one customer.
    fn from(client: IpAddr) -> ConnectionSource {
        ConnectionSource::Address(match client.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }
}

impl std::fmt::Display for ConnectionSource {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ConnectionSource::Address(address) => address.fmt(to),
            ConnectionSource::Account(account) => write!(to, "account {account}"),
        }
    }
}

pub struct PendingConnections {
    capacity: usize,
    /// The maximum memory that one connection uses, in bytes.
    memory_per_connection: usize,
    state: Mutex<PendingState>,
    freed: Notify,
}

#[derive(Default)]
struct PendingState {
    last_serial: u64,
    /// The number of connections, including those that were evicted but have not closed yet.
    count: usize,
    /// The connections that have not been evicted, grouped by source, oldest first.
    by_source: HashMap<ConnectionSource, BTreeMap<u64, PendingEntry>>,
    unevicted_count: usize,
}

struct PendingEntry {
    admitted_at: Instant,
    evicted: Arc<Notify>,
}

/// A guard for one admitted, unauthenticated connection. Dropping it frees the capacity for another.
pub struct PendingConnection {
    limiter: Arc<PendingConnections>,
    source: ConnectionSource,
    serial: u64,
    evicted: Arc<Notify>,
    _memory: MemoryCharge,
}

impl PendingState {
    fn remove(&mut self, source: ConnectionSource, serial: u64) -> Option<PendingEntry> {
        let entries = self.by_source.get_mut(&source)?;
        let entry = entries.remove(&serial)?;
        if entries.is_empty() {
            self.by_source.remove(&source);
        }
        self.unevicted_count -= 1;
        Some(entry)
    }

    /// Tries to evict a connection to free capacity for a connection from `new_source`. Returns the maximum time to
    /// wait before the next attempt.
    fn evict_for(&mut self, new_source: ConnectionSource) -> Duration {
        let own = self.by_source.get(&new_source).map_or(0, BTreeMap::len);
        let oldest = self.by_source.iter().filter_map(|(source, entries)| {
            let (serial, entry) = entries.first_key_value()?;
            Some((entries.len(), entry.admitted_at.elapsed(), *source, *serial))
        });
        let Some((count, age, source, serial)) = oldest.max_by_key(|(count, age, ..)| (*count, *age)) else {
            return EVICTION_GRACE_PERIOD;
        };
        if count <= own + 1 && age < EVICTION_GRACE_PERIOD {
            return EVICTION_GRACE_PERIOD - age;
        }
        let all = self.unevicted_count;
        log::warn!(
            "a connection from {source} was closed to free capacity: {all} connections are waiting to \
             authenticate, {count} of them from this source"
        );
        self.remove(source, serial).inspect(|entry| entry.evicted.notify_one());
        EVICTION_GRACE_PERIOD
    }
}

impl PendingConnections {
    /// Creates a limiter for unauthenticated connections, each of which uses up to `memory_per_connection` bytes.
    /// Together they may use an eighth of `memory` (in bytes), and half of the process's file descriptors.
    pub fn within(memory: u64, memory_per_connection: usize) -> Arc<PendingConnections> {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let capacity = (memory / PENDING_MEMORY_DIVISOR / memory_per_connection as u64)
            .min(files.map_or(u64::MAX, |files| files / 2));
        PendingConnections::new(
            usize::try_from(capacity)
                .unwrap_or(MAX_PENDING_CONNECTIONS)
                .clamp(MIN_PENDING_CONNECTIONS, MAX_PENDING_CONNECTIONS),
            memory_per_connection,
        )
    }

    pub fn new(capacity: usize, memory_per_connection: usize) -> Arc<PendingConnections> {
        Arc::new(PendingConnections {
            capacity,
            memory_per_connection,
            state: Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// Waits until a connection can be admitted. The caller accepts no further connections meanwhile, so they queue in
    /// the kernel's backlog.
    pub async fn admit(self: &Arc<Self>, source: ConnectionSource) -> PendingConnection {
        loop {
            let freed = pin!(self.freed.notified());
            match self.try_admit(source) {
                Ok(connection) => return connection,
                Err(wait) => drop(tokio::time::timeout(wait, freed).await),
            }
        }
    }

    /// Tries to admit a connection. On failure, returns the maximum time to wait before the next attempt.
    fn try_admit(self: &Arc<Self>, source: ConnectionSource) -> Result<PendingConnection, Duration> {
        let mut state = self.state.lock();
        if state.unevicted_count >= self.capacity {
            return Err(state.evict_for(source));
        }
        if state.count >= self.capacity {
            return Err(EVICTION_GRACE_PERIOD);
        }
        state.last_serial += 1;
        state.count += 1;
        state.unevicted_count += 1;
        let (serial, evicted) = (state.last_serial, Arc::new(Notify::new()));
        let entry = PendingEntry { admitted_at: Instant::now(), evicted: Arc::clone(&evicted) };
        state.by_source.entry(source).or_default().insert(serial, entry);
        Ok(PendingConnection {
            limiter: Arc::clone(self),
            source,
            serial,
            evicted,
            _memory: MemoryCharge::of(self.memory_per_connection),
        })
    }
}

impl PendingConnection {
    /// Runs one step of authentication. Returns `None` if it takes longer than `limit`, or if the connection is
    /// evicted.
    pub async fn within<T>(&self, limit: Duration, step: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = tokio::time::timeout(limit, step) => result.ok(),
            () = self.evicted.notified() => None,
        }
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        state.remove(self.source, self.serial);
        state.count -= 1;
        drop(state);
        self.limiter.freed.notify_waiters();
    }
}

/// A stream that limits how many bytes can be read. Without it, rustls would buffer up to 64 KiB of an unfinished
/// handshake.
pub struct ReadLimitedStream<S> {
    pub stream: S,
    /// The number of bytes that may still be read, or `None` once the limit is lifted.
    pub remaining: Option<usize>,
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadLimitedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(remaining) = self.remaining else {
            return Pin::new(&mut self.stream).poll_read(context, to);
        };
        if remaining == 0 {
            return Poll::Ready(Err(io::Error::other("the client sent too much data before authenticating")));
        }
        let mut part = ReadBuf::new(to.initialize_unfilled_to(remaining.min(to.remaining())));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut part))?;
        let length = part.filled().len();
        to.advance(length);
        self.remaining = Some(remaining - length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadLimitedStream<S> {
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

    fn parse_source(address: &str) -> ConnectionSource {
        address.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn addresses_in_one_ipv6_prefix_are_one_source() {
        assert_eq!(parse_source("192.0.2.1"), parse_source("::ffff:192.0.2.1"));
        assert_eq!(parse_source("2001:db8::1"), parse_source("2001:db8::2:0:0:1"));
        assert_ne!(parse_source("2001:db8::1"), parse_source("2001:db8:0:1::1"));
    }

    #[test]
    fn oldest_connection_of_largest_source_is_evicted() {
        let (limiter, flood) = (PendingConnections::new(4, 0), parse_source("192.0.2.1"));
        let client = limiter.try_admit(parse_source("192.0.2.2")).unwrap();
        let mut flooding: Vec<_> = (0..3).map(|_| limiter.try_admit(flood).unwrap()).collect();
        let is_listed =
            |one: &PendingConnection| limiter.state.lock().by_source[&one.source].contains_key(&one.serial);
        // The limiter is full. Two attempts to connect must both fail and evict only one connection, because the
        // evicted one has not closed yet.
        assert!((0..2).all(|_| limiter.try_admit(ConnectionSource::Account(7)).is_err()));
        assert_eq!(flooding.iter().map(is_listed).collect::<Vec<_>>(), [false, true, true]);
        flooding.remove(0);
        assert!(limiter.try_admit(ConnectionSource::Account(7)).is_ok() && is_listed(&client));
        drop((client, flooding));
        assert!(limiter.state.lock().by_source.is_empty());
    }
}
