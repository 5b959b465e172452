//! The connection pools of one slot, and the library's use of the [`HostSelector`], which knows the hosts and ranks
//! them. A Unix socket counts as a slot's only host.
//!
//! This module adds what only a long-running program needs: it balances concurrent calls, tells each host when to
//! decline, and leaves the choice to the circuit breaker in `outage` during a long outage of all hosts.

use crate::cluster::notice::Availability;
use crate::cluster::{Affinity, HostSelector, HostSet, MAX_PLACES, Standing};
use crate::pkcs11::connection::{
    Batch, CallError, CallOptions, CallOutcome, ConnectionPool, Tolerance, host_index_of_application,
};
use crate::pkcs11::outage::{CircuitBreaker, CircuitBreakerDecision};
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::health::{self, PROBE_TIMEOUT};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::{Address, RemoteSlot};

/// How long the program avoids a host that lacks its changes, or cannot restore its login.
const AVOIDANCE_TIME: Duration = Duration::from_secs(30);
/// How often the program looks for hosts that it no longer needs (see `departure`).
const DEPARTURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct LoadBalancer {
    selector: Arc<HostSelector>,
    breaker: CircuitBreaker,
    /// An entry for each index that the selector may use.
    hosts: Vec<Host>,
    check_allocation: AllocationCheck,
    uses_tls: bool,
    /// Healthy hosts that cannot serve this program for now. The selector must not count them as failed, or the program
    /// would fall back to a stale host.
    avoided: AtomicU32,
    avoidance_end: Deadline,
    /// The hosts that have closed a connection, and have not been asked since.
    disconnected: AtomicU32,
    next_departure_check: Deadline,
}

struct Host {
    service: ConnectionPool,
    /// The number of this process's calls that are in flight at this host.
    in_flight: AtomicUsize,
}

/// A point in time that threads share without a lock.
struct Deadline {
    origin: Instant,
    millis: AtomicU64,
}

impl Deadline {
    fn now() -> Deadline {
        Deadline { origin: Instant::now(), millis: AtomicU64::new(0) }
    }

    fn set_in(&self, time: Duration) {
        self.millis.store((self.origin.elapsed() + time).as_millis() as u64, Ordering::Relaxed);
    }

    fn has_passed(&self) -> bool {
        self.origin.elapsed() >= Duration::from_millis(self.millis.load(Ordering::Relaxed))
    }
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

impl LoadBalancer {
    pub(crate) fn new(slot: RemoteSlot, check_allocation: AllocationCheck) -> LoadBalancer {
        let breaker = CircuitBreaker::for_slot(&slot);
        LoadBalancer::with_selector(HostSelector::new(slot, Affinity::Process), breaker, check_allocation)
    }

    /// Returns a load balancer for a forked child, with the same hosts but no connections.
    pub(crate) fn for_child(&self) -> LoadBalancer {
        LoadBalancer::with_selector(self.selector.for_child(), self.breaker.clone(), self.check_allocation)
    }

    fn with_selector(
        selector: HostSelector,
        breaker: CircuitBreaker,
        check_allocation: AllocationCheck,
    ) -> LoadBalancer {
        let (uses_tls, selector) = (selector.slot().uses_tls(), Arc::new(selector));
        let host = |index| Host {
            service: ConnectionPool::new(&selector, &breaker, index, check_allocation),
            in_flight: AtomicUsize::new(0),
        };
        LoadBalancer {
            hosts: (0..if uses_tls { MAX_PLACES } else { 1 }).map(host).collect(),
            selector,
            breaker,
            check_allocation,
            uses_tls,
            avoided: AtomicU32::new(0),
            avoidance_end: Deadline::now(),
            disconnected: AtomicU32::new(0),
            next_departure_check: Deadline::now(),
        }
    }

    /// The number of hosts. It changes with the cluster.
    pub(crate) fn count(&self) -> usize {
        if self.uses_tls { self.selector.count() } else { 1 }
    }

    /// The connection pools, by host index. Those of vacant indices are empty.
    pub(crate) fn services(&self) -> impl ExactSizeIterator<Item = &ConnectionPool> {
        self.hosts.iter().map(|host| &host.service)
    }

