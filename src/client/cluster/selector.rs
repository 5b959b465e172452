//! The host selector: the one place that decides which hosts a slot has, which of them it trusts, and in which order it
//! uses them. A Unix socket counts as a slot's only host.
//!
//! There is no monitoring thread, because programs may forbid threads. Surveys and probes run inside the calls that need
//! their results. What a process has learned survives fork, C_Finalize and C_Initialize.

mod probing;
mod surveying;
#[cfg(test)]
mod tests;

pub use surveying::{SurveyReport, SurveyedHost};

use super::host_state::{Standing, generate_random_u64};
use super::table::{Affinity, HostTable, LearnedMembers};
use crate::cluster::{HostIndex, HostSet};
use crate::transport::dial::{AddressChoice, ConnectionTimeouts, Dialer};
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::HealthMonitor;
use crate::transport::identity::ClientIdentity;
use crate::transport::stream::Stream;
use crate::transport::tls::TlsAuthError;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::notice::HostNotice;

/// The host tables of all slots. No other lock is taken, and no I/O is done, while this one is held. `fork::guard` holds
/// it during a fork.
static REGISTRY: Mutex<Vec<RegistryEntry>> = Mutex::new(Vec::new());

pub(crate) struct RegistryEntry {
    /// The configuration without its slot ID. `None` if the table is not shared.
    slot: Option<RemoteSlot>,
    table: HostTable,
}

pub(crate) type RegistryGuard = MutexGuard<'static, Vec<RegistryEntry>>;

pub(crate) fn lock() -> RegistryGuard {
    locked(&REGISTRY)
}

/// Chooses among a slot's hosts, and connects to them.
///
/// Selectors whose configurations differ only in the slot ID share what they learn. A forked child must use
/// [`HostSelector::for_child`].
pub struct HostSelector {
    slot: RemoteSlot,
    affinity: Affinity,
    /// The index of the slot's table in the registry.
    index: usize,
    reads_identity_file: bool,
    /// Held during a survey.
    surveying: Mutex<()>,
    survey_results: Mutex<SurveyResults>,
}

/// What the table says about one host at one moment.
#[derive(Clone, Copy)]
pub(crate) struct RoutingView {
    pub host: HostIndex,
    pub standing: Standing,
    /// Whether another host may accept a call if this one fails.
    pub can_fail_over: bool,
    /// All hosts that the program avoids.
    pub avoided: HostSet,
}

impl HostSelector {
    /// Reads the client's key and resolves the hosts' names now, before the process may drop its privileges or chroot.
    /// Errors are reported when a connection is needed.
    pub fn new(slot: RemoteSlot, affinity: Affinity) -> HostSelector {
        let index = register(&slot, Some(RemoteSlot { id: 0, ..slot.clone() }));
        let selector = HostSelector::from_index(slot, affinity, index, true);
        let _ = selector.identity();
        selector.prepare()
    }

    /// Creates a selector for an identity that is not in a file. It shares nothing with other selectors.
    pub fn with_identity(slot: RemoteSlot, identity: ClientIdentity) -> HostSelector {
        let index = register(&slot, None);
        let selector = HostSelector::from_index(slot, Affinity::ConfiguredOrder, index, false);
        selector.update(|table, now| table.adopt(identity, now));
        selector.prepare()
    }

    /// Returns a selector for a forked child, which prefers another host than its siblings.
    pub fn for_child(&self) -> HostSelector {
        let child =
            HostSelector::from_index(self.slot.clone(), self.affinity, self.index, self.reads_identity_file);
        child.with_table(|table| table.assign_to_process(std::process::id()));
        child
    }

    fn from_index(
        slot: RemoteSlot,
        affinity: Affinity,
        index: usize,
        reads_identity_file: bool,
    ) -> HostSelector {
        let (surveying, survey_results) = (Mutex::default(), Mutex::default());
        HostSelector { slot, affinity, index, reads_identity_file, surveying, survey_results }
    }

    fn prepare(self) -> HostSelector {
        self.with_table(|table| table.assign_to_process(std::process::id()));
        self.prefetch_names();
        self
    }

