//! Health probes, by which the selector learns the availability and distance of hosts that it is not using.

use super::HostSelector;
use crate::cluster::host_state::Standing;
use crate::cluster::outage::BreakerVerdict;
use crate::cluster::{HostIndex, HostSet};
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::{self, PROBE_TIMEOUT, ProbeResponse};
use crate::transport::socket;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use strongroom_model::config::Address;

impl HostSelector {
    /// Probes these hosts in parallel, and returns those that respond. If none does, repeats any DNS lookup that is due,
    /// and probes again. The others go into backoff.
    pub(crate) fn probe(&self, hosts: HostSet, urgency: LookupUrgency, timeout: Duration) -> HostSet {
        let (start, names) = (Instant::now(), self.names(hosts));
        let responsive = match self.probe_cached_addresses(&names, timeout) {
            HostSet::NONE if names.iter().any(|(_, name)| dns_cache::refresh(name, urgency)) => {
                self.probe_cached_addresses(&names, timeout)
            }
            responsive => responsive,
        };
        // During an outage all hosts are probed together, and each should get calls again as soon as it can.
        let wasted = if hosts.len() == 1 { start.elapsed() } else { Duration::ZERO };
        self.update(|table, now| {
            for host in (hosts & table.occupied & !responsive).iter() {
                table.hosts[host].state.record_failure(wasted, now);
            }
        });
        responsive
    }

    /// Probes these hosts, even during their backoff. Returns whether any of them responds.
    pub(crate) fn is_any_responding(&self, hosts: HostSet) -> bool {
        !hosts.is_empty() && !self.probe(hosts, LookupUrgency::Optional, PROBE_TIMEOUT).is_empty()
    }

    /// A host closes the connections of a client that it revokes, which looks like a failure. So before a call falls
    /// back to a host that may not know of the revocation, this probes the hosts that have closed a connection. Returns
    /// whether one of them is up, in which case the next connection to it brings the truth.
    pub(crate) fn recheck_disconnected(&self, fallback: HostIndex) -> bool {
        let disconnected = self.with_table(|table| table.disconnected.without(fallback));
        let is_any_up = self.is_any_responding(disconnected);
        self.with_table(|table| table.disconnected = table.disconnected & !disconnected);
        is_any_up
    }

    /// Returns the hosts that calls may connect to while the circuit breaker is open, after any probe that is due. Returns
    /// `None` if the breaker is closed.
    pub(crate) fn admitted_hosts(&self) -> Option<HostSet> {
        let timeout = match self.update(|table, now| table.breaker.admit(now)) {
            BreakerVerdict::All => return None,
            BreakerVerdict::Only(hosts) => return Some(hosts),
            BreakerVerdict::AfterProbe(timeout) => timeout,
        };
        let start = Instant::now();
        let reachable = match &self.slot.service[..] {
            // The socket was missing earlier, so systemd may now start the service on demand. That takes longer than
            // the probe timeout, so skip the probe.
            [Address::Unix(_)] if self.with_table(|table| table.breaker.is_refused_locally()) => self.hosts(),
            [Address::Unix(path)] => self.hosts().filter(|_| !health::is_socket_unresponsive(path, timeout)),
            _ => self.probe(self.hosts(), LookupUrgency::Urgent, timeout),
        };
        let are_local = self.are_local(HostSet::ALL);
        self.update(|table, now| table.breaker.record_probe(reachable, start..now, are_local));
        Some(reachable)
    }

    /// Returns a host that passes a health check now. A failed check does not begin an outage.
    pub(crate) fn find_healthy_host(&self) -> Option<HostIndex> {
        self.best_of(self.admitted_hosts().unwrap_or_else(|| match &self.slot.service[..] {
            [Address::Unix(path)] => self.hosts().filter(|_| {
                socket::open(path, PROBE_TIMEOUT).is_ok()
                    && !health::is_socket_unresponsive(path, PROBE_TIMEOUT)
            }),
            _ => self.probe(self.hosts(), LookupUrgency::Optional, PROBE_TIMEOUT),
        }))
    }

