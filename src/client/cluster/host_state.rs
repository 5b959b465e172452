//! What a client knows about one host: its standing, its distance, and when to probe it again.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use strongroom_protocol::notice::Availability;
use strongroom_protocol::sync_progress::SyncProgress;

/// A failed host is skipped for a backoff period. The period is the time that a call wasted on the host times this
/// factor, clamped between `MIN_BACKOFF` and `MAX_BACKOFF`.
const BACKOFF_FACTOR: u32 = 60;
pub(super) const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The maximum backoff for a learned address that has never responded, such as a private address behind NAT.
const MAX_UNREACHABLE_BACKOFF: Duration = Duration::from_secs(3600);
/// How long other threads leave a host alone while one thread probes it. A flag would not work, because no thread would
/// clear it in a forked child.
const PROBE_CLAIM_TIME: Duration = Duration::from_secs(5);
/// The maximum additional pause between the surveys of a host that stays behind.
const MAX_SURVEY_BACKOFF: Duration = Duration::from_secs(10);

/// A host's rank before its distance counts. The order is the client's preference, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Fresh,
    Draining,
    /// The host runs an older release, which does not report its availability.
    Legacy,
    /// The host has not been asked yet, or its backoff has ended.
    Unknown,
    Stale,
    Refusing,
    /// The host is in backoff, or is not a member.
    Failed,
}

impl From<Option<Availability>> for Standing {
    fn from(reported: Option<Availability>) -> Standing {
        match reported {
            Some(Availability::Fresh) => Standing::Fresh,
            Some(Availability::Draining) => Standing::Draining,
            Some(Availability::Stale) => Standing::Stale,
            Some(Availability::Refusing) => Standing::Refusing,
            None => Standing::Legacy,
        }
    }
}

pub(super) struct HostState {
    /// What the host reported last.
    reported: Standing,
    /// Since when every survey has found an older member list at the host than the client's. It then counts as stale.
    behind_since: Option<Instant>,
    /// When the host last failed, if it has not responded since.
    pub(super) failed_at: Option<Instant>,
    /// From this time on, a host that is not known to be fresh is worth a probe.
    next_probe: Instant,
    /// The number of successive probes that found an older release.
    legacy_probes: u32,
    /// For a learned address that has never responded: the number of its timeouts.
    timeouts: Option<u32>,
    /// The latest round-trip times, the newest first.
    samples: [Option<Duration>; 4],
    /// What the host's last notice reported about its progress, and when, if it has been stale ever since.
    progress: Option<(Option<SyncProgress>, Instant)>,
}

pub(super) fn generate_random_u64() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

impl HostState {
    pub(super) fn configured(now: Instant) -> HostState {
        HostState {
            reported: Standing::Unknown,
            behind_since: None,
            failed_at: None,
            next_probe: now,
            legacy_probes: 0,
            timeouts: None,
            samples: [None; 4],
            progress: None,
        }
    }

    /// The first probe is postponed, so that a short-lived program never waits for an address that it cannot reach.
    pub(super) fn learned(now: Instant) -> HostState {
        HostState { timeouts: Some(0), ..HostState::configured(now + MIN_BACKOFF) }
    }

