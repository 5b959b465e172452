//! When the selector surveys its hosts, how long it waits for them, and what it takes from their answers.

use super::HostSelector;
use crate::cluster::host_state::{MIN_BACKOFF, Standing};
use crate::cluster::selector::SurveyResults;
use crate::cluster::survey::{Answer, Survey, SurveyError};
use crate::cluster::table::{FirstSurvey, HostTable};
use crate::cluster::{HostIndex, HostSet};
use crate::transport::dial::ConnectionTimeouts;
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::HealthMonitor;
use crate::transport::identity::ClientIdentity;
use crate::transport::tls::TlsAuthError;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;
use strongroom_model::config::Address;
use strongroom_protocol::directory::{IdentityKey, MAX_LISTS_PER_RESPONSE};
use strongroom_protocol::trust::TrustedHosts;

/// How long a survey waits for a majority of the hosts.
const SURVEY_TIMEOUT: Duration = ConnectionTimeouts::WITH_FAILOVER.connect;
/// How long a survey waits for a host that it must hear from. It allows for a slow link.
const REQUIRED_HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// Once a good host has answered: how long a survey waits for another to accept the TCP connection, and how long for the
/// answer of one that the process would prefer.
const GRACE_PERIOD: Duration = Duration::from_millis(300);
/// How often a waiting survey checks these timeouts.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The pause after a survey is its duration times this factor, within `SURVEY_PAUSE_RANGE`.
const SURVEY_PAUSE_FACTOR: u32 = 10;
const SURVEY_PAUSE_RANGE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(3));
/// How long a stale host's report of its progress counts. The host may have been in sync in between, without a probe
/// having seen it.
const PROGRESS_LIFETIME: Duration = Duration::from_secs(30);
/// The maximum number of rounds of one survey. Each further round needs a member list that the client has accepted.
const MAX_ROUNDS: usize = 8;

/// The result of [`HostSelector::survey_all`].
#[derive(Debug, Default)]
pub struct SurveyReport {
    /// One entry for each host, in the order of their indices.
    pub hosts: Vec<SurveyedHost>,
    /// The highest number of any member list that a host sent, whether or not its signatures are valid.
    pub highest_number: u64,
}

#[derive(Debug)]
pub struct SurveyedHost {
    pub host: HostIndex,
    pub address: Address,
    /// The key that the host has proved to hold, even if it is not trusted.
    pub key: Option<IdentityKey>,
    pub outcome: io::Result<Standing>,
    pub round_trip_time: Option<Duration>,
}

/// Why a survey runs, which decides whom it asks and waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SurveyPurpose {
    /// A connection follows. The survey waits for a majority, and for these hosts.
    Connect { required: HostSet },
    /// These hosts have announced a new directory, or are stale and have not reported how much they know.
    ReadDirectories(HostSet),
    /// The member list has not been confirmed for a while. The survey waits briefly for a majority.
    Confirm,
    /// The caller wants every host's answer.
    Report,
}

impl HostSelector {
    /// Asks every host, and waits for all of them. The next connection to each host reuses that of the survey.
    pub fn survey_all(&self) -> SurveyReport {
        let _surveying = locked(&self.surveying);
        self.survey(SurveyPurpose::Report)
    }

    /// Reads any directory that a host has announced, without the usual pause, and so learns of all members.
    pub fn discover(&self) {
        let unread = || self.with_table(|table| table.unread_directories & table.occupied);
        let _surveying = locked(&self.surveying);
        if !unread().is_empty() {
            self.survey(SurveyPurpose::ReadDirectories(unread()));
        }
    }

    pub(super) fn survey_if_due(&self) {
        let due = || {
            self.update(|table, now| match table.due_directories(now) {
                _ if table.first_survey == FirstSurvey::Due => {
                    Some(SurveyPurpose::Connect { required: HostSet::NONE })
                }
                _ if table.is_confirmation_due(now) => Some(SurveyPurpose::Confirm),
                HostSet::NONE => None,
                hosts => Some(SurveyPurpose::ReadDirectories(hosts)),
            })
        };
        match due() {
            None => {}
            Some(SurveyPurpose::Connect { .. }) => self.run_first_survey(),
            // Other threads continue with the hosts that they know.
            Some(_) => {
                if let Ok(_surveying) = self.surveying.try_lock()
                    && let Some(purpose) = due()
                {
                    self.survey(purpose);
                }
            }
        }
    }

