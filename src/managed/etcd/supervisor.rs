//! The supervisor's loop. Each round reads the state of the cluster anew and takes the next step, so a round may be
//! interrupted at any point.

mod replacement;

use super::Result;
use super::leader::{ClusterFacts, Leader, confirmed_members};
use super::local::LocalMember;
use super::maintenance::Maintenance;
use super::plan::Hosts;
use super::progress::ProgressCheck;
use crate::peer::Peers;
use crate::report::{EtcdState, Generation, HostReport};
use parking_lot::Mutex;
use replacement::GenerationChecks;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::failure::Failure;
use strongroom_model::Id;
use strongroom_model::config::ManagedEtcd;
use strongroom_replication::ReplicationMetrics;
use strongroom_replication::etcd_client::{EtcdClient, EtcdMember};
use strongroom_token::Token;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

/// The time between rounds while nothing changes, and for [`BUSY_PERIOD`] after a change.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const BUSY_PERIOD: Duration = Duration::from_secs(3);
/// How long a new host may take to learn the generation from another host, before that counts as a problem.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(25);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

enum SupervisorCommand {
    Found(oneshot::Sender<Result<Generation>>),
    Stop,
}

/// Controls a running [`Supervisor`] from any thread.
#[derive(Clone)]
pub struct SupervisorHandle {
    commands: mpsc::UnboundedSender<SupervisorCommand>,
    members: watch::Receiver<Vec<EtcdMember>>,
}

impl SupervisorHandle {
    /// Deletes etcd's data, and starts a new generation with this host as the only member. Returns when that etcd leads.
    pub async fn found(&self) -> Result<Generation> {
        let (reply, response) = oneshot::channel();
        let _ = self.commands.send(SupervisorCommand::Found(reply));
        response.await.unwrap_or_else(|_| Err(Failure::new("The service is stopping.")))
    }

    /// Makes [`Supervisor::run`] stop etcd and return.
    pub fn stop(&self) {
        let _ = self.commands.send(SupervisorCommand::Stop);
    }

    /// Returns etcd's members as this host last saw them. The list is empty if it has seen none in this generation.
    pub fn etcd_members(&self) -> Vec<EtcdMember> {
        self.members.borrow().clone()
    }
}

/// Runs the etcd of one token.
pub struct Supervisor {
    config: ManagedEtcd,
    token: &'static Token,
    own: Id,
    report: watch::Sender<HostReport>,
    members: watch::Sender<Vec<EtcdMember>>,
    commands: mpsc::UnboundedReceiver<SupervisorCommand>,
}

impl Supervisor {
    /// `own` is this host's member ID. The supervisor publishes the host's report to `report`.
    pub fn new(
        config: ManagedEtcd,
        token: &'static Token,
        own: Id,
        report: watch::Sender<HostReport>,
    ) -> (Supervisor, SupervisorHandle) {
        let ((sender, commands), (members, receiver)) =
            (mpsc::unbounded_channel(), watch::channel(Vec::new()));
        let supervisor = Supervisor { config, token, own, report, members, commands };
        (supervisor, SupervisorHandle { commands: sender, members: receiver })
    }

    /// Supervises etcd until [`SupervisorHandle::stop`]. etcd is killed if the thread that runs this future ends.
    pub async fn run(mut self, peers: Peers, replication: Arc<Mutex<ReplicationMetrics>>) {
        let Some(local) = self.load_state().await else { return };
        let Supervisor { token, own, report, members, mut commands, .. } = self;
        let mut rounds = Rounds {
            token,
            own,
            peers,
            report,
            members,
            local,
            leader: Leader::default(),
            maintenance: Maintenance::default(),
            voter: None,
            replication,
            previous_etcd: None,
            progress: ProgressCheck::default(),
            is_stalled: false,
            has_forgotten: false,
            checks: GenerationChecks::default(),
            membership_problem: None,
            started_at: Instant::now(),
            changed_at: Instant::now(),
        };
        loop {
            let command = tokio::select! {
                command = commands.recv() => command,
                () = rounds.run_forever() => None,
            };
            let Some(SupervisorCommand::Found(reply)) = command else { return rounds.stop().await };
            let _ = reply.send(rounds.found().await);
        }
    }

    /// Retries until the state file can be read. Returns `None` if the supervisor is stopped first.
    async fn load_state(&mut self) -> Option<LocalMember> {
        loop {
            let problem = match LocalMember::load(&self.config, self.own) {
                Ok(local) => return Some(local),
                Err(problem) => problem,
            };
            publish(&self.report, HostReport { problem: Some(problem.to_line()), ..HostReport::default() });
            match timeout(IDLE_INTERVAL, self.commands.recv()).await {
                Ok(Some(SupervisorCommand::Found(reply))) => drop(reply.send(Err(problem))),
                Ok(Some(SupervisorCommand::Stop) | None) => return None,
                Err(_) => {}
            }
        }
    }
}

