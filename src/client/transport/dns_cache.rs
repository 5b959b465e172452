//! Caches the addresses of host names for the whole process, across fork and C_Initialize.
//!
//! A daemon in a chroot has no resolver, and a lookup blocks for seconds while DNS is down. So connections and health probes use
//! the cached addresses, and a name is looked up again only after they have failed. A stale address is safe, because hosts are
//! authenticated by their pinned keys.

use std::io::{Error, ErrorKind, Result};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;

/// A lookup that takes longer than this to fail suggests that DNS is down.
const SLOW_LOOKUP_THRESHOLD: Duration = Duration::from_millis(500);

/// The maximum number of cached names. Hosts publish their own names, so a hostile one could otherwise fill the memory.
const MAX_CACHED_NAMES: usize = 1024;

/// The process-wide DNS cache. The mutex is never held during a DNS lookup. `fork::guard` holds it during a fork.
static DNS_CACHE: Mutex<Vec<DnsCacheEntry>> = Mutex::new(Vec::new());

/// A function that runs a DNS lookup (its argument) with a shorter timeout than the system's default.
pub(crate) type ShortTimeoutWrapper = fn(&mut dyn FnMut());

static SHORT_TIMEOUT_WRAPPER: OnceLock<ShortTimeoutWrapper> = OnceLock::new();

/// Installs the function that shortens DNS timeouts. Another crate provides it, because it needs unsafe code. Until it
/// is installed, all DNS lookups use the system's timeout.
pub fn set_short_timeout_wrapper(wrapper: ShortTimeoutWrapper) {
    let _ = SHORT_TIMEOUT_WRAPPER.set(wrapper);
}

/// How urgently a call needs a DNS lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookupUrgency {
    /// The call cannot proceed without this DNS lookup, because no other host is available.
    Urgent,
    /// The call can fail over to another host instead of waiting for this DNS lookup.
    Optional,
}

impl LookupUrgency {
    /// Returns the minimum pause before the next DNS lookup of a name. `cost` is how long the previous lookup took.
    fn min_lookup_interval(self, cost: Duration) -> Duration {
        match self {
            LookupUrgency::Urgent => (cost * 30).clamp(Duration::from_secs(1), Duration::from_secs(30)),
            LookupUrgency::Optional => (cost * 600).clamp(Duration::from_secs(10), Duration::from_secs(600)),
        }
    }
}

#[derive(Default)]
pub(crate) struct DnsCacheEntry {
    /// The host name and port, as `HOST:PORT`.
    host: String,
    /// The cached addresses, in the order in which to try them.
    addresses: Vec<SocketAddr>,
    /// When the last lookup ended, and how long it took.
    last_lookup: Option<(Instant, Duration)>,
    /// The error of the last lookup, if it failed.
    error: Option<String>,
    /// Whether [`prefetch`] has tried this name, or skipped it because DNS was down.
    is_prefetched: bool,
    /// Whether the addresses come from an identity file, because no lookup has succeeded yet.
    is_fallback: bool,
}

impl DnsCacheEntry {
    fn is_lookup_due(&self, urgency: LookupUrgency) -> bool {
        self.host.parse::<SocketAddr>().is_err()
            && self
                .last_lookup
                .is_none_or(|(ended, cost)| ended.elapsed() >= urgency.min_lookup_interval(cost))
    }

    /// Stores the result of a DNS lookup, and returns whether it contains new addresses. New addresses are tried first,
    /// because the lookup was triggered by the old ones failing.
    fn update(&mut self, found: Result<Vec<SocketAddr>>) -> bool {
        self.error = found.as_ref().err().map(Error::to_string);
        let Some(found) = found.ok().filter(|found| !found.is_empty()) else { return false };
        self.is_fallback = false;
        let new = interleave_address_families(
            found.iter().copied().filter(|address| !self.addresses.contains(address)),
        );
        self.addresses.retain(|address| found.contains(address));
        self.addresses.splice(..0, new.iter().copied());
        !new.is_empty()
    }
}

