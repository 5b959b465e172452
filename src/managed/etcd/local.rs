//! This host's etcd member: starts and restarts its process, observes it, and joins or leaves etcd.

use super::healing::ConditionTimer;
use super::plan::{Hosts, OwnStep, own_step};
use super::process::{Bootstrap, EtcdProcess, Launcher};
use super::program::Program;
use super::state::{self, Backlog, StateFile};
use super::{EtcdVersion, Result, cluster_version};
use crate::layout::EtcdLayout;
use crate::report::{EtcdState, Generation, HostReport};
use std::time::{Duration, Instant};
use strongroom_base::failure::{Failure, failure};
use strongroom_model::Id;
use strongroom_model::config::ManagedEtcd;
use strongroom_replication::etcd_client::{EtcdClient, EtcdMember, StatusResponse};
use strongroom_store::sync_lock;

const MIN_RESTART_DELAY: Duration = Duration::from_millis(100);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(5);
/// A process that has run for this long resets the restart delay.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// How long to wait for a starting etcd in each round. It accepts connections, but responds only once it has a quorum.
const STARTUP_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// A process that should respond is restarted after this much silence.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// How many times in a row etcd must fail on its data before the host reports it as lost. The number doubles with each
/// replacement that has not helped.
const DAMAGE_CONFIRMATIONS: u32 = 3;
/// A process that has run for this long shows that the last replacement has helped.
const HEALED_UPTIME: Duration = Duration::from_secs(60);
/// The size of the two segments of its write-ahead log that etcd allocates in advance.
const MIN_FREE_BYTES: u64 = 128 << 20;
/// A longer member list is not one that the plan has made.
const MAX_ETCD_MEMBERS: usize = 16;

pub(super) struct LocalMember {
    config: ManagedEtcd,
    launcher: Launcher,
    state: StateFile,
    /// The program that runs, or that would be started.
    program: Option<Program>,
    running: Option<Running>,
    failures: Failures,
    /// The member that etcd lists for this host, and whose data is missing.
    missing_member: Option<u64>,
    /// How many members in a row were replaced because they kept failing.
    replacements: u32,
}

struct Running {
    process: EtcdProcess,
    client: Option<EtcdClient>,
    /// `None` if the last request failed.
    status: Option<StatusResponse>,
    has_responded: bool,
    silence: ConditionTimer,
}

/// The recent exits of the process.
#[derive(Default)]
struct Failures {
    count: u32,
    damage_count: u32,
    restart_at: Option<Instant>,
    last_reason: Option<String>,
}

impl Failures {
    fn record(&mut self, reason: String, is_data_damaged: bool, uptime: Duration) {
        if uptime > STABLE_UPTIME {
            *self = Failures::default();
        }
        let delay = MIN_RESTART_DELAY.saturating_mul(2u32.saturating_pow(self.count)).min(MAX_RESTART_DELAY);
        self.count = self.count.saturating_add(1);
        self.damage_count = if is_data_damaged { self.damage_count.saturating_add(1) } else { 0 };
        (self.restart_at, self.last_reason) = (Some(Instant::now() + delay), Some(reason));
    }

    fn is_restart_due(&self) -> bool {
        self.restart_at.is_none_or(|time| time <= Instant::now())
    }
}

impl LocalMember {
    pub(super) fn load(config: &ManagedEtcd, own: Id) -> Result<LocalMember> {
        let layout = EtcdLayout::of_token(&config.token);
        Ok(LocalMember {
            state: StateFile::load(&layout, own)?,
            launcher: Launcher { layout, own, confine: config.confine, log_limit: <_>::default() },
            config: config.clone(),
            program: None,
            running: None,
            failures: Failures::default(),
            missing_member: None,
            replacements: 0,
        })
    }

    pub(super) fn layout(&self) -> &EtcdLayout {
        &self.launcher.layout
    }

    pub(super) fn generation(&self) -> Option<Generation> {
        self.state.generation
    }

