//! Log messages and metrics of the replicating process. Each change of state is logged once.

use super::lag::SendLag;
use super::peer_monitor::PeerMonitor;
use super::reencryption::ReencryptionProgress;
use std::time::{Duration, Instant};
use strongroom_base::error::printable;
use strongroom_store::sync_lock::ReplicationStatus;

/// The maximum number of rejected etcd values that are logged per minute. The limit is needed because etcd could
/// contain a large number of invalid values.
const MAX_LOGGED_REJECTIONS: u64 = 20;

/// Replication metrics: counters since the start, and gauges. All revisions are etcd revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationMetrics {
    pub connected: bool,
    /// The id of the etcd cluster with which this host has caught up on the current connection, once it has also sent
    /// every record that this etcd lacked. Records that etcd does not accept are left out.
    pub complete_in: Option<u64>,
    /// This host has applied all changes up to this etcd revision to its token file.
    pub applied_revision: i64,
    /// The latest revision at which any host wrote a record, as far as this host has read.
    pub(crate) newest_revision: i64,
    /// The latest revision at which any host wrote a record, according to any member's status.
    pub(crate) cluster_revision: i64,
    /// etcd's current revision. It also increases for values that are not records.
    pub etcd_revision: i64,
    /// Whether a running member has applied a revision that the managed etcd has not reached. That cannot happen while
    /// its members have one history.
    pub has_revision_gap: bool,
    /// The number of active warnings about etcd's storage: its database is nearly full, or its history is not being
    /// compacted.
    pub etcd_warnings: usize,
    /// The number of records that this host has sent.
    pub sent: u64,
    /// The number of other members' records that this host has stored.
    pub received: u64,
    /// The number of damaged records that were replaced by etcd's copies.
    pub repaired: u64,
    pub refused: u64,
    /// The number of local changes that lost a conflict and were discarded.
    pub lost_conflicts: u64,
    /// How often the connection to etcd was lost.
    pub disconnections: u64,
    /// The number of full resyncs.
    pub full_resyncs: u64,
    /// The Unix time of etcd's last response, in seconds, or 0 if there was none.
    pub last_contact: u64,
}

impl ReplicationMetrics {
    /// How many revisions this host is behind; `None` while it is not connected and cannot know.
    pub fn lag(&self) -> Option<i64> {
        self.connected
            .then(|| (self.cluster_revision.max(self.newest_revision) - self.applied_revision).max(0))
    }
}

/// The replication state that this host reports to other processes, as metrics, and in the log.
pub(crate) struct ReplicationReport {
    pub condition: ReplicationStatus,
    pub metrics: ReplicationMetrics,
    pub(crate) peers: PeerMonitor,
    pub(crate) send_lag: SendLag,
    pub(crate) reencryption: ReencryptionProgress,
    /// The earliest time at which this host computes another checkpoint for its status.
    pub(crate) next_checkpoint: Instant,
    /// Whether a revocation has arrived, which this host should confirm without delay.
    pub(crate) owes_confirmation: bool,
    /// Whether etcd is connected, and since when.
    since: Option<(bool, Instant)>,
    /// The reason for the next full resync, if known.
    resync_reason: Option<String>,
    /// The state of the log rate limit: when the current minute began, and how many etcd values were rejected since.
    refused: Option<(Instant, u64)>,
}

impl Default for ReplicationReport {
    fn default() -> ReplicationReport {
        ReplicationReport {
            condition: ReplicationStatus {
                pid: std::process::id(),
                records_sync_time: true,
                ..ReplicationStatus::default()
            },
            metrics: ReplicationMetrics::default(),
            peers: PeerMonitor::default(),
            send_lag: SendLag::default(),
            reencryption: ReencryptionProgress::default(),
            next_checkpoint: Instant::now(),
            owes_confirmation: false,
            since: None,
            resync_reason: None,
            refused: None,
        }
    }
}

impl ReplicationReport {
    /// Logs a warning, and keeps it as the last error.
    pub(crate) fn warn(&mut self, what: String) {
        let what = printable(&what);
        log::warn!("cluster: {what}");
        self.condition.last_error = what;
    }

