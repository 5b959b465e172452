//! Monitors the other members: when each last published a new status, and whether it has all records.
//!
//! Whether a member is silent is decided by this host's clock and by the etcd revision of the member's status. The
//! timestamp in that status is ignored, because the member's clock may be wrong.

use super::host_status::HostStatus;
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use strongroom_model::Id;
use strongroom_token::store::sync_lock::{SeenMember, Standing};

/// A member counts as silent after publishing nothing for this long. It normally publishes at least every
/// `STATUS_INTERVAL` (`run.rs`).
pub const SILENT: Duration = Duration::from_secs(15);

/// Another member, with its last published status, if any, and the etcd revision of that status.
pub struct Heard<'a> {
    pub id: Id,
    pub name: &'a str,
    pub status: Option<(i64, HostStatus)>,
}

/// Determines the sync state of the member that published `status`. `local` is this host's status, and `newest` is the
/// latest revision at which any host wrote a record.
pub fn standing(status: Option<&HostStatus>, silent: bool, here: &HostStatus, newest: i64) -> Standing {
    let Some(status) = status else { return Standing::Unheard };
    // Digests can be compared only if both hosts have read and sent everything.
    let has_all = |host: &HostStatus| host.pending == 0 && host.revision >= newest;
    match () {
        () if silent => Standing::Silent,
        () if !has_all(status) => Standing::Behind,
        () if has_all(here) && status.digest != here.digest => Standing::Differs,
        () => Standing::InStep,
    }
}

struct Seen {
    revision: i64,
    heard: Instant,
    since: Instant,
    mark: Mark,
    /// The state that was last logged.
    told: Standing,
    /// The last published tip of the member's audit log: the number of entries, and the last hash.
    audit: (u64, String),
    public: SeenMember,
}

/// A snapshot taken when a member fell behind. A member that gets past it is keeping up with ongoing writes, and is not
/// logged as lagging.
#[derive(Clone, Default)]
struct Mark {
    newest: i64,
    pending: u64,
    digest: String,
    time: u64,
}

impl Mark {
    /// Returns whether the member has read everything up to the checkpoint, and whether it has made progress with its
    /// outbox, if it has one.
    fn is_passed(&self, status: &HostStatus) -> (bool, bool) {
        let sends = status.pending == 0 || status.pending != self.pending || status.digest != self.digest;
        (status.revision >= self.newest, sends)
    }
}

/// This host's observations of all other members.
#[derive(Default)]
pub struct LastSeen(BTreeMap<Id, Seen>);

/// How long a state must persist before it is logged, so that transient states are not.
fn patience(standing: Standing) -> Duration {
    Duration::from_secs(match standing {
        Standing::InStep | Standing::Silent | Standing::Unheard => 0,
        Standing::Differs => 3,
        Standing::Behind => 30,
    })
}

impl LastSeen {
    /// Restarts the silence timers after this host has reconnected, since it could not read any status while
    /// disconnected.
    pub fn resume(&mut self, now: Instant) {
        self.0.values_mut().for_each(|seen| seen.heard = now);
    }