    /// Tells the circuit breaker that these hosts are unresponsive. `since` is when the client began to wait for them.
    pub fn record_outage(&self, hosts: HostSet, since: Instant) {
        let (candidates, are_local) = (self.hosts() & !self.failed_hosts(), self.are_local(hosts));
        self.update(|table, now| table.breaker.record_failure(hosts, candidates, since..now, are_local));
    }

    /// Closes the circuit breaker.
    pub fn record_success(&self) {
        self.with_table(|table| table.breaker.record_success());
    }

    /// Whether calls should wait for hosts that do not respond.
    pub fn is_worth_waiting(&self) -> bool {
        self.with_table(|table| table.breaker.has_responded && !table.breaker.is_open()) && !self.is_revoked()
    }

    /// Whether these hosts are on this machine: at a Unix socket, or only at loopback addresses.
    fn are_local(&self, hosts: HostSet) -> bool {
        let names = self.names(hosts);
        names.iter().flat_map(|(_, name)| dns_cache::cached_addresses(name)).all(|one| one.ip().is_loopback())
    }

    /// Probes a host that would be chosen if it were fresh.
    pub(super) fn probe_candidate(&self, host: HostIndex) {
        let known = self.with_table(|table| table.hosts[host].state.round_trip_time());
        let timeout = (2 * known.unwrap_or_default()).clamp(PROBE_TIMEOUT, 4 * PROBE_TIMEOUT);
        self.probe(HostSet::only(host), LookupUrgency::Optional, timeout);
    }

    /// Probes all hosts briefly, if that is due. The timeout is too short to prove a failure, so only responses count.
    pub(super) fn sweep_if_due(&self, is_declined: bool) {
        let Some((hosts, timeout)) = self.update(|table, now| table.claim_sweep(is_declined, now)) else {
            return;
        };
        let names = self.names(hosts);
        if names.iter().flat_map(|(_, name)| dns_cache::cached_addresses(name)).count() > 1 {
            self.probe_cached_addresses(&names, timeout.min(PROBE_TIMEOUT));
            self.update(|table, now| table.end_sweep(now));
        }
    }

    fn probe_cached_addresses(&self, names: &[(usize, String)], timeout: Duration) -> HostSet {
        let resolved: Vec<_> = names.iter().map(|(_, name)| dns_cache::cached_addresses(name)).collect();
        let (responses, mut responsive) = (health::probe(&resolved.concat(), timeout), HostSet::NONE);
        for ((host, name), addresses) in names.iter().zip(&resolved) {
            let response_of = |address: &SocketAddr| responses.iter().find(|one| one.address == *address);
            let own: Vec<_> = addresses.iter().filter_map(response_of).collect();
            if let Some(best) = self.record_probe(*host, &own) {
                dns_cache::promote_address(name, best);
                responsive.insert(*host);
            }
        }
        responsive
    }

    /// Records the best of the responses from one name's addresses, and returns its address.
    fn record_probe(&self, host: HostIndex, responses: &[&ProbeResponse]) -> Option<SocketAddr> {
        let standing = |response: &ProbeResponse| Standing::from(response.availability);
        let best = responses.iter().min_by_key(|response| standing(response))?;
        self.update(|table, now| {
            let entry = &mut table.hosts[host];
            let current = responses.iter().find(|response| Some(response.address) == entry.peer);
            entry.superseded_peer =
                current.filter(|current| standing(best) < standing(current)).map(|one| one.address);
            entry.state.record_probe(standing(best), best.round_trip_time, now);
            // Only its directory shows whether the host has caught up.
            if entry.state.is_behind() && standing(best) <= Standing::Stale {
                table.unread_directories.insert(host);
            }
        });
        Some(best.address)
    }
}