    pub(crate) fn connected(&mut self, endpoint: &str) {
        let now = Instant::now();
        let away = self.since.filter(|(connected, _)| !connected).map(|(_, since)| now - since);
        let after = away.map(|away| format!(", after {}", format_seconds(away))).unwrap_or_default();
        log::info!("cluster: connected to {endpoint}{after}");
        self.since = Some((true, now));
        self.peers.restart_silence_timers(now);
    }

    /// Logs why etcd is unreachable, once per disconnection.
    pub(crate) fn log_disconnected(&mut self, reason: &str) {
        let now = Instant::now();
        let after = match self.since {
            Some((false, _)) => return,
            Some((true, since)) => format!(" after {}", format_seconds(now - since)),
            None => String::new(),
        };
        log::warn!("cluster: disconnected from etcd{after}: {}", printable(reason));
        self.since = Some((false, now));
    }

    /// Sets the reason that the next call of `log_full_resync` logs.
    pub(crate) fn set_resync_reason(&mut self, reason: impl Into<String>) {
        self.resync_reason = Some(reason.into());
    }

    /// Logs the start of a full resync.
    pub(crate) fn log_full_resync(&mut self, reason: &str) {
        let reason = self.resync_reason.take().unwrap_or_else(|| reason.to_owned());
        log::info!("cluster: starting a full resync: {reason}");
    }

    pub(crate) fn log_caught_up(&self, received: u64, took: Duration, revision: i64) {
        log::info!(
            "cluster: caught up: {received} records received in {}, up to revision {revision}",
            format_seconds(took)
        );
    }

    /// Counts a rejected value, and returns whether the rate limit allows logging it.
    pub(crate) fn should_log_rejection(&mut self) -> bool {
        let now = Instant::now();
        let (_, count) = match &mut self.refused {
            Some(minute) if now - minute.0 < Duration::from_secs(60) => minute,
            other => other.insert((now, 0)),
        };
        *count += 1;
        if *count == MAX_LOGGED_REJECTIONS + 1 {
            log::warn!(
                "cluster: too many values were rejected in this minute; further rejections are not logged"
            );
        }
        *count <= MAX_LOGGED_REJECTIONS
    }
}

/// Returns why a full resync is needed, or `None` if it is not. `requested` says whether a resync was requested
/// explicitly. `position` says which etcd cluster this host last read, and how far. `cluster_id` and `revision`
/// describe the etcd that is connected now.
pub(crate) fn full_resync_reason(
    requested: bool,
    position: strongroom_store::ReplicationPosition,
    cluster_id: u64,
    revision: i64,
) -> Option<&'static str> {
    match () {
        () if position.revision == 0 => Some("nothing has been read from etcd yet"),
        () if position.etcd_cluster_id != cluster_id => {
            Some("this host is now connected to another etcd cluster")
        }
        () if position.revision > revision => Some("etcd was rolled back to an older state"),
        () if requested => Some("some records were skipped earlier and must be read again"),
        () => None,
    }
}

fn format_seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_store::ReplicationPosition;

    #[test]
    fn full_resync_reason_is_detected() {
        let at = |revision| ReplicationPosition { etcd_cluster_id: 1, revision };
        assert_eq!(full_resync_reason(false, at(5), 1, 5), None);
        assert_eq!(full_resync_reason(false, at(5), 1, 9), None);
        assert!(full_resync_reason(true, at(5), 1, 9).is_some());
        assert!(full_resync_reason(false, at(0), 1, 9).unwrap().contains("nothing"));
        assert!(full_resync_reason(false, at(5), 2, 9).unwrap().contains("another"));
        assert!(full_resync_reason(false, at(5), 1, 4).unwrap().contains("older"));
    }

    #[test]
    fn rejection_logging_is_rate_limited() {
        let mut report = ReplicationReport::default();
        assert_eq!(
            (0..1_000).filter(|_| report.should_log_rejection()).count() as u64,
            MAX_LOGGED_REJECTIONS
        );
    }
}