    /// If all responding hosts are stale, asks those whose progress is unknown.
    pub(super) fn survey_progress_if_due(&self) {
        let unknown = |max_age| self.update(|table, now| table.hosts_of_unknown_progress(max_age, now));
        if unknown(PROGRESS_LIFETIME).is_empty() {
            return;
        }
        // Other threads wait, unless an earlier report lets them choose.
        let is_needed = !unknown(Duration::MAX).is_empty();
        let surveying =
            if is_needed { Some(locked(&self.surveying)) } else { self.surveying.try_lock().ok() };
        let hosts = unknown(PROGRESS_LIFETIME);
        if surveying.is_some() && !hosts.is_empty() {
            self.survey(SurveyPurpose::ReadDirectories(hosts));
            self.update(|table, now| {
                hosts.iter().for_each(|host| table.hosts[host].state.record_progress_request(now))
            });
        }
    }

    /// Runs the survey that precedes a process's first PIN, or waits for the thread that is running it.
    pub(super) fn run_first_survey(&self) {
        let is_due = || {
            self.update(|table, now| {
                if table.first_survey == FirstSurvey::Due && table.trusted.keys.len() == 1 {
                    (table.first_survey, table.next_survey) = (FirstSurvey::Skipped, now + MIN_BACKOFF);
                    table.restart_measurements(now);
                }
                table.first_survey == FirstSurvey::Due
            })
        };
        if self.slot.uses_tls() && is_due() {
            let _surveying = locked(&self.surveying);
            if self.identity().is_ok() && is_due() {
                self.survey(SurveyPurpose::Connect { required: HostSet::NONE });
            }
        }
    }

    /// Looks for a member list with the key that a host has presented. Returns whether the host is worth another attempt.
    pub(super) fn survey_for_unknown_key(&self, host: HostIndex) -> bool {
        let trusted = || self.with_table(|table| table.trusted.clone());
        let (before, _surveying) = (trusted(), locked(&self.surveying));
        if self.update(|table, now| table.first_survey != FirstSurvey::Done || now >= table.next_survey) {
            self.survey(SurveyPurpose::Connect { required: HostSet::only(host) });
        }
        trusted() != before
    }

    fn survey(&self, purpose: SurveyPurpose) -> SurveyReport {
        let start = Instant::now();
        let report = match self.identity() {
            Ok(identity) if !self.with_table(|table| table.is_revoked) => self.run_rounds(&identity, purpose),
            _ => {
                let error = || self.identity().err().unwrap_or_else(|| TlsAuthError::Revoked.into());
                let report = |host| SurveyedHost::failed(host, self.address(host), None, error());
                SurveyReport { hosts: self.hosts().iter().map(report).collect(), highest_number: 0 }
            }
        };
        self.update(|table, now| {
            let pause = (now - start) * SURVEY_PAUSE_FACTOR;
            table.next_survey = now + pause.clamp(SURVEY_PAUSE_RANGE.0, SURVEY_PAUSE_RANGE.1);
            table.unread_directories = HostSet::NONE;
            if !matches!(purpose, SurveyPurpose::ReadDirectories(_)) {
                table.last_confirmation = now;
            }
            if table.identity.is_some()
                && std::mem::replace(&mut table.first_survey, FirstSurvey::Done) == FirstSurvey::Due
            {
                table.restart_measurements(now);
            }
        });
        report
    }

    /// Asks the hosts and follows their lists. Goes on while a host has more lists than fit into a response, or while
    /// too few members of a new list have been asked.
    fn run_rounds(&self, identity: &ClientIdentity, purpose: SurveyPurpose) -> SurveyReport {
        let (mut survey, mut asked) = (self.begin_survey(identity), HostSet::NONE);
        let (start, mut highest_number) = (Instant::now(), 0);
        for round in 1..=MAX_ROUNDS {
            let hosts = match purpose {
                SurveyPurpose::ReadDirectories(hosts) => hosts,
                SurveyPurpose::Confirm => self.with_table(|table| table.possible_members()),
                _ => self.hosts(),
            };
            self.ask(&mut survey, hosts & !asked, purpose);
            asked = asked | hosts;
            self.wait(&mut survey, purpose);
            let (has_new_list, is_truncated) = self.follow(&survey);
            let lists = survey
                .answers
                .iter()
                .flat_map(|answer| &answer.response)
                .flat_map(|one| &one.directory.lists);
            highest_number = lists.map(|signed| signed.list.number).fold(highest_number, u64::max);
            let needs_more_hosts = self.update(|table, now| match purpose {
                SurveyPurpose::Connect { .. } => {
                    let lacks_hosts = !has_majority(table, &survey) || !has_good_host(table, &survey, now);
                    lacks_hosts
                        && (has_new_list && !survey.pending().is_empty()
                            || !(table.occupied & !asked).is_empty())
                }
                SurveyPurpose::ReadDirectories(_) | SurveyPurpose::Confirm => false,
                SurveyPurpose::Report => !(table.occupied & !asked).is_empty(),
            });
            if has_new_list && is_truncated && round < MAX_ROUNDS {
                (survey, asked) = (self.begin_survey(identity), HostSet::NONE);
            } else if !needs_more_hosts {
                break;
            }
        }
        SurveyReport { hosts: self.conclude(survey, purpose, start.elapsed()), highest_number }
    }

