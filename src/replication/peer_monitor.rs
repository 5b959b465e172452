//! Monitors the other members: when each last published a new status, whether it keeps up, and whether it has
//! diverged from this host.
//!
//! Whether a member is silent is decided by this host's clock and by the etcd revision of the member's status. The
//! timestamp in that status only tells what the member's clock shows, which may be wrong.

use super::checkpoint::{Checkpoint, pause_after};
use super::host_status::HostStatus;
use super::lag::{LAG_TOLERANCE, MAX_MEASURED_LAG, RevisionHistory};
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::time::unix_seconds;
use strongroom_model::Id;
use strongroom_store::KnownDamage;
use strongroom_store::sync_lock::{MemberSyncState, MemberSyncStatus};
use strongroom_token::replica::clock::boot_time_by_clock;

/// A member counts as unresponsive if it publishes no status for this long. It normally publishes at least every
/// `STATUS_INTERVAL` (`run.rs`).
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// A new status tells the time only if this host had looked at most this long before. Otherwise it may be old.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(10);

/// How long a member must stay behind before that is logged.
const LAG_LOG_DELAY: Duration = Duration::from_secs(20);

/// A member's version is cut to this many characters, because it becomes the label of a metric.
const MAX_VERSION_LENGTH: usize = 32;

/// Another member, with its last published status, if any, and the etcd revision of that status.
pub(crate) struct ObservedPeer<'a> {
    pub id: Id,
    pub name: &'a str,
    pub status: Option<(i64, HostStatus)>,
}

struct PeerState {
    /// The etcd revision of the member's last status.
    revision: i64,
    last_update: Instant,
    /// When this host last looked at the member's status.
    last_observed: Option<Instant>,
    /// Whether the member is known to have published its last status while this host was running, or shortly before.
    is_running: bool,
    since: Instant,
    /// When the member last showed progress in sending, and its outbox size and digest at that time.
    last_sent: (Instant, u64, String),
    divergence: DivergenceCheck,
    /// The state that was last logged.
    logged: MemberSyncState,
    /// The end of the member's audit log according to its last status: the number of entries, and the hash of the last
    /// entry.
    audit: (u64, String),
    public: MemberSyncStatus,
    status: HostStatus,
}

/// One reading of both clocks.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub now: Instant,
    /// In Unix seconds.
    pub time: u64,
}

impl PeerState {
    fn new(id: Id, Moment { now, time }: Moment) -> PeerState {
        PeerState {
            revision: 0,
            last_update: now,
            last_observed: None,
            is_running: false,
            since: now,
            last_sent: (now, 0, String::new()),
            divergence: DivergenceCheck::default(),
            logged: MemberSyncState::Unheard,
            audit: (0, String::new()),
            status: HostStatus::default(),
            public: MemberSyncStatus { id: id.to_string(), since: time, ..MemberSyncStatus::default() },
        }
    }

    /// Takes note of a status that this host has not seen before.
    fn accept_status(&mut self, revision: i64, status: &HostStatus, Moment { now, time }: Moment) {
        let clock = status.unix_time();
        // The first status that this host can read may be old too.
        let is_first = self.revision == 0;
        let was_observed = self.last_observed.is_some_and(|at| now.duration_since(at) <= MAX_OBSERVATION_GAP);
        if let Some(clock) = clock.filter(|_| !is_first && was_observed) {
            self.public.boot_time = Some(boot_time_by_clock(clock));
        }
        self.is_running =
            !is_first || clock.is_some_and(|clock| clock.abs_diff(time) < LAG_TOLERANCE.as_secs());
        (self.revision, self.last_update, self.public.heard) = (revision, now, time);
        self.public.status_time = clock;
        self.status.clone_from(status);
        self.public.is_damaged = status.damaged.iter().any(|part| part != KnownDamage::AUDIT_LOG);
        self.public.build =
            Some((status.version.chars().take(MAX_VERSION_LENGTH).collect(), status.feature_level));
        if let Some(checkpoint) = status.exact_digest() {
            self.divergence.offer(checkpoint, now);
        }
    }

    /// Returns how long the member takes to send a change.
    fn measure_send_lag(&mut self, status: &HostStatus, now: Instant) -> Duration {
        if let Some(seconds) = status.pending_seconds {
            return Duration::from_secs(seconds);
        }
        // An older build does not tell. It counts as sending while its outbox or its records change. A record that it
        // cannot send leaves an error, and the records of other members then prove nothing.
        let (_, pending, digest) = &self.last_sent;
        let has_new_records = status.digest != *digest && status.last_error.is_empty();
        if status.pending == 0 || status.pending != *pending || has_new_records {
            self.last_sent = (now, status.pending, status.digest.clone());
        }
        now.duration_since(self.last_sent.0)
    }

