//! Load balancing and failover across the hosts of one slot. A Unix socket counts as a slot's only host.
//!
//! There is no monitoring thread, because programs may forbid threads. A failed host is skipped for a backoff period.
//! After that, the next call that would use it runs a health check first. During a long outage of all hosts, the
//! circuit breaker in `outage` decides which call probes them.

use crate::pkcs11::connection::{Answered, Manner, Missed, Service, host_of};
use crate::pkcs11::outage::{Admission, Breaker, HostSet};
use crate::transport::alive::{self, PROBE_TIMEOUT};
use crate::transport::dial::Dialer;
use crate::transport::resolver::{self, Need};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::RoomFor;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::{Address, RemoteSlot};

/// A failed host is skipped for this multiple of the time that it cost a call, within the bounds below.
const REST: u32 = 60;
const SHORTEST_REST: Duration = Duration::from_secs(1);
const LONGEST_REST: Duration = Duration::from_secs(60);

pub struct Hosts {
    dialer: Arc<Dialer>,
    breaker: Breaker,
    all: Vec<Host>,
    room_for: RoomFor,
    /// A random offset that forked children inherit. Together with the process ID it selects the preferred host, so
    /// that a server's worker processes are spread round-robin over the hosts.
    chance: usize,
    first: usize,
}

struct Host {
    service: Service,
    /// The number of this process's calls that are in flight at this host.
    busy: AtomicUsize,
    rest: Mutex<Option<Rest>>,
}

#[derive(Clone, Copy)]
struct Rest {
    since: Instant,
    time: Duration,
}

pub type Machine = (usize, Option<std::net::SocketAddr>);

/// The destination of a request.
#[derive(Clone, Copy)]
pub enum To {
    /// The current application of the host with this index, or a new one if there is none.
    Host(usize),
    Application(u64),
}

/// Counts a call as in flight at a host until it is dropped.
pub struct Busy<'a>(&'a AtomicUsize);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

impl Hosts {
    pub fn new(slot: RemoteSlot, room_for: RoomFor) -> Hosts {
        resolver::prefetch(slot.service.iter().filter_map(Address::host));
        let breaker = Breaker::of(&slot);
        Hosts::of(Arc::new(Dialer::new(slot)), breaker, room_for, random() as u16 as usize)
    }

    /// The same hosts for a forked child, without connections.
    pub fn for_child(&self) -> Hosts {
        Hosts::of(Arc::clone(&self.dialer), self.breaker.clone(), self.room_for, self.chance)
    }

