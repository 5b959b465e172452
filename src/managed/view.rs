//! The state of a managed etcd as one host's service sees it, and how many failures it tolerates.

use crate::etcd::voter_target;
use crate::report::HostReport;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use strongroom_model::Id;
use strongroom_replication::etcd_client::EtcdMember;

/// What a host's service knows about the cluster. It is sent as JSON on the control socket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterView {
    /// The process ID of the service.
    pub pid: u32,
    pub this_host: HostView,
    /// The other members that this host trusts.
    pub peers: Vec<HostView>,
    /// etcd's members, as a voter last listed them. `None` if no voter has responded since the service started.
    pub etcd_members: Option<Vec<EtcdMemberView>>,
    /// Whether a voter has just answered a linearizable read.
    pub has_quorum: bool,
    /// Whether the other members keep to another process that runs as this member.
    pub is_copy: bool,
}

/// One member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostView {
    /// The member ID, as text.
    pub id: String,
    pub name: String,
    /// The address of the host's service, as `host:port`.
    pub address: Option<String>,
    /// Whether the host's service has reported within the last few seconds.
    pub responds: bool,
    /// The host's last report, which is outdated unless the host responds.
    pub report: Option<HostReport>,
    /// Why the last attempt to reach the host failed.
    pub error: Option<String>,
}

/// One member of etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EtcdMemberView {
    pub etcd_id: u64,
    /// The member ID of its host, as text. `None` if its peer URL names no host.
    pub host: Option<String>,
    pub is_learner: bool,
}

impl ClusterView {
    /// Returns all members, beginning with this host.
    pub fn hosts(&self) -> impl Iterator<Item = &HostView> {
        std::iter::once(&self.this_host).chain(&self.peers)
    }

    pub fn host(&self, member: Id) -> Option<&HostView> {
        self.hosts().find(|host| host.id == member.to_string())
    }

    pub fn voters(&self) -> impl Iterator<Item = &EtcdMemberView> {
        self.etcd_members.iter().flatten().filter(|member| !member.is_learner)
    }

    /// Returns the voters whose hosts respond and report that they are running.
    pub fn live_voters(&self) -> impl Iterator<Item = &EtcdMemberView> {
        self.voters().filter(|voter| {
            self.current_reports()
                .any(|report| report.etcd_member == Some(voter.etcd_id) && report.is_voter())
        })
    }

    /// Returns how many more voters can fail before etcd loses its quorum, or `None` if it has none now. It counts the
    /// voters as the host does that reaches the fewest of them, among the hosts whose etcd has a leader.
    pub fn tolerated_failures(&self) -> Option<usize> {
        let count_reached = |from: &HostView| {
            let is_cut = |id: &String| self.hosts().any(|to| to.id == *id && from.is_partitioned_from(to));
            self.live_voters().filter(|voter| !voter.host.as_ref().is_some_and(is_cut)).count()
        };
        let working =
            self.hosts().filter(|host| host.current_report().is_some_and(|report| report.has_leader));
        let fewest = working.map(count_reached).fold(self.live_voters().count(), usize::min);
        self.has_quorum.then(|| fewest.saturating_sub(self.voters().count() / 2 + 1))
    }

    /// Returns whether this host does not vote, although etcd counts it as a voter or has too few. A host can be in sync
    /// without voting, through the etcd of the others.
    pub fn lacks_own_vote(&self) -> bool {
        let is_own = |voter: &EtcdMemberView| voter.host.as_ref() == Some(&self.this_host.id);
        let is_needed =
            self.voters().any(is_own) || self.voters().count() < voter_target(self.hosts().count());
        let has_leader = self.this_host.current_report().is_some_and(|report| report.has_leader);
        is_needed && !(has_leader && self.live_voters().any(is_own))
    }

    /// Returns the pairs of responding hosts that have no connection with each other.
    pub fn cut_links(&self) -> impl Iterator<Item = (&HostView, &HostView)> {
        let pairs = self.hosts().flat_map(|one| self.hosts().map(move |other| (one, other)));
        pairs.filter(|(one, other)| {
            (&one.name, &one.id) < (&other.name, &other.id) && one.is_partitioned_from(other)
        })
    }

    /// Returns the addresses of two processes that run as this member, the older first, if any host sees two.
    pub fn copies_of(&self, host: &HostView) -> Option<[IpAddr; 2]> {
        self.current_reports().find_map(|report| report.copies.get(&host.id).copied())
    }

    /// Returns a responding host whose records give a member list after the one with this number.
    pub fn find_newer_list(&self, number: u64) -> Option<&HostView> {
        self.peers.iter().find(|peer| peer.list_number() > number)
    }

    pub fn has_two_leaders(&self) -> bool {
        self.current_reports().any(|report| report.sees_two_leaders)
    }

    pub fn current_reports(&self) -> impl Iterator<Item = &HostReport> {
        self.hosts().filter_map(HostView::current_report)
    }
}

impl EtcdMemberView {
    pub(crate) fn of_members(members: Vec<EtcdMember>) -> Vec<EtcdMemberView> {
        let view = |member: EtcdMember| EtcdMemberView {
            etcd_id: member.id,
            host: member.host().map(|host| host.to_string()),
            is_learner: member.is_learner,
        };
        members.into_iter().map(view).collect()
    }
}

impl HostView {
    /// Returns the host's report, if the host responds.
    pub fn current_report(&self) -> Option<&HostReport> {
        self.report.as_ref().filter(|_| self.responds)
    }

    /// Returns whether the host responds, and its disk completes writes.
    pub fn is_working(&self) -> bool {
        self.responds && !self.report.as_ref().is_some_and(|report| report.has_hung_disk)
    }

    /// Returns the number of the host's member list, or 0 if it does not tell.
    pub fn list_number(&self) -> u64 {
        self.current_report().map_or(0, |report| report.list_number)
    }

    /// Returns whether this host reports a connection with the other, or `None` if it does not tell.
    pub fn reaches(&self, other: &HostView) -> Option<bool> {
        Some(!self.current_report()?.silent.as_ref()?.contains(&other.id))
    }

    /// After a restart, one of the two reports is outdated. So neither may contradict the other.
    fn is_partitioned_from(&self, other: &HostView) -> bool {
        self.responds && other.responds && self.reaches(other).max(other.reaches(self)) == Some(false)
    }
}
