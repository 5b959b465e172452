//! The availability of one token at this host: fresh, draining, stale or refusing.
//!
//! The state is cached together with the time until which it holds, so a call costs one clock read. The caller that
//! finds it expired renews it. No background thread has to run on time for the answer to be right.

use crate::disk_monitor::DiskMonitor;
use crate::drain::DrainSwitch;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::sync_progress::SyncProgress;
use strongroom_store::StoredProgress;
use strongroom_store::sync_time::boot_clock;
use strongroom_token::Token;
use strongroom_token::replica::freshness::{Freshness, STALE_AFTER, StaleReason};

/// How long the state is cached at most while the host is fresh.
const FRESH_RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How soon a host that is stale or refusing notices that it has caught up.
const STALE_RECHECK_INTERVAL: Duration = Duration::from_millis(50);
const FORGOTTEN_MEMBERSHIP: &str = "it belongs to no cluster, but is dialled as a member; if it was reverted to before \
                                    `strongroom cluster create`, repeat that command";

/// Returns why a stale host must leave its clients to another member, as a clause. It must not block.
pub type RefusalCheck = Box<dyn Fn() -> Option<&'static str> + Send + Sync>;

pub(crate) struct ServingState {
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) refusal_check: OnceLock<RefusalCheck>,
    token: &'static Token,
    max_staleness: Option<Duration>,
    pub(crate) drain: Arc<DrainSwitch>,
    /// An [`Availability`] that ignores draining in the lowest byte. Above it, the millisecond on the boot clock at
    /// which that value expires.
    cached: AtomicU64,
    /// What the last check found. The lock also makes concurrent callers share one check.
    last_check: Mutex<Option<Freshness>>,
    /// The replication progress in the token file at the last check that found the host stale, and when the host was
    /// last in sync.
    progress: Mutex<(StoredProgress, Option<Duration>)>,
    directory_digest: AtomicU64,
    /// From the last check, for callers that must not wait for the next.
    has_live_peer: AtomicBool,
    /// Outside a cluster, the server name under which members would dial this host.
    pub(crate) standalone_server_name: Mutex<Option<String>>,
    /// When somebody last took this standalone host for a member, on the boot clock.
    dialled_as_member_at: Mutex<Option<Duration>>,
}

impl ServingState {
    pub(crate) fn new(
        token: &'static Token,
        max_staleness: Option<Duration>,
        drain: Arc<DrainSwitch>,
    ) -> ServingState {
        let (cached, directory_digest) = (AtomicU64::new(0), AtomicU64::new(0));
        ServingState {
            disk: DiskMonitor::of_token(token.path()),
            refusal_check: OnceLock::new(),
            has_live_peer: AtomicBool::new(false),
            standalone_server_name: Mutex::new(None),
            dialled_as_member_at: Mutex::new(None),
            token,
            max_staleness,
            drain,
            cached,
            last_check: Mutex::new(None),
            progress: Mutex::default(),
            directory_digest,
        }
    }

    pub(crate) fn slot(&self) -> u64 {
        self.token.config().id
    }

    pub(crate) fn set_directory_digest(&self, digest: u64) {
        self.directory_digest.store(digest, Relaxed);
    }

    /// Members keep dialling a host that was reverted to before `cluster create`. Running programs of 0.4.0 and 0.5.0
    /// leave it only if it calls itself stale. It cannot authenticate those members, so this never causes a refusal.
    pub(crate) fn record_peer_connection(&self, server_name: &str) {
        if self.standalone_server_name.lock().as_deref() == Some(server_name) {
            *self.dialled_as_member_at.lock() = Some(boot_clock());
        }
    }

    /// Returns the host's state at `now`, the present time on the boot clock.
    pub(crate) fn notice(&self, now: Duration) -> HostNotice {
        let availability = match self.cached_at(now).unwrap_or_else(|| self.check()) {
            Availability::Fresh if self.drain.since().is_some() => Availability::Draining,
            availability => availability,
        };
        let directory_digest = match self.directory_digest.load(Relaxed) {
            0 if availability == Availability::Stale => HostNotice::LOST_DIRECTORY_DIGEST,
            digest => digest,
        };
        let progress = (availability == Availability::Stale).then(|| self.describe_progress(now));
        HostNotice { availability, directory_digest, progress }
    }

    #[cold]
    fn describe_progress(&self, now: Duration) -> SyncProgress {
        let (StoredProgress { position, generation }, synced_at) = *self.progress.lock();
        // A notice is sent whenever it changes, so it counts whole seconds.
        let age = synced_at.map(|time| Duration::from_secs(now.saturating_sub(time).as_secs()));
        let revision = position.revision.try_into().unwrap_or_default();
        SyncProgress { age, generation, etcd: position.etcd_cluster_id, revision }
    }

    /// Returns the present state, and what it is based on.
    pub(crate) fn details(&self) -> (Availability, Freshness) {
        let availability = self.notice(boot_clock()).availability;
        let last_check = self.last_check.lock().clone();
        (availability, last_check.unwrap_or_else(|| self.token.freshness()))
    }

    /// Tells a client why it is refused.
    pub(crate) fn refusal(&self) -> String {
        if let Some(reason) = self.find_reason_to_yield() {
            return format!("the host refuses remote clients, because {reason}");
        }
        let limit = self.max_staleness.unwrap_or_default().as_secs();
        format!(
            "the host refuses remote clients, because it has not been in sync with its cluster within the last \
             {limit} s (max_staleness)"
        )
    }

