//! The connection pools of one slot, and the library's use of the [`HostSelector`], whose table has everything that is
//! known about the hosts. A Unix socket counts as a slot's only host.
//!
//! This module adds what only a long-running program needs: it balances concurrent calls, tells each host when to
//! decline, and follows the circuit breaker during a long outage of all hosts.

use crate::cluster::{HostIndex, HostSelector, HostSet, MAX_HOSTS, RoutingView, Standing};
use crate::pkcs11::connection::{
    CallError, CallOptions, CallOutcome, ConnectionPool, RequestBatch, Tolerance, host_index_of_application,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};
use strongroom_protocol::notice::Availability;

pub(crate) struct LoadBalancer {
    pub(crate) selector: Arc<HostSelector>,
    /// A pool for each index that the selector may use. Those of vacant indices are empty.
    pub(crate) pools: Vec<ConnectionPool>,
    /// The number of this process's calls that are in flight at each host.
    in_flight: [AtomicUsize; MAX_HOSTS],
}

/// A host name can resolve to several machines, so the index alone does not identify one.
pub(crate) type MachineId = (HostIndex, Option<std::net::SocketAddr>);

/// The destination of a request.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    /// The request uses the client's existing sessions and login on this host, if there are any.
    Host(HostIndex),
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
    pub(crate) fn new(selector: HostSelector, check_allocation: AllocationCheck) -> LoadBalancer {
        let (count, selector) = (if selector.is_socket() { 1 } else { MAX_HOSTS }, Arc::new(selector));
        let pools = (0..count).map(|host| ConnectionPool::new(&selector, host, check_allocation)).collect();
        LoadBalancer { selector, pools, in_flight: Default::default() }
    }

    /// Returns whether C_GetSlotInfo and C_GetSlotList report the token as present. During an outage, the token counts
    /// as present for as long as calls still wait for the service.
    ///
    /// NSS and Java check a non-removable token only once, so they keep their keys through a longer outage. A program
    /// that initializes during a long outage must see the token as absent, or NSS disables the slot permanently.
    ///
    /// `connect` makes the first call to a TLS host, and returns whether it responded.
    pub(crate) fn is_token_present(&self, connect: impl Fn(HostIndex) -> bool) -> bool {
        let selector = &self.selector;
        let is_reachable = |host| self.may_connect(host) && self.pools[host].is_reachable(|| connect(host));
        // The number of hosts can grow with each attempt.
        let mut attempts = (0..).take_while(|attempt| *attempt < selector.count());
        // Avoid probing remote hosts if possible: programs check for the token often, and an unreachable host would
        // delay every check.
        !selector.is_socket() && selector.is_worth_waiting()
            || attempts.any(|_| is_reachable(self.preferred_host()))
            || selector.is_worth_waiting() && !selector.update(|table, now| table.breaker.is_overdue(now))
    }

    /// Whether the circuit breaker lets a call go to this host.
    fn may_connect(&self, host: HostIndex) -> bool {
        self.pools[host].current_application().is_some()
            || self.selector.admitted_hosts().is_none_or(|hosts| hosts.contains(host))
    }

    /// Returns whether the host still holds `application`, as far as the client knows.
    pub(crate) fn has_application(&self, application: u64) -> bool {
        self.pools[host_index_of_application(application)].current_application() == Some(application)
    }

    /// Whether new work may go to this host.
    pub(crate) fn is_among_best(&self, host: HostIndex) -> bool {
        self.selector.is_among_best(host) && !self.selector.view(host).avoided.contains(host)
    }

    /// Whether work that has a reason to be at this host may go there. This may probe the other hosts.
    pub(crate) fn is_usable(&self, host: HostIndex) -> bool {
        self.selector.standing(host) < Standing::Refusing && !self.selector.must_leave(host)
    }

    /// Of the best hosts, returns the one with the fewest in-flight calls from this process.
    pub(crate) fn least_busy_host(&self) -> HostIndex {
        self.choose(|host| self.calls_in_flight(host))
    }

    /// Of the best hosts, returns the one that this process prefers.
    pub(crate) fn preferred_host(&self) -> HostIndex {
        self.choose(|_| 0)
    }

    fn choose(&self, load: impl Fn(HostIndex) -> usize) -> HostIndex {
        if self.selector.is_socket() {
            return 0;
        }
        if let Some(admitted) = self.selector.admitted_hosts() {
            return self.selector.best_of(admitted).unwrap_or_default();
        }
        let unless_avoided = match self.selector.update(|table, now| table.avoided(now)) {
            HostSet::NONE => None,
            avoided => self.selector.choose(avoided, &load).filter(|host| self.is_usable(*host)),
        };
        unless_avoided.or_else(|| self.selector.choose(HostSet::NONE, &load)).unwrap_or_default()
    }

    pub(crate) fn stop_avoiding(&self) {
        self.selector.update(|table, now| table.set_avoided(HostSet::NONE, now));
    }

    /// If another host is usable, gives up an application, and avoids its host for a while. Returns whether it did.
    pub(crate) fn try_avoid(&self, application: u64) -> bool {
        let host = host_index_of_application(application);
        let avoided = self.selector.view(host).avoided | HostSet::only(host);
        let has_other = self.selector.choose(avoided, |_| 0).is_some_and(|other| self.is_usable(other));
        if has_other {
            self.selector.update(|table, now| table.set_avoided(table.avoided(now) | avoided, now));
            self.pools[host].mark_application_lost(application);
        }
        has_other
    }

    pub(crate) fn track_call(&self, host: HostIndex) -> InFlightGuard<'_> {
        self.in_flight[host].fetch_add(1, Ordering::Relaxed);
        InFlightGuard(&self.in_flight[host])
    }

    pub(crate) fn calls_in_flight(&self, host: HostIndex) -> usize {
        self.in_flight[host].load(Ordering::Relaxed)
    }

    /// Returns the worst availability at which a host may execute requests. That is its known state only if no host is
    /// better, so a host that has got worse since declines.
    pub(crate) fn accepted_availability(&self, view: RoutingView, tolerance: Tolerance) -> Availability {
        let always = match tolerance {
            Tolerance::Any => return Availability::Stale,
            Tolerance::NewWork if view.avoided.is_empty() => Availability::Fresh,
            Tolerance::NewWork | Tolerance::RunningWork => Availability::Draining,
        };
        let known = match view.standing {
            Standing::Draining => Availability::Draining,
            Standing::Stale | Standing::Refusing => Availability::Stale,
            Standing::Fresh | Standing::Legacy | Standing::Unknown | Standing::Failed => return always,
        };
        if known > always && !self.selector.has_better_host(view.host) { known } else { always }
    }

    /// Sends `count` requests with [`ConnectionPool::call`], and records a failure of the host.
    pub(crate) fn call(
        &self,
        to: Destination,
        options: CallOptions,
        messages: &[u8],
        count: usize,
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<CallOutcome, CallError> {
        let selector = &self.selector;
        let (host, application) = match to {
            Destination::Host(host) if !self.may_connect(host) => {
                let no_service = || format!("no service responds at {}", selector.slot().display_addresses());
                let reason = selector.refusal().unwrap_or_else(no_service);
                return Err(CallError::Unreachable(Error::TokenNotPresent.because(reason)));
            }
            Destination::Host(host) => (host, None),
            Destination::Application(id) => (host_index_of_application(id), Some(id)),
        };
        let mut view = selector.view(host);
        if matches!(view.standing, Standing::Legacy | Standing::Stale) && options.tolerance != Tolerance::Any
        {
            if selector.recheck_disconnected(host) {
                return Err(CallError::ApplicationEnded);
            }
            // A host that is behind may call itself fresh, and would then not decline.
            if selector.is_behind(host) && selector.must_leave(host) {
                return Err(CallError::Declined(Availability::Stale));
            }
        }
        let batch =
            RequestBatch { messages, count, accepted: self.accepted_availability(view, options.tolerance) };
        if view.standing != Standing::Fresh {
            // The other hosts may just have been probed.
            view = selector.view(host);
        }
        let options = CallOptions { can_fail_over: view.can_fail_over, ..options };
        let responded = self.pools[host].call(application, options, batch, on_response);
        if let Err(CallError::OutcomeUnknown(_)) = responded {
            selector.with_table(|table| table.disconnected.insert(host));
        }
        if let Err(CallError::Unreachable(_) | CallError::OutcomeUnknown(_)) = responded {
            selector.record_failure(host, Duration::ZERO);
        }
        responded
    }
}
