//! Chooses the next change to etcd's membership. These functions are pure, and keep nothing between calls.
//!
//! Reports may be outdated. So a voter is never removed for being silent: only because its host has left the cluster, or
//! because its host has named that very member as lost.

use super::state::StateFile;
use crate::report::{EtcdState, HostReport};
use std::collections::{BTreeMap, BTreeSet};
use strongroom_model::Id;
use strongroom_replication::etcd_client::EtcdMember;

const MAX_VOTERS: usize = 5;

/// Returns how many voters a cluster with this many members grows to. An even number would tolerate no more failures
/// than the odd number below it.
pub fn voter_target(members: usize) -> usize {
    (members.clamp(1, MAX_VOTERS) - 1) | 1
}

pub(super) fn is_responding(state: EtcdState) -> bool {
    matches!(state, EtcdState::Learner | EtcdState::Follower | EtcdState::Leader)
}

/// All members of the cluster, including this host. A host has a report if it responds, and is in this generation.
pub(super) type Hosts = BTreeMap<Id, Option<HostReport>>;

/// What the leader knows.
pub(super) struct LeaderView<'a> {
    pub(super) hosts: &'a Hosts,
    pub(super) members: &'a [EtcdMember],
    /// The etcd members whose hosts are known not to be members of the cluster.
    pub(super) departed: BTreeSet<u64>,
    /// Whether the learner has been failing for so long that another host should get its place.
    pub(super) is_learner_stalled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    AddLearner(Id),
    Promote(u64),
    Remove(u64),
}

impl LeaderView<'_> {
    pub(super) fn next_step(&self) -> Option<Step> {
        let is_obsolete = |member: &&EtcdMember| {
            self.departed.contains(&member.id)
                || self.report_of(member).is_some_and(|report| report.lost_member == Some(member.id))
        };
        let is_removable =
            |member: &&EtcdMember| self.has_live_majority(self.voters().filter(|v| v != member));
        if let Some(member) = self.members.iter().filter(is_obsolete).find(is_removable) {
            return Some(Step::Remove(member.id));
        }
        // etcd allows one learner at a time.
        let Some(learner) = self.members.iter().find(|member| member.is_learner) else {
            return self.candidate().map(Step::AddLearner);
        };
        if self.should_promote(learner) {
            return Some(Step::Promote(learner.id));
        }
        (self.is_learner_stalled && self.candidate().is_some()).then_some(Step::Remove(learner.id))
    }

    fn should_promote(&self, learner: &EtcdMember) -> bool {
        let voters = self.voters().count();
        // An even number of voters is only a passage, so the host that ends it must be there already.
        let reaches_odd_number = voters.is_multiple_of(2) || self.candidate().is_some();
        voters < voter_target(self.hosts.len())
            && reaches_odd_number
            && self.is_alive(learner)
            && self.has_live_majority(self.voters().chain([learner]))
    }

    /// Returns a host that has no etcd member, and is ready to run one.
    fn candidate(&self) -> Option<Id> {
        let is_ready = |report: &HostReport| report.etcd == EtcdState::Absent && report.problem.is_none();
        let ready = self.hosts.iter().filter(|(_, report)| report.as_ref().is_some_and(is_ready));
        ready
            .map(|(host, _)| *host)
            .find(|host| self.members.iter().all(|member| member.host() != Some(*host)))
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &EtcdMember> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(super) fn report_of(&self, member: &EtcdMember) -> Option<&HostReport> {
        self.hosts.get(&member.host()?)?.as_ref()
    }

    pub(super) fn is_alive(&self, member: &EtcdMember) -> bool {
        self.report_of(member).is_some_and(|report| {
            report.etcd_member == Some(member.id) && is_responding(report.etcd) && report.has_leader
        })
    }

    fn has_live_majority<'a>(&self, voters: impl Iterator<Item = &'a EtcdMember>) -> bool {
        let (alive, dead): (Vec<_>, Vec<_>) = voters.partition(|voter| self.is_alive(voter));
        alive.len() > dead.len()
    }
}

/// What a host does about its own etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnStep {
    /// etcd has removed the member, so its data is of no use.
    Discard,
    /// Start as this new learner.
    Join(u64),
    /// Ask the leader to remove this member. Without its data it could break the promises of its earlier votes.
    ReportLost(u64),
}

/// Compares a host's state with etcd's members, which a majority must have confirmed.
pub(super) fn own_step(
    own: Id,
    state: &StateFile,
    has_data: bool,
    members: &[EtcdMember],
) -> Option<OwnStep> {
    if state.etcd_member.is_some_and(|id| members.iter().all(|member| member.id != id)) {
        return Some(OwnStep::Discard);
    }
    let member = members.iter().find(|member| member.host() == Some(own))?;
    let is_known = state.etcd_member == Some(member.id);
    if is_known && has_data {
        return None;
    }
    let has_run = !member.is_learner || !member.name.is_empty() || (is_known && state.etcd_version.is_some());
    Some(if has_run { OwnStep::ReportLost(member.id) } else { OwnStep::Join(member.id) })
}
