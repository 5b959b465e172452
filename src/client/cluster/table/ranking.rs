//! The order in which a client uses its hosts: by standing, then near before far, then by load, and then by affinity.

use super::{HostSet, HostTable, places_in, set_of};
use crate::cluster::host_state::Standing;
use crate::transport::tls::PublicKey;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::{Duration, Instant};
use strongroom_model::config::Address;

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
    pub(in crate::cluster) fn standing(&self, place: usize, now: Instant) -> Standing {
        match self.places.get(place).filter(|_| self.occupied & 1 << place != 0) {
            Some(host) if host.key.is_none_or(|key| self.is_trusted(&key)) && !self.is_obsolete(place) => {
                host.state.standing(now)
            }
            _ => Standing::Failed,
        }
    }

    /// Orders hosts by standing. Among stale hosts, those with an older member list come last.
    pub(in crate::cluster) fn rank(&self, place: usize, now: Instant) -> (Standing, bool) {
        let standing = self.standing(place, now);
        (standing, standing == Standing::Stale && self.places[place].state.is_behind())
    }

    /// Whether the address has failed and cannot lead to a missing member, because all of them respond elsewhere. The
    /// configured address of a replaced host thus costs no time.
    pub(super) fn is_obsolete(&self, place: usize) -> bool {
        let responds = |key: &PublicKey| {
            let mut places = places_in(self.occupied).map(|other| &self.places[other]);
            places.any(|other| other.key.as_ref() == Some(key) && other.state.is_responding())
        };
        let place = &self.places[place];
        place.state.failed_at.is_some()
            && place.key.is_none()
            && !self.trusted.keys.is_empty()
            && self.trusted.keys.iter().all(responds)
    }

    /// Whether the host is near, however near the others are.
    pub(super) fn is_certainly_near(&self, place: usize) -> bool {
        self.places[place].state.round_trip_time().is_some_and(|time| time <= NEAR_MARGIN)
    }

    /// The places with the best standing. Those in `assumed_fresh` count as fresh.
    fn with_best_standing(&self, among: HostSet, assumed_fresh: HostSet, now: Instant) -> HostSet {
        let standing = |place: &usize| match assumed_fresh & 1 << place {
            0 => self.rank(*place, now),
            _ => (Standing::Fresh, false),
        };
        let places = places_in(among & self.occupied);
        let best = places.clone().map(|place| standing(&place)).min();
        let equals = places_in(set_of(places.filter(|place| Some(standing(place)) == best)));
        if best == Some((Standing::Failed, false)) {
            return set_of(equals.min_by_key(|place| self.places[*place].state.failed_at));
        }
        set_of(equals)
    }

    /// The near ones of the places with the best standing. A host whose distance is unknown counts as near.
    pub(in crate::cluster) fn best(&self, among: HostSet, assumed_fresh: HostSet, now: Instant) -> HostSet {
        let equals = places_in(self.with_best_standing(among, assumed_fresh, now));
        let time = |place: usize| self.places[place].state.round_trip_time();
        let limit = equals.clone().filter_map(time).min().map(near_limit);
        set_of(equals.filter(|place| time(*place) <= limit))
    }

    /// Chooses one of the best places.
    pub(in crate::cluster) fn pick(
        &self,
        among: HostSet,
        assumed_fresh: HostSet,
        affinity: Affinity,
        load: impl Fn(usize) -> usize,
        now: Instant,
    ) -> Option<usize> {
        match affinity {
            Affinity::Process => places_in(self.best(among, assumed_fresh, now))
                .min_by_key(|place| (load(*place), *place != self.preferred, self.places[*place].weight)),
            Affinity::ConfiguredOrder => {
                places_in(self.with_best_standing(among, assumed_fresh, now)).min_by_key(|place| load(*place))
            }
        }
    }

    /// All places, the best first.
    pub(in crate::cluster) fn ranking(&self, affinity: Affinity, now: Instant) -> Vec<usize> {
        let mut left = self.occupied;
        let next = || self.pick(left, 0, affinity, |_| 0, now).inspect(|place| left &= !(1 << place));
        std::iter::from_fn(next).collect()
    }

    /// Returns the best place, and a place to probe first if that one may have become better.
    pub(in crate::cluster) fn choose(
        &self,
        among: HostSet,
        affinity: Affinity,
        load: impl Fn(usize) -> usize,
        now: Instant,
    ) -> Option<(usize, Option<usize>)> {
        let chosen = self.pick(among, 0, affinity, &load, now)?;
        let is_due = |place: &usize| self.places[*place].state.is_probe_due(now) && !self.is_obsolete(*place);
        let mut due = set_of(places_in(among & self.occupied).filter(is_due));
        // The call itself tests the chosen host, and a probe first pays only if that host has failed before.
        if self.places[chosen].state.failed_at.is_none() {
            due &= !(1 << chosen);
        }
        if due == 0 || self.occupied.is_power_of_two() || self.is_untried(chosen, now) {
            return Some((chosen, None));
        }
        let candidate = self.pick(among, due, affinity, &load, now);
        Some((chosen, candidate.filter(|place| due & 1 << place != 0)))
    }

    fn is_untried(&self, place: usize, now: Instant) -> bool {
        let state = &self.places[place].state;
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

    /// Chooses the order of places for a process, unless it has one. Successive processes prefer the hosts in turn.
    pub(in crate::cluster) fn assign_to_process(&mut self, process_id: u32) {
        if std::mem::replace(&mut self.process_id, process_id) == process_id {
            return;
        }
        for place in 0..self.places.len() {
            self.places[place].weight = self.weight_of(&self.places[place].address);
        }
        let mut places = places_in(self.possible_members());
        let turn = self.process_number() % places.clone().count().max(1) as u64;
        self.preferred = places.nth(turn as usize).unwrap_or_default();
    }

    /// Prefers another place if the preferred one no longer leads to a member.
    pub(super) fn replace_preferred(&mut self) {
        let possible = self.possible_members();
        if possible & 1 << self.preferred == 0 {
            let others = places_in(possible);
            self.preferred = others.min_by_key(|place| self.places[*place].weight).unwrap_or_default();
        }
    }

    /// Moves an even share of the processes to a host that has joined.
    pub(super) fn offer_preference(&mut self, joined: usize) {
        // The address decides which processes move, so that they are not the same ones at each replacement.
        let shift = hash(self.places[joined].address.host()) >> 32;
        if (self.process_number() + shift).is_multiple_of(self.trusted.keys.len() as u64) {
            self.preferred = joined;
        }
    }
}