    pub(crate) fn service(&self, host: usize) -> &ConnectionPool {
        &self.hosts[host].service
    }

    /// Returns whether a service of this slot has ever responded to this process or one of its ancestors. C_Finalize
    /// does not reset this.
    pub(crate) fn has_ever_responded(&self) -> bool {
        self.breaker.has_responded()
    }

    /// Returns why the client can use no host, if it has been revoked.
    pub(crate) fn revocation(&self) -> Option<String> {
        (self.uses_tls && self.selector.is_revoked()).then(|| self.selector.refusal()).flatten()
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
        self.uses_tls && self.should_wait_for_service()
            || self.is_any_reachable(connect)
            || self.should_wait_for_service() && !self.breaker.has_exceeded_outage_wait()
    }

    /// Returns whether calls should wait for an unreachable service. They should if a service of this slot has
    /// responded before, the circuit breaker is closed, and the client is not revoked.
    pub(crate) fn should_wait_for_service(&self) -> bool {
        self.has_ever_responded() && !self.breaker.is_open() && self.revocation().is_none()
    }

    /// Checks whether any of the services is reachable.
    fn is_any_reachable(&self, connect: impl Fn(usize) -> bool) -> bool {
        let mut attempts = 0;
        while attempts < self.count() {
            let host = self.preferred_host();
            let options = CallOptions { can_fail_over: self.can_fail_over(host), ..CallOptions::default() };
            if self.circuit_breaker_allows_host(host)
                && self.service(host).is_reachable(options, || connect(host))
            {
                return true;
            }
            attempts += 1;
        }
        false
    }

    /// Whether the circuit breaker lets a call go to this host.
    fn circuit_breaker_allows_host(&self, host: usize) -> bool {
        !self.breaker.is_failing()
            || self.service(host).current_application().is_some()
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
        let reachable = match &self.selector.slot().service[..] {
            // The socket was missing earlier, so systemd may now start the service on demand. That takes longer than
            // the probe timeout, so skip the probe.
            [Address::Unix(path)] => HostSet::from(
                self.breaker.is_refused_locally() || !health::is_socket_unresponsive(path, timeout),
            ),
            _ => self.selector.probe(self.selector.places(), LookupUrgency::Urgent, timeout),
        };
        let are_local = self.selector.ranking().into_iter().all(|host| self.service(host).is_local());
        self.breaker.record_probe(reachable, start.elapsed(), are_local);
        Some(reachable)
    }

    fn best_of(&self, hosts: HostSet) -> Option<usize> {
        self.selector.ranking().into_iter().find(|host| hosts & 1 << host != 0)
    }

    /// Returns the index of a host that passes a health check now. A failed check is not reported to the circuit
    /// breaker as a new outage.
    pub(crate) fn find_healthy_host(&self) -> Option<usize> {
        self.best_of(self.reachable().unwrap_or_else(|| match &self.selector.slot().service[..] {
            [Address::Unix(path)] => {
                let accepts = crate::transport::socket::open(path, PROBE_TIMEOUT).is_ok();
                HostSet::from(accepts && !health::is_socket_unresponsive(path, PROBE_TIMEOUT))
            }
            _ => self.selector.probe(self.selector.places(), LookupUrgency::Optional, PROBE_TIMEOUT),
        }))
    }

    /// Returns whether the host still holds `application` (this client's sessions and login there), as far as the
    /// client knows.
    pub(crate) fn has_application(&self, application: u64) -> bool {
        self.service(host_index_of_application(application)).current_application() == Some(application)
    }

    /// Identifies the machine that currently holds this client's sessions for the host with index `host`. The index
    /// alone is not enough, because a host name can resolve to several machines.
    pub(crate) fn machine(&self, host: usize) -> MachineId {
        (host, self.service(host).peer())
    }

    /// Whether a host has failed recently, or is no longer a member.
    pub(crate) fn has_failed(&self, host: usize) -> bool {
        self.uses_tls && self.selector.standing(host) == Standing::Failed
    }

