//! Load balancing and failover across the hosts of one slot. A Unix socket counts as a slot's only host.
//!
//! There is no monitoring thread, because programs may forbid threads. A failed host is skipped for a backoff period.
//! After that, the next call that would use it runs a health check first. During a long outage of all hosts, the
//! circuit breaker in `outage` decides which call probes them.

use crate::pkcs11::connection::{
    CallError, CallOptions, CallOutcome, ConnectionPool, host_index_of_application,
};
use crate::pkcs11::outage::{CircuitBreaker, CircuitBreakerDecision, HostSet};
use crate::transport::dial::Dialer;
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::{self, PROBE_TIMEOUT};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::{Address, RemoteSlot};

/// A failed host is skipped for a backoff period. The period is the time that a call wasted on the host times this
/// factor, clamped between `MIN_BACKOFF` and `MAX_BACKOFF`.
const BACKOFF_FACTOR: u32 = 60;
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

pub(crate) struct LoadBalancer {
    dialer: Arc<Dialer>,
    breaker: CircuitBreaker,
    hosts: Vec<Host>,
    check_allocation: AllocationCheck,
    /// A random number that is added to the process ID to select the preferred host. Forked children inherit the
    /// number, so a server's worker processes are spread round-robin over the hosts.
    random_offset: usize,
    preferred_index: usize,
}

struct Host {
    service: ConnectionPool,
    /// The number of this process's calls that are in flight at this host.
    in_flight: AtomicUsize,
    backoff: Mutex<Option<HostBackoff>>,
}

#[derive(Clone, Copy)]
struct HostBackoff {
    since: Instant,
    time: Duration,
}

pub(crate) type MachineId = (usize, Option<std::net::SocketAddr>);

/// The destination of a request.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    /// The host with this index. The request uses the client's existing sessions and login on that host, if there are
    /// any.
    Host(usize),
    Application(u64),
}

/// A guard that counts one call as in flight at a host, until the guard is dropped.
pub(crate) struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn generate_random_u64() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

impl LoadBalancer {
    pub(crate) fn new(slot: RemoteSlot, check_allocation: AllocationCheck) -> LoadBalancer {
        dns_cache::prefetch(slot.service.iter().filter_map(Address::host));
        let breaker = CircuitBreaker::for_slot(&slot);
        LoadBalancer::with_dialer(
            Arc::new(Dialer::new(slot)),
            breaker,
            check_allocation,
            generate_random_u64() as u16 as usize,
        )
    }

    /// Returns a load balancer for a forked child, with the same hosts but no connections.
    pub(crate) fn for_child(&self) -> LoadBalancer {
        LoadBalancer::with_dialer(
            Arc::clone(&self.dialer),
            self.breaker.clone(),
            self.check_allocation,
            self.random_offset,
        )
    }

    fn with_dialer(
        dialer: Arc<Dialer>,
        breaker: CircuitBreaker,
        check_allocation: AllocationCheck,
        random_offset: usize,
    ) -> LoadBalancer {
        let count = dialer.slot.service.len();
        let host = |index| Host {
            service: ConnectionPool::new(&dialer, &breaker, index, check_allocation),
            in_flight: AtomicUsize::new(0),
            backoff: Mutex::new(None),
        };
        let (all, preferred_index) =
            ((0..count).map(host).collect(), (random_offset + std::process::id() as usize) % count);
        LoadBalancer { dialer, breaker, hosts: all, check_allocation, random_offset, preferred_index }
    }

    pub(crate) fn count(&self) -> usize {
        self.hosts.len()
    }