    fn begin_survey<'a>(&self, identity: &'a ClientIdentity) -> Survey<'a> {
        self.with_table(|table| {
            // If there are more members than configured names, one name may lead to several.
            let asks_every_address = table.trusted.keys.len() > self.slot.service.len();
            Survey::new(identity, self.slot.service_slot, table.trusted.number, asks_every_address)
        })
    }

    fn ask(&self, survey: &mut Survey<'_>, hosts: HostSet, purpose: SurveyPurpose) {
        self.prefetch_names();
        let mut names = self.names(hosts);
        // The preferred host starts first, so that a slow client does not favour the same host in every process.
        let ranking = self.ranking();
        names.sort_by_key(|(host, _)| ranking.iter().position(|ranked| ranked == host));
        for (host, name) in names {
            // A name that has not resolved is left to the call that needs it, which may then wait for DNS.
            let addresses = match purpose {
                SurveyPurpose::Report => dns_cache::addresses(&name, LookupUrgency::Urgent),
                _ => Ok(dns_cache::cached_addresses(&name)),
            };
            match addresses {
                Ok(addresses) => survey.ask(host, addresses),
                Err(error) => survey.failures.push(SurveyError { host, key: None, error }),
            }
        }
    }

    fn wait(&self, survey: &mut Survey<'_>, purpose: SurveyPurpose) {
        let start = Instant::now();
        while self.update(|table, now| {
            record_answers(table, survey, now);
            self.should_wait(table, survey, purpose, now - start, now)
        }) {
            survey.advance(Instant::now() + POLL_INTERVAL);
        }
    }

    fn should_wait(
        &self,
        table: &HostTable,
        survey: &Survey<'_>,
        purpose: SurveyPurpose,
        elapsed: Duration,
        now: Instant,
    ) -> bool {
        let required = match purpose {
            _ if survey.pending().is_empty() => return false,
            SurveyPurpose::Connect { required } => required,
            SurveyPurpose::Confirm => {
                let times = table.hosts.iter().filter_map(|host| host.state.round_trip_time());
                let timeout = (GRACE_PERIOD + 3 * times.max().unwrap_or_default()).min(SURVEY_TIMEOUT);
                return elapsed < timeout && !has_majority(table, survey);
            }
            // A host that has accepted the connection may merely be busy, and a report without it would mislead.
            SurveyPurpose::Report if !survey.progressing(SURVEY_TIMEOUT).is_empty() => {
                return elapsed < REQUIRED_HOST_TIMEOUT;
            }
            SurveyPurpose::ReadDirectories(_) | SurveyPurpose::Report => return elapsed < SURVEY_TIMEOUT,
        };
        if !(survey.pending() & required).is_empty() {
            return elapsed < REQUIRED_HOST_TIMEOUT;
        }
        let has_good_host = has_good_host(table, survey, now);
        let pending = if has_good_host { survey.progressing(GRACE_PERIOD) } else { survey.pending() };
        let has_not_failed = |host: &HostIndex| table.hosts[*host].state.failed_at.is_none();
        let awaited = HostSet::of((pending & table.occupied).iter().filter(has_not_failed));
        if awaited.is_empty() || elapsed >= SURVEY_TIMEOUT {
            return false;
        }
        let unanswered = awaited & !HostSet::of(survey.answers.iter().map(|answer| answer.host));
        let candidate = table.pick(HostSet::ALL, unanswered, self.affinity, |_| 0, now);
        !has_good_host
            || !has_majority(table, survey)
            || elapsed < GRACE_PERIOD && candidate.is_some_and(|host| unanswered.contains(host))
    }

    /// Accepts the newest member list that the answers prove, and its members' addresses. Returns whether there was a new
    /// list, and whether a host has more lists than it sent.
    fn follow(&self, survey: &Survey<'_>) -> (bool, bool) {
        let responses =
            || survey.answers.iter().filter_map(|answer| Some((answer.key, answer.response.as_ref()?)));
        let directories = || responses().map(|(_, response)| &response.directory);
        let before = self.with_table(|table| table.trusted.clone());
        let list = before.follow(directories());
        let after = self.update(|table, now| {
            // Another selector of this slot may have accepted a list in the meantime.
            if table.trusted == before {
                table.accept(list, directories().flat_map(|directory| &directory.addresses), now);
                for (key, response) in responses() {
                    if table.is_trusted(&key) && response.directory.lists.len() < MAX_LISTS_PER_RESPONSE {
                        table.learn_token(response.directory.token);
                        // An outdated directory stays unknown, so that any host that announces it is surveyed.
                        if !response.is_behind(table.trusted.number) {
                            table.record_digest(response.notice.directory_digest);
                        }
                    }
                }
            }
            record_answers(table, survey, now);
            table.trusted.clone()
        });
        if after.keys != before.keys {
            let TrustedHosts { number, keys } = &after;
            log::info!(
                "slot {} now follows member list {number}, which has {} hosts",
                self.slot.id,
                keys.len()
            );
        }
        (after != before, directories().any(|directory| directory.lists.len() == MAX_LISTS_PER_RESPONSE))
    }

    /// Records each host's result, and leaves the connections that the caller will use. `Purpose::Connect` returns no reports.
    fn conclude(
        &self,
        mut survey: Survey<'_>,
        purpose: SurveyPurpose,
        elapsed: Duration,
    ) -> Vec<SurveyedHost> {
        let (reports, kept) = self.update(|table, now| {
            let is_revocation = |failure: &SurveyError| {
                failure.key.is_some_and(|key| table.is_trusted(&key))
                    && TlsAuthError::from_io_error(&failure.error) == Some(TlsAuthError::Revoked)
            };
            table.is_revoked |= survey.failures.iter().any(is_revocation);
            for (host, key) in survey.pending_keys() {
                if table.is_trusted(&key) && table.hosts[host].key.is_none() {
                    table.record_key(host, key, now);
                }
            }
            let timed_out = match purpose {
                SurveyPurpose::Connect { .. } if elapsed < GRACE_PERIOD => HostSet::NONE,
                // While there is no good host, a slow one gets its ordinary connection attempt.
                SurveyPurpose::Connect { .. } if !has_good_host(table, &survey, now) => {
                    survey.pending() & !survey.progressing(SURVEY_TIMEOUT - GRACE_PERIOD)
                }
                _ => survey.pending(),
            };
            let reports: Vec<_> = table
                .occupied
                .iter()
                .filter_map(|host| report(table, &mut survey, host, timed_out.contains(host)))
                .collect();
            for SurveyedHost { host, outcome, round_trip_time, .. } in &reports {
                let state = &mut table.hosts[*host].state;
                round_trip_time.iter().for_each(|time| state.record_round_trip_time(*time));
                // A host that is in use may only have refused one more connection.
                if outcome.is_err()
                    && matches!(purpose, SurveyPurpose::Connect { .. } | SurveyPurpose::Report)
                {
                    state.record_failure(Duration::ZERO, now);
                }
            }
            let kept = match purpose {
                SurveyPurpose::Connect { required: HostSet::NONE } => {
                    HostSet::of(table.pick(HostSet::ALL, HostSet::NONE, self.affinity, |_| 0, now))
                }
                SurveyPurpose::Connect { required } => HostSet::of(required.iter().take(1)),
                SurveyPurpose::Report => HostSet::ALL,
                SurveyPurpose::ReadDirectories(_) | SurveyPurpose::Confirm => HostSet::NONE,
            };
            (reports, kept)
        });
        let mut results = SurveyResults::default();
        results.ended = Some(Instant::now());
        for (host, name) in self.names(HostSet::ALL) {
            let Some(index) = self.with_table(|table| best_answer(table, &survey, host)) else { continue };
            let answer = survey.answers.swap_remove(index);
            dns_cache::promote_address(&name, answer.address);
            let monitor = HealthMonitor::for_host(&name, answer.address, SURVEY_TIMEOUT);
            if kept.contains(host)
                && let Ok(mut stream) = answer.into_stream()
                && stream.monitor(monitor).is_ok()
            {
                results.connections.push((host, stream));
            }
        }
        if !matches!(purpose, SurveyPurpose::Connect { .. }) {
            if purpose == SurveyPurpose::Report {
                *locked(&self.survey_results) = results;
            }
            return reports;
        }
        // Any other failure is quick to repeat, and a host that is merely slow deserves the caller's longer timeouts.
        let slow = survey.progressing(GRACE_PERIOD);
        let is_unreachable = |(host, error): &(usize, io::Error)| {
            !slow.contains(*host) && matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable)
        };
        let errors = reports.into_iter().filter_map(|one| Some((one.host, one.outcome.err()?)));
        results.unreachable = errors.filter(is_unreachable).collect();
        *locked(&self.survey_results) = results;
        Vec::new()
    }
}

