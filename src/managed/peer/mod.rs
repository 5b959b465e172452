//! The relay: connects a cluster's hosts to each other, and carries etcd's traffic between them. docs/specification/peer-protocol.md
//! specifies the protocol.
//!
//! | module | purpose |
//! |---|---|
//! | `relay` | the shared state; follows the token's members, and leaves the cluster after a removal |
//! | `roster`, `link` | the members according to the token; what is known about each of the others |
//! | `conversation` | what a member, a removed host and an unknown key are told, and are believed |
//! | `counters`, `copies` | detect that this host was reverted, and that another runs twice |
//! | `outbound`, `inbound` | the two ends of a connection |
//! | `sockets`, `tunnel` | the Unix sockets that lead to the other hosts' etcd, and the tunnels behind them |
//! | `drain` | stops a member's changes before its removal |
//! | `message`, `frame`, `tls` | the wire format |

mod conversation;
mod copies;
mod counters;
mod drain;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod inbound;
mod link;
mod message;
mod outbound;
mod probe;
mod relay;
mod roster;
mod sockets;
#[cfg(test)]
mod test_hosts;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod tunnel;

use crate::report::HostReport;
pub use inbound::accept;
pub use probe::find_managed_host;
use relay::Relay;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_server::disk_monitor::DiskMonitor;
use strongroom_token::Token;
use tokio::sync::watch;

/// How often a host sends each member an update while nothing changes.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a host waits for the response to a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long [`Peers::announce_removals`] waits for the other hosts.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a starting host stays stale at most, while it dials each member for the first time.
const FIRST_DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// One token's connections to the other members of its cluster.
#[derive(Clone)]
pub struct Peers(Arc<Relay>);

/// What this host knows about another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub id: Id,
    pub name: String,
    pub address: Option<Address>,
    /// The member's last report, which is outdated unless it responds.
    pub report: Option<HostReport>,
    /// The number of the newest member list that the member has accepted.
    pub list_number: u64,
    /// Whether the hosts exchange reports, on a connection of either one.
    pub responds: bool,
    /// Why this host cannot connect to the member.
    pub problem: Option<String>,
}

/// Why this host's etcd must not run, and the host has no tunnels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Quarantine {
    /// These members have seen a later state of this host.
    Reverted(BTreeSet<Id>),
    /// Another process runs as this member.
    Copy,
}

impl Peers {
    /// Starts the relay on the current runtime, where it runs until that shuts down. On a removed host, it completes the
    /// departure. Fails with `ActionProhibited` if the token has never been a member of a cluster.
    pub fn start(
        token: &'static Token,
        disk: Arc<DiskMonitor>,
        own_report: watch::Receiver<HostReport>,
    ) -> Result<Peers> {
        let relay = Relay::new(token, disk, own_report)?;
        tokio::spawn(Arc::clone(&relay).follow_token());
        tokio::spawn(sockets::maintain(Arc::clone(&relay)));
        tokio::spawn(counters::maintain(Arc::clone(&relay)));
        Ok(Peers(relay))
    }

    /// Returns the other members, in the order of their IDs.
    pub fn list(&self) -> Vec<PeerStatus> {
        self.0.links().iter().filter_map(|link| link.status()).collect()
    }

