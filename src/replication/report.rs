//! Log messages and metrics of the replicating process. Each change of state is logged once.

use super::last_seen::LastSeen;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use strongroom_base::error::printable;
use strongroom_token::store::sync_lock::Condition;

/// The maximum number of rejected values that are logged per minute. etcd may be full of foreign values.
const NAMED: u64 = 20;

/// Replication metrics: counters since the start, and gauges. All revisions are etcd revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    pub connected: bool,
    /// Everything up to this revision is in the token file.
    pub applied: i64,
    /// The latest revision at which any host wrote a record, as far as this host has read.
    pub newest: i64,
    /// The latest revision at which any host wrote a record, according to any member's status.
    pub anywhere: i64,
    /// etcd's current revision. It also increases for values that are not records.
    pub engine: i64,
    /// The number of current warnings that etcd may run out of space.
    pub etcd_warnings: usize,
    /// The number of records that this host has sent.
    pub sent: u64,
    /// The number of other members' records that this host has stored.
    pub taken: u64,
    pub refused: u64,
    /// The number of local changes that lost a conflict and were discarded.
    pub overruled: u64,
    /// How often the connection to etcd was lost.
    pub cut_off: u64,
    /// The number of full resyncs.
    pub read_again: u64,
    /// The Unix time of etcd's last response, in seconds, or 0 if there was none.
    pub contact: u64,
}

impl Numbers {
    /// How many revisions this host is behind; `None` while it is not connected and cannot know.
    pub fn lag(&self) -> Option<i64> {
        self.connected.then(|| (self.anywhere.max(self.newest) - self.applied).max(0))
    }
}

/// The replication state that this host reports to other processes, as metrics, and in the log.
pub struct Report {
    pub condition: Condition,
    pub numbers: Numbers,
    pub last_seen: LastSeen,
    /// Whether etcd is connected, and since when.
    since: Option<(bool, Instant)>,
    /// The reason for the next full resync, if known.
    because: Option<String>,
    /// The start of the current rate-limit minute, and the number of values rejected in it.
    refused: Option<(Instant, u64)>,
}

impl Default for Report {
    fn default() -> Report {
        Report {
            condition: Condition { pid: std::process::id(), ..Condition::default() },
            numbers: Numbers::default(),
            last_seen: LastSeen::default(),
            since: None,
            because: None,
            refused: None,
        }
    }
}

impl Report {
    /// Logs a warning, and keeps it as the last error.
    pub fn notice(&mut self, what: String) {
        let what = printable(&what);
        log::warn!("cluster: {what}");
        self.condition.last_error = what;
    }

    pub fn connected(&mut self, endpoint: &str) {
        let now = Instant::now();
        let away = self.since.filter(|(connected, _)| !connected).map(|(_, since)| now - since);
        let after = away.map(|away| format!(", after {}", seconds(away))).unwrap_or_default();
        log::info!("cluster: connected to {endpoint}{after}");
        self.since = Some((true, now));
        self.last_seen.resume(now);
    }

    /// Logs why etcd is unreachable, once per disconnection.
    pub fn cut_off(&mut self, why: &str) {
        let now = Instant::now();
        let after = match self.since {
            Some((false, _)) => return,
            Some((true, since)) => format!(" after {}", seconds(now - since)),
            None => String::new(),
        };
        log::warn!("cluster: cut off{after}: {}", printable(why));
        self.since = Some((false, now));
    }

    /// Sets the reason that the next call of `log_full_resync` logs.
    pub fn read_again_because(&mut self, why: impl Into<String>) {
        self.because = Some(why.into());
    }

    /// Logs the start of a full resync.
    pub fn everything(&mut self, why: &str) {
        let why = self.because.take().unwrap_or_else(|| why.to_owned());
        log::info!("cluster: everything is read again: {why}");
    }

    pub fn caught_up(&self, taken: u64, took: Duration, revision: i64) {
        log::info!(
            "cluster: caught up: {taken} records taken in {}, up to revision {revision}",
            seconds(took)
        );
    }

    /// Counts a rejected value, and returns whether the rate limit allows logging it.
    pub fn names_refused(&mut self) -> bool {
        let now = Instant::now();
        let (_, count) = match &mut self.refused {
            Some(minute) if now - minute.0 < Duration::from_secs(60) => minute,
            other => other.insert((now, 0)),
        };
        *count += 1;
        if *count == NAMED + 1 {
            log::warn!("cluster: more values were refused in this minute than are logged here");
        }
        *count <= NAMED
    }
}

/// Returns why a full resync is needed, or `None`. `requested`: one was requested. `position`: which etcd cluster was
/// read, and how far. `cluster_id` and `revision` describe the etcd that is connected now.
pub fn why_everything(
    asked: bool,
    position: strongroom_token::store::Position,
    engine: u64,
    revision: i64,
) -> Option<&'static str> {
    match () {
        () if position.revision == 0 => Some("nothing has been read yet"),
        () if position.engine != engine => Some("it is another etcd"),
        () if position.revision > revision => Some("etcd was rolled back to an older state"),
        () if asked => Some("some records were skipped"),
        () => None,
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// The current Unix time, in seconds.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_token::store::Position;

    #[test]
    fn everything_is_read_for_a_reason() {
        let at = |revision| Position { engine: 1, revision };
        assert_eq!(why_everything(false, at(5), 1, 5), None);
        assert_eq!(why_everything(false, at(5), 1, 9), None);
        assert!(why_everything(true, at(5), 1, 9).is_some());
        assert!(why_everything(false, at(0), 1, 9).unwrap().contains("nothing"));
        assert!(why_everything(false, at(5), 2, 9).unwrap().contains("another"));
        assert!(why_everything(false, at(5), 1, 4).unwrap().contains("older"));
    }

    #[test]
    fn an_engine_full_of_foreign_values_does_not_fill_the_log() {
        let mut report = Report::default();
        assert_eq!((0..1_000).filter(|_| report.names_refused()).count() as u64, NAMED);
    }
}
