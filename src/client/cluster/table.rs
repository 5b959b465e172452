//! Everything that a process knows about one slot's hosts. This module does no I/O and reads no clock.
//!
//! Each address has an entry whose index is stable, so that sessions and sets can name it. Configured addresses keep their
//! entries for good. A learned address gives up its entry with its member, and the entry that has been vacant longest is
//! used next. Its generation then changes, which invalidates the connections of the last occupant.

mod membership;
mod ranking;
#[cfg(test)]
mod tests;

pub use membership::LearnedMembers;
pub use ranking::Affinity;

use super::host_state::{HostState, MIN_BACKOFF, Standing};
use super::outage::CircuitBreaker;
use crate::cluster::{HostIndex, HostSet, MAX_HOSTS};
use crate::transport::identity::ClientIdentity;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::directory::{HostPublicKey, MemberAddress};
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
    pub(super) key: Option<HostPublicKey>,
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
    initial_keys: Vec<HostPublicKey>,
    /// The keys that a member list has dropped. They are never trusted again.
    dropped_keys: Vec<HostPublicKey>,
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
    fn occupy(&mut self, address: Address, key: Option<HostPublicKey>, state: HostState) -> Option<usize> {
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

    pub(super) fn is_trusted(&self, key: &HostPublicKey) -> bool {
        self.trusted.keys.contains(key)
    }

    /// Whether requests may be sent on a connection that was opened for this generation of the entry.
    pub(super) fn may_use(
        &self,
        host: HostIndex,
        generation: u64,
        key: &HostPublicKey,
        peer: SocketAddr,
    ) -> bool {
        let is_current =
            |host: &HostEntry| host.generation == generation && host.superseded_peer != Some(peer);
        !self.is_revoked && self.is_trusted(key) && self.hosts.get(host).is_some_and(is_current)
    }

    /// Records a response on an authenticated connection. A host of an older release sends no notice.
    pub(super) fn record_response(&mut self, host: HostIndex, notice: Option<HostNotice>, now: Instant) {
        self.hosts[host].state.record_response(notice.map(|notice| notice.availability).into(), now);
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
        Some((hosts, 2 * ranking::near_limit(reach.unwrap_or_default())))
    }

    /// Starts the pause between two sweeps again, so that a slow one does not follow the other at once.
    pub(super) fn end_sweep(&mut self, now: Instant) {
        self.last_sweep = Some(now);
    }
}
