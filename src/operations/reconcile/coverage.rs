//! Decides whether the logs are complete: every host that has held the key must be there, without a gap, from the key's
//! creation on. A gap before `--since` counts too, because it could hide a wrap or a copy.
//!
//! The logs name the members themselves. Each has founded the cluster, or was approved in another member's log. Where
//! such entries may get lost, in a pruning or a removal, the log lists the members of that time.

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
    /// The members whose admission the log confirms.
    admitted: BTreeSet<String>,
    /// The time of each removal.
    removed: BTreeMap<String, String>,
    /// Whether a pruning has listed the members.
    is_listed: bool,
    /// The time of the latest list of the members.
    listed_at: String,
}

impl LoggedMembers {
    fn learn(&mut self, entry: &AuditEntry) {
        let ids = || entry.objects.iter().cloned();
        if entry.is(Event::ClusterFounded) || entry.is(Event::ClusterCloned) {
            self.own.extend(ids());
            self.admitted.extend(ids());
        } else if entry.is(Event::ClusterJoined) {
            self.own.extend(ids());
        } else if entry.is(Event::MemberApproved) || entry.is(Event::MemberRemoved) {
            self.admitted.extend(ids());
        }
        if (entry.is(Event::AuditPruned) || entry.is(Event::MemberRemoved))
            && entry.detail(details::MEMBERS).is_some()
        {
            self.own.extend(entry.list(details::MEMBER).map(str::to_owned));
            self.admitted.extend(entry.list(details::MEMBERS).map(str::to_owned));
            self.is_listed |= entry.is(Event::AuditPruned);
            self.listed_at = entry.time.clone().max(std::mem::take(&mut self.listed_at));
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
    let admitted: BTreeSet<&str> =
        memberships.iter().flat_map(|log| &log.admitted).map(String::as_str).collect();
    // Otherwise only the logs tell who is a member.
    let is_known = |id: &str| logs.has_all_members || admitted.contains(id);
    let is_listed_since =
        |time: &String| logs.has_all_members || memberships.iter().any(|log| log.listed_at >= *time);
    for (_, (_, host)) in ends.iter().filter(|(id, _)| !is_known(id)) {
        let message =
            format!("{host} has joined a cluster, and the log of the member that admitted it is missing.");
        doubts.add(DoubtReason::MissingMember, message);
    }
    let mut until = newest;
    for id in admitted {
        let removal = memberships.iter().filter_map(|log| log.removed.get(id)).max();
        let problem = match (ends.get(id), removal) {
            (_, Some(removal)) if **removal < *birth => (!is_listed_since(removal)).then(|| {
                format!(
                    "Member {id} was removed by 0.6.0 or earlier, and may have admitted a member that these logs do not \
                     name. The next `audit prune` lists the members."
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
