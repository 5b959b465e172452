//! Monitors the other members: when each last published a new status, and whether it has all records.
//!
//! Whether a member is silent is decided by this host's clock and by the etcd revision of the member's status. The
//! timestamp in that status only tells what the member's clock shows, which may be wrong.

use super::host_status::HostStatus;
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use strongroom_model::Id;
use strongroom_token::cluster::clock::boot_time_by_clock;
use strongroom_token::store::sync_lock::{MemberSyncState, MemberSyncStatus};

/// A member counts as unresponsive if it publishes no status for this long. It normally publishes at least every
/// `STATUS_INTERVAL` (`run.rs`).
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// A new status tells the time only if this host had looked at most this long before. Otherwise it may be old.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(10);

/// Another member, with its last published status, if any, and the etcd revision of that status.
pub(crate) struct PeerStatus<'a> {
    pub id: Id,
    pub name: &'a str,
    pub status: Option<(i64, HostStatus)>,
}

/// Determines the sync state of the member that published `status`. `local` is this host's status, and `newest` is the
/// latest revision at which any host wrote a record.
pub(crate) fn classify_member(
    status: Option<&HostStatus>,
    silent: bool,
    local: &HostStatus,
    newest: i64,
) -> MemberSyncState {
    let Some(status) = status else { return MemberSyncState::Unheard };
    // The hashes of two hosts' records are comparable only if both hosts have read and sent all changes.
    let has_all = |host: &HostStatus| host.pending == 0 && host.revision >= newest;
    match () {
        () if silent => MemberSyncState::Silent,
        () if !has_all(status) => MemberSyncState::Behind,
        () if has_all(local) && status.digest != local.digest => MemberSyncState::Differs,
        () => MemberSyncState::InStep,
    }
}

struct PeerState {
    revision: i64,
    last_update: Instant,
    /// When this host last looked at the member's status.
    last_observed: Option<Instant>,
    since: Instant,
    checkpoint: LagCheckpoint,
    /// The state that was last logged.
    logged: MemberSyncState,
    /// The end of the member's audit log according to its last status: the number of entries, and the hash of the last
    /// entry.
    audit: (u64, String),
    public: MemberSyncStatus,
}

/// A snapshot of the cluster's progress, taken when a member fell behind. Under constant writes a member is always
/// slightly behind, so it is logged as lagging only if it fails to reach this snapshot.
#[derive(Clone, Default)]
struct LagCheckpoint {
    newest: i64,
    pending: u64,
    digest: String,
    time: u64,
}

impl LagCheckpoint {
    /// Returns two flags about a lagging member. The first says that it has read everything up to this checkpoint. The
    /// second says that it is still sending: it has no unsent changes, or its state has changed since the checkpoint.
    fn check_progress(&self, status: &HostStatus) -> (bool, bool) {
        let sends = status.pending == 0 || status.pending != self.pending || status.digest != self.digest;
        (status.revision >= self.newest, sends)
    }
}

/// This host's observations of all other members.
#[derive(Default)]
pub(crate) struct PeerMonitor(BTreeMap<Id, PeerState>);

/// Returns how long a sync state must persist before it is logged. The delay keeps transient states out of the log.
fn log_delay(standing: MemberSyncState) -> Duration {
    Duration::from_secs(match standing {
        MemberSyncState::InStep | MemberSyncState::Silent | MemberSyncState::Unheard => 0,
        MemberSyncState::Differs => 3,
        MemberSyncState::Behind => 30,
    })
}

impl PeerMonitor {
    /// Restarts the timers that detect unresponsive members. Called after reconnecting to etcd, because this host could
    /// not see their statuses while it was disconnected.
    pub(crate) fn restart_silence_timers(&mut self, now: Instant) {
        self.0.values_mut().for_each(|state| state.last_update = now);
    }