    /// The indices of all hosts, in this process's order of preference.
    pub(crate) fn in_preference_order(&self) -> impl Iterator<Item = usize> + use<> {
        (self.preferred_index..self.count()).chain(0..self.preferred_index)
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &ConnectionPool> {
        self.hosts.iter().map(|host| &host.service)
    }

    /// Returns whether a service of this slot has ever responded to this process or one of its ancestors. C_Finalize
    /// does not reset this.
    pub(crate) fn has_ever_responded(&self) -> bool {
        self.breaker.has_responded()
    }

    /// Returns whether C_GetSlotInfo and C_GetSlotList report the token as present. During an outage, the token counts
    /// as present for as long as calls still wait for the service.
    ///
    /// NSS and Java check a non-removable token only once, so they keep their keys through a longer outage. A program
    /// that initializes during a long outage must see the token as absent, or NSS disables the slot permanently.
    ///
    /// `connect` makes the first call to the TLS host with the given index, and returns whether it responded.
    pub(crate) fn is_token_present(&self, connect: impl Fn(usize) -> bool) -> bool {
        // Avoid probing remote hosts if possible: programs check for the token often, and an unreachable host would
        // delay every check.
        self.dialer.slot.uses_tls() && self.should_wait_for_service()
            || self.is_any_reachable(connect)
            || self.should_wait_for_service() && !self.breaker.has_exceeded_outage_wait()
    }

    /// Returns whether calls should wait for an unreachable service. They should if a service of this slot has
    /// responded before, and the circuit breaker is closed.
    pub(crate) fn should_wait_for_service(&self) -> bool {
        self.has_ever_responded() && !self.breaker.is_open()
    }

    /// Checks whether any of the services is reachable.
    fn is_any_reachable(&self, connect: impl Fn(usize) -> bool) -> bool {
        (0..self.count()).any(|_| {
            let host = self.preferred_host();
            let is_reachable = self.circuit_breaker_allows_host(host)
                && self.hosts[host]
                    .service
                    .is_reachable(self.options(host, CallOptions::default()), || connect(host));
            self.record_health(host, is_reachable);
            is_reachable
        })
    }

    /// Whether the circuit breaker lets a call go to this host.
    fn circuit_breaker_allows_host(&self, host: usize) -> bool {
        !self.breaker.is_failing()
            || self.hosts[host].service.current_application().is_some()
            || self.reachable().is_none_or(|hosts| hosts & 1 << host != 0)
    }

    /// Returns the hosts that calls may connect to while the circuit breaker is open. Returns `None` if the breaker is
    /// closed, so that all hosts are allowed. Probes the hosts if a probe is due.
    fn reachable(&self) -> Option<HostSet> {
        let timeout = match self.breaker.admit() {
            CircuitBreakerDecision::All => return None,
            CircuitBreakerDecision::Only(hosts) => return Some(hosts),
            CircuitBreakerDecision::Probe(timeout) => timeout,
        };
        let start = Instant::now();
        let reachable = match &self.dialer.slot.service[..] {
            // The socket was missing earlier, so systemd may now start the service on demand. That takes longer than
            // the probe timeout, so skip the probe.
            [Address::Unix(path)] => HostSet::from(
                self.breaker.is_refused_locally() || !health::is_socket_unresponsive(path, timeout),
            ),
            _ => self.probe(HostSet::MAX, LookupUrgency::Urgent, timeout),
        };
        self.breaker.record_probe(reachable, start.elapsed(), self.services().all(ConnectionPool::is_local));
        (0..self.count()).for_each(|host| self.record_health(host, reachable & 1 << host != 0));
        Some(reachable)
    }

    /// Probes the cached IP addresses of these hosts in parallel, and returns the hosts that respond. If no host
    /// responds, refreshes any stale DNS entries and probes again.
    fn probe(&self, hosts: HostSet, need: LookupUrgency, timeout: Duration) -> HostSet {
        let names = || {
            let chosen = self.services().enumerate().filter(|(host, _)| hosts & 1 << host != 0);
            chosen.filter_map(|(host, service)| Some((host, service.address().host()?)))
        };
        let probe_cached = || {
            let addresses: Vec<_> = names().flat_map(|(_, name)| dns_cache::cached_addresses(name)).collect();
            let (responded, mut reachable) = (health::probe(&addresses, timeout), 0);
            for (host, name) in names() {
                if let Some(address) =
                    dns_cache::cached_addresses(name).into_iter().find(|one| responded.contains(one))
                {
                    dns_cache::promote_address(name, address);
                    reachable |= 1 << host;
                }
            }
            reachable
        };
        match probe_cached() {
            0 if names().any(|(_, name)| dns_cache::refresh(name, need)) => probe_cached(),
            reachable => reachable,
        }
    }

    /// Returns the index of a host that passes a health check now. A failed check is not reported to the circuit
    /// breaker as a new outage.
    pub(crate) fn find_healthy_host(&self) -> Option<usize> {
        let hosts = self.reachable().unwrap_or_else(|| match &self.dialer.slot.service[..] {
            [Address::Unix(path)] => {
                let accepts = crate::transport::socket::open(path, PROBE_TIMEOUT).is_ok();
                HostSet::from(accepts && !health::is_socket_unresponsive(path, PROBE_TIMEOUT))
            }
            _ => self.probe(HostSet::MAX, LookupUrgency::Optional, PROBE_TIMEOUT),
        });
        self.in_preference_order().find(|host| hosts & 1 << host != 0)
    }

    /// Returns whether the host still holds `application` (this client's sessions and login there), as far as the
    /// client knows.
    pub(crate) fn has_application(&self, application: u64) -> bool {
        self.hosts[host_index_of_application(application)].service.current_application() == Some(application)
    }

    /// Identifies the machine that currently holds this client's sessions for the configured host with index `host`.
    /// The index alone is not enough, because a host name can resolve to several machines.
    pub(crate) fn machine(&self, host: usize) -> MachineId {
        (host, self.hosts[host].service.peer())
    }

    /// Whether a host has failed and has not responded since.
    pub(crate) fn is_in_backoff(&self, host: usize) -> bool {
        locked(&self.hosts[host].backoff).is_some()
    }

    /// Whether another host is available for failover.
    pub(crate) fn can_fail_over(&self, host: usize) -> bool {
        (0..self.count()).any(|other| other != host && !self.is_in_backoff(other))
    }

    /// Returns the usable host with the fewest in-flight calls from this process.
    pub(crate) fn least_busy_host(&self) -> usize {
        let mut order: Vec<usize> = self.in_preference_order().collect();
        order.sort_by_cached_key(|host| self.hosts[*host].in_flight.load(Ordering::Relaxed));
        self.first_usable_host(order.into_iter())
    }

    /// The host that this process prefers.
    pub(crate) fn preferred_host(&self) -> usize {
        self.first_usable_host(self.in_preference_order())
    }

    /// Returns the first of these hosts that is not in backoff. If all are, returns the one that failed longest ago.
    fn first_usable_host(&self, mut order: impl Iterator<Item = usize>) -> usize {
        if let Some(reachable) = self.reachable() {
            return order.find(|host| reachable & 1 << host != 0).unwrap_or(self.preferred_index);
        }
        let failed = |host: &usize| locked(&self.hosts[*host].backoff).map(|backoff| backoff.since);
        let usable = order.find(|host| self.count() == 1 || self.is_usable(*host));
        usable.or_else(|| self.in_preference_order().min_by_key(failed)).unwrap_or_default()
    }

    fn is_usable(&self, host: usize) -> bool {
        let start = Instant::now();
        match &mut *locked(&self.hosts[host].backoff) {
            None => return true,
            Some(backoff) if start < backoff.since + backoff.time => return false,
            // Extend the backoff, so that other threads do not probe at the same time.
            Some(backoff) => *backoff = HostBackoff { since: start, time: MAX_BACKOFF },
        }
        let service = &self.hosts[host].service;
        let responds = service.address().host().is_none()
            || self.probe(1 << host, LookupUrgency::Optional, PROBE_TIMEOUT) != 0;
        if responds {
            self.record_health(host, true);
        } else {
            self.start_backoff(host, start.elapsed());
            // Report the failed probe to the circuit breaker. The breaker opens only when every host has failed, and no
            // call may ever reach this host to report it.
            if self.breaker.is_failing() {
                self.breaker.record_failure(host, start, service.is_local());
            }
        }
        responds
    }

    fn record_health(&self, host: usize, has_responded: bool) {
        match has_responded {
            true => *locked(&self.hosts[host].backoff) = None,
            false => self.start_backoff(host, Duration::ZERO),
        }
    }

    /// Puts a host into backoff. `wasted` is the time that a call lost on this host. Jitter keeps programs from all
    /// retrying at once.
    fn start_backoff(&self, host: usize, wasted: Duration) {
        let time = (wasted * BACKOFF_FACTOR).clamp(MIN_BACKOFF, MAX_BACKOFF);
        let time = time - time * u32::from(generate_random_u64() as u8) / 1024;
        *locked(&self.hosts[host].backoff) = Some(HostBackoff { since: Instant::now(), time });
    }

    /// Gives up the client's sessions and login on one host (identified by `application`), and puts that host into
    /// backoff.
    pub(crate) fn abandon_application(&self, application: u64, wasted: Duration) {
        self.start_backoff(host_index_of_application(application), wasted);
        self.hosts[host_index_of_application(application)].service.mark_application_lost(application);
    }

    pub(crate) fn track_call(&self, host: usize) -> InFlightGuard<'_> {
        self.hosts[host].in_flight.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(&self.hosts[host].in_flight)
    }