    fn prefetch_names(&self) {
        dns_cache::prefetch(self.names(HostSet::ALL).iter().map(|(_, name)| name.as_str()));
        if let Some(identity) = self.with_table(|table| table.identity.clone()) {
            identity.resolved.iter().for_each(|(name, saved)| dns_cache::fall_back_to(name, saved));
        }
    }

    /// The `HOST:PORT` of each of these hosts.
    fn names(&self, hosts: HostSet) -> Vec<(usize, String)> {
        self.with_table(|table| {
            let name = |host: HostIndex| Some((host, table.hosts[host].address.host()?.to_owned()));
            (hosts & table.occupied).iter().filter_map(name).collect()
        })
    }

    /// Runs `f` on the slot's table, with the current time.
    pub(crate) fn update<T>(&self, f: impl FnOnce(&mut HostTable, Instant) -> T) -> T {
        self.with_table(|table| f(table, Instant::now()))
    }

    pub(crate) fn with_table<T>(&self, f: impl FnOnce(&mut HostTable) -> T) -> T {
        f(&mut lock()[self.index].table)
    }

    /// Whether the slot is a Unix socket. There is then nothing to choose.
    pub(crate) fn is_socket(&self) -> bool {
        matches!(self.slot.service[..], [Address::Unix(_)])
    }

    /// Reads the identity file, and adopts it if it has changed.
    fn identity(&self) -> io::Result<Arc<ClientIdentity>> {
        let path = self.slot.identity.as_deref().filter(|_| self.reads_identity_file);
        let file = path.map(ClientIdentity::read_or_cached).transpose()?;
        self.update(|table, now| {
            file.into_iter().for_each(|file| table.adopt(file, now));
            table.identity.clone().ok_or_else(|| io::ErrorKind::InvalidInput.into())
        })
    }

    pub fn slot(&self) -> &RemoteSlot {
        &self.slot
    }

    /// The hosts that are in use now.
    pub fn hosts(&self) -> HostSet {
        self.with_table(|table| table.occupied)
    }

    pub fn count(&self) -> usize {
        self.hosts().len()
    }

    /// The address of an entry's current or last occupant. An entry that was never used has the first address.
    pub fn address(&self, host: HostIndex) -> Address {
        self.with_table(|table| table.hosts.get(host).unwrap_or(&table.hosts[0]).address.clone())
    }

    /// All hosts, the best first.
    pub fn ranking(&self) -> Vec<usize> {
        self.update(|table, now| table.ranking(self.affinity, now))
    }

    pub fn standing(&self, host: HostIndex) -> Standing {
        if self.is_socket() { Standing::Fresh } else { self.update(|table, now| table.standing(host, now)) }
    }

    /// Whether the host has an older member list than this client, while another responding host does not.
    pub fn is_behind(&self, host: HostIndex) -> bool {
        !self.is_socket()
            && self.update(|table, now| {
                table.hosts.get(host).is_some_and(|entry| entry.state.is_behind())
                    && table.occupied.iter().any(|other| {
                        let state = &table.hosts[other].state;
                        state.is_responding()
                            && !state.is_behind()
                            && table.standing(other, now) != Standing::Failed
                    })
            })
    }

    /// Whether `host` is better than `other`, whatever their distances.
    pub(crate) fn ranks_before(&self, host: HostIndex, other: HostIndex) -> bool {
        self.update(|table, now| table.rank(host, now) < table.rank(other, now))
    }

    /// The hosts for which [`HostSelector::is_behind`] holds.
    pub(crate) fn hosts_behind(&self) -> HostSet {
        self.hosts().filter(|host| self.is_behind(host))
    }

    /// The hosts whose standing is [`Standing::Failed`].
    pub fn failed_hosts(&self) -> HostSet {
        self.update(|table, now| table.occupied.filter(|host| table.standing(host, now) == Standing::Failed))
    }

    /// Whether no other host has a better standing, or the same standing and a much shorter distance.
    pub fn is_among_best(&self, host: HostIndex) -> bool {
        self.is_socket()
            || self.update(|table, now| table.best(HostSet::ALL, HostSet::NONE, now).contains(host))
    }

