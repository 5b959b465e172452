//! Carries out the plan on the host whose etcd leads.

use super::maintenance::{Maintenance, choose_turn};
use super::plan::{Hosts, LeaderView, Step};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_model::Id;
use strongroom_replication::etcd_client::{EtcdClient, EtcdMember, Result, StatusResponse};
use strongroom_token::Token;

/// How long an etcd member must have belonged to no known host before it is removed. It is longer than a host stays
/// fresh, so a fresh host has by then received the record of any member that an earlier leader added.
const UNKNOWN_HOST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the learner's host may be silent or report a problem before a waiting host replaces it.
const STALLED_LEARNER_TIMEOUT: Duration = Duration::from_secs(10);

/// What a host remembers while its etcd leads.
#[derive(Default)]
pub(super) struct Leader {
    /// Since when each etcd member's host has been unknown, or has been failing if the member is the learner.
    suspect_since: BTreeMap<(u64, Suspicion), Instant>,
    /// The voter whose turn it is to defragment.
    pub(super) defragmenting: Option<u64>,
    /// The host that this leader has last added as a learner.
    added: Option<Id>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    UnknownHost,
    FailingLearner,
}

/// The cluster as the leader's host sees it.
pub(super) struct ClusterFacts<'a> {
    pub(super) token: &'a Token,
    pub(super) hosts: &'a Hosts,
    pub(super) members: &'a [EtcdMember],
}

impl Leader {
    /// Takes at most one step. Returns whether there was one.
    pub(super) async fn step(
        &mut self,
        client: &mut EtcdClient,
        status: &StatusResponse,
        cluster: &ClusterFacts<'_>,
        maintenance: &mut Maintenance,
    ) -> Result<bool> {
        let situation = self.assess(cluster, cluster.members);
        self.defragmenting = choose_turn(&situation, self.defragmenting, status);
        if situation.next_step().is_none() {
            return maintenance.disarm(client, &situation).await.map(|()| false);
        }
        // A new leader may not have applied its predecessor's last change yet.
        let members = confirmed_members(client).await?;
        let Some(step) = self.assess(cluster, &members).next_step() else { return Ok(true) };
        let is_sole_voter = members.iter().filter(|member| !member.is_learner).count() == 1;
        let step = match step {
            // A sole voter may have been reverted unnoticed, and have overwritten entries that an older learner has.
            Step::Promote(id) if is_sole_voter && host_of(&members, id) != self.added => Step::Remove(id),
            Step::AddLearner(host) => Step::AddLearner(*self.added.insert(host)),
            step => step,
        };
        let (result, host, outcome) = match step {
            Step::AddLearner(host) => (client.add_learner(host).await, Some(host), "is now a learner"),
            Step::Promote(id) => (client.promote_member(id).await, host_of(&members, id), "is now a voter"),
            Step::Remove(id) => {
                (client.remove_member(id).await, host_of(&members, id), "is no longer a member")
            }
        };
        result?;
        log::info!("cluster: {} {outcome} of etcd", host_name(cluster.token, host));
        Ok(true)
    }

    fn assess<'a>(&mut self, cluster: &ClusterFacts<'a>, members: &'a [EtcdMember]) -> LeaderView<'a> {
        let (earlier, now) = (std::mem::take(&mut self.suspect_since), Instant::now());
        let mut suspect_for = |member: &EtcdMember, suspicion| {
            let key = (member.id, suspicion);
            now - *self.suspect_since.entry(key).or_insert(earlier.get(&key).copied().unwrap_or(now))
        };
        let mut situation =
            LeaderView { hosts: cluster.hosts, members, departed: <_>::default(), is_learner_stalled: false };
        for member in members {
            let is_unknown = member.host().is_none_or(|host| !cluster.hosts.contains_key(&host));
            let has_departed = is_unknown
                && (member.host().is_none_or(|host| was_removed(cluster.token, host))
                    || suspect_for(member, Suspicion::UnknownHost) > UNKNOWN_HOST_TIMEOUT
                        && cluster.token.freshness().stale_reason.is_none());
            situation.departed.extend(has_departed.then_some(member.id));
            if member.is_learner && situation.report_of(member).is_none_or(|report| report.problem.is_some())
            {
                situation.is_learner_stalled =
                    suspect_for(member, Suspicion::FailingLearner) > STALLED_LEARNER_TIMEOUT;
            }
        }
        situation
    }
}

/// Returns etcd's members, including every change that was committed before this call.
pub(super) async fn confirmed_members(client: &mut EtcdClient) -> Result<Vec<EtcdMember>> {
    // The list itself is not linearizable in etcd 3.4. A read of any key is.
    client.get(b"members").await?;
    client.member_list().await
}

fn was_removed(token: &Token, host: Id) -> bool {
    token.store().and_then(|store| store.has_tombstone(host)).inspect_err(Error::log).unwrap_or(false)
}

fn host_of(members: &[EtcdMember], id: u64) -> Option<Id> {
    members.iter().find(|member| member.id == id)?.host()
}

fn host_name(token: &Token, host: Option<Id>) -> String {
    let member =
        token.members().inspect_err(Error::log).into_iter().flatten().find(|member| Some(member.id) == host);
    member.map_or("a removed or unknown host".into(), |member| strongroom_base::text::printable(&member.name))
}
