//! Tests of the member states, with simulated time.

use super::*;
use MemberSyncState::{Behind, Differs, InSync, Silent};
use std::time::UNIX_EPOCH;

const MEMBER: Id = Id([1; 16]);
const START_TIME: u64 = 1_000;

/// A monitor of one member, `b`, on a host whose digest at every revision is "same".
struct Observer {
    monitor: PeerMonitor,
    start: Instant,
    log: Vec<String>,
}

impl Observer {
    fn new() -> Observer {
        Observer { monitor: PeerMonitor::default(), start: Instant::now(), log: Vec::new() }
    }

    /// Observes a status that the member has just published.
    fn observe(&mut self, second: u64, newest: i64, status: HostStatus) -> MemberSyncState {
        self.observe_published(second, newest, second, status)
    }

    fn observe_published(
        &mut self,
        second: u64,
        newest: i64,
        published: u64,
        status: HostStatus,
    ) -> MemberSyncState {
        let clock = |second| UNIX_EPOCH + Duration::from_secs(START_TIME + second);
        let status = HostStatus { time: humantime::format_rfc3339(clock(published)).to_string(), ..status };
        let all = [ObservedPeer { id: MEMBER, name: "b", status: Some((published as i64 + 1, status)) }];
        let now = self.start + Duration::from_secs(second);
        self.log
            .extend(self.monitor.observe(&all, newest, now, clock(second)).into_iter().map(|(_, line)| line));
        for (id, checkpoint) in self.monitor.take_due_checkpoints(newest) {
            let is_equal = Some(checkpoint.digest == "same");
            self.monitor.record_comparison(
                id,
                is_equal,
                Duration::ZERO,
                Moment { now, time: START_TIME + second },
            );
        }
        self.monitor.member_states()[0].standing
    }

    /// Observes one status a second while the cluster writes ten revisions a second. Returns each change of state.
    fn under_load(
        &mut self,
        seconds: std::ops::Range<u64>,
        status: impl Fn(i64) -> HostStatus,
    ) -> Vec<(u64, MemberSyncState)> {
        let mut states: Vec<_> = seconds
            .map(|second| (second, self.observe(second, second as i64 * 10, status(second as i64 * 10))))
            .collect();
        states.dedup_by_key(|(_, state)| *state);
        states
    }
}

fn idle(revision: i64, digest: &str) -> HostStatus {
    HostStatus { revision, newest: revision, digest: digest.into(), ..HostStatus::default() }
}

/// The status of an older build that lacks the last two seconds of changes, and has unsent ones.
fn busy_older_build(newest: i64) -> HostStatus {
    HostStatus { pending: 2, ..idle(newest - 20, &format!("at {newest}")) }
}

fn busy(newest: i64, digest: &str) -> HostStatus {
    let checkpoint = Some(Checkpoint { revision: newest - 20, digest: digest.into() });
    HostStatus { pending_seconds: Some(0), checkpoint, ..busy_older_build(newest) }
}

/// Threat model, "etcd and cluster members": controls etcd while a new host joins
#[test]
fn difference_is_found_and_cleared_while_hosts_keep_writing() {
    let mut observer = Observer::new();
    assert_eq!(observer.under_load(0..200, |newest| busy(newest, "same")), [(0, InSync)]);
    assert_eq!(
        observer.under_load(200..300, |newest| busy(newest, "other")),
        [(200, InSync), (203, Differs)]
    );
    assert_eq!(observer.under_load(300..400, |newest| busy(newest, "same")), [(300, Differs), (301, InSync)]);
    assert!(observer.log.len() == 3 && observer.log[1].contains("different records"), "{:?}", observer.log);
}

#[test]
fn older_build_is_compared_only_without_changes_in_transit() {
    let mut observer = Observer::new();
    assert_eq!(observer.under_load(0..100, busy_older_build), [(0, InSync)]);
    // Its own changes are in etcd, but beyond the revision that it has applied.
    let ahead = |newest| HostStatus { newest, ..idle(newest - 5, "other") };
    assert_eq!(observer.under_load(100..200, ahead), [(100, InSync)]);
    assert_eq!(observer.monitor.member_states()[0].compared, 0);
    assert_eq!(
        observer.under_load(200..210, |newest| idle(newest - 5, "other")),
        [(200, InSync), (203, Differs)]
    );
}

