//! Decides from the hosts' reports when etcd as a whole has split or is beyond repair. These functions are pure.

use super::plan::{Hosts, is_responding};
use crate::report::{EtcdState, HostReport};
use std::cmp::Reverse;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_replication::etcd_client::EtcdMember;

/// How long etcd gets to elect a leader if half of its members or more are lost.
const LOST_MAJORITY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it gets otherwise. The sound members may be learners, or may have forgotten a promotion.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Measures how long a condition has held. Reports arrive late, so a brief contradiction between them means nothing.
#[derive(Default)]
pub(super) struct ConditionTimer(Option<Instant>);

impl ConditionTimer {
    /// Returns the time since the first of the consecutive calls in which the condition held.
    pub(super) fn observe(&mut self, holds: bool, now: Instant) -> Duration {
        self.0 = holds.then(|| self.0.unwrap_or(now));
        self.0.map_or(Duration::ZERO, |since| now - since)
    }
}

/// If only lost members can explain that etcd has no leader, returns the host that founds the next generation, and how
/// long it first waits.
///
/// All members must reach each other, so that no part of the cluster continues with the old etcd, and every record
/// reaches the new one. A single host cannot know that its member list is current, and never founds one by itself.
pub(super) fn choose_founder(hosts: &Hosts) -> Option<(Id, Duration)> {
    let reports: Vec<(Id, &HostReport)> =
        hosts.iter().map(|(id, report)| Some((*id, report.as_ref()?))).collect::<Option<_>>()?;
    let count = |holds: fn(&HostReport) -> bool| reports.iter().filter(|(_, report)| holds(report)).count();
    let objections = count(|report| {
        report.etcd == EtcdState::Leader
            || report.lacks_space
            || report.problem.is_some() && !report.has_lost_member()
            || report.silent.as_ref().is_some_and(|silent| !silent.is_empty())
            || !report.copies.is_empty()
    });
    let lost = count(HostReport::has_lost_member);
    let sound = count(|report| {
        report.etcd_member.is_some() && report.etcd != EtcdState::Learner && !report.has_lost_member()
    });
    let is_reachable =
        |id: &Id| reports.iter().all(|(_, report)| !report.inbound_only.contains(&id.to_string()));
    let candidates = reports.iter().filter(|(id, _)| is_reachable(id));
    // Release 0.4.0 reports no list number, so it comes last.
    let (founder, _) =
        candidates.min_by_key(|(id, report)| (Reverse(report.list_number), report.is_reverted, *id))?;
    let timeout = if sound > lost { ELECTION_TIMEOUT } else { LOST_MAJORITY_TIMEOUT };
    (reports.len() > 1 && objections == 0 && lost > 0).then_some((*founder, timeout))
}

/// Whether the etcd that this host reads has the records of a member for which it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    Pending,
    /// It counts as complete if this lasts.
    Likely,
    Complete,
}

/// `may_predate_revert` says that this host was reverted, perhaps after the report was made, and `is_replicating` that
/// this host's own records have reached etcd.
pub(super) fn judge_delivery(
    report: Option<&HostReport>,
    may_predate_revert: bool,
    is_replicating: bool,
) -> Delivery {
    let Some(report) = report else { return Delivery::Pending };
    // A host that runs no etcd replicates through the voters.
    let has_quorum = report.has_leader || !is_responding(report.etcd);
    match report.has_sent_records {
        Some(true) if !may_predate_revert => Delivery::Complete,
        // Its report may be about the etcd from before the revert, whose loss it has yet to notice.
        Some(true) if has_quorum => Delivery::Likely,
        // Release 0.4.0 does not say when it is done.
        None if is_replicating && has_quorum && report.problem.is_none() => Delivery::Likely,
        _ => Delivery::Pending,
    }
}

/// Returns whether other hosts vote in an etcd of this generation that is not the one with these members, and are at
/// least as many as its voters. This finds a revert among hosts that keep no counters.
pub(super) fn is_outnumbered(hosts: &Hosts, members: &[EtcdMember]) -> bool {
    let voters = || members.iter().filter(|member| !member.is_learner);
    let is_foreign = |report: &&HostReport| {
        report.is_voter() && report.has_leader && voters().all(|voter| Some(voter.id) != report.etcd_member)
    };
    hosts.values().flatten().filter(is_foreign).count() >= voters().count()
}