    /// Updates the monitor from the current statuses of all other members. Returns the messages to log, as
    /// `(is_warning, text)` pairs.
    pub(crate) fn observe(
        &mut self,
        all: &[PeerStatus<'_>],
        local: &HostStatus,
        newest: i64,
        (now, time): (Instant, SystemTime),
    ) -> Vec<(bool, String)> {
        self.0.retain(|id, _| all.iter().any(|peer| peer.id == *id));
        let time = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut lines = Vec::new();
        for peer in all {
            lines.extend(self.observe_member(peer, local, newest, (now, time)));
            lines.extend(self.check_audit_log(peer).map(|line| (true, line)));
        }
        lines
    }

    fn observe_member(
        &mut self,
        peer: &PeerStatus<'_>,
        local: &HostStatus,
        newest: i64,
        (now, time): (Instant, u64),
    ) -> Option<(bool, String)> {
        let state = self.0.entry(peer.id).or_insert_with(|| PeerState {
            revision: 0,
            last_update: now,
            last_observed: None,
            since: now,
            checkpoint: LagCheckpoint::default(),
            logged: MemberSyncState::Unheard,
            audit: (0, String::new()),
            public: MemberSyncStatus {
                id: peer.id.to_string(),
                heard: 0,
                in_step: 0,
                standing: MemberSyncState::Unheard,
                since: time,
                boot_time: None,
            },
        });
        let status = peer.status.as_ref();
        let previous = state.last_observed.replace(now);
        if let Some((revision, published)) = status
            && *revision != state.revision
        {
            // The first status that this host can read may be old too.
            if state.revision != 0
                && previous.is_some_and(|at| now.duration_since(at) <= MAX_OBSERVATION_GAP)
                && let Ok(clock) = humantime::parse_rfc3339(&published.time)
            {
                let clock = clock.duration_since(UNIX_EPOCH).unwrap_or_default();
                state.public.boot_time = Some(boot_time_by_clock(clock.as_secs()));
            }
            state.revision = *revision;
            state.last_update = now;
            state.public.heard = time;
        }
        let silent = now.duration_since(state.last_update) >= SILENCE_TIMEOUT;
        let standing = classify_member(status.map(|(_, status)| status), silent, local, newest);
        let was_in_step = state.public.in_step;
        let mut begins = standing != state.public.standing;
        if standing == MemberSyncState::InStep {
            state.public.in_step = time;
        } else if let Some((_, status)) = status.filter(|_| standing == MemberSyncState::Behind) {
            let (read, sent) = state.checkpoint.check_progress(status);
            if read && !begins {
                state.public.in_step = state.public.in_step.max(state.checkpoint.time);
                begins = sent;
            }
            if read || begins {
                state.checkpoint =
                    LagCheckpoint { newest, time, pending: status.pending, digest: status.digest.clone() };
            }
        }
        if begins {
            state.since = now;
            state.public.since = time;
            state.public.standing = standing;
        }
        if standing == state.logged || now.duration_since(state.since) < log_delay(standing) {
            return None;
        }
        let before = std::mem::replace(&mut state.logged, standing);
        let away = (was_in_step > 0).then(|| time.saturating_sub(was_in_step));
        Some((standing != MemberSyncState::InStep, format_state_change(peer, standing, before, away)))
    }

    /// Returns a warning if a member's status shows that its audit log was rolled back or altered. Each host has a
    /// separate log, which must only grow.
    fn check_audit_log(&mut self, peer: &PeerStatus<'_>) -> Option<String> {
        let (state, (_, status)) = (self.0.get_mut(&peer.id)?, peer.status.as_ref()?);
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

    /// Returns the members' states, for other processes on this host to read.
    pub(crate) fn member_states(&self) -> Vec<MemberSyncStatus> {
        self.0.values().map(|state| state.public.clone()).collect()
    }
}

/// Formats the log line for a member's change of state. `away` is the number of seconds since it was last in sync.
fn format_state_change(
    peer: &PeerStatus<'_>,
    now: MemberSyncState,
    before: MemberSyncState,
    away: Option<u64>,
) -> String {
    let name = peer.name;
    let since = away.map(|away| format!(", {away} s after it was last in sync")).unwrap_or_default();
    match now {
        MemberSyncState::InStep if before == MemberSyncState::Unheard => {
            format!("{name} appeared, and is in sync")
        }
        MemberSyncState::InStep => format!("{name} is in sync again{since}"),
        MemberSyncState::Behind => format!("{name} is behind in replication{since}"),
        MemberSyncState::Silent => {
            format!("{name} went silent: no heartbeat for {} s", SILENCE_TIMEOUT.as_secs())
        }
        MemberSyncState::Unheard => format!("{name} no longer publishes a status that this host can verify"),
        MemberSyncState::Differs => {
            let digest = peer.status.as_ref().map(|(_, status)| status.digest.as_str()).unwrap_or_default();
            format!(
                "{name} reports that it is up to date, but its digest {digest} differs{since}: run `strongroom \
                 cluster verify` on both hosts to list the differing records"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_host_status(revision: i64, digest: &str, pending: u64) -> HostStatus {
        HostStatus { revision, pending, digest: digest.into(), ..HostStatus::default() }
    }

    /// Threat model, "etcd and cluster members": controls etcd while a new host joins
    #[test]
    fn digests_are_compared_only_between_caught_up_hosts() {
        let local = build_host_status(10, "one", 0);
        let judge = |member: &HostStatus| classify_member(Some(member), false, &local, 10);
        assert_eq!(judge(&build_host_status(10, "one", 0)), MemberSyncState::InStep);
        assert_eq!(judge(&build_host_status(12, "one", 0)), MemberSyncState::InStep);
        assert_eq!(judge(&build_host_status(9, "two", 0)), MemberSyncState::Behind);
        assert_eq!(judge(&build_host_status(10, "two", 3)), MemberSyncState::Behind);
        assert_eq!(judge(&build_host_status(10, "two", 0)), MemberSyncState::Differs);
        // The digests differ, but this host is the one that is behind, so the member still counts as in sync.
        assert_eq!(
            classify_member(
                Some(&build_host_status(10, "two", 0)),
                false,
                &build_host_status(9, "one", 0),
                10
            ),
            MemberSyncState::InStep
        );
        assert_eq!(
            classify_member(Some(&build_host_status(10, "two", 0)), true, &local, 10),
            MemberSyncState::Silent
        );
        assert_eq!(classify_member(None, true, &local, 10), MemberSyncState::Unheard);
    }

    #[test]
    fn state_changes_are_logged_once_and_transient_ones_are_not() {
        let (start, wall) = (Instant::now(), UNIX_EPOCH + Duration::from_secs(1_000));
        let at = |seconds| (start + Duration::from_secs(seconds), wall + Duration::from_secs(seconds));
        let local = build_host_status(10, "one", 0);
        let mut monitor = PeerMonitor::default();
        let mut observe = |revision: i64, member: HostStatus, seconds: u64| {
            let all = [PeerStatus { id: Id([1; 16]), name: "b", status: Some((revision, member)) }];
            let lines = monitor.observe(&all, &local, 10, at(seconds));
            let lines: Vec<String> = lines.into_iter().map(|(_, line)| line).collect();
            (lines.join("; "), monitor.member_states()[0].clone())
        };
        assert_eq!(observe(100, build_host_status(10, "one", 0), 0).0, "b appeared, and is in sync");
        assert_eq!(observe(101, build_host_status(10, "one", 0), 5).0, "");
        // The member's digest differs briefly, which is not logged. Then it differs for longer, which is logged.
        assert_eq!(observe(102, build_host_status(10, "two", 0), 6).0, "");
        assert_eq!(observe(103, build_host_status(10, "one", 0), 7).0, "");
        assert_eq!(observe(104, build_host_status(10, "two", 0), 8).0, "");
        let (line, public) = observe(104, build_host_status(10, "two", 0), 11);
        assert!(line.contains("two differs, 4 s after it was last in sync"), "{line}");
        assert_eq!((public.standing, public.since, public.in_step), (MemberSyncState::Differs, 1_008, 1_007));
        assert_eq!(observe(105, build_host_status(10, "two", 0), 20).0, "", "once");
        assert_eq!(
            observe(106, build_host_status(10, "one", 0), 21).0,
            "b is in sync again, 14 s after it was last in sync"
        );
        // The member lags briefly, then for long, then goes silent, and then returns.
        assert_eq!(observe(107, build_host_status(9, "one", 0), 22).0, "");
        assert_eq!(observe(108, build_host_status(9, "one", 0), 36).0, "");
        assert_eq!(observe(109, build_host_status(9, "one", 0), 50).0, "");
        assert_eq!(
            observe(110, build_host_status(9, "one", 0), 52).0,
            "b is behind in replication, 31 s after it was last in sync"
        );
        assert_eq!(observe(110, build_host_status(9, "one", 0), 66).0, "");
        let (line, public) = observe(110, build_host_status(9, "one", 0), 67);
        assert_eq!(line, "b went silent: no heartbeat for 15 s");
        assert_eq!((public.standing, public.heard), (MemberSyncState::Silent, 1_052));
        assert!(observe(111, build_host_status(10, "one", 0), 68).0.starts_with("b is in sync again"));
    }

    #[test]
    fn member_that_keeps_up_with_writes_is_not_logged_as_lagging() {
        let (start, wall) = (Instant::now(), UNIX_EPOCH + Duration::from_secs(1_000));
        let mut monitor = PeerMonitor::default();
        let mut observe = |member: HostStatus, newest: i64, seconds: u64| {
            let all = [PeerStatus { id: Id([1; 16]), name: "b", status: Some((seconds as i64 + 1, member)) }];
            let now = (start + Duration::from_secs(seconds), wall + Duration::from_secs(seconds));
            let lines = monitor.observe(&all, &build_host_status(newest, "one", 0), newest, now);
            (lines.len(), monitor.member_states()[0].clone())
        };
        assert_eq!(observe(build_host_status(0, "one", 0), 0, 0).0, 1);
        for seconds in 1..100 {
            let newest = seconds as i64 * 10;
            let (lines, state) =
                observe(build_host_status(newest - 10, &format!("at {seconds}"), 2), newest, seconds);
            assert_eq!((lines, state.standing), (0, MemberSyncState::Behind));
            assert!(seconds == 1 || state.in_step >= 1_000 + seconds - 2, "{state:?} at {seconds}");
        }
        // The member stops reading changes. That is logged as lagging, once.
        let late: usize =
            (100..140).map(|seconds| observe(build_host_status(980, "other", 2), 2_000, seconds).0).sum();
        assert_eq!(late, 1);
        // The member keeps reading changes, but stops sending its own. That is logged as lagging, once.
        assert_eq!(observe(build_host_status(2_000, "one", 0), 2_000, 140).0, 1);
        let stuck: usize =
            (141..180).map(|seconds| observe(build_host_status(2_000, "two", 1), 2_000, seconds).0).sum();
        assert_eq!(stuck, 1);
    }

    #[test]
    fn audit_log_rollback_is_detected() {
        let (mut monitor, id) = (PeerMonitor::default(), Id([1; 16]));
        let mut ends = |audit_entries, head: &str| {
            let status =
                HostStatus { audit_entries, audit_head: head.into(), ..build_host_status(10, "one", 0) };
            let all = [PeerStatus { id, name: "b", status: Some((audit_entries as i64, status)) }];
            let lines = monitor.observe(
                &all,
                &self::build_host_status(10, "one", 0),
                10,
                (Instant::now(), SystemTime::now()),
            );
            lines.iter().any(|(warning, line)| *warning && line.contains("audit log"))
        };
        assert!(!ends(5, "five") && !ends(5, "five") && !ends(9, "nine"));
        assert!(ends(9, "another") && ends(7, "seven"));
        assert!(!ends(8, "eight"));
    }

    #[test]
    fn local_disconnection_does_not_count_as_peer_silence() {
        let (start, wall) = (Instant::now(), UNIX_EPOCH);
        let mut monitor = PeerMonitor::default();
        let observe = |monitor: &mut PeerMonitor, seconds: u64| {
            let all = [PeerStatus {
                id: Id([1; 16]),
                name: "b",
                status: Some((1, build_host_status(1, "one", 0))),
            }];
            monitor.observe(
                &all,
                &build_host_status(1, "one", 0),
                1,
                (start + Duration::from_secs(seconds), wall),
            );
            monitor.member_states()[0].standing
        };
        assert_eq!(observe(&mut monitor, 0), MemberSyncState::InStep);
        monitor.restart_silence_timers(start + Duration::from_secs(100));
        assert_eq!(observe(&mut monitor, 101), MemberSyncState::InStep);
        assert_eq!(observe(&mut monitor, 115), MemberSyncState::Silent);
    }
}