    /// Whether a host has been out of sync for longer than its `max_staleness`.
    pub(crate) fn is_refusing(&self, host: usize) -> bool {
        self.uses_tls && self.selector.standing(host) == Standing::Refusing
    }

    /// Whether another host is available for failover.
    pub(crate) fn can_fail_over(&self, host: usize) -> bool {
        self.uses_tls && self.selector.can_fail_over(host)
    }

    /// Whether new work may go to this host.
    pub(crate) fn is_among_best(&self, host: usize) -> bool {
        !self.uses_tls || self.selector.is_among_best(host) && !self.is_avoided(host)
    }

    /// Whether a host is out of sync while another is in a better state, so that even running work must leave it. This
    /// may probe the other hosts.
    pub(crate) fn must_leave(&self, host: usize) -> bool {
        self.uses_tls
            && matches!(self.selector.standing(host), Standing::Stale | Standing::Refusing)
            && self.selector.has_better_host(host)
    }

    /// Whether work that has a reason to be at this host may go there. This may probe the other hosts.
    pub(crate) fn is_usable(&self, host: usize) -> bool {
        !self.uses_tls || self.selector.standing(host) < Standing::Refusing && !self.must_leave(host)
    }

    /// Follows changes of the cluster, for a call that does not choose a host.
    pub(crate) fn refresh(&self) {
        if self.uses_tls && !self.breaker.is_open() {
            self.selector.refresh();
        }
    }

    /// Of the best hosts, returns the one with the fewest in-flight calls from this process.
    pub(crate) fn least_busy_host(&self) -> usize {
        self.choose(|host| self.hosts[host].in_flight.load(Ordering::Relaxed))
    }

    /// Of the best hosts, returns the one that this process prefers.
    pub(crate) fn preferred_host(&self) -> usize {
        self.choose(|_| 0)
    }

    fn choose(&self, load: impl Fn(usize) -> usize) -> usize {
        if !self.uses_tls {
            return 0;
        }
        if let Some(reachable) = self.reachable() {
            return self.best_of(reachable).unwrap_or_default();
        }
        let unless_avoided = match self.avoided() {
            0 => None,
            avoided => self.selector.choose(avoided, &load).filter(|host| self.is_usable(*host)),
        };
        unless_avoided.or_else(|| self.selector.choose(0, &load)).unwrap_or_default()
    }

    /// Returns the best host that is neither in `excluded` nor has failed.
    pub(crate) fn best_other_host(&self, excluded: HostSet) -> Option<usize> {
        self.selector.choose(excluded, |_| 0).filter(|host| !self.has_failed(*host))
    }

    /// Probes the failed hosts before their backoff has ended, because a call would otherwise be refused. Returns
    /// whether any of them is back.
    pub(crate) fn probe_failed_hosts(&self) -> bool {
        self.probe(self.selector.failed_places())
    }

    fn probe(&self, hosts: HostSet) -> bool {
        hosts != 0 && self.selector.probe(hosts, LookupUrgency::Optional, PROBE_TIMEOUT) != 0
    }

    fn avoided(&self) -> HostSet {
        let avoided = self.avoided.load(Ordering::Relaxed);
        if avoided != 0 && self.avoidance_end.has_passed() {
            self.stop_avoiding();
            return 0;
        }
        avoided
    }

    pub(crate) fn is_avoided(&self, host: usize) -> bool {
        self.avoided() & 1 << host != 0
    }

    pub(crate) fn stop_avoiding(&self) {
        self.avoided.store(0, Ordering::Relaxed);
    }

    /// If another host is usable, gives up the client's sessions and login on one host (identified by `application`),
    /// and avoids that host for a while. Returns whether it did.
    pub(crate) fn try_avoid(&self, application: u64) -> bool {
        let host = host_index_of_application(application);
        let avoided = self.avoided() | 1 << host;
        if !self.best_other_host(avoided).is_some_and(|other| self.is_usable(other)) {
            return false;
        }
        self.avoidance_end.set_in(AVOIDANCE_TIME);
        self.avoided.fetch_or(avoided, Ordering::Relaxed);
        self.service(host).mark_application_lost(application);
        true
    }