    pub(crate) fn find_reason_to_yield(&self) -> Option<&'static str> {
        self.refusal_check.get()?()
    }

    /// Returns whether the disk hangs, and clients probably have another host. Never blocks.
    pub(crate) fn should_fail_over(&self) -> bool {
        self.disk.check_for_hang()
            && (self.has_live_peer.load(Relaxed) || self.find_reason_to_yield().is_some())
    }

    fn cached_at(&self, now: Duration) -> Option<Availability> {
        let cached = self.cached.load(Relaxed);
        (now < Duration::from_millis(cached >> 8)).then(|| Availability::from_byte(cached as u8))
    }

    #[cold]
    fn check(&self) -> Availability {
        let mut last_check = self.last_check.lock();
        let now = boot_clock();
        if let Some(availability) = self.cached_at(now) {
            return availability;
        }
        let mut freshness = self.token.freshness();
        // An agent of build 02bb76b leaves no time behind when it loses etcd.
        let remembered = last_check.as_ref().filter(|last| last.is_member).and_then(|last| last.synced_at);
        freshness.synced_at = freshness.synced_at.max(remembered);
        if !freshness.is_member && self.dialled_as_member_at.lock().is_some_and(|at| now < at + STALE_AFTER) {
            freshness.stale_reason = Some(StaleReason::InDoubt(FORGOTTEN_MEMBERSHIP.into()));
        }
        if freshness.stale_reason.is_none() && self.token.yields_to_sound_member() {
            freshness.stale_reason = Some(StaleReason::Damaged);
        }
        if freshness.stale_reason.is_some() {
            let stored = self.token.store().and_then(|store| store.read_progress()).unwrap_or_default();
            *self.progress.lock() = (stored, freshness.synced_at);
        }
        let (availability, until) = match classify(&freshness, self.max_staleness, now) {
            (Availability::Stale, until) if self.find_reason_to_yield().is_some() => {
                (Availability::Refusing, until)
            }
            state => state,
        };
        let before = self.cached.swap((until.as_millis() as u64) << 8 | availability as u64, Relaxed);
        let before = last_check.is_some().then(|| Availability::from_byte(before as u8));
        self.has_live_peer.store(freshness.has_live_peer, Relaxed);
        *last_check = Some(freshness.clone());
        // The log may be on a disk that hangs.
        drop(last_check);
        self.log_change(before, availability, &freshness);
        availability
    }

    fn log_change(&self, before: Option<Availability>, now: Availability, freshness: &Freshness) {
        let slot = self.slot();
        match (before, now, &freshness.stale_reason) {
            _ if before == Some(now) => {}
            (_, Availability::Refusing, Some(reason)) => {
                log::warn!("slot {slot}: {}: {reason}", self.refusal())
            }
            // Replication has not begun when the service starts.
            (None, ..) => {}
            (_, _, Some(reason)) => {
                log::warn!("slot {slot}: this host is stale, so clients prefer others: {reason}")
            }
            (_, _, None) => log::info!("slot {slot}: this host is in sync with its cluster"),
        }
    }
}

/// Returns the availability that follows from a check at `now`, and the time until which it may be cached.
fn classify(
    freshness: &Freshness,
    max_staleness: Option<Duration>,
    now: Duration,
) -> (Availability, Duration) {
    let synced_plus = |limit| freshness.synced_at.map_or(Duration::ZERO, |time| time.saturating_add(limit));
    let refuses_from = max_staleness.map_or(Duration::MAX, synced_plus);
    match freshness.stale_reason {
        None => (Availability::Fresh, synced_plus(STALE_AFTER).min(now + FRESH_RECHECK_INTERVAL)),
        Some(_) if now < refuses_from => {
            (Availability::Stale, refuses_from.min(now + STALE_RECHECK_INTERVAL))
        }
        Some(_) => (Availability::Refusing, now + STALE_RECHECK_INTERVAL),
    }
}

/// The name of a state in `host status` and in metrics.
pub(crate) fn availability_name(availability: Availability) -> &'static str {
    match availability {
        Availability::Fresh => "fresh",
        Availability::Draining => "draining",
        Availability::Stale => "stale",
        Availability::Refusing => "refusing",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_state_is_cached_beyond_its_end() {
        let at = Duration::from_millis;
        let state = |synced_at: Option<u64>, stale_reason, limit: Option<u64>, now| {
            let synced_at = synced_at.map(at);
            let freshness =
                Freshness { is_member: true, synced_at, stale_reason, ..Freshness::standalone(at(now)) };
            classify(&freshness, limit.map(at), at(now))
        };
        let stale = || Some(StaleReason::NotRunning);
        assert_eq!(state(Some(1_000), None, None, 1_100), (Availability::Fresh, at(1_600)));
        assert_eq!(state(Some(1_000), None, None, 5_400), (Availability::Fresh, at(5_500)));
        assert_eq!(state(Some(1_000), stale(), Some(9_000), 9_990), (Availability::Stale, at(10_000)));
        assert_eq!(state(Some(1_000), stale(), Some(9_000), 10_000).0, Availability::Refusing);
        // The host has not been in sync since it booted, which may be less than `max_staleness` ago.
        assert_eq!(state(None, stale(), Some(9_000), 2_000).0, Availability::Refusing);
        assert_eq!(state(None, stale(), None, 2_000).0, Availability::Stale);
    }
}
