//! Everything that a process knows about one slot's hosts. This module does no I/O and reads no clock.
//!
//! Each address has an entry whose index is stable, so that sessions and sets can name it. Configured addresses keep their
//! entries for good. A learned address gives up its entry with its member, and the entry that has been vacant longest is
//! used next. Its generation then changes, which invalidates the connections of the last occupant.
//!
//! A client ranks its hosts by standing, then near before far, then by load, and then by affinity.

mod membership;
#[cfg(test)]
mod tests;

pub use membership::LearnedMembers;

use super::host_state::{HostState, MIN_BACKOFF, Standing};
use super::outage::CircuitBreaker;
use crate::cluster::{HostIndex, HostSet, MAX_HOSTS};
use crate::transport::identity::ClientIdentity;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::directory::{IdentityKey, MemberAddress};
use strongroom_protocol::notice::HostNotice;
use strongroom_protocol::trust::TrustedHosts;

/// The number of directory digests that a client remembers. Hosts that lag behind each other have different ones.
const MAX_KNOWN_DIGESTS: usize = 2 * MAX_HOSTS;
/// How long the member list counts as current after a survey of all hosts.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(60);
/// How long a program avoids a host that lacks its changes, or cannot restore its login.
const AVOIDANCE_TIME: Duration = Duration::from_secs(30);
/// The longest interval between two measurements of the hosts' distances.
const MAX_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct HostEntry {
    pub(super) address: Address,
    pub(super) generation: u64,
    pub(super) state: HostState,
    /// The key of the host that this address led to last, or that published it.
    pub(super) key: Option<IdentityKey>,
    /// The IP address from which the last response came.
    pub(super) peer: Option<SocketAddr>,
    /// An IP address that should be left, because another address of the same name leads to a better host.
    pub(super) superseded_peer: Option<SocketAddr>,
    /// This process's order among equal hosts.
    weight: u64,
    vacant_since: Option<Instant>,
}

pub(crate) struct HostTable {
    pub(super) hosts: Vec<HostEntry>,
    /// The entries that are not vacant.
    pub(super) occupied: HostSet,
    configured_count: usize,
    uses_discovery: bool,
    /// A random number that forked children inherit, and the process that the order of hosts was chosen for.
    random_offset: u64,
    process_id: u32,
    preferred: HostIndex,

    /// The identity file, as it was last read.
    pub(super) identity: Option<Arc<ClientIdentity>>,
    pub(super) trusted: TrustedHosts,
    token: Option<Id>,
    /// The keys that the process trusted first. Any other member has joined since.
    initial_keys: Vec<IdentityKey>,
    /// The keys that a member list has dropped. They are never trusted again.
    dropped_keys: Vec<IdentityKey>,
    /// The verified addresses of trusted hosts.
    member_addresses: Vec<MemberAddress>,
    pub(super) is_revoked: bool,

    pub(crate) breaker: CircuitBreaker,
    /// Healthy hosts that cannot serve this program, and until when. They must not count as failed, or the program would
    /// fall back to a stale host.
    avoided: (HostSet, Instant),
    /// The hosts that have closed a connection, and have not been asked since.
    pub(crate) disconnected: HostSet,

    pub(super) first_survey: FirstSurvey,
    /// The earliest time of the next survey.
    pub(super) next_survey: Instant,
    /// When all hosts were last surveyed.
    pub(super) last_confirmation: Instant,
    known_digests: Vec<u64>,
    /// The hosts that have announced a directory which the client has not read.
    pub(super) unread_directories: HostSet,
    /// When all hosts were last probed together, and how long after that their distances are measured again.
    last_sweep: Option<Instant>,
    next_measurement: Instant,
    measurement_interval: Duration,
}

/// A host's position before its distance counts. The least is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cluster) struct HostRank {
    standing: Standing,
    is_behind: bool,
    /// The number of stale hosts that know more.
    hosts_ahead: usize,
}

impl From<Standing> for HostRank {
    fn from(standing: Standing) -> HostRank {
        HostRank { standing, is_behind: false, hosts_ahead: 0 }
    }
}

/// The progress of the survey that precedes a process's first PIN.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstSurvey {
    Due,
    /// The client trusts a single host, so there is nobody else to ask.
    Skipped,
    Done,
}

impl HostTable {
    pub(super) fn new(slot: &RemoteSlot, random_offset: u64, now: Instant) -> HostTable {
        let mut table = HostTable {
            hosts: Vec::new(),
            occupied: HostSet::NONE,
            configured_count: slot.service.len(),
            uses_discovery: slot.discovery,
            random_offset,
            process_id: 0,
            preferred: 0,
            identity: None,
            trusted: TrustedHosts { number: 0, keys: Vec::new() },
            token: None,
            initial_keys: Vec::new(),
            dropped_keys: Vec::new(),
            member_addresses: Vec::new(),
            is_revoked: false,
            breaker: CircuitBreaker::default(),
            avoided: (HostSet::NONE, now),
            disconnected: HostSet::NONE,
            first_survey: FirstSurvey::Due,
            next_survey: now,
            last_confirmation: now,
            known_digests: Vec::new(),
            unread_directories: HostSet::NONE,
            last_sweep: None,
            next_measurement: now + MIN_BACKOFF,
            measurement_interval: MIN_BACKOFF,
        };
        for address in &slot.service {
            table.occupy(address.clone(), None, HostState::configured(now));
        }
        table
    }

