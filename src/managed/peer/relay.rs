//! The state that all connections of one token share, and the task that keeps it in sync with the token.

use super::counters::Counters;
use super::link::PeerLink;
use super::message::MAX_UPDATE_ENTRIES;
use super::roster::Roster;
use super::{Quarantine, outbound};
use crate::layout::EtcdLayout;
use crate::report::HostReport;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_protocol::directory::MemberAddress;
use strongroom_protocol::trust::TrustedHosts;
use strongroom_replication::member_records;
use strongroom_server::disk_monitor::DiskMonitor;
use strongroom_token::Token;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

/// How often the token is checked for changed members and addresses.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a removed host tries to hand over its last signature, before it erases its key regardless.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Relay {
    token: &'static Token,
    pub layout: EtcdLayout,
    pub disk: Arc<DiskMonitor>,
    /// The runtime that carries the members' traffic. Handshakes of incoming connections run elsewhere.
    pub runtime: Handle,
    pub own_report: watch::Receiver<HostReport>,
    /// A random number that identifies this process.
    pub run: u64,
    pub started_at: Instant,
    pub counters: Mutex<Counters>,
    roster: Mutex<Arc<Roster>>,
    /// The other members, and removed ones that may not know of their removal yet.
    links: Mutex<BTreeMap<Id, Arc<PeerLink>>>,
    /// The newest member list that an introduction has proved.
    pub proved_list: Mutex<Option<TrustedHosts>>,
    /// Whether a member has stored the last signature of this host, which is leaving.
    pub has_handed_over: AtomicBool,
    pub changes: watch::Sender<()>,
    /// Signalled whenever a link's `settled_at` has moved.
    pub settled: watch::Sender<()>,
    /// Held while removals are applied or the roster is loaded.
    membership_lock: tokio::sync::Mutex<()>,
    /// Limits the work for hosts that are not members to one thread.
    non_member_permit: Arc<Semaphore>,
}

impl Relay {
    pub(super) fn new(
        token: &'static Token,
        disk: Arc<DiskMonitor>,
        own_report: watch::Receiver<HostReport>,
    ) -> Result<Arc<Relay>> {
        let (layout, roster, mut run) = (EtcdLayout::of_token(token.path()), Roster::load(token)?, [0; 8]);
        strongroom_crypto::random::fill(&mut run)?;
        let relay = Arc::new(Relay {
            token,
            run: u64::from_be_bytes(run),
            started_at: Instant::now(),
            counters: Mutex::new(Counters::load(&layout, roster.own)),
            layout,
            disk,
            runtime: Handle::current(),
            own_report,
            roster: Mutex::new(Arc::new(roster)),
            links: Mutex::default(),
            proved_list: Mutex::default(),
            has_handed_over: AtomicBool::new(false),
            changes: watch::Sender::new(()),
            settled: watch::Sender::new(()),
            membership_lock: tokio::sync::Mutex::new(()),
            non_member_permit: Arc::new(Semaphore::new(1)),
        });
        relay.update_links();
        Ok(relay)
    }

    pub(super) fn roster(&self) -> Arc<Roster> {
        Arc::clone(&self.roster.lock())
    }

    pub(super) fn link(&self, member: Id) -> Option<Arc<PeerLink>> {
        self.links.lock().get(&member).cloned()
    }

    pub(super) fn links(&self) -> Vec<Arc<PeerLink>> {
        self.links.lock().values().cloned().collect()
    }

    pub(super) fn forget_link(&self, member: Id) {
        self.links.lock().remove(&member);
        self.settled.send_replace(());
    }

    pub(super) fn notify_change(&self) {
        self.changes.send_replace(());
    }

    /// Returns the supervisor's report, completed by what the relay knows.
    pub(super) fn report(&self) -> HostReport {
        // The supervisor publishes a revert before it acknowledges the witnesses, so the order matters.
        let has_witness = !self.counters.lock().witnesses.is_empty();
        let (mut report, mut silent) = (self.own_report.borrow().clone(), Vec::new());
        report.has_forgotten |= has_witness;
        report.has_hung_disk = self.disk.check_for_hang();
        if report.has_hung_disk {
            report.mark_stalled("The host's disk hangs. Repair it, or turn the host off.");
        }
        for link in self.member_links() {
            let (state, id) = (link.state.lock(), || link.member.id.to_string());
            report.copies.extend(state.connections.find_copies(Instant::now()).map(|copies| (id(), copies)));
            if state.is_dial_failing() {
                if state.responds() { report.inbound_only.push(id()) } else { silent.push(id()) }
            }
        }
        HostReport { silent: Some(silent), list_number: self.roster().list.number, ..report }
    }

    pub(super) fn member_links(&self) -> impl Iterator<Item = Arc<PeerLink>> {
        self.links().into_iter().filter(|link| link.state.lock().removed_at.is_none())
    }

    pub(super) fn quarantine(&self) -> Option<Quarantine> {
        let witnesses = self.counters.lock().witnesses.clone();
        if !witnesses.is_empty() {
            return Some(Quarantine::Reverted(witnesses));
        }
        // The last response of a silent member counts only while no other member answers.
        let verdicts = self.member_links().map(|link| {
            let state = link.state.lock();
            (state.connected_to.is_some(), state.sees_original)
        });
        verdicts.max().is_some_and(|(_, sees_original)| sees_original).then_some(Quarantine::Copy)
    }