    /// Determines the member's sync state, and updates the time at which it was last in sync.
    fn classify(
        &mut self,
        status: &HostStatus,
        history: &RevisionHistory,
        newest: i64,
        Moment { now, time }: Moment,
    ) -> MemberSyncState {
        let lag = history.lag(status.revision, now).max(self.measure_send_lag(status, now));
        if now.duration_since(self.last_update) >= SILENCE_TIMEOUT {
            return MemberSyncState::Silent;
        }
        if self.divergence.has_diverged() {
            return MemberSyncState::Differs;
        }
        if !self.is_running && !status.has_all_changes(newest) {
            return MemberSyncState::Behind;
        }
        if lag < MAX_MEASURED_LAG {
            self.public.in_step = self.public.in_step.max(time.saturating_sub(lag.as_secs()));
        }
        if lag < LAG_TOLERANCE { MemberSyncState::InSync } else { MemberSyncState::Behind }
    }
}

/// This host's observations of all other members.
#[derive(Default)]
pub(crate) struct PeerMonitor {
    peers: BTreeMap<Id, PeerState>,
    history: RevisionHistory,
}

impl PeerMonitor {
    /// Restarts the timers that detect unresponsive members. Called after reconnecting to etcd, because this host could
    /// not see their statuses while it was disconnected.
    pub(crate) fn restart_silence_timers(&mut self, now: Instant) {
        self.peers.values_mut().for_each(|state| state.last_update = now);
    }

