//! Measures how long changes take to reach a member, and to leave this host.
//!
//! While hosts keep writing, every member always lacks some change. So lag is measured in time, not in revisions.

use super::etcd_view::EtcdView;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, Store};

/// A member is behind if it takes this long to receive or send a change. Statuses add up to two seconds of their own.
pub(crate) const LAG_TOLERANCE: Duration = Duration::from_secs(10);
/// A lag is measured correctly up to this duration. A longer one may be underestimated, but never to less than this.
pub(crate) const MAX_MEASURED_LAG: Duration = Duration::from_secs(120);

/// When this host first saw each recent revision of the cluster's records, with one entry for each second at most.
#[derive(Default)]
pub(crate) struct RevisionHistory(VecDeque<(i64, Instant)>);

impl RevisionHistory {
    pub(crate) fn record(&mut self, newest: i64, now: Instant) {
        // The revision decreases if etcd is restored.
        self.0.retain(|(revision, _)| *revision <= newest);
        match self.0.back_mut() {
            Some((last, seen)) if *last == newest || now.duration_since(*seen).as_secs() == 0 => {
                *last = newest
            }
            _ => self.0.push_back((newest, now)),
        }
        while self.0.get(1).is_some_and(|(_, seen)| now.duration_since(*seen) > MAX_MEASURED_LAG) {
            self.0.pop_front();
        }
    }

    /// Returns the age of the oldest change that a member lacks if it has applied all changes up to `applied`.
    pub(crate) fn lag(&self, applied: i64, now: Instant) -> Duration {
        let missing = self.0.iter().find(|(revision, _)| *revision > applied);
        missing.map(|(_, seen)| now.duration_since(*seen)).unwrap_or_default()
    }
}

/// Measures how long records wait in this host's outbox, by following the oldest and the newest until both are sent.
/// The oldest shows a record that is stuck, and the newest shows a backlog.
#[derive(Default)]
pub(crate) struct SendLag {
    /// The records being followed, each with its revision in etcd at the start.
    samples: Vec<(Id, Option<i64>)>,
    /// When they were chosen, and when they were last seen waiting.
    period: Option<(Instant, Instant)>,
    /// How long the previous samples waited.
    previous: Duration,
}

impl SendLag {
    pub(crate) fn measure(&mut self, store: &Store, etcd: &EtcdView, now: Instant) -> Result<Duration> {
        let revision = |id: &Id| etcd.record_revisions.get(id).copied();
        let mut is_waiting = false;
        for (id, before) in &self.samples {
            // A record that changes constantly never leaves the outbox, but its revision shows that it is sent.
            is_waiting |= revision(id) == *before && store.is_awaiting_replication(*id)?;
        }
        if let Some((start, last)) = self.period.as_mut().filter(|_| is_waiting) {
            *last = now;
            return Ok(self.previous.max(now.duration_since(*start)));
        }
        self.samples = store.outbox_ends()?.into_iter().map(|id| (id, revision(&id))).collect();
        let finished = self.period.replace((now, now)).filter(|_| !self.samples.is_empty());
        self.previous = finished.map(|(start, last)| last - start).unwrap_or_default();
        Ok(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::Replica;
    use crate::test_cluster::{TestCluster, access_for_login};
    use strongroom_model::config::ResetPolicy;
    use strongroom_model::token::Role;

    #[test]
    fn lag_is_the_age_of_the_oldest_missing_change() {
        let (mut history, start) = (RevisionHistory::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        (0..=1_000).for_each(|second| history.record(second as i64 * 10, at(second)));
        let lags = [10_000, 9_995, 9_700].map(|applied| history.lag(applied, at(1_002)).as_secs());
        assert_eq!(lags, [0, 2, 31]);
        assert!(history.lag(0, at(1_000)) >= MAX_MEASURED_LAG && history.0.len() < 130);
        history.record(50, at(1_003));
        assert_eq!(history.lag(50, at(1_004)), Duration::ZERO, "etcd was restored");
    }

    #[test]
    fn send_lag_grows_only_while_a_record_is_not_sent() {
        let (hosts, start) = (TestCluster::new(ResetPolicy::Keeps), Instant::now());
        let officer = hosts.log_in_officer(0);
        hosts.tokens[0].create_user(access_for_login(&officer), "carol", Role::User, b"pw-0").unwrap();
        let (mut host, mut lag) = (Replica::new(&hosts.tokens[0], "here/").unwrap(), SendLag::default());
        let mut measure = |host: &Replica<'_>, seconds| {
            lag.measure(&host.member.store, &host.etcd, start + Duration::from_secs(seconds))
                .unwrap()
                .as_secs()
        };
        assert_eq!([0, 1, 30].map(|seconds| measure(&host, seconds)), [0, 1, 30]);
        // The records are sent each second, but have always changed again.
        let lags = [31, 32, 33].map(|seconds| {
            let ends = host.member.store.outbox_ends().unwrap();
            host.etcd.record_revisions.extend(ends.into_iter().map(|id| (id, seconds as i64)));
            measure(&host, seconds)
        });
        assert_eq!((lags, measure(&host, 60)), ([30, 0, 0], 27));
        hosts.replicate_all();
        assert_eq!(measure(&host, 61), 0);
    }
}