    /// Returns the connection to this host's etcd and its latest status, if it responds.
    pub(super) fn connection(&mut self) -> Option<(&mut EtcdClient, &StatusResponse)> {
        let running = self.running.as_mut()?;
        running.client.as_mut().zip(running.status.as_ref())
    }

    /// Discards the data, and prepares an empty etcd in a generation after `newest`.
    pub(super) async fn found(&mut self, newest: Option<Generation>) -> Result<()> {
        let program = self.inspect_program().await?;
        program.version.check_supported()?;
        self.reset(StateFile::founding(self.launcher.own, newest.max(self.state.generation))?)?;
        self.program = Some(program);
        Ok(())
    }

    /// Moves to a greater generation, in which this host has no member yet.
    pub(super) fn adopt(&mut self, generation: Generation) -> Result<()> {
        let state = StateFile::without_member(self.launcher.own, Some(generation));
        if self.state.generation.is_none() {
            // If the state file was lost, the data stays until etcd has removed its member.
            return self.save(StateFile { backlog: self.backlog().clone(), ..state });
        }
        log::warn!(
            "cluster: another host has started etcd generation {}, which this host joins",
            generation.number
        );
        self.reset(state)
    }

    /// Stops etcd and deletes its data.
    pub(super) fn discard(&mut self) -> Result<()> {
        self.reset(StateFile::without_member(self.launcher.own, self.state.generation))
    }

    /// Stops etcd for good. Its data stays until a majority has removed the member, or a new generation begins.
    pub(super) fn distrust(&mut self) -> Result<()> {
        self.kill();
        // The member must stay stopped even if the disk is full.
        (self.state.is_distrusted, self.state.is_founding) = (self.state.etcd_member.is_some(), false);
        self.state.save(self.layout())
    }

    /// Kills etcd. The next call of `keep_running` starts it again.
    pub(super) fn kill(&mut self) {
        self.running = None;
    }

    pub(super) fn backlog(&self) -> &Backlog {
        &self.state.backlog
    }

    /// Adds to the awaited members. They are stored with the next generation, after the old data has been deleted.
    pub(super) fn await_members(&mut self, members: impl IntoIterator<Item = String>) {
        self.state.backlog.awaited.extend(members);
    }

    pub(super) fn update_backlog(&mut self, update: impl FnOnce(&mut Backlog)) -> Result<()> {
        let mut state = self.state.clone();
        update(&mut state.backlog);
        self.save(state)
    }

    fn reset(&mut self, state: StateFile) -> Result<()> {
        self.replacements += u32::from(self.keeps_failing());
        (self.running, self.failures, self.missing_member) = (None, Failures::default(), None);
        state::delete_data(self.layout())?;
        self.save(StateFile { backlog: self.backlog().clone(), ..state })
    }

    fn save(&mut self, state: StateFile) -> Result<()> {
        if state != self.state {
            state.save(self.layout())?;
            self.state = state;
        }
        Ok(())
    }

    pub(super) async fn stop(&mut self) {
        if let Some(Running { process, client, .. }) = self.running.take() {
            drop(client);
            process.terminate().await;
        }
    }

    /// Starts etcd if it should run and does not, and reads its status. The error says why it cannot run.
    pub(super) async fn keep_running(&mut self, hosts: &Hosts) -> Result<()> {
        self.check_exit(hosts).await;
        if self.running.is_none() && !self.state.is_distrusted {
            self.restart(hosts).await?;
        }
        self.read_status().await
    }