    /// Gives an address an entry. Returns `None` if all are occupied.
    fn occupy(&mut self, address: Address, key: Option<IdentityKey>, state: HostState) -> Option<usize> {
        let longest_vacant = (!self.occupied)
            .iter()
            .min_by_key(|index| self.hosts.get(*index).and_then(|host| host.vacant_since))?;
        let host = HostEntry {
            generation: self.hosts.get(longest_vacant).map_or(0, |host| host.generation + 1),
            weight: self.weight_of(&address),
            address,
            state,
            key,
            peer: None,
            superseded_peer: None,
            vacant_since: None,
        };
        match self.hosts.get_mut(longest_vacant) {
            Some(vacant) => *vacant = host,
            None => self.hosts.push(host),
        }
        self.occupied.insert(longest_vacant);
        Some(longest_vacant)
    }

    pub(crate) fn avoided(&self, now: Instant) -> HostSet {
        if now < self.avoided.1 { self.avoided.0 } else { HostSet::NONE }
    }

    pub(crate) fn set_avoided(&mut self, hosts: HostSet, now: Instant) {
        self.avoided = (hosts, now + AVOIDANCE_TIME);
    }

    pub(super) fn is_trusted(&self, key: &IdentityKey) -> bool {
        self.trusted.keys.contains(key)
    }

    /// Whether requests may be sent on a connection that was opened for this generation of the entry.
    pub(super) fn may_use(
        &self,
        host: HostIndex,
        generation: u64,
        key: &IdentityKey,
        peer: SocketAddr,
    ) -> bool {
        let is_current =
            |host: &HostEntry| host.generation == generation && host.superseded_peer != Some(peer);
        !self.is_revoked && self.is_trusted(key) && self.hosts.get(host).is_some_and(is_current)
    }

    /// Records a response on an authenticated connection. A host of an older release sends no notice.
    pub(super) fn record_response(&mut self, host: HostIndex, notice: Option<HostNotice>, now: Instant) {
        self.hosts[host].state.record_response(notice.map(|notice| notice.availability).into(), now);
        self.hosts[host].state.record_progress(notice.and_then(|notice| notice.progress), now);
        // A host without a directory is in no cluster, as after a revert to the time before it.
        if self.trusted.number > 0 && notice.is_some_and(|notice| !notice.has_directory()) {
            self.hosts[host].state.set_behind(true, now);
            self.unread_directories.insert(host);
        }
        if notice.is_some_and(|notice| !self.is_known_digest(notice.directory_digest)) {
            self.unread_directories.insert(host);
        }
    }

    fn is_known_digest(&self, digest: u64) -> bool {
        digest == 0 || self.known_digests.contains(&digest)
    }

    /// Records that the client has read the whole directory with this digest.
    pub(super) fn record_digest(&mut self, digest: u64) {
        if !self.is_known_digest(digest) {
            self.known_digests.truncate(MAX_KNOWN_DIGESTS - 1);
            self.known_digests.insert(0, digest);
        }
    }

    /// The hosts whose directories the client should request now.
    pub(super) fn due_directories(&self, now: Instant) -> HostSet {
        // A short-lived program with a single host never pays for the request, unless that host sends it elsewhere.
        let is_urgent = |host: HostIndex| {
            self.first_survey == FirstSurvey::Skipped && self.standing(host, now) != Standing::Fresh
        };
        let unread = (self.unread_directories & self.occupied).iter();
        let is_due = |host: HostIndex| now >= self.next_survey + self.hosts[host].state.survey_backoff(now);
        HostSet::of(unread.filter(|host| is_due(*host) || is_urgent(*host)))
    }

    /// Whether it is time to ask a majority again. Otherwise a removed host could keep its clients for good, by claiming
    /// that it is fresh and that its directory has not changed.
    pub(super) fn is_confirmation_due(&self, now: Instant) -> bool {
        self.trusted.keys.len() > 1 && now >= self.last_confirmation + CONFIRMATION_INTERVAL
    }

    /// The addresses that may lead to a member.
    pub(super) fn possible_members(&self) -> HostSet {
        self.occupied.filter(|host| !self.is_obsolete(host))
    }

    /// Measures the hosts' distances soon, and then at growing intervals.
    pub(super) fn restart_measurements(&mut self, now: Instant) {
        (self.next_measurement, self.measurement_interval) = (now + MIN_BACKOFF, MIN_BACKOFF);
    }

