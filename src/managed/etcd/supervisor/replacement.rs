//! The supervisor's steps when a history is in doubt: it replaces this host's etcd member, or etcd as a whole, and keeps
//! the host stale until the others have sent their records. `healing` and `hashes` make the decisions.

use super::Rounds;
use crate::etcd::Result;
use crate::etcd::hashes::HashCheck;
use crate::etcd::healing::{self, ConditionTimer, Delivery};
use crate::etcd::plan::{Hosts, is_responding};
use crate::peer::Quarantine;
use crate::report::{Generation, HostReport};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use strongroom_base::failure::Failure;
use strongroom_model::Id;
use strongroom_replication::etcd_client::EtcdMember;
use strongroom_replication::salvage::salvage_changes;
use strongroom_store::{sync_lock, sync_time};

/// How long the reports must show two etcds in one generation. A deposed leader steps down sooner.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(4);
/// A leader that is stuck does not step down, but its host finds that out sooner.
const TWO_LEADERS_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a delivery must stay [likely](Delivery::Likely). Replication notices a lost quorum sooner.
const DELIVERY_PERIOD: Duration = Duration::from_secs(6);
/// How long each surviving etcd member is read before the supervisor founds a generation.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The checks of one generation that span several rounds.
#[derive(Default)]
pub(super) struct GenerationChecks {
    hashes: HashCheck,
    outnumbered: ConditionTimer,
    two_leaders: ConditionTimer,
    lost_quorum: ConditionTimer,
    /// For each host, how long the delivery of its records has been likely.
    sending: BTreeMap<Id, ConditionTimer>,
}

impl GenerationChecks {
    pub(super) fn is_unverified(&self) -> bool {
        self.hashes.is_inconclusive()
    }

    /// Restarts the checks that only a working voter makes.
    pub(super) fn forget_divergence(&mut self) {
        (self.hashes, self.outnumbered) = <_>::default();
    }
}

impl Rounds {
    pub(super) fn newest_generation(&self) -> Option<Generation> {
        self.peers.list().into_iter().filter_map(|peer| peer.report?.generation).max()
    }

    pub(super) fn obey_quarantine(&mut self) -> Result<()> {
        if let Some(Quarantine::Reverted(witnesses)) = self.peers.quarantine() {
            self.checks.sending.clear();
            self.distrust_member()?;
            self.local.update_backlog(|backlog| {
                backlog.awaited.extend(witnesses.iter().map(Id::to_string));
                backlog.is_reverted = true;
            })?;
            self.token.record_revert()?;
            log::warn!(
                "cluster: this host was reverted to an earlier state, and is stale until it has caught up"
            );
            self.publish(None);
            self.peers.acknowledge_revert(&witnesses);
        }
        if self.peers.quarantine() == Some(Quarantine::Copy) {
            self.local.kill();
            sync_time::revoke_lease(self.token.path())?;
            return Err(Failure::new(
                "Another process runs as this member, so this one takes no part in the cluster.",
            )
            .hint("If this lasts, stop one of the two."));
        }
        Ok(())
    }

    /// Gives up this host's etcd member, and whatever the host has concluded from it.
    pub(super) fn distrust_member(&mut self) -> Result<()> {
        let stored = self.local.distrust();
        self.members.send_replace(Vec::new());
        sync_time::revoke_lease(self.token.path())?;
        // That member alone may have acknowledged some of this host's changes.
        sync_lock::request_resync(self.token.path())?;
        stored
    }

    /// Stops waiting for the members that have sent their records to this generation's etcd, or were removed.
    pub(super) fn check_awaited_members(&mut self) -> Result<()> {
        if *self.local.backlog() == <_>::default() {
            self.checks.sending.clear();
            return Ok(());
        }
        let is_replicating = self.report.borrow().has_sent_records == Some(true);
        let (mut pending, is_reverted) = (self.hosts(), self.local.backlog().is_reverted);
        let failed = self.list_failed_members();
        pending.retain(|id, report| {
            let may_predate_revert = is_reverted && *id != self.own;
            let delivery = match healing::judge_delivery(report.as_ref(), may_predate_revert, is_replicating)
            {
                Delivery::Pending if failed.contains(id) => Delivery::Likely,
                delivery => delivery,
            };
            let timer = self.checks.sending.entry(*id).or_default();
            let lasted = timer.observe(delivery == Delivery::Likely, Instant::now());
            delivery != Delivery::Complete && lasted <= DELIVERY_PERIOD
        });
        self.local.update_backlog(|backlog| {
            backlog.awaited.retain(|member| pending.keys().any(|id| id.to_string() == *member));
            backlog.is_reverted &= !backlog.awaited.is_empty() || pending.contains_key(&self.own);
        })
    }