    async fn check_exit(&mut self, hosts: &Hosts) {
        let Some(running) = &mut self.running else { return };
        // A starting etcd responds only once it has a leader, and has received that leader's database.
        let should_respond =
            running.has_responded || hosts.values().flatten().any(|report| report.etcd == EtcdState::Leader);
        if !should_respond && running.process.started.elapsed() > STABLE_UPTIME {
            // It only lacks a quorum. A reported problem would keep the hosts from founding a new generation.
            self.failures.last_reason = None;
        }
        let silence = running.silence.observe(should_respond && running.status.is_none(), Instant::now());
        let attempts = if running.has_responded { 0 } else { self.failures.damage_count };
        let hangs = silence > HANG_TIMEOUT.saturating_mul(2u32.saturating_pow(attempts));
        let exit = running.process.check_exit().await.or(hangs.then(|| ("it did not respond".into(), true)));
        if let Some((reason, has_failed)) = exit {
            let uptime =
                if running.has_responded { running.process.started.elapsed() } else { Duration::ZERO };
            self.running = None;
            // A disk that is full, over its quota or read-only explains any failure.
            let is_data_damaged = has_failed
                && state::has_data(self.layout()).unwrap_or(false)
                && self.has_space()
                && self.state.save(self.layout()).is_ok();
            self.failures.record(reason, is_data_damaged, uptime);
        }
    }

    fn has_space(&self) -> bool {
        state::check_free_space(self.layout(), MIN_FREE_BYTES).is_ok()
    }

    fn keeps_failing(&self) -> bool {
        self.failures.damage_count
            >= DAMAGE_CONFIRMATIONS.saturating_mul(2u32.saturating_pow(self.replacements))
    }

    async fn restart(&mut self, hosts: &Hosts) -> Result<()> {
        let program = self.inspect_program().await?;
        let version = self.program.insert(program).version;
        if let Some(previous) = self.state.etcd_version.as_deref().and_then(EtcdVersion::parse) {
            version.check_can_replace(previous)?;
        }
        version.check_supported()?;
        if let Some(generation) = self.state.generation.filter(|_| self.state.is_founding) {
            // An etcd that was killed during its first start may leave a log without members, and would never elect a
            // leader. No other host has used it yet, and this host sends its records again.
            state::delete_data(self.layout())?;
            // Replication would otherwise take the empty etcd for that of another cluster.
            sync_lock::request_resync(&self.config.token)?;
            return self.start(&Bootstrap::Found(generation));
        }
        if self.state.etcd_member.is_some() && state::has_data(self.layout())? {
            self.missing_member = None;
            return self.start(&Bootstrap::Restart);
        }
        if self.state.etcd_version.is_some() {
            self.missing_member = self.state.etcd_member;
        }
        // The leader adds only a host that reports no problem.
        cluster_version(hosts.values().flatten())
            .map_or(Ok(()), |cluster| version.check_can_join(cluster))?;
        state::check_free_space(self.layout(), MIN_FREE_BYTES)
    }

    async fn inspect_program(&self) -> Result<Program> {
        Program::inspect(self.config.program.as_deref(), self.config.confine, self.program.as_ref()).await
    }

    fn start(&mut self, bootstrap: &Bootstrap) -> Result<()> {
        if let Some(program) = self.program.as_ref().filter(|_| self.failures.is_restart_due()) {
            let process = self.launcher.spawn(&program.path, bootstrap)?;
            self.running = Some(Running {
                process,
                client: None,
                status: None,
                has_responded: false,
                silence: <_>::default(),
            });
        }
        Ok(())
    }

    async fn read_status(&mut self) -> Result<()> {
        let socket = self.layout().client_socket();
        let Some(running) = &mut self.running else { return Ok(()) };
        let client = running.client.take();
        let request = async {
            let mut client = match client {
                Some(client) => client,
                None => EtcdClient::connect_socket(&socket).await.ok()?,
            };
            client.member_status().await.ok().map(|status| (client, status))
        };
        let response = match running.has_responded {
            true => request.await,
            false => tokio::time::timeout(STARTUP_STATUS_TIMEOUT, request).await.ok().flatten(),
        };
        running.status = None;
        let Some((client, status)) = response else { return Ok(()) };
        running.has_responded = true;
        if running.process.started.elapsed() > HEALED_UPTIME {
            self.replacements = 0;
        }
        self.save(StateFile {
            is_founding: false,
            etcd_member: self.state.etcd_member.or(Some(status.member_id())),
            etcd_version: self.program.as_ref().map(|program| program.version.to_string()),
            ..self.state.clone()
        })?;
        if let Some(running) = &mut self.running {
            (running.client, running.status) = (Some(client), Some(status));
            self.failures.last_reason = None;
        }
        Ok(())
    }

