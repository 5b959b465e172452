//! The state of a managed etcd as one host's service sees it, and how many failures it tolerates.

use crate::report::{EtcdState, HostReport};
use serde::{Deserialize, Serialize};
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

    /// Returns the etcd member that runs on a host, if etcd's member list is known and has one.
    pub fn etcd_member_of(&self, member: Id) -> Option<&EtcdMemberView> {
        self.etcd_members.iter().flatten().find(|one| one.host == Some(member.to_string()))
    }

    pub fn voters(&self) -> impl Iterator<Item = &EtcdMemberView> {
        self.etcd_members.iter().flatten().filter(|member| !member.is_learner)
    }

    /// Returns the voters whose hosts respond and report that they are running.
    pub fn live_voters(&self) -> impl Iterator<Item = &EtcdMemberView> {
        self.voters().filter(|voter| {
            self.hosts().filter_map(HostView::current_report).any(|report| {
                report.etcd_member == Some(voter.etcd_id)
                    && matches!(report.etcd, EtcdState::Follower | EtcdState::Leader)
            })
        })
    }

    /// Returns how many more voters can fail before etcd loses its quorum, or `None` if it has none now.
    pub fn tolerated_failures(&self) -> Option<usize> {
        let majority = self.voters().count() / 2 + 1;
        self.has_quorum.then(|| self.live_voters().count().saturating_sub(majority))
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
}