    pub(crate) fn view(&self, host: HostIndex) -> RoutingView {
        if self.is_socket() {
            return RoutingView {
                host,
                standing: Standing::Fresh,
                can_fail_over: false,
                avoided: HostSet::NONE,
            };
        }
        self.update(|table, now| {
            let mut others = table.occupied.without(host).iter();
            let can_fail_over = others.any(|other| table.standing(other, now) < Standing::Refusing);
            RoutingView {
                host,
                standing: table.standing(host, now),
                can_fail_over,
                avoided: table.avoided(now),
            }
        })
    }

    /// Returns the best of these hosts, without a probe.
    pub(crate) fn best_of(&self, hosts: HostSet) -> Option<HostIndex> {
        self.update(|table, now| table.pick(hosts, HostSet::NONE, self.affinity, |_| 0, now))
    }

    /// Returns the best other host for a call that the `excluded` ones have refused, if it is suitable. Before it gives up,
    /// it looks for new members, and probes the hosts that have failed at least `probe_after` ago.
    pub(crate) fn find_other_host(
        &self,
        excluded: HostSet,
        probe_after: Duration,
        is_suitable: impl Fn(HostIndex) -> bool,
    ) -> Option<HostIndex> {
        let best = || {
            self.choose(excluded, |_| 0)
                .filter(|host| self.standing(*host) != Standing::Failed && is_suitable(*host))
        };
        let is_due = |host: HostIndex| {
            self.update(|table, now| {
                table.hosts[host].state.failed_at.is_none_or(|time| now >= time + probe_after)
            })
        };
        best().or_else(|| {
            self.discover();
            best().or_else(|| {
                self.is_any_responding((self.failed_hosts() & !excluded).filter(is_due)).then(best)?
            })
        })
    }

    /// Whether a host is out of sync while another is in a better state, so that even running work must leave it. This
    /// may probe the other hosts.
    pub(crate) fn must_leave(&self, host: HostIndex) -> bool {
        matches!(self.standing(host), Standing::Stale | Standing::Refusing) && self.has_better_host(host)
    }

    /// Whether a request may be sent on a connection that was opened for this host. It may not if the host was removed,
    /// this client was revoked, the entry has a new occupant, or its name also leads to a better host.
    pub fn may_use(&self, host: HostIndex, stream: &Stream) -> bool {
        stream.host_key().zip(stream.peer()).is_none_or(|(key, peer)| {
            lock()[self.index].table.may_use(host, stream.host_generation, key, peer)
        })
    }

    /// Records that the host has responded. `notice` is the latest one on this connection.
    pub fn record_response(&self, host: HostIndex, stream: &Stream, notice: Option<HostNotice>) {
        let Some((key, peer)) = stream.host_key().zip(stream.peer()) else { return };
        self.update(|table, now| {
            if table.may_use(host, stream.host_generation, key, peer)
                && (notice.is_some() || !stream.has_alpn())
            {
                table.hosts[host].peer = Some(peer);
                table.record_key(host, *key, now);
                table.record_response(host, notice, now);
            }
        });
    }

    /// Puts a host into backoff. `wasted` is the time that a call lost on it.
    pub fn record_failure(&self, host: HostIndex, wasted: Duration) {
        if !self.is_socket() {
            self.update(|table, now| {
                table.hosts.get_mut(host).map(|entry| entry.state.record_failure(wasted, now))
            });
        }
    }

    /// Whether a trusted host has reported that this client was revoked. That is final until the identity file changes.
    pub fn is_revoked(&self) -> bool {
        let is_revoked = || lock()[self.index].table.is_revoked;
        if self.is_socket() || !is_revoked() {
            return false;
        }
        let _ = self.identity();
        is_revoked()
    }

    /// Returns the reason if this program cannot use any host, whatever the hosts' state.
    pub fn refusal(&self) -> Option<String> {
        let slot = self.slot.id;
        match self.slot.uses_tls().then(|| self.identity())? {
            Err(error) => Some(format!("this program cannot read the client's key for slot {slot}: {error}")),
            Ok(_) => lock()[self.index].table.is_revoked.then(|| {
                format!(
                    "the client of slot {slot} was revoked: enrol this machine again with `strongroom client join`"
                )
            }),
        }
    }