    /// Acts on etcd's member list, as a majority has confirmed it. `can_start` says that `keep_running` found no problem.
    pub(super) fn follow_members(&mut self, members: &[EtcdMember], can_start: bool) -> Result<()> {
        self.missing_member = None;
        match own_step(self.launcher.own, &self.state, state::has_data(self.layout())?, members) {
            Some(OwnStep::Discard) => {
                log::info!("cluster: etcd has removed this host's member, so its data is deleted");
                self.discard()
            }
            Some(OwnStep::ReportLost(member)) => {
                self.missing_member = Some(member);
                Ok(())
            }
            Some(OwnStep::Join(member))
                if can_start && self.running.is_none() && !self.state.is_distrusted =>
            {
                self.join(member, members)
            }
            Some(OwnStep::Join(_)) | None => Ok(()),
        }
    }

    fn join(&mut self, member: u64, members: &[EtcdMember]) -> Result<()> {
        let hosts: Option<Vec<Id>> = members.iter().map(EtcdMember::host).collect();
        // The leader removes a member that belongs to no host.
        let Some(hosts) = hosts.filter(|hosts| hosts.len() <= MAX_ETCD_MEMBERS) else { return Ok(()) };
        if self.state.etcd_member != Some(member) {
            let empty = StateFile::without_member(self.launcher.own, self.state.generation);
            self.reset(StateFile { etcd_member: Some(member), ..empty })?;
        }
        self.start(&Bootstrap::Join(hosts))
    }

    pub(super) fn report(&self) -> HostReport {
        let status = self.running.as_ref().and_then(|running| running.status.as_ref());
        let etcd_member = self.state.etcd_member.filter(|_| self.missing_member.is_none());
        let is_damaged = self.state.is_distrusted || status.is_none() && self.keeps_failing();
        let lost_member = self.missing_member.or(etcd_member.filter(|_| is_damaged));
        HostReport {
            generation: self.state.generation,
            etcd: match status {
                Some(status) if status.is_learner => EtcdState::Learner,
                Some(status) if status.leader == status.member_id() => EtcdState::Leader,
                Some(_) => EtcdState::Follower,
                None if etcd_member.is_some() || self.state.is_founding => EtcdState::Down,
                None => EtcdState::Absent,
            },
            etcd_member,
            lost_member,
            has_leader: status.is_some_and(|status| status.leader != 0),
            etcd_version: self
                .program
                .as_ref()
                .map(|program| program.version.to_string())
                .unwrap_or_default(),
            is_starting: self.running.as_ref().is_some_and(|running| !running.has_responded),
            is_confined: self.config.confine,
            lacks_space: !self.has_space(),
            is_reverted: self.backlog().is_reverted,
            awaited: self.backlog().awaited.iter().cloned().collect(),
            problem: self.describe_failure(lost_member.is_some()).map(|problem| problem.to_line()),
            ..HostReport::default()
        }
    }

    fn describe_failure(&self, is_lost: bool) -> Option<Failure> {
        let reason = self.failures.last_reason.as_ref();
        if is_lost {
            let problem = Failure::new(match self.state.is_distrusted {
                true => {
                    "etcd's data on this host has another history than the cluster's, and must be replaced."
                }
                false => "etcd's data on this host is missing or damaged.",
            });
            return Some(reason.into_iter().fold(problem, Failure::because));
        }
        reason.map(|reason| failure!("etcd has exited, and is being restarted ({reason})."))
    }
}