#[test]
fn member_that_stops_receiving_or_sending_is_behind() {
    let stuck_reader = |_| busy(100, "same");
    let stuck_sender =
        |newest| HostStatus { pending_seconds: Some(newest as u64 / 10 - 9), ..busy(newest, "same") };
    let stuck_older_sender =
        |newest| HostStatus { last_error: "not accepted".into(), ..busy_older_build(newest) };
    let cases: [&dyn Fn(i64) -> HostStatus; 3] = [&stuck_reader, &stuck_sender, &stuck_older_sender];
    for stuck in cases {
        let mut observer = Observer::new();
        observer.under_load(0..10, busy_older_build);
        assert_eq!(observer.under_load(10..500, stuck), [(10, InSync), (19, Behind)]);
        assert_eq!(observer.monitor.member_states()[0].in_step, START_TIME + 9);
        assert_eq!(observer.under_load(500..510, |newest| busy(newest, "same")), [(500, InSync)]);
        assert_eq!(observer.log[1], "b is behind in replication, 30 s after it was last in sync");
        assert_eq!(observer.log.len(), 3);
    }
}

#[test]
fn old_status_that_lacks_changes_gets_no_tolerance() {
    let mut observer = Observer::new();
    assert_eq!(observer.observe_published(100, 10, 0, idle(9, "same")), Behind);
    assert_eq!(observer.observe_published(115, 10, 0, idle(9, "same")), Silent);
    assert_eq!(observer.log, ["b went silent: no heartbeat for 15 s"]);
}

#[test]
fn one_unequal_status_is_no_difference() {
    let mut observer = Observer::new();
    assert!((0..10).all(|second| observer.observe_published(second, 10, 0, idle(10, "other")) == InSync));
}

#[test]
fn audit_log_rollback_is_detected() {
    let mut observer = Observer::new();
    let mut ends = |audit_entries, head: &str| {
        observer.observe(0, 10, HostStatus { audit_entries, audit_head: head.into(), ..idle(10, "same") });
        observer.log.drain(..).any(|line| line.contains("audit log"))
    };
    assert!(!ends(5, "five") && !ends(5, "five") && !ends(9, "nine"));
    assert!(ends(9, "another") && ends(7, "seven"));
    assert!(!ends(8, "eight"));
}

#[test]
fn local_disconnection_does_not_count_as_peer_silence() {
    let mut observer = Observer::new();
    assert_eq!(observer.observe(0, 1, idle(1, "same")), InSync);
    observer.monitor.restart_silence_timers(observer.start + Duration::from_secs(100));
    assert_eq!(observer.observe_published(101, 1, 0, idle(1, "same")), InSync);
    assert_eq!(observer.observe_published(115, 1, 0, idle(1, "same")), Silent);
}

fn checkpoint(revision: i64) -> Checkpoint {
    Checkpoint { revision, ..Checkpoint::default() }
}

#[test]
fn divergence_needs_two_mismatches_and_ends_only_with_a_match() {
    let mut check = DivergenceCheck::default();
    let (equal, unequal) = (Some(true), Some(false));
    let verdicts = [unequal, equal, unequal, None, unequal, None, equal].map(|is_equal| {
        check.record(is_equal, Duration::ZERO, Instant::now());
        check.has_diverged()
    });
    assert_eq!(verdicts, [false, false, false, false, true, true, false]);
}

#[test]
fn slow_host_that_always_lags_finds_a_difference_within_half_a_minute() {
    let (mut check, start) = (DivergenceCheck::default(), Instant::now());
    let took = Duration::from_secs(1);
    check.record(Some(true), took, start);
    let mut comparisons = 0;
    for second in 1..30 {
        let now = start + Duration::from_secs(second as u64);
        check.offer(checkpoint(second), now);
        if check.take_due(second - 3).is_some() {
            comparisons += 1;
            check.record(Some(false), took, now);
        }
    }
    assert_eq!((check.has_diverged(), comparisons), (true, 2));
}

#[test]
fn unreachable_checkpoint_is_replaced() {
    let (mut check, start) = (DivergenceCheck::default(), Instant::now());
    check.offer(checkpoint(i64::MAX), start);
    check.offer(checkpoint(5), start + 2 * MAX_CHECKPOINT_AGE);
    assert_eq!(check.take_due(5), Some(checkpoint(5)));
}