    /// Returns the hosts that a sweep (a brief probe of all hosts at once) should cover now, and its timeout. A sweep
    /// looks for a fresh host each second while there is none, and now and then measures the distances.
    pub(super) fn claim_sweep(&mut self, is_declined: bool, now: Instant) -> Option<(HostSet, Duration)> {
        if self.last_sweep.is_some_and(|last| now < last + MIN_BACKOFF) {
            return None;
        }
        let best = self.occupied.iter().map(|host| self.standing(host, now)).min()?;
        let needs_fresh_host =
            is_declined || matches!(best, Standing::Draining | Standing::Stale | Standing::Refusing);
        if !needs_fresh_host && (now < self.next_measurement || best > Standing::Legacy) {
            return None;
        }
        let hosts = self.possible_members().iter();
        let times = hosts.clone().filter_map(|host| self.hosts[host].state.round_trip_time());
        let (hosts, reach) = if needs_fresh_host {
            (HostSet::of(hosts), times.max())
        } else {
            self.measurement_interval = (self.measurement_interval * 2).min(MAX_MEASUREMENT_INTERVAL);
            self.next_measurement = now + self.measurement_interval;
            let alive = hosts.filter(|host| self.hosts[*host].state.failed_at.is_none());
            if alive.clone().count() < 2 || alive.clone().all(|host| self.is_certainly_near(host)) {
                return None;
            }
            (HostSet::of(alive), times.min())
        };
        self.last_sweep = Some(now);
        Some((hosts, 2 * near_limit(reach.unwrap_or_default())))
    }

    /// Starts the pause between two sweeps again, so that a slow one does not follow the other at once.
    pub(super) fn end_sweep(&mut self, now: Instant) {
        self.last_sweep = Some(now);
    }

    pub(in crate::cluster) fn standing(&self, host: HostIndex, now: Instant) -> Standing {
        match self.hosts.get(host).filter(|_| self.occupied.contains(host)) {
            Some(entry) if entry.key.is_none_or(|key| self.is_trusted(&key)) && !self.is_obsolete(host) => {
                entry.state.standing(now)
            }
            _ => Standing::Failed,
        }
    }

    /// Orders hosts by standing. Among stale hosts, those with an older member list come last, and before them those that
    /// know less than others do.
    pub(in crate::cluster) fn rank(&self, host: HostIndex, now: Instant) -> HostRank {
        match self.standing(host, now) {
            Standing::Stale => {
                let state = &self.hosts[host].state;
                let others = self.stale_hosts(now).iter().map(|other| &self.hosts[other].state);
                let progress = others
                    .filter(|other| other.is_behind() == state.is_behind())
                    .filter_map(|other| other.progress(now));
                let hosts_ahead = state
                    .progress(now)
                    .map_or(0, |own| progress.filter(|other| other.is_ahead_of(&own)).count());
                HostRank { standing: Standing::Stale, is_behind: state.is_behind(), hosts_ahead }
            }
            standing => HostRank::from(standing),
        }
    }

    fn stale_hosts(&self, now: Instant) -> HostSet {
        self.occupied.filter(|host| self.standing(host, now) == Standing::Stale)
    }

    /// If the client must choose among stale hosts: those that have not reported their progress within `max_age`.
    pub(super) fn hosts_of_unknown_progress(&self, max_age: Duration, now: Instant) -> HostSet {
        if self.occupied.iter().any(|host| self.standing(host, now) <= Standing::Legacy) {
            return HostSet::NONE;
        }
        let stale = self.stale_hosts(now);
        stale.filter(|host| {
            stale.len() > 1 && self.hosts[host].state.progress_age(now).is_none_or(|age| age > max_age)
        })
    }

    /// Whether the address has failed and cannot lead to a missing member, because all of them respond elsewhere. The
    /// configured address of a replaced host thus costs no time.
    fn is_obsolete(&self, host: HostIndex) -> bool {
        let responds = |key: &IdentityKey| {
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
    fn is_certainly_near(&self, host: HostIndex) -> bool {
        self.hosts[host].state.round_trip_time().is_some_and(|time| time <= NEAR_MARGIN)
    }

    /// The hosts with the best standing. Those in `assumed_fresh` count as fresh.
    fn with_best_standing(&self, among: HostSet, assumed_fresh: HostSet, now: Instant) -> HostSet {
        let standing = |host: &HostIndex| match assumed_fresh.contains(*host) {
            false => self.rank(*host, now),
            true => HostRank::from(Standing::Fresh),
        };
        let hosts = (among & self.occupied).iter();
        let best = hosts.clone().map(|host| standing(&host)).min();
        let equals = HostSet::of(hosts.filter(|host| Some(standing(host)) == best)).iter();
        if best == Some(HostRank::from(Standing::Failed)) {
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
    fn weight_of(&self, address: &Address) -> u64 {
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
    fn replace_preferred(&mut self) {
        let possible = self.possible_members();
        if !possible.contains(self.preferred) {
            let others = possible.iter();
            self.preferred = others.min_by_key(|host| self.hosts[*host].weight).unwrap_or_default();
        }
    }

    /// Moves an even share of the processes to a host that has joined.
    fn offer_preference(&mut self, joined: HostIndex) {
        // The address decides which processes move, so that they are not the same ones at each replacement.
        let shift = hash(self.hosts[joined].address.host()) >> 32;
        if (self.process_number() + shift).is_multiple_of(self.trusted.keys.len() as u64) {
            self.preferred = joined;
        }
    }
}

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
fn near_limit(nearest: Duration) -> Duration {
    nearest + nearest / 4 + NEAR_MARGIN
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
