//! What a process that synchronises a host reports to operators: a line in the log for each change, and numbers for
//! monitoring. A state that lasts is logged once.

use super::last_seen::LastSeen;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use strongroom_base::error::printable;
use strongroom_token::store::sync_lock::Condition;

/// How many refused values the log names in a minute. etcd may be full of foreign ones.
const NAMED: u64 = 20;

/// Counters since the start, and present states. Revisions are etcd's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    pub connected: bool,
    /// Everything up to this revision is in the token file.
    pub applied: i64,
    /// The last revision at which anybody wrote a record, as far as this host read it itself.
    pub newest: i64,
    /// The last revision at which anybody wrote a record, as far as any member reports it.
    pub anywhere: i64,
    /// etcd's own revision. It also grows with values that are not records.
    pub engine: i64,
    /// How many warnings there are that etcd will be full.
    pub etcd_warnings: usize,
    /// Records that this host sent.
    pub sent: u64,
    /// Records of other members that this host stored.
    pub taken: u64,
    pub refused: u64,
    /// Changes made here that gave way to another member's.
    pub overruled: u64,
    /// How often the connection to etcd was lost.
    pub cut_off: u64,
    /// How often everything was read again.
    pub read_again: u64,
    /// When etcd last answered, in seconds since 1970; 0: never.
    pub contact: u64,
}

impl Numbers {
    /// How many revisions this host is behind; `None` while it is not connected and cannot know.
    pub fn lag(&self) -> Option<i64> {
        self.connected.then(|| (self.anywhere.max(self.newest) - self.applied).max(0))
    }
}

/// What this host reports: to other processes, for monitoring, and in the log, whose last lines it remembers.
pub struct Report {
    pub condition: Condition,
    pub numbers: Numbers,
    pub last_seen: LastSeen,
    /// Whether etcd is connected, and since when.
    since: Option<(bool, Instant)>,
    /// Why everything must be read again, if that is known.
    because: Option<String>,
    /// When the present minute began, and how many values were refused in it.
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
    /// Logs something that an operator should know, and keeps it as the last error.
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

    /// Logs the reason, once for each time that the connection is lost.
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

    /// Sets the reason that the next call of `everything` logs.
    pub fn read_again_because(&mut self, why: impl Into<String>) {
        self.because = Some(why.into());
    }

    /// Logs that everything is read again.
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

    /// Whether the log should name one more refused value.
    pub fn names_refused(&mut self) -> bool {
        let now = Instant::now();
        let (_, count) = match &mut self.refused {
            Some(minute) if now - minute.0 < Duration::from_secs(60) => minute,
            other => other.insert((now, 0)),
        };
        *count += 1;
        if *count == NAMED + 1 {
            log::warn!("cluster: more values were refused in this minute than are named here");
        }
        *count <= NAMED
    }
}

/// Why everything must be read, or `None`. `asked`: whether somebody asked for it. `position`: which etcd was read, and
/// how far. `engine`, `revision`: the etcd that is connected now, and its revision.
pub fn why_everything(
    asked: bool,
    position: strongroom_token::store::Position,
    engine: u64,
    revision: i64,
) -> Option<&'static str> {
    match () {
        () if position.revision == 0 => Some("nothing was read yet"),
        () if position.engine != engine => Some("it is another etcd"),
        () if position.revision > revision => Some("etcd was put back to an older state"),
        () if asked => Some("something was left out"),
        () => None,
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Seconds since 1970.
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
