//! The replication loop. It connects to etcd and catches up, then applies other members' changes and sends this host's.
//! When the connection fails, it reconnects with backoff.

use super::commit_watch::CommitWatch;
use super::confirmation::MIN_CONFIRMATION_INTERVAL;
use super::directory::leave_cluster;
use super::epochs::EpochStarter;
use super::error::ReplicationError;
use super::etcd_client::{EtcdChange, EtcdClient, EtcdError};
use super::etcd_space::EtcdSpace;
use super::host_status::HostStatus;
use super::name_lookup::LookupMode;
use super::quota_monitor::QuotaMonitor;
use super::reencryption::Reencryption;
use super::repair::skip_if_damaged;
use super::replica::Replica;
use super::sync_tracker::SyncTracker;
use super::{ReplicationMetrics, block_on, status};
use std::convert::Infallible;
use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ClusterConfig;
use strongroom_store::sync_lock::{self, AgentLock, DISK_FULL_ERROR, SyncLock};
use strongroom_store::sync_time::{
    boot_clock, read_request_time, revoke_lease, was_revoked_since, write_sync_time,
};
use strongroom_store::{OutboxMark, OutboxPriority};
use strongroom_token::Token;
use tokio::time::{MissedTickBehavior, sleep};

/// How often this host checks that etcd has a quorum.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a host publishes its status when nothing has changed.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Limits how often searches, which need no login, make this host write its status to an etcd that has other users.
const MIN_REQUESTED_WRITE_INTERVAL: Duration = Duration::from_millis(150);
/// How long the loop resolves conflicts one by one, before it attends to its lease and the watch. After a new epoch several
/// hosts may send the same records, and the watch settles those conflicts in bulk.
const MAX_CONFLICT_TIME: Duration = Duration::from_millis(500);
/// The maximum backoff between two attempts to reach etcd.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// If a connection breaks and etcd last responded within this many seconds, etcd itself is assumed to be still
/// available.
const RECENT_CONTACT_SECONDS: u64 = 3;
/// How often a long catch-up reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How often a starting replication daemon (`strongroom agent`) checks whether other processes have released the
/// token's replication locks.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a starting replication daemon waits for another process to release the replication lock before it reports
/// the delay. The handover is normally faster.
const HANDOVER_WARNING_DELAY: Duration = Duration::from_secs(2);
/// How often a host that is in doubt checks whether it still is.
const DOUBT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Callbacks through which the replication loop reports its state, and learns when to stop.
pub trait AgentHooks {
    /// Called when the state changes. `connected` means that the host has caught up and etcd has a quorum. `reason` is
    /// the last error, if any.
    fn on_state_change(&self, connected: bool, reason: &str);
    /// Reports the progress of catching up: `done` of `all` records.
    fn on_progress(&self, _done: u64, _all: u64) {}
    /// Called whenever the metrics may have changed.
    fn on_metrics(&self, _now: &ReplicationMetrics) {}
    /// Called while the replication daemon waits for a lock that another process holds. The argument is a message that
    /// names that process.
    fn on_lock_wait(&self, _reason: &str) {}
    /// Returns why etcd may not have the cluster's newest state, as a clause. The host is then stale with this reason,
    /// but keeps replicating. Only a read that begins after the doubt has ended makes it fresh again.
    ///
    /// This is called often, but not while a request to etcd is under way. Call [`revoke_lease`] after raising a doubt, so
    /// that it takes effect at once.
    fn doubt(&self) -> Option<String> {
        None
    }
    /// Returns whether a newer member list is proven than this host's records give. The host then signs no list, because
    /// a part of the records can give one that never existed. Other doubts must not delay signatures: clients need them.
    fn lacks_member_records(&self) -> bool {
        false
    }
    /// Returns whether every other member has just listed the same members as this host.
    fn knows_all_removals(&self) -> bool {
        false
    }
    /// Returns the generation of the managed etcd, as `SyncProgress` has it.
    fn generation(&self) -> Option<u64> {
        None
    }

    /// Completes when the process is to stop.
    fn stopped(&self) -> impl Future<Output = ()>;
}