    fn of(dialer: Arc<Dialer>, breaker: Breaker, room_for: RoomFor, chance: usize) -> Hosts {
        let count = dialer.slot.service.len();
        let host = |place| Host {
            service: Service::new(&dialer, &breaker, place, room_for),
            busy: AtomicUsize::new(0),
            rest: Mutex::new(None),
        };
        let (all, first) = ((0..count).map(host).collect(), (chance + std::process::id() as usize) % count);
        Hosts { dialer, breaker, all, room_for, chance, first }
    }

    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// The indices of all hosts, in this process's order of preference.
    pub fn in_order(&self) -> impl Iterator<Item = usize> + use<> {
        (self.first..self.count()).chain(0..self.first)
    }

    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.all.iter().map(|host| &host.service)
    }

    /// Whether a service of this slot has answered this process or one of its ancestors, even before a C_Finalize.
    pub fn was_there(&self) -> bool {
        self.breaker.has_answered()
    }

    /// Whether C_GetSlotInfo and C_GetSlotList report the token: it is present for as long as calls wait for its service.
    ///
    /// NSS and Java never ask again about a token that cannot be removed, so they keep their keys through a longer outage. A
    /// program that initializes during one must see the token as absent, or NSS disables the slot for good.
    pub fn is_present(&self) -> bool {
        // Programs ask often, and an unreachable host would delay them each time.
        self.dialer.slot.is_at_hosts() && self.is_expected()
            || self.is_there()
            || self.is_expected() && !self.breaker.has_failed_for_long()
    }

    /// Whether calls should wait for a service: one has answered before, and the circuit breaker is closed.
    pub fn is_expected(&self) -> bool {
        self.was_there() && !self.breaker.is_open()
    }

    /// Checks whether any of the services is reachable.
    pub fn is_there(&self) -> bool {
        (0..self.count()).any(|_| {
            let host = self.preferred();
            let is_there = self.is_admitted(host)
                && self.all[host].service.is_there(self.manner(host, Manner::default()));
            self.note(host, is_there);
            is_there
        })
    }

    /// Whether the circuit breaker lets a call go to this host.
    fn is_admitted(&self, host: usize) -> bool {
        !self.breaker.is_failing()
            || self.all[host].service.present().is_some()
            || self.reachable().is_none_or(|hosts| hosts & 1 << host != 0)
    }

    /// While the circuit breaker is open: the hosts that calls may connect to. Probes them if that is due.
    fn reachable(&self) -> Option<HostSet> {
        let timeout = match self.breaker.admit() {
            Admission::All => return None,
            Admission::Only(hosts) => return Some(hosts),
            Admission::Probe(timeout) => timeout,
        };
        let begun = Instant::now();
        let reachable = match &self.dialer.slot.service[..] {
            // A socket that was missing may now start its service on demand, which takes longer than a probe allows.
            [Address::Unix(path)] => {
                HostSet::from(self.breaker.is_refused_locally() || !alive::socket_hangs(path, timeout))
            }
            _ => self.probe(HostSet::MAX, Need::Urgent, timeout),
        };
        self.breaker.probed(reachable, begun.elapsed(), self.services().all(Service::is_local));
        (0..self.count()).for_each(|host| self.note(host, reachable & 1 << host != 0));
        Some(reachable)
    }

    /// Probes the cached addresses of these hosts in parallel, and returns the hosts that respond. If none does, their
    /// addresses may have changed, so names that are due for a refresh are resolved again.
    fn probe(&self, hosts: HostSet, need: Need, timeout: Duration) -> HostSet {
        let names = || {
            let chosen = self.services().enumerate().filter(|(host, _)| hosts & 1 << host != 0);
            chosen.filter_map(|(host, service)| Some((host, service.address().host()?)))
        };
        let probe_cached = || {
            let addresses: Vec<_> = names().flat_map(|(_, name)| resolver::cached(name)).collect();
            let (answered, mut reachable) = (alive::probe(&addresses, timeout), 0);
            for (host, name) in names() {
                if let Some(address) = resolver::cached(name).into_iter().find(|one| answered.contains(one)) {
                    resolver::promote(name, address);
                    reachable |= 1 << host;
                }
            }
            reachable
        };
        match probe_cached() {
            0 if names().any(|(_, name)| resolver::refresh(name, need)) => probe_cached(),
            reachable => reachable,
        }
    }

    /// Returns a host that passes a health check now. A failed check does not start an outage.
    pub fn responsive(&self) -> Option<usize> {
        let hosts = self.reachable().unwrap_or_else(|| match &self.dialer.slot.service[..] {
            [Address::Unix(path)] => {
                let accepts = crate::transport::socket::open(path, PROBE_TIMEOUT).is_ok();
                HostSet::from(accepts && !alive::socket_hangs(path, PROBE_TIMEOUT))
            }
            _ => self.probe(HostSet::MAX, Need::Optional, PROBE_TIMEOUT),
        });
        self.in_order().find(|host| hosts & 1 << host != 0)
    }

    /// Whether this application still exists, as far as the client knows.
    pub fn has(&self, application: u64) -> bool {
        self.all[host_of(application)].service.present() == Some(application)
    }

    /// Identifies the machine that has a host's current application. A host name with several addresses stands for
    /// several machines.
    pub fn machine(&self, host: usize) -> Machine {
        (host, self.all[host].service.peer())
    }

    /// Whether a host has failed and has not responded since.
    pub fn is_resting(&self, host: usize) -> bool {
        locked(&self.all[host].rest).is_some()
    }

    /// Whether another host is available for failover.
    pub fn has_other(&self, host: usize) -> bool {
        (0..self.count()).any(|other| other != host && !self.is_resting(other))
    }

    /// Returns the usable host with the fewest in-flight calls from this process.
    pub fn least_busy(&self) -> usize {
        let mut order: Vec<usize> = self.in_order().collect();
        order.sort_by_cached_key(|host| self.all[*host].busy.load(Ordering::Relaxed));
        self.first_usable(order.into_iter())
    }

    /// The host that this process prefers.
    pub fn preferred(&self) -> usize {
        self.first_usable(self.in_order())
    }

    /// Returns the first of these hosts that is not in backoff. If all are, returns the one that failed longest ago.
    fn first_usable(&self, mut order: impl Iterator<Item = usize>) -> usize {
        if let Some(reachable) = self.reachable() {
            return order.find(|host| reachable & 1 << host != 0).unwrap_or(self.first);
        }
        let failed = |host: &usize| locked(&self.all[*host].rest).map(|rest| rest.since);
        let usable = order.find(|host| self.count() == 1 || self.is_usable(*host));
        usable.or_else(|| self.in_order().min_by_key(failed)).unwrap_or_default()
    }

    fn is_usable(&self, host: usize) -> bool {
        let begun = Instant::now();
        match &mut *locked(&self.all[host].rest) {
            None => return true,
            Some(rest) if begun < rest.since + rest.time => return false,
            // Extend the backoff, so that other threads do not probe at the same time.
            Some(rest) => *rest = Rest { since: begun, time: LONGEST_REST },
        }
        let service = &self.all[host].service;
        let answers =
            service.address().host().is_none() || self.probe(1 << host, Need::Optional, PROBE_TIMEOUT) != 0;
        if answers {
            self.note(host, true);
        } else {
            self.rest(host, begun.elapsed());
            // Calls may never get to this host, and the breaker opens only when every host has failed.
            if self.breaker.is_failing() {
                self.breaker.failed(host, begun, service.is_local());
            }
        }
        answers
    }

    fn note(&self, host: usize, has_answered: bool) {
        match has_answered {
            true => *locked(&self.all[host].rest) = None,
            false => self.rest(host, Duration::ZERO),
        }
    }

    /// Puts a host into backoff after it cost a call the time `wasted`. Jitter keeps programs from all retrying at
    /// once.
    fn rest(&self, host: usize, wasted: Duration) {
        let time = (wasted * REST).clamp(SHORTEST_REST, LONGEST_REST);
        let time = time - time * u32::from(random() as u8) / 1024;
        *locked(&self.all[host].rest) = Some(Rest { since: Instant::now(), time });
    }

    /// Abandons an application, and puts its host into backoff.
    pub fn give_up(&self, application: u64, wasted: Duration) {
        self.rest(host_of(application), wasted);
        self.all[host_of(application)].service.lose(application);
    }

    pub fn busy(&self, host: usize) -> Busy<'_> {
        self.all[host].busy.fetch_add(1, Ordering::Relaxed);
        Busy(&self.all[host].busy)
    }

    fn manner(&self, host: usize, manner: Manner) -> Manner {
        Manner { has_other: self.has_other(host), ..manner }
    }

    /// Sends requests with [`ConnectionPool::call`], and records whether the host responded.
    pub fn call(
        &self,
        to: To,
        manner: Manner,
        messages: (&[u8], usize),
        take: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> std::result::Result<Answered, Missed> {
        let (host, application) = match to {
            To::Host(host) if !self.is_admitted(host) => {
                let why = self
                    .dialer
                    .key_problem()
                    .unwrap_or_else(|| format!("no service answers at {}", self.dialer.slot.place()));
                return Err(Missed::Absent(Error::TokenNotPresent.because(why)));
            }
            To::Host(host) => (host, None),
            To::Application(application) => (host_of(application), Some(application)),
        };
        let answered = self.all[host].service.call(application, self.manner(host, manner), messages, take);
        match answered {
            _ if self.count() == 1 => {}
            Ok(_) => self.note(host, true),
            Err(Missed::Absent(_) | Missed::Cut(_)) => self.note(host, false),
            Err(Missed::Ended | Missed::Refused(_)) => {}
        }
        answered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hosts with unreachable addresses. The tests never connect to them.
    fn three() -> Hosts {
        let service = vec![Address::Unix("nowhere".into()); 3];
        Hosts::new(RemoteSlot { id: 0, service, account: None, identity: None, theirs: 0 }, |_| Ok(()))
    }

    #[test]
    fn calls_are_spread_evenly_and_one_thread_stays_where_it_is() {
        let hosts = three();
        assert!((0..10).all(|_| hosts.least_busy() == hosts.preferred()));
        let under_way: Vec<_> = (0..30).map(|_| hosts.busy(hosts.least_busy())).collect();
        assert!(hosts.all.iter().all(|host| host.busy.load(Ordering::Relaxed) == under_way.len() / 3));
    }

    #[test]
    fn a_host_that_failed_is_left_alone_while_there_are_others() {
        let hosts = three();
        let order: Vec<usize> = hosts.in_order().collect();
        for failed in &order {
            assert_eq!(hosts.least_busy(), *failed);
            hosts.rest(*failed, LONGEST_REST);
        }
        assert!(!hosts.has_other(order[0]));
        assert_eq!(hosts.least_busy(), order[0], "it failed longest ago");
    }
}