/// Alternates between IPv6 and IPv4, starting with the family that the system prefers (RFC 8305 §4). Drops duplicates.
fn interleave_address_families(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut ranked: Vec<(usize, SocketAddr)> = Vec::new();
    for address in addresses {
        if ranked.iter().all(|(_, other)| *other != address) {
            let rank = ranked.iter().filter(|(_, other)| other.is_ipv4() == address.is_ipv4()).count();
            ranked.push((rank, address));
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

pub(crate) fn lock() -> MutexGuard<'static, Vec<DnsCacheEntry>> {
    locked(&DNS_CACHE)
}

fn with_cache_entry<T>(host: &str, f: impl FnOnce(&mut DnsCacheEntry) -> T) -> T {
    let mut cache = lock();
    let index = cache.iter().position(|name| name.host == host).unwrap_or_else(|| {
        // Evict the newest name, because the configured ones come first.
        cache.truncate(MAX_CACHED_NAMES - 1);
        let addresses = host.parse().into_iter().collect();
        cache.push(DnsCacheEntry { host: host.to_owned(), addresses, ..DnsCacheEntry::default() });
        cache.len() - 1
    });
    f(&mut cache[index])
}

fn query_system_resolver(host: &str, is_short: bool) -> Result<Vec<SocketAddr>> {
    let mut found = Ok(Vec::new());
    let mut lookup = || found = host.to_socket_addrs().map(Iterator::collect);
    match SHORT_TIMEOUT_WRAPPER.get().filter(|_| is_short) {
        Some(with_short_timeout) => with_short_timeout(&mut lookup),
        None => lookup(),
    }
    found
}

/// Resolves these host names into the DNS cache once per process, before the program can chroot. Skips the remaining
/// names after a lookup fails slowly, which suggests that DNS is down.
pub(crate) fn prefetch<'a>(hosts: impl Iterator<Item = &'a str>) {
    let mut is_dns_down = false;
    for host in hosts {
        let is_new = |name: &mut DnsCacheEntry| !std::mem::replace(&mut name.is_prefetched, true);
        if with_cache_entry(host, |name| is_new(name) && name.addresses.is_empty()) && !is_dns_down {
            let start = Instant::now();
            let found = query_system_resolver(host, true);
            is_dns_down = found.is_err() && start.elapsed() >= SLOW_LOOKUP_THRESHOLD;
            // Record only a successful lookup. After a failure, the first call may then look the name up again, with
            // the system's longer timeout.
            if found.is_ok() {
                with_cache_entry(host, |name| {
                    name.last_lookup = Some((Instant::now(), start.elapsed()));
                    name.update(found)
                });
            }
        }
    }
}

/// Gives a name the addresses that were saved for it, if [`prefetch`] has found none.
pub(crate) fn fall_back_to(host: &str, saved: &[SocketAddr]) {
    with_cache_entry(host, |name| {
        if name.is_prefetched && name.addresses.is_empty() {
            (name.addresses, name.is_fallback) = (interleave_address_families(saved.iter().copied()), true);
        }
    });
}

/// Looks a name up if it has only saved addresses, because [`prefetch`] may have skipped it.
pub(crate) fn refresh_fallback(host: &str) {
    if with_cache_entry(host, |name| name.is_fallback) {
        refresh(host, LookupUrgency::Optional);
    }
}

/// Returns the cached IP addresses of `HOST:PORT`, in the order in which to try them. Never performs a DNS lookup.
pub(crate) fn cached_addresses(host: &str) -> Vec<SocketAddr> {
    with_cache_entry(host, |name| name.addresses.clone())
}

/// Returns the cached addresses, or looks the name up if there are none. A failed lookup is not repeated immediately.
pub(crate) fn addresses(host: &str, urgency: LookupUrgency) -> Result<Vec<SocketAddr>> {
    if with_cache_entry(host, |name| name.addresses.is_empty() && name.is_lookup_due(LookupUrgency::Urgent)) {
        look_up_and_update_cache(host, urgency == LookupUrgency::Optional);
    }
    with_cache_entry(host, |name| match name.addresses.is_empty() {
        true => Err(Error::new(
            ErrorKind::NotFound,
            name.error.as_deref().unwrap_or("the host name does not resolve to an address"),
        )),
        false => Ok(name.addresses.clone()),
    })
}

/// Whether [`refresh`] would look the name up now.
pub(crate) fn is_lookup_due(host: &str, urgency: LookupUrgency) -> bool {
    with_cache_entry(host, |name| name.is_lookup_due(urgency))
}

/// Repeats the DNS lookup for a host name whose cached addresses have failed, unless it was looked up recently. Returns
/// whether new addresses were found.
pub(crate) fn refresh(host: &str, urgency: LookupUrgency) -> bool {
    let claim = |name: &mut DnsCacheEntry| {
        let is_due = name.is_lookup_due(urgency);
        // Set the time of the last lookup before this one starts, so that other threads keep using the cached addresses
        // instead of starting their own lookups.
        if is_due && !name.addresses.is_empty() {
            name.last_lookup = Some((Instant::now(), Duration::from_secs(1)));
        }
        // A resolver that has never answered may need more than the short timeout.
        is_due.then_some(!name.is_fallback || urgency == LookupUrgency::Optional)
    };
    with_cache_entry(host, claim).is_some_and(|is_short| look_up_and_update_cache(host, is_short))
}

fn look_up_and_update_cache(host: &str, is_short: bool) -> bool {
    let start = Instant::now();
    let found = query_system_resolver(host, is_short);
    with_cache_entry(host, |name| {
        name.last_lookup = Some((Instant::now(), start.elapsed()));
        name.update(found)
    })
}

/// Moves an address that has responded to the front of the list.
pub(crate) fn promote_address(host: &str, address: SocketAddr) {
    with_cache_entry(host, |name| name.addresses.sort_by_key(|other| *other != address));
}

/// Moves an address that has failed to the end of the list.
pub(crate) fn demote_address(host: &str, address: SocketAddr) {
    with_cache_entry(host, |name| name.addresses.sort_by_key(|other| *other == address));
}

/// Makes a name resolve to these addresses, as if it had just been looked up.
#[cfg(test)]
pub(crate) fn insert(host: &str, addresses: Vec<SocketAddr>) {
    let last_lookup = Some((Instant::now(), Duration::from_secs(1)));
    with_cache_entry(host, |name| (name.addresses, name.last_lookup) = (addresses, last_lookup));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_addresses(text: &str) -> Vec<SocketAddr> {
        text.split(' ').map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn lookup_prepends_new_addresses_and_failure_keeps_the_cache() {
        let mut name = DnsCacheEntry::default();
        assert!(name.update(Ok(parse_addresses("[::1]:1 [::1]:2 [::1]:1 127.0.0.1:3"))));
        assert_eq!(name.addresses, parse_addresses("[::1]:1 127.0.0.1:3 [::1]:2"));
        assert!(!name.update(Err(ErrorKind::TimedOut.into())) && !name.update(Ok(Vec::new())));
        assert!(name.update(Ok(parse_addresses("[::1]:2 127.0.0.1:3 127.0.0.1:4"))));
        assert_eq!(name.addresses, parse_addresses("127.0.0.1:4 127.0.0.1:3 [::1]:2"));
    }
}