    /// Returns the members that cannot send their records: their disk hangs or is full, or they have not followed into this
    /// generation. Like hosts that are down, they are not awaited, unless they have proved a revert.
    fn list_failed_members(&self) -> Vec<Id> {
        let peers = self.peers.list();
        let own = self.peers.own_report();
        let reports = || peers.iter().flat_map(|peer| &peer.report).chain([&own]);
        let is_witness =
            |id: &Id| reports().any(|report| report.is_reverted && report.awaited.contains(&id.to_string()));
        let seen = sync_lock::read_status(self.token.path()).unwrap_or_default().members;
        let is_silent = |id: Id| seen.iter().any(|one| one.id == id.to_string() && !one.standing.is_alive());
        let has_failed = |id: Id, report: &HostReport| {
            report.has_hung_disk
                || report.lacks_space && is_silent(id)
                || report.generation < self.local.generation()
        };
        let failed = peers
            .iter()
            .filter(|peer| peer.report.as_ref().is_some_and(|report| has_failed(peer.id, report)));
        failed.map(|peer| peer.id).filter(|id| !is_witness(id)).collect()
    }

    pub(super) fn is_founding_due(&mut self) -> bool {
        let plan = healing::choose_founder(&self.hosts()).filter(|(founder, _)| {
            let own_list = self.peers.own_report().list_number;
            *founder == self.own
                && !self.peers.has_outdated_list()
                && self.peers.list().iter().all(|peer| peer.list_number <= own_list)
        });
        let lasted = self.checks.lost_quorum.observe(plan.is_some(), Instant::now());
        plan.is_some_and(|(_, timeout)| lasted > timeout)
    }

    /// Founds the next generation without an operator, after copying what the running members of this one have.
    pub(super) async fn replace_etcd(&mut self) -> Result<()> {
        let (token, sockets) = (self.token, self.client_sockets(|report| is_responding(report.etcd)));
        if let Some(cluster) = &token.config().cluster {
            let salvage = move || salvage_changes(token, cluster, &sockets, SALVAGE_TIMEOUT);
            tokio::task::spawn_blocking(salvage).await.map_err(|error| Failure::new(error.to_string()))??;
        }
        // etcd may have had a member that this host did not know.
        self.peers.refresh().await;
        if self.is_founding_due() {
            log::warn!("cluster: too few members of etcd are sound, so this host starts a new generation");
            self.begin_generation().await?;
        }
        Ok(())
    }

    pub(super) async fn begin_generation(&mut self) -> Result<()> {
        self.leave_generation();
        self.local.found(self.newest_generation()).await
    }

    /// A new etcd is empty, so this host is stale until the members that respond, and those for which they wait, have
    /// filled it.
    pub(super) fn leave_generation(&mut self) {
        (self.voter, self.membership_problem, self.leader, self.checks) = <_>::default();
        self.members.send_replace(Vec::new());
        let (own, is_joining) = (self.own.to_string(), self.local.generation().is_none());
        for peer in self.peers.list().into_iter().filter(|peer| peer.responds) {
            let report = peer.report.unwrap_or_default();
            // A new host may join while the founder is still uploading a large token.
            let is_uploading = report.is_voter() && report.has_sent_records == Some(false);
            let sender =
                ((!is_joining || is_uploading) && !report.has_hung_disk).then(|| peer.id.to_string());
            self.local
                .await_members(report.awaited.into_iter().filter(|member| *member != own).chain(sender));
        }
    }

    /// Returns the client sockets of the etcd members that this host can reach and `is_wanted` selects, its own first.
    fn client_sockets(&self, is_wanted: impl Fn(&HostReport) -> bool) -> Vec<std::path::PathBuf> {
        let (mut hosts, layout) = (self.hosts(), self.local.layout());
        hosts.retain(|_, report| report.as_ref().is_some_and(&is_wanted));
        let own = hosts.remove(&self.own).map(|_| layout.client_socket());
        own.into_iter()
            .chain(hosts.into_keys().map(|id| layout.voter_socket(id)).filter(|path| path.exists()))
            .collect()
    }

    /// Returns why this voter cannot be part of the cluster's etcd, if that is so.
    pub(super) fn find_divergence(&mut self, hosts: &Hosts, members: &[EtcdMember]) -> Option<&'static str> {
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let sockets = self.client_sockets(HostReport::is_voter);
        let is_suspect = self.replication.lock().has_revision_gap;
        if self.checks.hashes.has_diverged(voters, sockets, is_suspect) {
            return Some("has other contents than the majority");
        }
        let lasted = self.checks.outnumbered.observe(healing::is_outnumbered(hosts, members), Instant::now());
        (lasted > SPLIT_TIMEOUT).then_some("is not the one in which the other hosts vote")
    }

    pub(super) fn sees_two_leaders(&mut self) -> bool {
        let has_two_leaders = healing::has_two_leaders(&self.hosts());
        self.checks.two_leaders.observe(has_two_leaders, Instant::now()) > TWO_LEADERS_TIMEOUT
    }
}