    fn options(&self, host: usize, options: CallOptions) -> CallOptions {
        CallOptions { can_fail_over: self.can_fail_over(host), ..options }
    }

    /// Sends requests with [`ConnectionPool::call`], and records whether the host responded.
    pub(crate) fn call(
        &self,
        to: Destination,
        options: CallOptions,
        messages: (&[u8], usize),
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<CallOutcome, CallError> {
        let (host, application) = match to {
            Destination::Host(host) if !self.circuit_breaker_allows_host(host) => {
                let reason = self.dialer.client_key_error_message().unwrap_or_else(|| {
                    format!("no service responds at {}", self.dialer.slot.display_addresses())
                });
                return Err(CallError::Unreachable(Error::TokenNotPresent.because(reason)));
            }
            Destination::Host(host) => (host, None),
            Destination::Application(application) => {
                (host_index_of_application(application), Some(application))
            }
        };
        let responded =
            self.hosts[host].service.call(application, self.options(host, options), messages, on_response);
        match responded {
            _ if self.count() == 1 => {}
            Ok(_) => self.record_health(host, true),
            Err(CallError::Unreachable(_) | CallError::OutcomeUnknown(_)) => self.record_health(host, false),
            Err(CallError::ApplicationEnded | CallError::Refused(_)) => {}
        }
        responded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hosts with unreachable addresses. The tests never connect to them.
    fn create_three_host_balancer() -> LoadBalancer {
        let service = vec![Address::Unix("nowhere".into()); 3];
        LoadBalancer::new(
            RemoteSlot { id: 0, service, account: None, identity: None, service_slot: 0, prefetch: None },
            |_| Ok(()),
        )
    }

    #[test]
    fn concurrent_calls_are_balanced_and_serial_calls_stay_on_one_host() {
        let hosts = create_three_host_balancer();
        assert!((0..10).all(|_| hosts.least_busy_host() == hosts.preferred_host()));
        let under_way: Vec<_> = (0..30).map(|_| hosts.track_call(hosts.least_busy_host())).collect();
        assert!(hosts.hosts.iter().all(|host| host.in_flight.load(Ordering::Relaxed) == under_way.len() / 3));
    }

    #[test]
    fn failed_host_is_skipped_while_others_are_available() {
        let hosts = create_three_host_balancer();
        let order: Vec<usize> = hosts.in_preference_order().collect();
        for failed in &order {
            assert_eq!(hosts.least_busy_host(), *failed);
            hosts.start_backoff(*failed, MAX_BACKOFF);
        }
        assert!(!hosts.can_fail_over(order[0]));
        assert_eq!(hosts.least_busy_host(), order[0], "it failed longest ago");
    }
}