    pub(super) fn standing(&self, now: Instant) -> Standing {
        match self.failed_at {
            Some(_) if now < self.next_probe => Standing::Failed,
            Some(_) => Standing::Unknown,
            None if self.is_behind() => self.reported.max(Standing::Stale),
            None => self.reported,
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.behind_since.is_some()
    }

    pub(super) fn set_behind(&mut self, is_behind: bool, now: Instant) {
        self.behind_since = is_behind.then_some(self.behind_since.unwrap_or(now));
    }

    /// The additional pause before the host's directory is read again. It grows while the host stays behind.
    pub(super) fn survey_backoff(&self, now: Instant) -> Duration {
        self.behind_since.map_or(Duration::ZERO, |since| ((now - since) / 4).min(MAX_SURVEY_BACKOFF))
    }

    /// Whether the host has responded, and has not failed since.
    pub(super) fn is_responding(&self) -> bool {
        self.failed_at.is_none() && self.reported != Standing::Unknown
    }

    /// Whether the host may have become fresh since the client last heard of it.
    pub(super) fn is_probe_due(&self, now: Instant) -> bool {
        self.standing(now) != Standing::Fresh && now >= self.next_probe
    }

    /// The least of the latest samples. Load and queues only ever add time, so one slow sample changes nothing.
    pub(super) fn round_trip_time(&self) -> Option<Duration> {
        self.samples.iter().flatten().min().copied()
    }

    pub(super) fn record_round_trip_time(&mut self, time: Duration) {
        self.samples.rotate_right(1);
        self.samples[0] = Some(time);
    }

    /// How much the host knows, if it is stale and has reported it.
    pub(super) fn progress(&self, now: Instant) -> Option<SyncProgress> {
        let (progress, reported_at) = self.progress?;
        Some(progress?.after(now.saturating_duration_since(reported_at)))
    }

    /// How long ago the host last had the occasion to report its progress.
    pub(super) fn progress_age(&self, now: Instant) -> Option<Duration> {
        self.progress.map(|(_, reported_at)| now.saturating_duration_since(reported_at))
    }

    /// Call this after recording a response on an authenticated connection. A probe says nothing about the progress.
    pub(super) fn record_progress(&mut self, progress: Option<SyncProgress>, now: Instant) {
        self.progress = (self.reported == Standing::Stale).then_some((progress, now));
    }

    /// Counts a request for the host's progress as answered, so that a host that does not answer is not asked by every call.
    pub(super) fn record_progress_request(&mut self, now: Instant) {
        self.record_progress(self.progress(now), now);
    }

    pub(super) fn record_response(&mut self, reported: Standing, now: Instant) {
        if reported != Standing::Stale || self.failed_at.is_some() {
            self.progress = None;
        }
        let is_unchanged = self.failed_at.is_none() && self.reported == reported;
        self.next_probe = (now + MIN_BACKOFF).max(if is_unchanged { self.next_probe } else { now });
        (self.reported, self.failed_at, self.timeouts) = (reported, None, None);
    }

    pub(super) fn record_probe(&mut self, reported: Standing, round_trip_time: Duration, now: Instant) {
        self.record_response(reported, now);
        self.record_round_trip_time(round_trip_time);
        // Upgrades are rare, so a cluster of older hosts is probed less and less often.
        self.legacy_probes = if reported == Standing::Legacy { (self.legacy_probes + 1).min(8) } else { 0 };
        self.next_probe = now + (MIN_BACKOFF * (1 << self.legacy_probes.saturating_sub(1))).min(MAX_BACKOFF);
    }

    /// Starts the backoff. `wasted` is the time that a call lost on this host.
    pub(super) fn record_failure(&mut self, wasted: Duration, now: Instant) {
        let mut time = wasted.saturating_mul(BACKOFF_FACTOR).clamp(MIN_BACKOFF, MAX_BACKOFF);
        if let Some(timeouts) = self.timeouts.as_mut().filter(|_| time > 4 * MIN_BACKOFF) {
            time = (time * (1 << *timeouts)).min(MAX_UNREACHABLE_BACKOFF);
            *timeouts = (*timeouts + 1).min(10);
        }
        // Jitter keeps programs from all retrying at once.
        let jitter = time * u32::from(generate_random_u64() as u8) / 1024;
        (self.failed_at, self.next_probe, self.legacy_probes) = (Some(now), now + time - jitter, 0);
    }

    /// Keeps other threads from probing the host at the same time.
    pub(super) fn claim_probe(&mut self, now: Instant) {
        self.next_probe = now + PROBE_CLAIM_TIME;
    }

    pub(super) fn end_backoff(&mut self, now: Instant) {
        self.next_probe = now;
    }
}
