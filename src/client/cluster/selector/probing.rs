//! Health probes, by which the selector learns the availability and distance of hosts that it is not using.

use super::HostSelector;
use crate::cluster::host_state::Standing;
use crate::cluster::table::{HostSet, places_in};
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::{self, PROBE_TIMEOUT, ProbeResponse};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

impl HostSelector {
    /// Probes these hosts in parallel, and returns those that respond. If none does, repeats any DNS lookup that is due,
    /// and probes again. The others go into backoff.
    pub(crate) fn probe(&self, hosts: HostSet, urgency: LookupUrgency, timeout: Duration) -> HostSet {
        let (start, names) = (Instant::now(), self.names(hosts));
        let responsive = match self.probe_cached_addresses(&names, timeout) {
            0 if names.iter().any(|(_, name)| dns_cache::refresh(name, urgency)) => {
                self.probe_cached_addresses(&names, timeout)
            }
            responsive => responsive,
        };
        // During an outage all hosts are probed together, and each should get calls again as soon as it can.
        let wasted = if hosts.is_power_of_two() { start.elapsed() } else { Duration::ZERO };
        self.update(|table, now| {
            for place in places_in(hosts & table.occupied & !responsive) {
                table.places[place].state.record_failure(wasted, now);
            }
        });
        responsive
    }

    /// Probes a host that would be chosen if it were fresh.
    pub(super) fn probe_candidate(&self, place: usize) {
        let known = self.update(|table, _| table.places[place].state.round_trip_time());
        let timeout = (2 * known.unwrap_or_default()).clamp(PROBE_TIMEOUT, 4 * PROBE_TIMEOUT);
        self.probe(1 << place, LookupUrgency::Optional, timeout);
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
        let (responses, mut responsive) = (health::probe(&resolved.concat(), timeout), 0);
        for ((place, name), addresses) in names.iter().zip(&resolved) {
            let response_of = |address: &SocketAddr| responses.iter().find(|one| one.address == *address);
            let own: Vec<_> = addresses.iter().filter_map(response_of).collect();
            if let Some(best) = self.record_probe(*place, &own) {
                dns_cache::promote_address(name, best);
                responsive |= 1 << place;
            }
        }
        responsive
    }

    /// Records the best of the responses from one name's addresses, and returns its address.
    fn record_probe(&self, place: usize, responses: &[&ProbeResponse]) -> Option<SocketAddr> {
        let standing = |response: &ProbeResponse| Standing::from(response.availability);
        let best = responses.iter().min_by_key(|response| standing(response))?;
        self.update(|table, now| {
            let host = &mut table.places[place];
            let current = responses.iter().find(|response| Some(response.address) == host.peer);
            host.superseded_peer =
                current.filter(|current| standing(best) < standing(current)).map(|one| one.address);
            host.state.record_probe(standing(best), best.round_trip_time, now);
            // Only its directory shows whether the host has caught up.
            if host.state.is_behind() && standing(best) <= Standing::Stale {
                table.unread_directories |= 1 << place;
            }
        });
        Some(best.address)
    }
}
