//! What this host knows about one other member, and the limits on that member's connections.

use super::PeerStatus;
use super::copies::Connections;
use crate::report::HostReport;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_protocol::directory::MemberAddress;
use strongroom_token::Member;
use tokio::sync::{Notify, Semaphore};

/// The maximum number of tunnels that this host opens to one of a member's two etcd sockets.
const MAX_OUTBOUND_TUNNELS: usize = 48;
/// The maximum number of tunnels that one member may hold at this host. It leaves room for tunnels that have died
/// unnoticed.
pub(super) const MAX_INBOUND_TUNNELS: usize = 128;
/// The maximum number of connections on which one member exchanges updates. It needs one.
const MAX_INBOUND_EXCHANGES: usize = 8;
/// How long dialling must have failed before it is reported. After a start or a join, the first attempts often do.
const DIAL_GRACE_PERIOD: Duration = Duration::from_secs(4);

/// Members report every second.
const MAX_REPORT_AGE: Duration = Duration::from_secs(3);

pub(super) struct PeerLink {
    pub member: Member,
    pub state: Mutex<LinkState>,
    /// Makes this host send its next update, or dial again, without waiting.
    pub wake: Notify,
    /// Tunnels that this host has opened to the member's peer socket, and to its client socket.
    pub peer_tunnels: TunnelGroup,
    pub client_tunnels: TunnelGroup,
    /// Tunnels that the member has opened.
    pub inbound_tunnels: TunnelGroup,
    pub inbound_exchanges: Semaphore,
}

/// Tunnels that share a limit, and are closed together.
pub(super) struct TunnelGroup {
    pub permits: Semaphore,
    pub closed: Notify,
    /// When an attempt to open one last failed.
    pub failed_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
pub(super) struct LinkState {
    /// The member's newest address, with a valid signature.
    pub address: Option<MemberAddress>,
    /// Where the member answers this host's updates. `None` while it does not.
    pub connected_to: Option<SocketAddr>,
    /// The number of connections on which the member is sending updates.
    pub inbound_exchanges: usize,
    pub connections: Connections,
    /// Whether the member's last response called this process a copy.
    pub sees_original: bool,
    /// The number of the newest member list that the member has accepted.
    pub list_number: u64,
    /// The member's last report.
    pub report: Option<HostReport>,
    pub reported_at: Option<Instant>,
    /// The members that it listed with that report, in ascending order.
    pub members: Vec<Id>,
    /// When the member last sent an update on a connection of its own.
    pub last_inbound: Option<Instant>,
    /// Why the last attempt to reach the member failed.
    pub problem: Option<String>,
    /// When the first of the consecutive attempts failed.
    pub failing_since: Option<Instant>,
    /// The member has received everything that this host knew at this time, or could not be reached.
    pub settled_at: Option<Instant>,
    /// When this host found that the member was removed.
    pub removed_at: Option<Instant>,
    /// Whether the removed member needs no further notice.
    pub has_left: bool,
}

impl LinkState {
    pub(super) fn responds(&self) -> bool {
        self.connected_to.is_some() || self.inbound_exchanges > 0
    }

    /// Returns the report of a member that responds. Also checks its age, because this host's relay may be stuck.
    pub(super) fn recent_report(&self) -> Option<&HostReport> {
        let is_recent = self.reported_at.is_some_and(|time| time.elapsed() < MAX_REPORT_AGE);
        self.report.as_ref().filter(|_| is_recent && self.responds())
    }

    /// Returns whether the member keeps failing to answer at its published address.
    pub(super) fn is_dial_failing(&self) -> bool {
        let since = self.failing_since.and(self.failing_since.max(self.connections.inbound_since()));
        since.is_some_and(|since| since.elapsed() > DIAL_GRACE_PERIOD)
    }
}

impl TunnelGroup {
    fn new(limit: usize) -> TunnelGroup {
        TunnelGroup { permits: Semaphore::new(limit), closed: Notify::new(), failed_at: Mutex::new(None) }
    }

    pub(super) fn close(&self) {
        self.closed.notify_waiters();
    }
}

impl PeerLink {
    pub(super) fn new(member: Member) -> PeerLink {
        PeerLink {
            member,
            state: Mutex::default(),
            wake: Notify::new(),
            peer_tunnels: TunnelGroup::new(MAX_OUTBOUND_TUNNELS),
            client_tunnels: TunnelGroup::new(MAX_OUTBOUND_TUNNELS),
            inbound_tunnels: TunnelGroup::new(MAX_INBOUND_TUNNELS),
            inbound_exchanges: Semaphore::new(MAX_INBOUND_EXCHANGES),
        }
    }

    pub(super) fn close_outbound_tunnels(&self) {
        self.peer_tunnels.close();
        self.client_tunnels.close();
    }

    pub(super) fn close_all_tunnels(&self) {
        self.close_outbound_tunnels();
        self.inbound_tunnels.close();
    }

    /// Adopts an address if this member has signed it, and it is newer than the known one.
    pub(super) fn learn_address(&self, address: &MemberAddress) {
        if address.host != self.member.signing_key {
            return;
        }
        let mut state = self.state.lock();
        let is_newer = state.address.as_ref().is_none_or(|known| known.version < address.version);
        if is_newer && address.verified().is_some() {
            state.address = Some(address.clone());
            self.wake.notify_one();
        }
    }

    /// Returns the member's status, or `None` if it was removed.
    pub(super) fn status(&self) -> Option<PeerStatus> {
        let state = self.state.lock();
        state.removed_at.is_none().then(|| PeerStatus {
            id: self.member.id,
            name: self.member.name.clone(),
            address: state.address.as_ref().and_then(|signed| Address::tls(&signed.address)),
            report: state.report.clone(),
            list_number: state.list_number,
            responds: state.responds(),
            problem: state.problem.clone(),
        })
    }
}