    /// Returns whether the caller should look for hosts to leave now.
    pub(crate) fn take_departure_check(&self) -> bool {
        let is_due = self.uses_tls && self.next_departure_check.has_passed();
        if is_due {
            self.next_departure_check.set_in(DEPARTURE_CHECK_INTERVAL);
        }
        is_due
    }

    pub(crate) fn track_call(&self, host: usize) -> InFlightGuard<'_> {
        self.hosts[host].in_flight.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(&self.hosts[host].in_flight)
    }

    pub(crate) fn has_calls_in_flight(&self, host: usize) -> bool {
        self.hosts[host].in_flight.load(Ordering::Relaxed) > 0
    }

    /// Returns the worst availability at which a host may execute requests. That is its known state only if no host is
    /// better, so a host that has got worse since declines.
    pub(crate) fn accepted_availability(&self, host: usize, tolerance: Tolerance) -> Availability {
        let always = match tolerance {
            _ if !self.uses_tls => return Availability::Stale,
            Tolerance::Any => return Availability::Stale,
            Tolerance::NewWork if self.avoided() == 0 => Availability::Fresh,
            Tolerance::NewWork | Tolerance::RunningWork => Availability::Draining,
        };
        let known = match self.selector.standing(host) {
            Standing::Draining => Availability::Draining,
            Standing::Stale | Standing::Refusing => Availability::Stale,
            Standing::Fresh | Standing::Legacy | Standing::Unknown | Standing::Failed => return always,
        };
        if known > always && !self.selector.has_better_host(host) { known } else { always }
    }

    /// A host closes the connections of a client that it revokes, which looks like a failure. So before a call falls
    /// back to a host that may not know of the revocation, this probes the hosts that have closed a connection. Returns
    /// whether one of them is up, in which case the next connection to it brings the truth.
    fn recheck_disconnected_hosts(&self, fallback: usize) -> bool {
        let disconnected = self.disconnected.load(Ordering::Relaxed) & !(1 << fallback);
        if disconnected == 0
            || !matches!(self.selector.standing(fallback), Standing::Legacy | Standing::Stale)
        {
            return false;
        }
        let is_any_up = self.probe(disconnected);
        self.disconnected.fetch_and(!disconnected, Ordering::Relaxed);
        is_any_up
    }

    /// Sends `count` requests with [`ConnectionPool::call`], and records a failure of the host.
    pub(crate) fn call(
        &self,
        to: Destination,
        options: CallOptions,
        (messages, count): (&[u8], usize),
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<CallOutcome, CallError> {
        let (host, application) = match to {
            Destination::Host(host) if !self.circuit_breaker_allows_host(host) => {
                let reason = self.selector.refusal().unwrap_or_else(|| {
                    format!("no service responds at {}", self.selector.slot().display_addresses())
                });
                return Err(CallError::Unreachable(Error::TokenNotPresent.because(reason)));
            }
            Destination::Host(host) => (host, None),
            Destination::Application(application) => {
                (host_index_of_application(application), Some(application))
            }
        };
        if options.tolerance != Tolerance::Any && self.recheck_disconnected_hosts(host) {
            return Err(CallError::ApplicationEnded);
        }
        let batch = Batch { messages, count, accepted: self.accepted_availability(host, options.tolerance) };
        let options = CallOptions { can_fail_over: self.can_fail_over(host), ..options };
        let responded = self.service(host).call(application, options, batch, on_response);
        match responded {
            _ if !self.uses_tls => {}
            Err(CallError::Unreachable(_)) => self.selector.record_failure(host, Duration::ZERO),
            Err(CallError::OutcomeUnknown(_)) => {
                self.disconnected.fetch_or(1 << host, Ordering::Relaxed);
                self.selector.record_failure(host, Duration::ZERO);
            }
            Err(CallError::Declined(_)) => self.next_departure_check.set_in(Duration::ZERO),
            Ok(_) | Err(CallError::ApplicationEnded | CallError::Refused(_)) => {}
        }
        responded
    }
}
