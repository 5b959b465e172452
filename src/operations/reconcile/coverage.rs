//! Decides whether the logs are complete: every host that has held the key must be there, without a gap, from the key's
//! creation on. A gap before `--since` counts too, because it could hide a wrap or a copy.
//!
//! The logs name the members themselves. Each has founded the cluster, or was approved in another member's log. Such
//! entries can get lost, so each pruning, removal and export also lists the members of its time.

use super::logs::AuditLogs;
use super::{DoubtReason, Doubts};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use strongroom_base::failure::Failure;
use strongroom_model::audit::{AuditEntry, Event, details};

/// How much earlier than the others the export of one member may end.
const MAX_EXPORT_LAG: Duration = Duration::from_secs(3600);

/// What one host's log says about its cluster. The log may consist of several segments.
#[derive(Default)]
struct LoggedMembers {
    /// The member ids that the host has had.
    own: BTreeSet<String>,
    /// The members whose admission the log confirms, each with the time at which it last does.
    admitted: BTreeMap<String, String>,
    /// The time of each removal.
    removed: BTreeMap<String, String>,
    /// Whether a pruning has listed the members.
    is_listed: bool,
    /// The times at which the log lists the members.
    lists: BTreeSet<String>,
}

impl LoggedMembers {
    fn learn(&mut self, entry: &AuditEntry) {
        let ids = || entry.objects.iter().cloned();
        if entry.is(Event::ClusterFounded) || entry.is(Event::ClusterCloned) {
            self.own.extend(ids());
            self.admit(ids(), &entry.time);
        } else if entry.is(Event::ClusterJoined) {
            self.own.extend(ids());
        } else if entry.is(Event::MemberApproved) || entry.is(Event::MemberRemoved) {
            self.admit(ids(), &entry.time);
        }
        let may_list =
            [Event::AuditPruned, Event::MemberRemoved, Event::Checkpoint].iter().any(|one| entry.is(*one));
        if may_list && entry.detail(details::MEMBERS).is_some() {
            self.own.extend(entry.list(details::MEMBER).map(str::to_owned));
            self.admit(entry.list(details::MEMBERS).map(str::to_owned), &entry.time);
            self.is_listed |= entry.is(Event::AuditPruned);
            self.lists.insert(entry.time.clone());
        }
    }

    fn admit(&mut self, ids: impl Iterator<Item = String>, time: &str) {
        for id in ids {
            let latest = self.admitted.entry(id).or_default();
            if time > latest.as_str() {
                time.clone_into(latest);
            }
        }
    }
}

/// Returns the time up to which the logs of all current members reach. `birth` is the time of the key's creation.
pub(super) fn check(
    logs: &AuditLogs,
    birth: &str,
    since: &str,
    doubts: &mut Doubts,
    notes: &mut Vec<String>,
) -> Result<Option<String>, Failure> {
    let memberships = read_memberships(logs, birth)?;
    // The end of each member's log, and of any log.
    let (mut ends, mut newest) = (BTreeMap::<&str, (&str, &str)>::new(), None);
    for (index, segment) in logs.segments.iter().enumerate() {
        let membership = &memberships[logs.origin_of(index)];
        for id in &membership.own {
            let end = ends.entry(id).or_default();
            *end = (*end).max((&segment.ends, &segment.host));
        }
        newest = newest.max(Some(&*segment.ends));
        if segment.first > 1
            && logs.origin_of(index) == index
            && (*segment.begins >= *birth || !membership.is_listed)
        {
            let message = format!(
                "The entries of {} before number {} ({}) are missing; give their exports with --exports.",
                segment.host, segment.first, segment.begins
            );
            doubts.add(DoubtReason::MissingEntries, message);
        }
    }
    let admissions = || memberships.iter().flat_map(|log| &log.admitted);
    for (_, (_, host)) in ends.iter().filter(|(id, _)| !admissions().any(|(one, _)| one == **id)) {
        let message =
            format!("{host} has joined a cluster, and the log of the member that admitted it is missing.");
        doubts.add(DoubtReason::MissingMember, message);
    }
    // A member that no entry has named since the last list before the key's creation had left by then.
    let lists = || memberships.iter().flat_map(|log| &log.lists);
    let baseline = lists().filter(|time| ***time < *birth).max();
    let admitted: BTreeSet<&str> =
        admissions().filter(|(_, time)| Some(*time) >= baseline).map(|(id, _)| id.as_str()).collect();
    let mut until = newest;
    for id in admitted {
        let removal = memberships.iter().filter_map(|log| log.removed.get(id)).max();
        let problem = match (ends.get(id), removal) {
            (_, Some(removal)) if **removal < *birth => lists().all(|time| time < removal).then(|| {
                format!(
                    "Member {id} was removed by 0.6.0 or earlier, and may have admitted a member that these logs do not \
                     name. Export the logs again, from upgraded hosts."
                )
            }),
            (None, None) => Some(format!("The log of member {id} is missing.")),
            (None, Some(removal)) => {
                Some(format!("The log of member {id}, which was removed at {removal}, is missing."))
            }
            (Some((end, host)), Some(removal)) => {
                notes.push(format!(
                    "The removed member {host} can sign until it is erased, and its log ends at {end}."
                ));
                (**end < **removal)
                    .then(|| format!("The log of {host} ends at {end}, before that member's removal."))
            }
            (Some((end, host)), None) => {
                until = until.min(Some(end));
                is_far_behind(end, newest)
                    .then(|| format!("The log of {host} ends at {end}, long before another."))
            }
        };
        problem.into_iter().for_each(|message| doubts.add(DoubtReason::MissingMember, message));
    }
    if until.is_none_or(|until| until < since) {
        doubts
            .add(DoubtReason::MissingEntries, "The logs end before the time that is to be examined.".into());
    }
    Ok(until.map(str::to_owned))
}

/// Returns the membership for each segment. That of a log is at the index of its first segment.
fn read_memberships(logs: &AuditLogs, birth: &str) -> Result<Vec<LoggedMembers>, Failure> {
    // A host gets a new identity when it leaves its cluster, or is restored. A key that is younger was never in that cluster.
    let mut departures = vec![String::new(); logs.segments.len()];
    logs.for_each_event(|segment, entry| {
        let departure = &mut departures[logs.origin_of(segment)];
        if entry.is(Event::ApplianceMade) && *entry.time < *birth && entry.time > *departure {
            departure.clone_from(&entry.time);
        }
    })?;
    let mut memberships: Vec<_> = logs.segments.iter().map(|_| LoggedMembers::default()).collect();
    logs.for_each_event(|segment, entry| {
        let origin = logs.origin_of(segment);
        memberships[origin].is_listed |= entry.is(Event::ApplianceMade) && entry.time == departures[origin];
        if entry.is(Event::MemberRemoved) {
            memberships[origin]
                .removed
                .extend(entry.objects.iter().map(|id| (id.clone(), entry.time.clone())));
        }
        if entry.time >= departures[origin] {
            memberships[origin].learn(entry);
        }
    })?;
    Ok(memberships)
}

fn is_far_behind(end: &str, newest: Option<&str>) -> bool {
    let parse = |time| humantime::parse_rfc3339(time).ok();
    parse(end).zip(newest.and_then(parse)).is_none_or(|(end, newest)| end + MAX_EXPORT_LAG < newest)
}