    /// Returns a receiver that is signalled when the members change, or one's report, or whether one responds.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Returns whether this host was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.0.roster().is_removed()
    }

    pub(crate) fn has_hung_disk(&self) -> bool {
        self.0.disk.check_for_hang()
    }

    /// Returns this host's report, as the other members get it.
    pub(crate) fn own_report(&self) -> HostReport {
        self.0.report()
    }

    pub(crate) fn quarantine(&self) -> Option<Quarantine> {
        self.0.quarantine()
    }

    /// Ends the quarantine after a revert. The caller must have stored that the etcd member is never to run again.
    pub(crate) fn acknowledge_revert(&self, witnesses: &BTreeSet<Id>) {
        witnesses.iter().for_each(|witness| self.0.counters.lock().acknowledge(*witness));
    }

    /// Returns whether this host has verified a newer member list than its records give.
    pub(crate) fn has_outdated_list(&self) -> bool {
        self.0.newest_list().number > self.0.roster().list.number
    }

    /// Returns whether each running member has dialled this process since it started. Members dial its published address,
    /// as clients do, so this fails while their DNS caches have an earlier one.
    pub(crate) fn is_reachable(&self) -> bool {
        let responding = self.list().into_iter().filter(|peer| peer.responds);
        let silent_lists: Vec<_> = responding.filter_map(|peer| peer.report?.silent).collect();
        self.0.member_links().all(|link| {
            let (state, id) = (link.state.lock(), link.member.id.to_string());
            let is_running = state.responds() || silent_lists.iter().any(|silent| !silent.contains(&id));
            state.last_inbound.is_some() || !is_running
        })
    }

    /// Returns why this host must leave its clients to another member, as a clause. The last host that responds never must.
    pub(crate) fn find_reason_to_yield(&self) -> Option<&'static str> {
        let reason = self.0.report().find_impairment()?;
        let is_sound = |report: &HostReport| report.find_impairment().is_none();
        self.0
            .member_links()
            .any(|link| link.state.lock().recent_report().is_some_and(is_sound))
            .then_some(reason)
    }

    /// Returns whether all members respond, and list the same members as this host.
    pub(crate) fn have_same_members(&self) -> bool {
        let roster = self.0.roster();
        self.0.member_links().all(|link| {
            let state = link.state.lock();
            state.recent_report().is_some() && state.members.iter().eq(roster.members.keys())
        })
    }

    /// Returns why this host may lack changes although it has all that its etcd has, as a clause.
    pub(crate) fn doubt(&self) -> Option<String> {
        // The supervisor publishes the awaited members before it ends a quarantine, so the order matters.
        let (quarantine, awaited) = (self.quarantine(), self.0.own_report.borrow().awaited.clone());
        let is_starting = self.0.started_at.elapsed() < FIRST_DIAL_TIMEOUT
            && self.0.links().iter().any(|link| link.state.lock().settled_at.is_none());
        Some(match quarantine {
            Some(Quarantine::Reverted(_)) => "it was reverted to an earlier state".into(),
            Some(Quarantine::Copy) => "another process runs as this member".into(),
            None if !awaited.is_empty() => {
                let peers = self.list().into_iter().filter(|peer| awaited.contains(&peer.id.to_string()));
                let names: Vec<_> = peers.map(|peer| peer.name).collect();
                format!("it is waiting for the records of {}", names.join(", "))
            }
            None if self.has_outdated_list() => "the other hosts have a newer member list".into(),
            None if is_starting => "it is still dialling the other members".into(),
            None => return None,
        })
    }

    /// Exchanges signed addresses with whichever member answers at `HOST:PORT`, and returns its ID.
    pub(crate) async fn reconnect(&self, address: &str) -> std::io::Result<Id> {
        self.refresh().await;
        outbound::exchange_once(&self.0, address).await
    }

    /// Reads the members from the token now, instead of at the next poll.
    pub async fn refresh(&self) {
        // The next poll reports a token that cannot be read.
        let _ = self.0.refresh().await;
    }

    /// Cuts off the members that the token has removed, and tells the other hosts and the removed ones. Returns when
    /// each has been told or has not responded. A removed host that responds has handed over its last signature by then.
    pub async fn announce_removals(&self) {
        self.refresh().await;
        let (began, mut settled) = (Some(Instant::now()), self.0.settled.subscribe());
        self.0.links().iter().for_each(|link| link.wake.notify_one());
        let all =
            settled.wait_for(|()| self.0.links().iter().all(|link| link.state.lock().settled_at >= began));
        let _ = tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, all).await;
    }
}