    /// Updates the monitor from the current statuses of all other members. `newest` is the latest revision at which any
    /// host wrote a record. Returns the messages to log, as `(is_warning, text)` pairs.
    pub(crate) fn observe(
        &mut self,
        all: &[ObservedPeer<'_>],
        newest: i64,
        now: Instant,
        time: SystemTime,
    ) -> Vec<(bool, String)> {
        self.peers.retain(|id, _| all.iter().any(|peer| peer.id == *id));
        self.history.record(newest, now);
        let time = unix_seconds(time);
        let mut lines = Vec::new();
        for peer in all {
            lines.extend(self.observe_member(peer, newest, Moment { now, time }));
            lines.extend(self.check_audit_log(peer).map(|line| (true, line)));
        }
        lines
    }

    fn observe_member(
        &mut self,
        peer: &ObservedPeer<'_>,
        newest: i64,
        moment: Moment,
    ) -> Option<(bool, String)> {
        let Moment { now, time } = moment;
        let state = self.peers.entry(peer.id).or_insert_with(|| PeerState::new(peer.id, moment));
        let was_in_sync = state.public.in_step;
        let standing = peer.status.as_ref().map_or(MemberSyncState::Unheard, |(revision, status)| {
            if *revision != state.revision {
                state.accept_status(*revision, status, moment);
            }
            state.classify(status, &self.history, newest, moment)
        });
        state.last_observed = Some(now);
        if standing != state.public.standing {
            (state.since, state.public.since, state.public.standing) = (now, time, standing);
        }
        let is_brief = standing == MemberSyncState::Behind && now.duration_since(state.since) < LAG_LOG_DELAY;
        if standing == state.logged || is_brief {
            return None;
        }
        let before = std::mem::replace(&mut state.logged, standing);
        let away = (was_in_sync > 0).then(|| time.saturating_sub(was_in_sync));
        Some((standing != MemberSyncState::InSync, format_state_change(peer, standing, before, away)))
    }

    /// Returns the members' checkpoints that are due for a comparison, when this host has applied all changes up to
    /// `applied`.
    pub(crate) fn take_due_checkpoints(&mut self, applied: i64) -> Vec<(Id, Checkpoint)> {
        self.peers
            .iter_mut()
            .filter_map(|(id, state)| Some((*id, state.divergence.take_due(applied)?)))
            .collect()
    }

    /// Records a comparison with a member's checkpoint. `is_equal` is `None` if it was not possible.
    pub(crate) fn record_comparison(
        &mut self,
        member: Id,
        is_equal: Option<bool>,
        took: Duration,
        Moment { now, time }: Moment,
    ) {
        let Some(state) = self.peers.get_mut(&member) else { return };
        state.divergence.record(is_equal, took, now);
        if is_equal.is_some() {
            state.public.compared = time;
        }
    }

    /// Returns a warning if a member's status shows that its audit log was rolled back or altered. Each host has a
    /// separate log, which must only grow.
    fn check_audit_log(&mut self, peer: &ObservedPeer<'_>) -> Option<String> {
        let (state, (_, status)) = (self.peers.get_mut(&peer.id)?, peer.status.as_ref()?);
        let now = (status.audit_entries, status.audit_head.clone());
        let before = std::mem::replace(&mut state.audit, now.clone());
        let grows = now.0 > before.0 || now == before;
        let name = peer.name;
        (!grows).then(|| {
            format!(
                "{name}'s audit log ended at entry {}, and now ends at a different entry {}: its file was rolled \
                 back, or altered",
                before.0, now.0
            )
        })
    }

    /// Returns the members that keep publishing their status, each with its state and its last status.
    pub(crate) fn running_members(&self) -> impl Iterator<Item = (Id, MemberSyncState, &HostStatus)> {
        let all = self.peers.iter().map(|(id, peer)| (*id, peer.public.standing, &peer.status));
        all.filter(|(_, state, _)| state.is_alive())
    }

    /// Returns the revision that all members in sync have applied. One that is behind must not hold the others up.
    pub(crate) fn slowest_revision(&self) -> i64 {
        let in_sync = self.running_members().filter(|(_, state, _)| *state == MemberSyncState::InSync);
        in_sync.map(|(.., status)| status.revision).min().unwrap_or(i64::MAX)
    }

    /// Returns the members' states, for other processes on this host to read.
    pub(crate) fn member_states(&self) -> Vec<MemberSyncStatus> {
        self.peers.values().map(|state| state.public.clone()).collect()
    }
}

/// Formats the log line for a member's change of state. `away` is the number of seconds since it was last in sync.
fn format_state_change(
    peer: &ObservedPeer<'_>,
    now: MemberSyncState,
    before: MemberSyncState,
    away: Option<u64>,
) -> String {
    let name = peer.name;
    let since = away.map(|away| format!(", {away} s after it was last in sync")).unwrap_or_default();
    match now {
        MemberSyncState::InSync if before == MemberSyncState::Unheard => {
            format!("{name} appeared, and is in sync")
        }
        MemberSyncState::InSync => format!("{name} is in sync again{since}"),
        MemberSyncState::Behind => format!("{name} is behind in replication{since}"),
        MemberSyncState::Silent => {
            format!("{name} went silent: no heartbeat for {} s", SILENCE_TIMEOUT.as_secs())
        }
        MemberSyncState::Unheard => format!("{name} no longer publishes a status that this host can verify"),
        MemberSyncState::Differs => format!(
            "{name} holds different records from this host for the same revision: run `strongroom cluster verify` \
             on both hosts to list them"
        ),
    }
}

/// The number of unequal comparisons in a row that prove a difference. One does not, because commands that change the
/// membership write to etcd themselves, and the replicating process learns of that a moment later.
const REQUIRED_MISMATCHES: u32 = 2;
/// The bounds of the pause between two comparisons with one member.
const MIN_COMPARISON_INTERVAL: Duration = Duration::from_secs(2);
const MAX_COMPARISON_INTERVAL: Duration = Duration::from_secs(15);
/// How long a checkpoint waits for this host to reach its revision. After a restore of etcd, that may never happen.
const MAX_CHECKPOINT_AGE: Duration = Duration::from_secs(20);

/// The comparisons with one member.
#[derive(Default)]
pub(crate) struct DivergenceCheck {
    /// The checkpoint to compare next, and when it arrived.
    waiting: Option<(Checkpoint, Instant)>,
    not_before: Option<Instant>,
    mismatches: u32,
}

impl DivergenceCheck {
    /// Offers the checkpoint of a new status. An earlier one that is still waiting is kept: a host that lags slightly
    /// would never reach the latest.
    pub(crate) fn offer(&mut self, checkpoint: Checkpoint, now: Instant) {
        self.waiting.take_if(|(_, arrived)| now.duration_since(*arrived) > MAX_CHECKPOINT_AGE);
        if self.waiting.is_none() && self.not_before.is_none_or(|due| due <= now) {
            self.waiting = Some((checkpoint, now));
        }
    }

    /// Returns the checkpoint to compare now, when this host has applied all changes up to `applied`.
    pub(crate) fn take_due(&mut self, applied: i64) -> Option<Checkpoint> {
        self.waiting
            .take_if(|(checkpoint, _)| checkpoint.revision <= applied)
            .map(|(checkpoint, _)| checkpoint)
    }

    /// Records a comparison that ended at `now`. `is_equal` is `None` if this host could not compute its digest.
    pub(crate) fn record(&mut self, is_equal: Option<bool>, took: Duration, now: Instant) {
        match is_equal {
            Some(true) => self.mismatches = 0,
            Some(false) => self.mismatches = self.mismatches.saturating_add(1),
            None => {}
        }
        let is_unconfirmed = is_equal == Some(false) && !self.has_diverged();
        let pause = if is_unconfirmed { Duration::ZERO } else { pause_after(took, MAX_COMPARISON_INTERVAL) };
        self.not_before = Some(now + pause.max(MIN_COMPARISON_INTERVAL));
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.mismatches >= REQUIRED_MISMATCHES
    }
}

#[cfg(test)]
mod tests;