    /// What the client knows about the cluster's members. `None` without an identity.
    pub fn membership(&self) -> Option<LearnedMembers> {
        self.with_table(|table| table.identity.is_some().then(|| table.membership()))
    }

    /// Returns the best host that is not `excluded`, after any survey or probe that is due. `load` decides among equally
    /// good hosts, and must not take a lock. If all hosts have failed, returns the one that failed longest ago.
    pub fn choose(&self, excluded: HostSet, load: impl Fn(usize) -> usize) -> Option<usize> {
        if self.is_socket() {
            return (!excluded.contains(0)).then_some(0);
        }
        self.refresh();
        let mut probed = HostSet::NONE;
        loop {
            let (chosen, candidate) = self.update(|table, now| {
                let (chosen, candidate) = table.choose(!excluded, self.affinity, &load, now)?;
                let candidate = candidate.filter(|host| !probed.contains(*host));
                candidate.into_iter().for_each(|host| table.hosts[host].state.claim_probe(now));
                Some((chosen, candidate))
            })?;
            let Some(candidate) = candidate else { return Some(chosen) };
            self.probe_candidate(candidate);
            self.survey_progress_if_due();
            probed.insert(candidate);
        }
    }

    /// Runs any survey or sweep that is due. [`HostSelector::choose`] does this itself.
    pub fn refresh(&self) {
        if !self.is_socket() {
            self.survey_if_due();
            self.sweep_if_due(false);
            self.survey_progress_if_due();
        }
    }

    /// Whether a call that this host has declined should go elsewhere. The other hosts are probed first, because without
    /// etcd they all turn stale together, and the client should then keep its sessions here.
    pub fn has_better_host(&self, host: HostIndex) -> bool {
        if self.is_socket() {
            return false;
        }
        self.survey_if_due();
        self.sweep_if_due(true);
        let best = self.choose(HostSet::NONE, |_| 0).unwrap_or(host);
        self.update(|table, now| {
            let is_superseded = table
                .hosts
                .get(host)
                .is_some_and(|entry| entry.peer.is_some() && entry.peer == entry.superseded_peer);
            is_superseded || table.rank(best, now) < table.rank(host, now)
        })
    }
}

/// Returns the index of the table with this key, and creates the table if there is none.
fn register(slot: &RemoteSlot, key: Option<RemoteSlot>) -> usize {
    let (random_offset, mut registry) = (generate_random_u64() >> 32, lock());
    registry.iter().position(|entry| key.is_some() && entry.slot == key).unwrap_or_else(|| {
        registry
            .push(RegistryEntry { slot: key, table: HostTable::new(slot, random_offset, Instant::now()) });
        registry.len() - 1
    })
}

/// How long the results of a survey stand in for connection attempts. A host waits ten seconds for the first byte.
const SURVEY_RESULT_LIFETIME: Duration = Duration::from_secs(2);

/// What the last survey has left for the connection attempts that follow it.
#[derive(Default)]
struct SurveyResults {
    ended: Option<Instant>,
    /// The hosts that the caller will use, each with its connection.
    connections: Vec<(usize, Stream)>,
    /// The hosts that a TCP connection did not reach, so that the caller does not wait for them again.
    unreachable: Vec<(usize, io::Error)>,
}

impl SurveyResults {
    fn take(&mut self, host: HostIndex) -> Option<io::Result<Stream>> {
        if self.ended.is_some_and(|ended| ended.elapsed() > SURVEY_RESULT_LIFETIME) {
            *self = SurveyResults::default();
        }
        let is_usable = |(kept, stream): &(usize, Stream)| *kept == host && !stream.has_lost_descriptor();
        if let Some(index) = self.connections.iter().position(is_usable) {
            return Some(Ok(self.connections.swap_remove(index).1));
        }
        let index = self.unreachable.iter().position(|(failed, _)| *failed == host)?;
        Some(Err(self.unreachable.swap_remove(index).1))
    }
}