    /// Cuts this host's etcd off from the others if it is quarantined, and tells the supervisor.
    pub(super) fn enforce_quarantine(&self) {
        if self.quarantine().is_some() {
            self.links().iter().for_each(|link| link.close_all_tunnels());
            self.notify_change();
        }
    }

    /// Returns the list of this token's members, or a newer one that an introduction has proved.
    pub(super) fn newest_list(&self) -> TrustedHosts {
        let own = self.roster().list.clone();
        self.proved_list.lock().clone().filter(|proved| proved.number > own.number).unwrap_or(own)
    }

    /// Returns the addresses for an update: this host's, and those that it knows of the other members.
    pub(super) fn addresses(&self) -> Vec<MemberAddress> {
        let roster = self.roster();
        let own_key = roster.members.get(&roster.own).map(|member| member.signing_key);
        let own = roster.directory.addresses.iter().filter(|address| Some(address.host) == own_key);
        let others = self.links().into_iter().filter_map(|link| link.state.lock().address.clone());
        own.cloned().chain(others).take(MAX_UPDATE_ENTRIES).collect()
    }

    /// Runs `work` on a thread that may wait for the token file.
    pub(super) async fn with_token<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Token) -> Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let token = self.token;
        let work = move || work(token).map_err(|error| error.name());
        self.runtime.spawn_blocking(work).await?.map_err(io::Error::other)
    }

    /// Like [`Relay::with_token`], for work that anybody on the network may be able to cause.
    pub(super) async fn for_non_member<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Token) -> Result<T> + Send + 'static,
    ) -> io::Result<T> {
        // The work holds the permit, because it continues when its connection is evicted.
        let permit = Arc::clone(&self.non_member_permit).acquire_owned().await.map_err(io::Error::other)?;
        self.with_token(move |token| (work(token), permit).0).await
    }

    /// Applies one member's removal notices. No other member's notices are applied meanwhile, so of two members that
    /// remove each other, only the first is obeyed.
    pub(super) async fn apply_removals(self: &Arc<Self>, mut notices: Vec<(Id, Vec<u8>)>) -> io::Result<()> {
        let own = self.roster().own;
        // A removed host applies nothing more, and needs the other removals to sign the right list.
        notices.sort_by_key(|(member, _)| *member == own);
        let apply = move |token: &Token| {
            notices
                .iter()
                .try_for_each(|(member, value)| member_records::apply_removal_notice(token, *member, value))
        };
        let guard = self.membership_lock.lock().await;
        let applied = self.with_token(apply).await;
        drop(guard);
        self.refresh().await.and(applied)
    }

    /// Loads the roster again, if the token has changed.
    pub(super) async fn refresh(self: &Arc<Self>) -> io::Result<()> {
        let _guard = self.membership_lock.lock().await;
        let known = self.roster();
        let load = move |token: &Token| {
            if token.is_directory_current(&known.stamp)? {
                return Ok(None);
            }
            // A restore can make the token leave its cluster.
            if token.member_id()?.is_none() {
                return Ok(known.identity.is_some().then(|| known.after_leaving()));
            }
            Roster::load(token).map(Some)
        };
        self.with_token(load).await?.into_iter().for_each(|roster| self.set_roster(roster));
        Ok(())
    }

    fn set_roster(self: &Arc<Self>, roster: Roster) {
        *self.roster.lock() = Arc::new(roster);
        self.update_links();
        self.notify_change();
    }

    /// Starts dialling new members, and cuts off removed ones.
    fn update_links(self: &Arc<Self>) {
        let (roster, mut links) = (self.roster(), self.links.lock());
        let others = roster.members.values().filter(|member| member.id != roster.own);
        for member in others.filter(|_| roster.identity.is_some()) {
            links.entry(member.id).or_insert_with(|| {
                let link = Arc::new(PeerLink::new(member.clone()));
                self.runtime.spawn(outbound::keep_in_contact(Arc::clone(self), Arc::clone(&link)));
                link
            });
        }
        for (id, link) in links.iter() {
            roster.directory.addresses.iter().for_each(|address| link.learn_address(address));
            let is_member = roster.members.contains_key(id);
            let mut state = link.state.lock();
            state.removed_at = (!is_member).then(|| state.removed_at.unwrap_or_else(Instant::now));
            if !is_member || roster.is_removed() {
                link.close_all_tunnels();
            }
            link.wake.notify_one();
        }
    }

    /// Follows the token's members until this host has left the cluster.
    pub(super) async fn follow_token(self: Arc<Self>) {
        let mut has_failed = false;
        while self.roster().identity.is_some() {
            let result = match self.roster().is_removed() {
                true => self.leave().await,
                false => self.refresh().await,
            };
            if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                log::warn!("cluster: the members cannot be updated from the token: {error}");
            }
            has_failed = result.is_err();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the links have handed over this host's last signature, and erases its key.
    async fn leave(self: &Arc<Self>) -> io::Result<()> {
        let mut changes = self.changes.subscribe();
        let handed_over = changes.wait_for(|()| self.has_handed_over.load(Ordering::Relaxed));
        if timeout(LEAVING_TIMEOUT, handed_over).await.is_err() {
            log::warn!("cluster: no member has accepted this host's signature of the remaining members");
        }
        let _guard = self.membership_lock.lock().await;
        self.set_roster(
            self.with_token(|token| token.erase_member_key().and_then(|()| Roster::load(token))).await?,
        );
        if self.roster().identity.is_some() {
            return Err(io::Error::other("this host has neither a member record nor its tombstone"));
        }
        log::info!("cluster: this host has erased the key that it had as a member");
        Ok(())
    }
}