/// What the supervisor keeps from one round to the next.
struct Rounds {
    token: &'static Token,
    own: Id,
    peers: Peers,
    report: watch::Sender<HostReport>,
    members: watch::Sender<Vec<EtcdMember>>,
    local: LocalMember,
    leader: Leader,
    maintenance: Maintenance,
    /// A connection to the leader's etcd, while this host is not a working voter.
    voter: Option<(Id, EtcdClient)>,
    /// Why this host could not act on etcd's member list, when it last read it.
    membership_problem: Option<String>,
    started_at: Instant,
    changed_at: Instant,
    replication: Arc<Mutex<ReplicationMetrics>>,
    /// The cluster ID of the previous generation's etcd, which replication may still report for a moment.
    previous_etcd: Option<u64>,
    checks: GenerationChecks,
    progress: ProgressCheck,
    is_stalled: bool,
    /// See [`HostReport::has_forgotten`].
    has_forgotten: bool,
}

impl Rounds {
    async fn run_forever(&mut self) {
        let (mut changes, mut hosts) = (self.peers.changes(), Hosts::new());
        loop {
            tokio::select! {
                () = wait_for_new_quarantine(&self.peers) => {}
                () = self.run_round() => {}
            }
            let is_busy = self.changed_at.elapsed() < BUSY_PERIOD;
            // The minimum pause also bounds the work that another host can cause by changing its report.
            sleep(BUSY_INTERVAL).await;
            if !is_busy {
                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    () = sleep(IDLE_INTERVAL - BUSY_INTERVAL) => {}
                }
            }
            let previous = std::mem::replace(&mut hosts, self.hosts());
            if previous != hosts {
                self.changed_at = Instant::now();
            }
        }
    }

    async fn run_round(&mut self) {
        // Any step could wait for the disk, and so stop the relay, which tells the other hosts about it.
        if self.peers.has_hung_disk() {
            return;
        }
        let problem = self.supervise().await.err();
        self.is_stalled = match self.local.connection() {
            Some((client, status)) => self.progress.is_stalled(client, status).await,
            None => false,
        };
        let can_start = problem.is_none();
        self.publish(problem);
        if self.peers.is_removed() {
            return;
        }
        let report = self.report.borrow().clone();
        if report.etcd != EtcdState::Leader {
            self.leader = Leader::default();
        }
        if report.has_leader && report.is_voter() {
            (self.voter, self.membership_problem) = (None, None);
            return self.act_as_voter(&report).await;
        }
        self.checks.forget_divergence();
        let Some(members) = self.ask_leader().await else {
            self.membership_problem = None;
            return;
        };
        let followed = self.local.follow_members(&members, can_start);
        self.membership_problem = followed.err().map(|problem| problem.to_line());
        self.members.send_replace(members);
    }

    /// Keeps this host's etcd in the newest generation, and running.
    async fn supervise(&mut self) -> Result<()> {
        if self.peers.is_removed() {
            return self.local.discard();
        }
        self.obey_quarantine()?;
        if let Some(newest) =
            self.newest_generation().filter(|newest| Some(*newest) > self.local.generation())
        {
            self.leave_generation();
            self.local.adopt(newest)?;
        }
        if self.is_founding_due() {
            self.replace_etcd().await?;
        }
        // On a full disk the host stays stale, but its etcd must still run.
        let _ = self.check_awaited_members().inspect_err(Failure::log);
        // The relay must know the generation before etcd connects to it.
        if self.report.borrow().generation != self.local.generation()
            && self.local.report().etcd == EtcdState::Down
        {
            self.publish(None);
        }
        self.local.keep_running(&self.hosts()).await?;
        let is_overdue =
            self.local.generation().is_none() && self.started_at.elapsed() > FIRST_CONTACT_TIMEOUT;
        if is_overdue && self.peers.list().iter().all(|peer| peer.responds) {
            return Err(Failure::new("No host has etcd's state file.")
                .hint("If this lasts, run `strongroom cluster recover` on one host."));
        }
        Ok(())
    }

    fn hosts(&self) -> Hosts {
        let generation = self.local.generation();
        let peers =
            self.peers.list().into_iter().map(|peer| (peer.id, peer.report.filter(|_| peer.responds)));
        let hosts = peers.chain([(self.own, Some(self.peers.own_report()))]);
        hosts.map(|(id, report)| (id, report.filter(|report| report.generation == generation))).collect()
    }

    fn publish(&mut self, problem: Option<Failure>) {
        let mut report = self.local.report();
        let problem = problem.map(|problem| problem.to_line());
        report.problem = problem.or(self.membership_problem.clone()).or(report.problem);
        let complete_in = self.replication.lock().complete_in;
        if report.generation != self.report.borrow().generation {
            self.previous_etcd = complete_in;
        }
        report.has_sent_records = Some(complete_in.is_some() && complete_in != self.previous_etcd);
        if self.is_stalled && report.is_voter() {
            report.mark_stalled("etcd applies no changes. Check the disk of its data.");
        }
        self.has_forgotten =
            report.is_reverted || self.has_forgotten && self.token.freshness().stale_reason.is_some();
        report.has_forgotten = self.has_forgotten;
        report.is_unverified = self.checks.is_unverified();
        report.sees_two_leaders = self.sees_two_leaders();
        report.defragmenting_member = self.leader.defragmenting;
        report.wants_defragmentation =
            self.local.connection().is_some_and(|(_, status)| self.maintenance.wants_defragmentation(status));
        publish(&self.report, report);
    }

    async fn act_as_voter(&mut self, report: &HostReport) {
        let (hosts, layout) = (self.hosts(), self.local.layout().clone());
        let Some((client, _)) = self.local.connection() else { return };
        let Ok(members) = client.member_list().await else { return };
        self.members.send_replace(members.clone());
        if let Some(divergence) = self.find_divergence(&hosts, &members) {
            log::warn!("cluster: this host's etcd {divergence}, and is replaced");
            let problem = self.distrust_member().err();
            return self.publish(problem);
        }
        let Some((client, status)) = self.local.connection() else { return };
        let has_turn =
            find_leader(&hosts).is_some_and(|(_, leader)| leader.defragmenting_member == report.etcd_member);
        if has_turn && self.maintenance.wants_defragmentation(status) {
            self.maintenance.defragment(&layout, client, status).await;
        } else if report.etcd == EtcdState::Leader {
            let cluster = ClusterFacts { token: self.token, hosts: &hosts, members: &members };
            match self.leader.step(client, status, &cluster, &mut self.maintenance).await {
                Ok(true) => self.changed_at = Instant::now(),
                Ok(false) => {}
                // Usually the learner has not caught up yet. The next round tries again.
                Err(error) => log::debug!("cluster: a change to etcd's members has failed: {error}"),
            }
        }
    }

    /// Reads etcd's members from the other host that says that it leads. Returns `None` unless a majority confirms it.
    async fn ask_leader(&mut self) -> Option<Vec<EtcdMember>> {
        let kept = self.voter.take();
        let (leader, _) = find_leader(&self.hosts()).filter(|(leader, _)| *leader != self.own)?;
        let mut client = match kept {
            Some((host, client)) if host == leader => client,
            _ => EtcdClient::connect_socket(&self.local.layout().voter_socket(leader)).await.ok()?,
        };
        let members = confirmed_members(&mut client).await.ok()?;
        self.voter = Some((leader, client));
        Some(members)
    }

    async fn found(&mut self) -> Result<Generation> {
        if self.peers.is_removed() {
            return Err(
                Failure::new("This host was removed from its cluster.").hint("Use one of the members.")
            );
        }
        self.obey_quarantine()?;
        self.begin_generation().await?;
        let (founded, deadline) = (self.local.generation(), Instant::now() + FOUNDING_TIMEOUT);
        loop {
            self.run_round().await;
            let report = self.report.borrow().clone();
            if report.generation != founded {
                return Err(Failure::new("Another host has started a new etcd at the same time.")
                    .hint("Wait until `strongroom cluster status` shows a quorum."));
            }
            if let Some(generation) = founded.filter(|_| report.etcd == EtcdState::Leader) {
                log::info!("cluster: started etcd generation {}", generation.number);
                return Ok(generation);
            }
            if Instant::now() > deadline {
                let problem = Failure::new("etcd has not started.").hint("Read the service's log.");
                return Err(report.problem.into_iter().fold(problem, Failure::because));
            }
            sleep(BUSY_INTERVAL).await;
        }
    }

    /// Hands the leadership to a live voter, so that the others need no election, and stops etcd.
    async fn stop(&mut self) {
        let is_follower = |report: &HostReport| report.etcd == EtcdState::Follower && report.has_leader;
        let successor =
            self.hosts().into_values().flatten().find(is_follower).and_then(|report| report.etcd_member);
        let is_leader = self.report.borrow().etcd == EtcdState::Leader;
        self.report.send_modify(|report| (report.etcd, report.has_leader) = (EtcdState::Down, false));
        if let Some(successor) = successor.filter(|_| is_leader) {
            let socket = self.local.layout().client_socket();
            let handover = async { EtcdClient::connect_socket(&socket).await?.move_leader(successor).await };
            let _ = timeout(HANDOVER_TIMEOUT, handover).await;
        }
        self.local.stop().await;
    }
}

/// Completes when a quarantine begins after this call. It must not wait for a round that is waiting for etcd.
fn wait_for_new_quarantine(peers: &Peers) -> impl Future<Output = ()> + use<> {
    let (peers, was_free) = (peers.clone(), peers.quarantine().is_none());
    async move { drop(peers.changes().wait_for(|()| was_free && peers.quarantine().is_some()).await) }
}

fn find_leader(hosts: &Hosts) -> Option<(Id, HostReport)> {
    hosts
        .iter()
        .find_map(|(id, report)| Some((*id, report.clone().filter(|it| it.etcd == EtcdState::Leader)?)))
}

/// Publishes the report if it has changed, and logs a new problem.
fn publish(sender: &watch::Sender<HostReport>, report: HostReport) {
    sender.send_if_modified(|published| {
        if let Some(problem) = report.problem.as_ref().filter(|_| report.problem != published.problem) {
            log::warn!("cluster: {problem}");
        }
        std::mem::replace(published, report) != *published
    });
}