impl Drop for SurveyResults {
    fn drop(&mut self) {
        for (_, stream) in self.connections.iter().filter(|(_, stream)| stream.has_lost_descriptor()) {
            // Leak a reference to the socket, so that we never close a descriptor that is no longer ours.
            std::mem::forget(Arc::clone(stream.socket()));
        }
    }
}

impl HostSelector {
    /// Connects to a trusted host at this address, and runs the protocol's `handshake`. If that fails, tries the name's
    /// other addresses. `handshake` must read the host's first bytes and pass on the error unchanged, because that is
    /// where a revocation shows. The caller records a failure, and calls `dial::finish_handshake` after a success.
    pub(crate) fn connect<T>(
        &self,
        host: HostIndex,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
        handshake: impl Fn(Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        if let address @ Address::Unix(_) = self.address(host) {
            let dialer = Dialer::new(self.slot.clone(), Vec::new(), None);
            return dialer.dial_and_handshake(&address, target, timeouts, |stream| handshake(stream?));
        }
        self.identity()?;
        self.run_first_survey();
        match self.connect_to_trusted_host(host, target, timeouts, &handshake) {
            Err(error)
                if TlsAuthError::from_io_error(&error) == Some(TlsAuthError::UnknownHost)
                    && self.survey_for_unknown_key(host) =>
            {
                self.connect_to_trusted_host(host, target, timeouts, &handshake)
            }
            result => result,
        }
    }

    fn connect_to_trusted_host<T>(
        &self,
        host: HostIndex,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
        handshake: &impl Fn(Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        let (address, generation, dialer) = self.with_table(|table| -> io::Result<_> {
            if table.is_revoked {
                return Err(TlsAuthError::Revoked.into());
            }
            let entry = table.hosts.get(host).ok_or(io::ErrorKind::NotFound)?;
            let dialer = Dialer::new(self.slot.clone(), table.trusted.keys.clone(), table.identity.clone());
            Ok((entry.address.clone(), entry.generation, dialer))
        })?;
        let name = address.host().unwrap_or_default();
        let run_handshake = |mut stream: Stream| {
            stream.host_generation = generation;
            self.admit(host, &stream)?;
            handshake(stream).inspect_err(|error| {
                if TlsAuthError::from_io_error(error) == Some(TlsAuthError::Revoked) {
                    self.with_table(|table| table.is_revoked = true);
                }
            })
        };
        let left = matches!(target, AddressChoice::Any(_)).then(|| locked(&self.survey_results).take(host));
        match left.flatten() {
            Some(Ok(mut stream)) => {
                let peer = stream.peer().ok_or(io::ErrorKind::NotConnected)?;
                stream.monitor(HealthMonitor::for_host(name, peer, timeouts.health_check))?;
                stream.set_time_limit(Some(timeouts.handshake))?;
                match run_handshake(stream) {
                    Err(_) if dns_cache::cached_addresses(name).len() > 1 => {
                        dns_cache::demote_address(name, peer)
                    }
                    result => return result,
                }
            }
            // Try again only if the name has a new address.
            Some(Err(error)) if !dns_cache::refresh(name, urgency_of(target)) => return Err(error),
            _ => {}
        }
        dialer.dial_and_handshake(&address, target, timeouts, |stream| run_handshake(stream?))
    }

    /// Checks a new connection against what other threads have learned during its TLS handshake, and records its key.
    fn admit(&self, host: HostIndex, stream: &Stream) -> io::Result<()> {
        self.update(|table, now| match stream.host_key() {
            _ if table.is_revoked => Err(TlsAuthError::Revoked.into()),
            Some(key) if table.is_trusted(key) && table.hosts[host].generation == stream.host_generation => {
                // If the better address has failed, this one is the best that the name has.
                table.hosts[host].superseded_peer.take_if(|peer| Some(*peer) == stream.peer());
                table.record_key(host, *key, now);
                Ok(())
            }
            _ => Err(TlsAuthError::UnknownHost.into()),
        })
    }
}

fn urgency_of(target: AddressChoice) -> LookupUrgency {
    match target {
        AddressChoice::Any(urgency) => urgency,
        AddressChoice::Pinned(_) => LookupUrgency::Optional,
    }
}