pub(super) fn has_two_leaders(hosts: &Hosts) -> bool {
    hosts.values().flatten().filter(|report| report.etcd == EtcdState::Leader).count() > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each host: a `v`oter, a `L`eader, a `l`earner, `r`everted, `d`amaged, `f`ull, `c`ut off from
    /// another, with another `p`roblem, of an `o`lder release, `u`nable to dial the first host, or silent (`-`).
    fn build_hosts(letters: &str) -> Hosts {
        let build = |(index, letter): (usize, char)| {
            let report = HostReport {
                etcd: match letter {
                    'L' => EtcdState::Leader,
                    'l' => EtcdState::Learner,
                    'r' | 'd' | 'p' => EtcdState::Down,
                    _ => EtcdState::Follower,
                },
                etcd_member: Some(index as u64),
                lost_member: "rd".contains(letter).then_some(index as u64),
                problem: "rdp".contains(letter).then(String::new),
                has_leader: letters.contains('L'),
                is_reverted: letter == 'r',
                lacks_space: letter == 'f',
                silent: (letter == 'c').then(|| vec![String::new()]),
                inbound_only: Vec::from_iter((letter == 'u').then(|| Id([0; 16]).to_string())),
                list_number: u64::from(letter != 'o'),
                ..HostReport::default()
            };
            (Id([index as u8; 16]), (letter != '-').then_some(report))
        };
        letters.chars().enumerate().map(build).collect()
    }

    #[test]
    fn generation_is_founded_only_if_nothing_milder_explains_the_lost_quorum() {
        for hosts in ["d", "r", "vvv", "rLv", "rv-", "rrf", "rcc", "rpv"] {
            assert_eq!(choose_founder(&build_hosts(hosts)), None, "{hosts}");
        }
        for (hosts, founder, timeout) in [
            ("rl", 1, LOST_MAJORITY_TIMEOUT),
            ("dl", 0, LOST_MAJORITY_TIMEOUT),
            ("rrvl", 2, LOST_MAJORITY_TIMEOUT),
            ("orr", 1, LOST_MAJORITY_TIMEOUT),
            ("vurr", 1, LOST_MAJORITY_TIMEOUT),
            ("rvv", 1, ELECTION_TIMEOUT),
        ] {
            assert_eq!(choose_founder(&build_hosts(hosts)), Some((Id([founder; 16]), timeout)), "{hosts}");
        }
    }

    #[test]
    fn delivery_is_complete_at_once_only_by_a_report_that_cannot_predate_a_revert() {
        // The first host is the awaited one.
        for (hosts, has_sent_records, may_predate_revert, expected) in [
            ("vL", Some(true), false, Delivery::Complete),
            ("vL", Some(true), true, Delivery::Likely),
            ("vv", Some(true), true, Delivery::Pending),
            ("vL", Some(false), false, Delivery::Pending),
            ("oL", None, false, Delivery::Likely),
            ("ov", None, false, Delivery::Pending),
            ("pL", None, false, Delivery::Pending),
            ("-L", None, false, Delivery::Pending),
        ] {
            let report = build_hosts(hosts).into_values().next().flatten();
            let report = report.map(|report| HostReport { has_sent_records, ..report });
            assert_eq!(
                judge_delivery(report.as_ref(), may_predate_revert, true),
                expected,
                "{hosts}, {may_predate_revert}"
            );
        }
    }

    #[test]
    fn only_the_smaller_of_two_etcds_yields() {
        let voters =
            |ids: &[u64]| ids.iter().map(|&id| EtcdMember { id, ..<_>::default() }).collect::<Vec<_>>();
        let split = build_hosts("LLv");
        assert!(has_two_leaders(&split) && is_outnumbered(&split, &voters(&[0])));
        assert!(!is_outnumbered(&split, &voters(&[1, 2, 7])));
        assert!(!is_outnumbered(&build_hosts("Ll"), &voters(&[0])));
    }
}