impl SurveyedHost {
    fn failed(host: HostIndex, address: Address, key: Option<IdentityKey>, error: io::Error) -> SurveyedHost {
        SurveyedHost { host, address, key, outcome: Err(error), round_trip_time: None }
    }
}

/// The index of the best answer that a trusted host has given at this address.
fn best_answer(table: &HostTable, survey: &Survey<'_>, host: HostIndex) -> Option<usize> {
    let is_candidate = |(_, answer): &(usize, &Answer)| answer.host == host && table.is_trusted(&answer.key);
    let answers = survey.answers.iter().enumerate().filter(is_candidate);
    let number = table.trusted.number;
    answers
        .min_by_key(|(_, answer)| (answer.standing(number), answer.is_behind(number)))
        .map(|(index, _)| index)
}

fn record_answers(table: &mut HostTable, survey: &Survey<'_>, now: Instant) {
    for host in HostSet::of(survey.answers.iter().map(|answer| answer.host)).iter() {
        if let Some(answer) = best_answer(table, survey, host).map(|index| &survey.answers[index]) {
            table.record_key(host, answer.key, now);
            let (number, entry) = (table.trusted.number, &mut table.hosts[host]);
            entry.state.set_behind(answer.is_behind(number), now);
            entry.state.record_response(answer.standing(number), now);
            entry
                .state
                .record_progress(answer.response.as_ref().and_then(|response| response.notice.progress), now);
            // One name may lead to several hosts, of which only the one in use is behind.
            let mut in_use = survey.answers.iter().filter(|other| Some(other.address) == entry.peer);
            if !answer.is_behind(number) && in_use.any(|other| other.is_behind(number)) {
                entry.superseded_peer = entry.peer;
            }
        }
    }
}