/// Runs this host's replication daemon (the agent) on the calling thread, until `agent` signals a stop. Takes over from
/// any program that was replicating the token in a background thread.
///
/// Returns `ActionProhibited` if the token is not a member of a cluster. If another daemon is running, returns
/// `CantLock`, or waits for that daemon to exit if `standby` is set.
pub fn run(token: &Token, config: &ClusterConfig, agent: &impl AgentHooks, standby: bool) -> Result<()> {
    run_as_agent(token, config, agent, acquire_agent_lock(token.path(), agent, standby))
}

/// Like [`run`], for a process that already holds the agent lock.
pub fn run_with_lock(
    token: &Token,
    config: &ClusterConfig,
    agent: &impl AgentHooks,
    lock: &AgentLock,
) -> Result<()> {
    run_as_agent(token, config, agent, std::future::ready(Ok(lock)))
}

/// The agent lock announces the daemon, which makes other processes stop replicating. The replication lock then grants
/// the exclusive right to replicate.
fn run_as_agent<L>(
    token: &Token,
    config: &ClusterConfig,
    agent: &impl AgentHooks,
    agent_lock: impl Future<Output = Result<L>>,
) -> Result<()> {
    let none = || Error::ActionProhibited.because("this token is not a member of a cluster");
    token.member_id()?.ok_or_else(none)?;
    block_on(async {
        let mut stopped = std::pin::pin!(agent.stopped());
        let locks =
            async { Ok::<_, Error>((agent_lock.await?, acquire_sync_lock(token.path(), agent).await?)) };
        let (_agent_lock, sync_lock) = tokio::select! {
            // `biased` polls `stopped` first, so that from here on a signal shuts the process down cleanly.
            biased;
            () = &mut stopped => return Ok(()),
            locks = locks => locks?,
        };
        replicate(token, config, agent, sync_lock, stopped).await
    })?
}

