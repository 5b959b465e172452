//! The order in which a client uses its hosts: by standing, then near before far, then by load, and then by affinity.

use super::HostTable;
use crate::cluster::host_state::Standing;
use crate::cluster::{HostIndex, HostSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::{Duration, Instant};
use strongroom_model::config::Address;
use strongroom_protocol::directory::HostPublicKey;

/// Round-trip times that differ by no more than this count as equal. It covers the jitter of a busy machine.
const NEAR_MARGIN: Duration = Duration::from_millis(8);

/// How a client chooses among equally good hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Affinity {
    /// Each process prefers another host, which spreads the load.
    Process,
    /// Every process prefers the first host of the configuration, so that a command sees the changes of the previous one.
    /// Distance does not count, because its measurements differ from process to process.
    ConfiguredOrder,
}

/// The longest round-trip time that counts as near, given that of the nearest host.
pub(super) fn near_limit(nearest: Duration) -> Duration {
    nearest + nearest / 4 + NEAR_MARGIN
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

impl HostTable {
    pub(in crate::cluster) fn standing(&self, host: HostIndex, now: Instant) -> Standing {
        match self.hosts.get(host).filter(|_| self.occupied.contains(host)) {
            Some(entry) if entry.key.is_none_or(|key| self.is_trusted(&key)) && !self.is_obsolete(host) => {
                entry.state.standing(now)
            }
            _ => Standing::Failed,
        }
    }

    /// Orders hosts by standing. Among stale hosts, those with an older member list come last.
    pub(in crate::cluster) fn rank(&self, host: HostIndex, now: Instant) -> (Standing, bool) {
        let standing = self.standing(host, now);
        (standing, standing == Standing::Stale && self.hosts[host].state.is_behind())
    }

    /// Whether the address has failed and cannot lead to a missing member, because all of them respond elsewhere. The
    /// configured address of a replaced host thus costs no time.
    pub(super) fn is_obsolete(&self, host: HostIndex) -> bool {
        let responds = |key: &HostPublicKey| {
            let mut hosts = self.occupied.iter().map(|other| &self.hosts[other]);
            hosts.any(|other| other.key.as_ref() == Some(key) && other.state.is_responding())
        };
        let host = &self.hosts[host];
        host.state.failed_at.is_some()
            && host.key.is_none()
            && !self.trusted.keys.is_empty()
            && self.trusted.keys.iter().all(responds)
    }

    /// Whether the host is near, however near the others are.
    pub(super) fn is_certainly_near(&self, host: HostIndex) -> bool {
        self.hosts[host].state.round_trip_time().is_some_and(|time| time <= NEAR_MARGIN)
    }

    /// The hosts with the best standing. Those in `assumed_fresh` count as fresh.
    fn with_best_standing(&self, among: HostSet, assumed_fresh: HostSet, now: Instant) -> HostSet {
        let standing = |host: &HostIndex| match assumed_fresh.contains(*host) {
            false => self.rank(*host, now),
            true => (Standing::Fresh, false),
        };
        let hosts = (among & self.occupied).iter();
        let best = hosts.clone().map(|host| standing(&host)).min();
        let equals = HostSet::of(hosts.filter(|host| Some(standing(host)) == best)).iter();
        if best == Some((Standing::Failed, false)) {
            return HostSet::of(equals.min_by_key(|host| self.hosts[*host].state.failed_at));
        }
        HostSet::of(equals)
    }

    /// The near ones of the hosts with the best standing. A host whose distance is unknown counts as near.
    pub(in crate::cluster) fn best(&self, among: HostSet, assumed_fresh: HostSet, now: Instant) -> HostSet {
        let equals = self.with_best_standing(among, assumed_fresh, now).iter();
        let time = |host: HostIndex| self.hosts[host].state.round_trip_time();
        let limit = equals.clone().filter_map(time).min().map(near_limit);
        HostSet::of(equals.filter(|host| time(*host) <= limit))
    }

    /// Chooses one of the best hosts.
    pub(in crate::cluster) fn pick(
        &self,
        among: HostSet,
        assumed_fresh: HostSet,
        affinity: Affinity,
        load: impl Fn(usize) -> usize,
        now: Instant,
    ) -> Option<usize> {
        match affinity {
            Affinity::Process => self
                .best(among, assumed_fresh, now)
                .iter()
                .min_by_key(|host| (load(*host), *host != self.preferred, self.hosts[*host].weight)),
            Affinity::ConfiguredOrder => {
                self.with_best_standing(among, assumed_fresh, now).iter().min_by_key(|host| load(*host))
            }
        }
    }

    /// All hosts, the best first.
    pub(in crate::cluster) fn ranking(&self, affinity: Affinity, now: Instant) -> Vec<usize> {
        let mut left = self.occupied;
        let next = || {
            self.pick(left, HostSet::NONE, affinity, |_| 0, now).inspect(|host| left = left.without(*host))
        };
        std::iter::from_fn(next).collect()
    }

    /// Returns the best host, and a host to probe first if that one may have become better.
    pub(in crate::cluster) fn choose(
        &self,
        among: HostSet,
        affinity: Affinity,
        load: impl Fn(usize) -> usize,
        now: Instant,
    ) -> Option<(usize, Option<usize>)> {
        let chosen = self.pick(among, HostSet::NONE, affinity, &load, now)?;
        let is_due = |host: &HostIndex| self.hosts[*host].state.is_probe_due(now) && !self.is_obsolete(*host);
        let mut due = HostSet::of((among & self.occupied).iter().filter(is_due));
        // The call itself tests the chosen host, and a probe first pays only if that host has failed before.
        if self.hosts[chosen].state.failed_at.is_none() {
            due = due.without(chosen);
        }
        if due.is_empty() || self.occupied.len() == 1 || self.is_untried(chosen, now) {
            return Some((chosen, None));
        }
        let candidate = self.pick(among, due, affinity, &load, now);
        Some((chosen, candidate.filter(|host| due.contains(*host))))
    }

    fn is_untried(&self, host: HostIndex, now: Instant) -> bool {
        let state = &self.hosts[host].state;
        state.failed_at.is_none() && state.standing(now) == Standing::Unknown
    }

    /// A number that differs by one between processes with successive IDs, such as a server's forked workers.
    fn process_number(&self) -> u64 {
        self.random_offset + u64::from(self.process_id)
    }

    /// The rendezvous hash of an address. When a host fails, its processes spread over the others, and no other moves.
    pub(super) fn weight_of(&self, address: &Address) -> u64 {
        hash((self.process_number(), address.host()))
    }

    /// Chooses the order of hosts for a process, unless it has one. Successive processes prefer the hosts in turn.
    pub(in crate::cluster) fn assign_to_process(&mut self, process_id: u32) {
        // After a fork or C_Initialize, the program has another application.
        self.avoided.0 = HostSet::NONE;
        if std::mem::replace(&mut self.process_id, process_id) == process_id {
            return;
        }
        for host in 0..self.hosts.len() {
            self.hosts[host].weight = self.weight_of(&self.hosts[host].address);
        }
        let mut hosts = self.possible_members().iter();
        let turn = self.process_number() % hosts.clone().count().max(1) as u64;
        self.preferred = hosts.nth(turn as usize).unwrap_or_default();
    }

    /// Prefers another host if the preferred one no longer leads to a member.
    pub(super) fn replace_preferred(&mut self) {
        let possible = self.possible_members();
        if !possible.contains(self.preferred) {
            let others = possible.iter();
            self.preferred = others.min_by_key(|host| self.hosts[*host].weight).unwrap_or_default();
        }
    }

    /// Moves an even share of the processes to a host that has joined.
    pub(super) fn offer_preference(&mut self, joined: HostIndex) {
        // The address decides which processes move, so that they are not the same ones at each replacement.
        let shift = hash(self.hosts[joined].address.host()) >> 32;
        if (self.process_number() + shift).is_multiple_of(self.trusted.keys.len() as u64) {
            self.preferred = joined;
        }
    }
}