/// Whether more than half of the trusted hosts have answered. One of them has then signed any newer list.
fn has_majority(table: &HostTable, survey: &Survey<'_>) -> bool {
    let has_answered = |key: &&IdentityKey| survey.answers.iter().any(|answer| answer.key == **key);
    2 * table.trusted.keys.iter().filter(has_answered).count() > table.trusted.keys.len()
}

/// Whether a trusted host has answered that is not known to be stale.
fn has_good_host(table: &HostTable, survey: &Survey<'_>, now: Instant) -> bool {
    let is_good = |answer: &Answer| table.standing(answer.host, now) <= Standing::Legacy;
    survey.answers.iter().any(|answer| table.is_trusted(&answer.key) && is_good(answer))
}

/// Returns a host's result. `None` if it was not asked, or is still pending and has not `timed_out`.
fn report(
    table: &HostTable,
    survey: &mut Survey<'_>,
    host: HostIndex,
    timed_out: bool,
) -> Option<SurveyedHost> {
    let address = table.hosts[host].address.clone();
    if let Some(answer) = best_answer(table, survey, host).map(|index| &survey.answers[index]) {
        let (key, round_trip_time) = (Some(answer.key), Some(answer.round_trip_time));
        return Some(SurveyedHost {
            host,
            address,
            key,
            outcome: Ok(answer.standing(table.trusted.number)),
            round_trip_time,
        });
    }
    if survey.pending().contains(host) && !timed_out {
        return None;
    }
    let untrusted = survey.answers.iter().find(|answer| answer.host == host).map(|answer| answer.key);
    // A host's refusal says more than a failure to connect to another address of its name.
    let failures = survey.failures.iter().enumerate().filter(|(_, failure)| failure.host == host);
    let index = failures.min_by_key(|(_, failure)| TlsAuthError::from_io_error(&failure.error).is_none());
    let (key, error) =
        match (untrusted, index.map(|(index, _)| index).map(|index| survey.failures.swap_remove(index))) {
            (Some(key), _) => (Some(key), TlsAuthError::UnknownHost.into()),
            (_, Some(SurveyError { key: Some(key), .. })) if !table.is_trusted(&key) => {
                (Some(key), TlsAuthError::UnknownHost.into())
            }
            (_, Some(SurveyError { key, error, .. })) => (key, error),
            _ if timed_out => (None, io::Error::new(ErrorKind::TimedOut, "connection timed out")),
            _ => return None,
        };
    Some(SurveyedHost::failed(host, address, key, error))
}