async fn acquire_agent_lock(path: &Path, agent: &impl AgentHooks, standby: bool) -> Result<AgentLock> {
    let mut is_reported = false;
    loop {
        if let Some(agent_lock) = AgentLock::try_acquire(path)? {
            return Ok(agent_lock);
        }
        let other = sync_lock::agent_pid(path).unwrap_or_default();
        let reason = format!("another agent, process {other}, is already replicating this token");
        if !standby {
            return Err(Error::CantLock.because(reason));
        }
        if !std::mem::replace(&mut is_reported, true) {
            agent.on_lock_wait(&format!("standing by: {reason}"));
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

async fn acquire_sync_lock(path: &Path, agent: &impl AgentHooks) -> Result<SyncLock> {
    let (since, mut is_reported) = (Instant::now(), false);
    loop {
        if let Some(sync_lock) = SyncLock::try_acquire(path)? {
            return Ok(sync_lock);
        }
        if since.elapsed() > HANDOVER_WARNING_DELAY && !std::mem::replace(&mut is_reported, true) {
            let other = sync_lock::holder_pid(path).unwrap_or_default();
            agent.on_lock_wait(&format!("waiting for process {other} to hand over replication"));
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

/// Replicates a token until `stopped` completes.
pub(crate) async fn replicate(
    token: &Token,
    config: &ClusterConfig,
    agent: &impl AgentHooks,
    sync_lock: SyncLock,
    mut stopped: Pin<&mut impl Future<Output = ()>>,
) -> Result<()> {
    // Another process may have received this host's removal.
    tokio::select! {
        left = leave_cluster(token, config) => left?,
        () = &mut stopped => return Ok(()),
    }
    let mut host = Replica::new(token, &config.prefix)?;
    host.resume_from_previous_process();
    sync_lock.publish_status(&host.report.condition)?;
    let commit_watch = CommitWatch::new(token.path());

    let mut state = ReplicationLoop {
        host,
        is_excluded: false,
        epoch_starter: EpochStarter::default(),
        reencryption: Reencryption::default(),
        quota_monitor: QuotaMonitor::default(),
        etcd_space: EtcdSpace::default(),
        sync_tracker: SyncTracker::new(0),
        doubt_changed_at: Duration::ZERO,
        queued_at_catch_up: OutboxMark::default(),
        sync_lock,
        commit_watch,
        agent,
        config,
    };
    let (mut pause, mut is_first_attempt) = (Duration::from_millis(100), true);
    loop {
        let ended = tokio::select! {
            ended = state.run() => ended,
            () = &mut stopped => return Ok(()),
        };
        state.host.report.metrics.complete_in = None;
        agent.on_metrics(&state.host.report.metrics);
        state.update_doubt();
        // Reconnecting cannot fix these membership errors, so local writers should fail at once instead of waiting for
        // a new connection.
        state.is_excluded = matches!(
            ended,
            ReplicationError::NotRecognised(_)
                | ReplicationError::WrongEpoch(..)
                | ReplicationError::WrongCluster(_)
                | ReplicationError::Removed
        );
        let is_etcd_error = matches!(ended, ReplicationError::Etcd(_));
        let reason = match ended {
            ReplicationError::Local(error) if error == Error::DeviceMemory => {
                error.log();
                DISK_FULL_ERROR.to_owned()
            }
            ReplicationError::Local(error) if state.host.member.is_valid() => {
                error.log();
                ReplicationError::Local(error).to_string()
            }
            // The token file was recreated, or now belongs to another cluster.
            ReplicationError::Local(error) => return Err(error),
            stop => stop.to_string(),
        };
        let report = &mut state.host.report;
        let was_connected = report.condition.connected;
        report.log_disconnected(&reason);
        report.metrics.disconnections += u64::from(was_connected);
        report.metrics.connected = false;
        agent.on_metrics(&report.metrics);
        // A broken connection does not mean that etcd has lost its quorum. If etcd responded recently, report this host
        // as reconnecting until the next attempt shows otherwise.
        let responded_recently = is_etcd_error
            && strongroom_base::time::unix_now().saturating_sub(report.metrics.last_contact)
                < RECENT_CONTACT_SECONDS;
        // A starting host may connect to another host's etcd, and lose that connection as soon as its own etcd is up.
        let lost_first_connection =
            std::mem::take(&mut is_first_attempt) && is_etcd_error && report.condition.returning;
        report.condition.returning = (was_connected && responded_recently) || lost_first_connection;
        report.condition.connected = false;
        report.condition.reading = None;
        report.condition.last_error = reason;
        // Ignore a failure to write the status file, which happens when the disk is full. The loop continues, and
        // recovers when there is space.
        let _ = state.sync_lock.publish_status(&report.condition).inspect_err(Error::log);
        agent.on_state_change(false, &report.condition.last_error);
        if state.host.etcd.removed {
            tokio::select! {
                left = leave_cluster(token, config) => left?,
                () = &mut stopped => {}
            }
            return Err(Error::ActionProhibited);
        }
        pause = if was_connected { Duration::from_millis(100) } else { (pause * 2).min(MAX_BACKOFF) };
        tokio::select! {
            () = sleep(pause) => {}
            () = &mut stopped => return Ok(()),
        }
    }
}

async fn wait_for_end_of_doubt(agent: &impl AgentHooks) {
    while agent.doubt().is_some() {
        sleep(DOUBT_POLL_INTERVAL).await;
    }
}

/// Completes when a read is due for the sync that was last requested. A later request wakes the [`CommitWatch`].
async fn wait_for_requested_read(token: &Token, tracker: &SyncTracker, published_at: Option<Instant>) {
    match read_request_time(token.path()).and_then(|time| tracker.delay_of_requested_read(time, boot_clock()))
    {
        None => std::future::pending().await,
        Some(delay) if tracker.is_behind() => {
            let pause = published_at.map(|at| MIN_REQUESTED_WRITE_INTERVAL.saturating_sub(at.elapsed()));
            sleep(delay.max(pause.unwrap_or_default())).await;
        }
        Some(_) => {}
    }
}

/// The state of the replication loop.
struct ReplicationLoop<'a, A> {
    host: Replica<'a>,
    /// Whether the last connection ended with an error that reconnecting cannot fix: `Removed`, `NotRecognised`,
    /// `WrongEpoch` or `WrongCluster`.
    is_excluded: bool,
    epoch_starter: EpochStarter,
    reencryption: Reencryption,
    etcd_space: EtcdSpace,
    quota_monitor: QuotaMonitor,
    sync_tracker: SyncTracker,
    /// When a doubt last began or ended, on the boot clock.
    doubt_changed_at: Duration,
    /// The end of the outbox after the last catch-up, which has queued the records that etcd lacks.
    queued_at_catch_up: OutboxMark,
    sync_lock: SyncLock,
    commit_watch: CommitWatch,
    agent: &'a A,
    config: &'a ClusterConfig,
}

impl<A: AgentHooks> ReplicationLoop<'_, A> {
    /// Replicates over one connection to etcd, until that fails.
    async fn run(&mut self) -> ReplicationError {
        match self.connect_and_replicate().await {
            Err(stop) => stop,
            Ok(never) => match never {},
        }
    }

    async fn connect_and_replicate(&mut self) -> std::result::Result<Infallible, ReplicationError> {
        // A managed etcd is closed to a removed host, which learns of its removal from the other hosts.
        // Catching up does this again, after the repair of a damaged record.
        skip_if_damaged(self.host.revoke_removed_members())?;
        if self.host.etcd.removed {
            return Err(ReplicationError::Removed);
        }
        let previous = &self.host.report.condition.endpoint;
        let mut client = EtcdClient::connect_with(self.config, LookupMode::HelperThread, previous).await?;
        self.host.report.connected(&client.endpoint);
        self.host.report.condition.endpoint.clone_from(&client.endpoint);
        if !self.is_excluded {
            // Clear the last error: the reason for the disconnection has already been logged.
            self.host.report.condition.last_error.clear();
            self.host.report.condition.returning = true;
        }
        self.update_doubt();
        self.sync_lock.publish_status(&self.host.report.condition)?;
        self.host.repair(&mut client).await?;
        self.host.etcd.needs_full_resync |= self.sync_lock.pending_resync_request().is_some();
        loop {
            match self.stay_in_sync(&mut client).await {
                // etcd has compacted the revisions that we need. The connection still works, so catch up again on the
                // same connection, without interrupting local writers.
                Err(ReplicationError::Etcd(fault @ EtcdError::Compacted)) => {
                    // Request a full resync only if the host was already in sync. Otherwise the compaction happened
                    // during a full resync that has just finished, and a second one is unnecessary.
                    if self.host.report.condition.connected && self.sync_tracker.has_watched {
                        self.host.request_full_resync(fault.to_string());
                    }
                }
                ended => return ended,
            }
        }
    }

    /// Catches up, and then keeps applying other members' changes and sending this host's.
    async fn stay_in_sync(
        &mut self,
        client: &mut EtcdClient,
    ) -> std::result::Result<Infallible, ReplicationError> {
        self.catch_up_with_progress(client).await?;
        let mut watch =
            client.watch(self.config.prefix.as_bytes(), self.host.etcd.position.revision + 1).await?;
        let (mut published, mut reported) = (None, None);
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Send one batch per iteration, so that a host that writes continuously still receives changes.
            self.host.check_still_member_with_current_key()?;
            self.host.sign_member_list(self.agent);
            self.etcd_space.check(&mut self.host, client).await?;
            let more = self.host.send_outbox(client, MAX_CONFLICT_TIME).await?;
            self.epoch_starter.begin_if_due(&mut self.host, client, self.agent).await?;
            let has_epoch_work = self.reencryption.step(&mut self.host, client).await?;
            if self.host.etcd.needs_full_resync {
                self.catch_up_with_progress(client).await?;
                continue;
            }
            if published.is_none() {
                // Publish this host's status before reporting it as connected. That proves that etcd accepts writes,
                // which a full etcd does not.
                self.exchange_statuses(client, &mut published).await?;
                if std::mem::take(&mut self.is_excluded) {
                    self.host.report.condition.last_error.clear();
                }
            }
            // Only here is it known that this host is still a member, and has skipped no change that it could apply.
            self.renew_lease()?;
            let host = &mut self.host;
            // Under a steady load the outbox is never empty, so it is enough that the older changes have left it.
            if host.report.metrics.complete_in.is_none()
                && !host.etcd.takes_only_urgent_records
                && (!more
                    || !host
                        .member
                        .store
                        .has_unreplicated_up_to(self.queued_at_catch_up, OutboxPriority::Bulk)?)
            {
                host.report.metrics.complete_in = Some(host.etcd.position.etcd_cluster_id);
            }
            (host.report.condition.connected, host.report.condition.returning) = (true, false);
            host.report.metrics.connected = true;
            host.report.metrics.applied_revision = host.etcd.position.revision;
            host.report.metrics.etcd_revision =
                host.report.metrics.etcd_revision.max(host.etcd.position.revision);
            self.agent.on_metrics(&host.report.metrics);
            if reported.as_ref() != Some(&host.report.condition) {
                self.sync_lock.publish_status(&host.report.condition)?;
                self.agent.on_state_change(true, &host.report.condition.last_error);
                reported = Some(host.report.condition.clone());
            }
            if std::mem::take(&mut host.report.owes_confirmation)
                && let Some((at, _)) = &published
            {
                // The next heartbeat publishes the status for which the author of a revocation is waiting.
                heartbeat.reset_at((*at + MIN_CONFIRMATION_INTERVAL).into());
            }
            let is_in_doubt = host.report.condition.doubt.is_some();
            if !is_in_doubt && was_revoked_since(host.member.token.path(), self.sync_tracker.last_read) {
                heartbeat.reset_immediately();
            }
            tokio::select! {
                // `biased` polls the heartbeat first, so that heavy traffic cannot starve it.
                biased;
                _ = heartbeat.tick() => {
                    self.heartbeat(client, &mut published).await?;
                    // On a slow link the next heartbeat is already due, and must not starve the watch either.
                    self.apply_watched_changes(watch.take_arrived(Vec::new()).await?)?;
                }
                () = wait_for_requested_read(self.host.member.token, &self.sync_tracker, published.as_ref().map(|(at, _)| *at)) => {
                    self.read_on_request(client, &mut published).await?;
                    self.apply_watched_changes(watch.take_arrived(Vec::new()).await?)?;
                }
                changes = watch.next() => self.apply_watched_changes(changes?)?,
                () = self.commit_watch.wait_for_commit() => {}
                () = wait_for_end_of_doubt(self.agent), if is_in_doubt && self.agent.doubt().is_some() => {}
                // Yielding lets the connection deliver what the watch has received.
                () = tokio::task::yield_now(), if more || has_epoch_work => {}
            }
        }
    }

    /// Copies the present doubt into the status. Revokes the lease when a doubt begins, and again when it ends.
    fn update_doubt(&mut self) {
        let doubt = self.host.find_doubt().or_else(|| self.agent.doubt());
        let condition = &mut self.host.report.condition;
        if doubt.is_some() != condition.doubt.is_some() {
            self.doubt_changed_at = boot_clock();
            // If this fails, other processes learn of the doubt from the status.
            let _ = revoke_lease(self.host.member.token.path()).inspect_err(Error::log);
        }
        condition.doubt = doubt;
    }

    /// Records the time of the last confirmed read, unless this host has been in doubt since that read began.
    fn renew_lease(&mut self) -> Result<()> {
        self.update_doubt();
        match self.sync_tracker.take_sync_time() {
            Some(time) if self.host.report.condition.doubt.is_none() && time >= self.doubt_changed_at => {
                write_sync_time(self.host.member.token.path(), time)
            }
            _ => Ok(()),
        }
    }

    /// Applies the changes to this token's records. The others, such as statuses, only show how far the watch has come.
    fn apply_watched_changes(&mut self, mut changes: Vec<EtcdChange>) -> Result<()> {
        let newest =
            |changes: &[EtcdChange]| changes.iter().map(|one| one.revision).max().unwrap_or_default();
        let (watched, prefix) = (newest(&changes), self.host.member.etcd_keys.token_prefix());
        changes.retain(|one| one.key.starts_with(&prefix));
        if !changes.is_empty() {
            let revision = newest(&changes).max(self.host.etcd.position.revision);
            self.host.apply_changes(changes)?;
            self.host.etcd.position.revision = revision;
        }
        self.sync_tracker.record_applied(watched);
        Ok(())
    }

    /// Reads the members' statuses, which shows etcd's current revision, and publishes this host's status if it is due.
    async fn exchange_statuses(
        &mut self,
        client: &mut EtcdClient,
        published: &mut Option<(Instant, HostStatus)>,
    ) -> std::result::Result<(), ReplicationError> {
        // If the last read saw a revision outside the watched prefix, only a later write lets the watch pass it.
        let interval = if self.sync_tracker.is_behind() { Duration::ZERO } else { STATUS_INTERVAL };
        let began = boot_clock();
        status::publish_host_status(&mut self.host, client, published, interval).await?;
        self.sync_tracker.record_read(began, self.host.report.metrics.etcd_revision);
        if self.sync_tracker.is_watch_dead() {
            return Err(
                EtcdError::Unavailable("its watch delivers no changes, although reads work".into()).into()
            );
        }
        Ok(())
    }

    /// Learns etcd's current revision, as cheaply as the watch allows.
    async fn read_on_request(
        &mut self,
        client: &mut EtcdClient,
        published: &mut Option<(Instant, HostStatus)>,
    ) -> std::result::Result<(), ReplicationError> {
        if self.sync_tracker.is_behind() {
            return self.exchange_statuses(client, published).await;
        }
        let began = boot_clock();
        let revision = client.read_revision(&self.host.member.etcd_keys.statuses_prefix()).await?;
        self.sync_tracker.record_read(began, revision);
        Ok(())
    }

    /// Runs the tasks that are due once a second, however busy the loop is.
    async fn heartbeat(
        &mut self,
        client: &mut EtcdClient,
        published: &mut Option<(Instant, HostStatus)>,
    ) -> std::result::Result<(), ReplicationError> {
        let resync_request = self.sync_lock.pending_resync_request();
        if resync_request.is_some() {
            self.host.repairs.retry_now();
        }
        self.host.repair(client).await?;
        let position = self.host.etcd.position;
        self.host.save_position(position)?;
        self.host.save_epoch_conflict()?;
        self.host.forget_settled_changes()?;
        let revision = self.host.report.metrics.etcd_revision;
        self.host.etcd.compaction.compact(client, revision).await?;
        self.exchange_statuses(client, published).await?;
        status::compare_digests(&mut self.host, client, self.sync_tracker.applied_revision()).await;
        if self.config.managed().is_none() {
            self.quota_monitor.check(&mut self.host, client).await?;
        }
        if let Some(request) = resync_request {
            self.host.request_full_resync("requested by `strongroom cluster resync`");
            self.catch_up_with_progress(client).await?;
            self.sync_lock.complete_resync_request(&request);
            self.host.report.condition.resynced = request;
        }
        Ok(())
    }

    /// Applies the changes that this host has missed in etcd, and reports progress. Programs can keep using the token
    /// in the meantime.
    async fn catch_up_with_progress(
        &mut self,
        client: &mut EtcdClient,
    ) -> std::result::Result<(), ReplicationError> {
        let (start, taken) = (Instant::now(), self.host.report.metrics.received);
        let (sync_lock, agent, mut reported) = (&self.sync_lock, self.agent, None::<Instant>);
        let mut condition = self.host.report.condition.clone();
        let mut progress = |done, all| {
            if reported.is_some_and(|reported| reported.elapsed() < PROGRESS_INTERVAL) {
                return;
            }
            reported = Some(Instant::now());
            condition.reading = Some((done, all));
            // Ignore a failure to publish the progress. The status is published again after catching up, and a lasting
            // error is returned from there.
            let _ = sync_lock.publish_status(&condition).inspect_err(Error::log);
            agent.on_progress(done, all);
        };
        let began = boot_clock();
        self.host.catch_up(client, &mut progress).await?;
        let host = &mut self.host;
        if let Some(generation) = self.agent.generation() {
            host.save_generation(generation)?;
        }
        self.queued_at_catch_up = host.member.store.outbox_mark()?;
        self.sync_tracker = SyncTracker::new(host.etcd.position.revision);
        self.sync_tracker.record_read(began, host.etcd.position.revision);
        host.report.metrics.last_contact = strongroom_base::time::unix_now();
        host.report.log_caught_up(
            host.report.metrics.received - taken,
            start.elapsed(),
            host.etcd.position.revision,
        );
        self.agent.on_metrics(&host.report.metrics);
        if reported.is_some() {
            // Clear the progress, so that other processes see that catching up has finished.
            condition.reading = None;
            sync_lock.publish_status(&condition)?;
        }
        Ok(())
    }
}