    /// Processes the current statuses of all other members. Returns log lines, each with whether it is a warning.
    pub fn look(
        &mut self,
        all: &[Heard<'_>],
        here: &HostStatus,
        newest: i64,
        (now, time): (Instant, SystemTime),
    ) -> Vec<(bool, String)> {
        self.0.retain(|id, _| all.iter().any(|heard| heard.id == *id));
        let time = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut lines = Vec::new();
        for heard in all {
            lines.extend(self.look_at(heard, here, newest, (now, time)));
            lines.extend(self.look_at_log(heard).map(|line| (true, line)));
        }
        lines
    }

    fn look_at(
        &mut self,
        heard: &Heard<'_>,
        here: &HostStatus,
        newest: i64,
        (now, time): (Instant, u64),
    ) -> Option<(bool, String)> {
        let seen = self.0.entry(heard.id).or_insert_with(|| Seen {
            revision: 0,
            heard: now,
            since: now,
            mark: Mark::default(),
            told: Standing::Unheard,
            audit: (0, String::new()),
            public: SeenMember {
                id: heard.id.to_string(),
                heard: 0,
                in_step: 0,
                standing: Standing::Unheard,
                since: time,
            },
        });
        let status = heard.status.as_ref();
        if let Some((revision, _)) = status
            && *revision != seen.revision
        {
            seen.revision = *revision;
            seen.heard = now;
            seen.public.heard = time;
        }
        let silent = now.duration_since(seen.heard) >= SILENT;
        let standing = standing(status.map(|(_, status)| status), silent, here, newest);
        let was_in_step = seen.public.in_step;
        let mut begins = standing != seen.public.standing;
        if standing == Standing::InStep {
            seen.public.in_step = time;
        } else if let Some((_, status)) = status.filter(|_| standing == Standing::Behind) {
            let (read, sent) = seen.mark.is_passed(status);
            if read && !begins {
                seen.public.in_step = seen.public.in_step.max(seen.mark.time);
                begins = sent;
            }
            if read || begins {
                seen.mark = Mark { newest, time, pending: status.pending, digest: status.digest.clone() };
            }
        }
        if begins {
            seen.since = now;
            seen.public.since = time;
            seen.public.standing = standing;
        }
        if standing == seen.told || now.duration_since(seen.since) < patience(standing) {
            return None;
        }
        let before = std::mem::replace(&mut seen.told, standing);
        let away = (was_in_step > 0).then(|| time.saturating_sub(was_in_step));
        Some((standing != Standing::InStep, line(heard, standing, before, away)))
    }

    /// Detects that a member's audit log was rolled back or altered. Each host has a separate log, which must only
    /// grow.
    fn look_at_log(&mut self, heard: &Heard<'_>) -> Option<String> {
        let (seen, (_, status)) = (self.0.get_mut(&heard.id)?, heard.status.as_ref()?);
        let now = (status.audit_entries, status.audit_head.clone());
        let before = std::mem::replace(&mut seen.audit, now.clone());
        let grows = now.0 > before.0 || now == before;
        let name = heard.name;
        (!grows).then(|| {
            format!(
                "{name}'s audit log ended at entry {}, and now ends at a different entry {}: its file was rolled \
                 back, or altered",
                before.0, now.0
            )
        })
    }

    /// Returns the members' states, for other processes on this host to read.
    pub fn public(&self) -> Vec<SeenMember> {
        self.0.values().map(|seen| seen.public.clone()).collect()
    }
}

/// Formats the log line for a member's change of state. `away` is the number of seconds since it was last in sync.
fn line(heard: &Heard<'_>, now: Standing, before: Standing, away: Option<u64>) -> String {
    let name = heard.name;
    let since = away.map(|away| format!(", {away} s after it was in step last")).unwrap_or_default();
    match now {
        Standing::InStep if before == Standing::Unheard => format!("{name} appeared, and is in step"),
        Standing::InStep => format!("{name} is in step again{since}"),
        Standing::Behind => format!("{name} is behind{since}"),
        Standing::Silent => format!("{name} went silent: no heartbeat for {} s", SILENT.as_secs()),
        Standing::Unheard => format!("{name} no longer publishes a status that can be verified"),
        Standing::Differs => {
            let digest = heard.status.as_ref().map(|(_, status)| status.digest.as_str()).unwrap_or_default();
            format!(
                "{name} says that it has everything, and its digest {digest} differs{since}: `strongroom cluster \
                 verify` on both hosts names the records"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(revision: i64, digest: &str, pending: u64) -> HostStatus {
        HostStatus { revision, pending, digest: digest.into(), ..HostStatus::default() }
    }

    /// Threat model, "Etcd and other hosts": the same, towards a host that is new
    #[test]
    fn digests_count_only_between_hosts_that_have_everything() {
        let here = status(10, "one", 0);
        let judge = |member: &HostStatus| standing(Some(member), false, &here, 10);
        assert_eq!(judge(&status(10, "one", 0)), Standing::InStep);
        assert_eq!(judge(&status(12, "one", 0)), Standing::InStep);
        assert_eq!(judge(&status(9, "two", 0)), Standing::Behind);
        assert_eq!(judge(&status(10, "two", 3)), Standing::Behind);
        assert_eq!(judge(&status(10, "two", 0)), Standing::Differs);
        // Here, this host is the one that is behind.
        assert_eq!(standing(Some(&status(10, "two", 0)), false, &status(9, "one", 0), 10), Standing::InStep);
        assert_eq!(standing(Some(&status(10, "two", 0)), true, &here, 10), Standing::Silent);
        assert_eq!(standing(None, true, &here, 10), Standing::Unheard);
    }

    #[test]
    fn each_change_is_told_once_and_what_passes_by_itself_is_not() {
        let (begun, wall) = (Instant::now(), UNIX_EPOCH + Duration::from_secs(1_000));
        let at = |seconds| (begun + Duration::from_secs(seconds), wall + Duration::from_secs(seconds));
        let here = status(10, "one", 0);
        let mut last_seen = LastSeen::default();
        let mut look = |revision: i64, member: HostStatus, seconds: u64| {
            let all = [Heard { id: Id([1; 16]), name: "b", status: Some((revision, member)) }];
            let lines = last_seen.look(&all, &here, 10, at(seconds));
            let lines: Vec<String> = lines.into_iter().map(|(_, line)| line).collect();
            (lines.join("; "), last_seen.public()[0].clone())
        };
        assert_eq!(look(100, status(10, "one", 0), 0).0, "b appeared, and is in step");
        assert_eq!(look(101, status(10, "one", 0), 5).0, "");
        // A transient digest mismatch, then a persistent one.
        assert_eq!(look(102, status(10, "two", 0), 6).0, "");
        assert_eq!(look(103, status(10, "one", 0), 7).0, "");
        assert_eq!(look(104, status(10, "two", 0), 8).0, "");
        let (line, public) = look(104, status(10, "two", 0), 11);
        assert!(line.contains("two differs, 4 s after it was in step last"), "{line}");
        assert_eq!((public.standing, public.since, public.in_step), (Standing::Differs, 1_008, 1_007));
        assert_eq!(look(105, status(10, "two", 0), 20).0, "", "once");
        assert_eq!(
            look(106, status(10, "one", 0), 21).0,
            "b is in step again, 14 s after it was in step last"
        );
        // The member lags briefly, then for long, then goes silent, and then returns.
        assert_eq!(look(107, status(9, "one", 0), 22).0, "");
        assert_eq!(look(108, status(9, "one", 0), 36).0, "");
        assert_eq!(look(109, status(9, "one", 0), 50).0, "");
        assert_eq!(look(110, status(9, "one", 0), 52).0, "b is behind, 31 s after it was in step last");
        assert_eq!(look(110, status(9, "one", 0), 66).0, "");
        let (line, public) = look(110, status(9, "one", 0), 67);
        assert_eq!(line, "b went silent: no heartbeat for 15 s");
        assert_eq!((public.standing, public.heard), (Standing::Silent, 1_052));
        assert!(look(111, status(10, "one", 0), 68).0.starts_with("b is in step again"));
    }

    #[test]
    fn a_host_that_keeps_up_while_others_write_is_not_told_of() {
        let (begun, wall) = (Instant::now(), UNIX_EPOCH + Duration::from_secs(1_000));
        let mut last_seen = LastSeen::default();
        let mut look = |member: HostStatus, newest: i64, seconds: u64| {
            let all = [Heard { id: Id([1; 16]), name: "b", status: Some((seconds as i64 + 1, member)) }];
            let now = (begun + Duration::from_secs(seconds), wall + Duration::from_secs(seconds));
            let lines = last_seen.look(&all, &status(newest, "one", 0), newest, now);
            (lines.len(), last_seen.public()[0].clone())
        };
        assert_eq!(look(status(0, "one", 0), 0, 0).0, 1);
        for seconds in 1..100 {
            let newest = seconds as i64 * 10;
            let (lines, seen) = look(status(newest - 10, &format!("at {seconds}"), 2), newest, seconds);
            assert_eq!((lines, seen.standing), (0, Standing::Behind));
            assert!(seconds == 1 || seen.in_step >= 1_000 + seconds - 2, "{seen:?} at {seconds}");
        }
        // The member stops reading.
        let late: usize = (100..140).map(|seconds| look(status(980, "other", 2), 2_000, seconds).0).sum();
        assert_eq!(late, 1);
        // The member reads, but does not send its outbox.
        assert_eq!(look(status(2_000, "one", 0), 2_000, 140).0, 1);
        let stuck: usize = (141..180).map(|seconds| look(status(2_000, "two", 1), 2_000, seconds).0).sum();
        assert_eq!(stuck, 1);
    }

    #[test]
    fn an_audit_log_only_grows() {
        let (mut last_seen, id) = (LastSeen::default(), Id([1; 16]));
        let mut ends = |audit_entries, head: &str| {
            let status = HostStatus { audit_entries, audit_head: head.into(), ..status(10, "one", 0) };
            let all = [Heard { id, name: "b", status: Some((audit_entries as i64, status)) }];
            let lines =
                last_seen.look(&all, &self::status(10, "one", 0), 10, (Instant::now(), SystemTime::now()));
            lines.iter().any(|(warning, line)| *warning && line.contains("audit log"))
        };
        assert!(!ends(5, "five") && !ends(5, "five") && !ends(9, "nine"));
        assert!(ends(9, "another") && ends(7, "seven"));
        assert!(!ends(8, "eight"));
    }

    #[test]
    fn nobody_is_silent_while_this_host_was_cut_off() {
        let (begun, wall) = (Instant::now(), UNIX_EPOCH);
        let mut last_seen = LastSeen::default();
        let look = |last_seen: &mut LastSeen, seconds: u64| {
            let all = [Heard { id: Id([1; 16]), name: "b", status: Some((1, status(1, "one", 0))) }];
            last_seen.look(&all, &status(1, "one", 0), 1, (begun + Duration::from_secs(seconds), wall));
            last_seen.public()[0].standing
        };
        assert_eq!(look(&mut last_seen, 0), Standing::InStep);
        last_seen.resume(begun + Duration::from_secs(100));
        assert_eq!(look(&mut last_seen, 101), Standing::InStep);
        assert_eq!(look(&mut last_seen, 115), Standing::Silent);
    }
}
