//! Builds the report of `cluster status`: a row for each member, as a table and as JSON, and a list of problems.

use super::faults::{describe_damage, find_wrong_clocks};
use crate::Output;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};
use strongroom_base::error::printable;
use strongroom_base::time::unix_now;
use strongroom_protocol::admin::outdated::OUTDATED_MEMBER_ADVICE;
use strongroom_protocol::admin::wording::format_timestamp;
use strongroom_replication::HostStatus;
use strongroom_replication::status::{ClusterOverview, MemberOverview};
use strongroom_replication::versions::FEATURE_LEVEL;
use strongroom_store::sync_lock::{MemberSyncState, ReplicationStatus};
use strongroom_token::replica::clock::clock_offset;
use strongroom_token::replica::freshness::{StaleReason, SyncVerdict};

/// How many seconds a cluster member must stay behind before `cluster status --check` raises an alert.
const BEHIND_ALERT_SECONDS: u64 = 60;
const DIVERGED_ALERT_SECONDS: u64 = 20;

/// A member's state of replication.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    NotReplicating,
    Reading { done: u64, all: u64 },
    Partitioned,
    Unknown,
    Observed(MemberSyncState),
}

const IN_SYNC: MemberState = MemberState::Observed(MemberSyncState::InSync);
const BEHIND: MemberState = MemberState::Observed(MemberSyncState::Behind);

impl MemberState {
    pub(super) fn of(overview: &ClusterOverview, row: &MemberOverview) -> MemberState {
        match row.this_host.then_some(&overview.verdict) {
            Some(SyncVerdict::NotRunning) => MemberState::NotReplicating,
            Some(&SyncVerdict::Reading { done, all, .. }) => MemberState::Reading { done, all },
            Some(SyncVerdict::Connecting | SyncVerdict::Partitioned { .. }) => MemberState::Partitioned,
            Some(SyncVerdict::Unconfirmed(_)) if row.standing.is_some() => BEHIND,
            _ => row.standing.map_or(MemberState::Unknown, MemberState::Observed),
        }
    }

    pub(super) fn text(self) -> String {
        let words = match self {
            MemberState::NotReplicating => "not replicating",
            MemberState::Reading { done, all } => return format!("reads {done} of {all}"),
            MemberState::Partitioned => "cut off",
            MemberState::Unknown => "not known",
            IN_SYNC => "in sync",
            BEHIND => "behind",
            MemberState::Observed(MemberSyncState::Differs) => "differs",
            MemberState::Observed(MemberSyncState::Silent) => "silent",
            MemberState::Observed(MemberSyncState::Unheard) => "never heard of",
        };
        words.into()
    }

    /// Returns the state's released value in JSON.
    fn json_value(self) -> String {
        match self {
            IN_SYNC => "in step".into(),
            MemberState::NotReplicating => "not kept in step".into(),
            _ => self.text(),
        }
    }
}

/// A member's status in the JSON output.
#[derive(Serialize)]
struct MemberJson {
    name: String,
    here: bool,
    /// Scripts wait for `in step` to know that the member has every change, so a change in transit makes it `behind`.
    state: String,
    /// Whether the member keeps up with the changes. Text output and monitoring use this, because it is stable under load.
    in_sync: bool,
    #[serde(skip)]
    displayed_state: MemberState,
    /// When the member was last seen. The time comes from this host's clock if this host's replication process is
    /// running, and otherwise from the member's own clock.
    last_seen: String,
    revision: i64,
    lag: Option<i64>,
    lag_seconds: Option<u64>,
    records: u64,
    digest: String,
    same_digest: bool,
    pending: u64,
    epoch: u32,
    to_seal_anew: u64,
    refused: u64,
    last_error: String,
    /// The member's configuration settings that affect all users of the token. `same_policy` is true if they equal this
    /// host's settings.
    policy: String,
    same_policy: bool,
    /// The number of entries in the member's audit log. Each member has a separate log.
    audit_entries: u64,
    #[serde(rename = "peer")]
    id: String,
    /// The member's software version, or `None` if it does not publish one.
    version: Option<String>,
    /// The member's feature level: a number that increases when a release enforces new access restrictions. It is 0 for
    /// a release that predates feature levels, and `None` if the member has published no status.
    feature_level: Option<u32>,
    /// The parts of the member's token file that are known to be damaged.
    damaged: Vec<String>,
    /// By how many seconds the member's clock is ahead of this host's, if that is known.
    clock_offset_seconds: Option<i64>,
}

/// A member's status in the table.
#[derive(Serialize)]
struct MemberTableRow {
    name: String,
    state: String,
    revision: i64,
    lag: String,
    records: u64,
    digest: &'static str,
    outbox: u64,
    epoch: String,
    refused: u64,
    last_seen: String,
    version: String,
}

/// The state of the cluster, for the table and the JSON output.
pub(crate) struct ClusterReport {
    rows: Vec<MemberJson>,
    pub(crate) data: Value,
    header: String,
    problems: Vec<(AlertLevel, String)>,
    /// The warnings printed below the table: about this host's own data, about etcd, and about outdated members.
    footer: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AlertLevel {
    Warning = 1,
    Critical = 2,
}

/// `etcd_problems` are those of a managed etcd.
pub(crate) fn build_cluster_report(
    overview: &ClusterOverview,
    etcd_problems: Vec<(AlertLevel, String)>,
) -> ClusterReport {
    let now = unix_now();
    let rows: Vec<MemberJson> =
        overview.members.iter().map(|row| build_member_json(overview, row, now)).collect();
    let mut problems = find_persistent_problems(overview, now);
    let faults: Vec<_> = rows
        .iter()
        .filter_map(|row| describe_damage(&row.name, &row.damaged))
        .chain(find_wrong_clocks(overview))
        .collect();
    problems.extend(faults.iter().cloned().chain(etcd_problems));
    let level = match problems.iter().map(|(level, _)| *level).max() {
        None => "ok",
        Some(AlertLevel::Warning) => "warning",
        Some(AlertLevel::Critical) => "critical",
    };
    let kept_by = overview.agent.as_ref().map(describe_agent);
    let data = json!({
        "state": level,
        "problems": problems.iter().map(|(_, what)| what).collect::<Vec<_>>(),
        "kept_in_step_by": kept_by,
        "connected": overview.agent.as_ref().is_some_and(|agent| agent.connected),
        "stale_reason": overview.stale_reason.as_ref().map(StaleReason::to_string),
        "endpoint": overview.agent.as_ref().map(|agent| &agent.endpoint),
        "reading": overview.agent.as_ref().and_then(|agent| agent.reading),
        "etcd_revision": overview.etcd_revision.as_ref().map(|(revision, _)| revision),
        "newest_revision": overview.newest,
        "unreachable": overview.unreachable,
        "members": rows,
        "outdated_members": outdated_member_names(&rows),
    });
    let suspects = [stale_file_warning(overview), minority_digest_warning(overview)].into_iter().flatten();
    let outdated = outdated_warning(&rows).map(|warning| format!("{warning}. {OUTDATED_MEMBER_ADVICE}"));
    let footer = suspects
        .chain(faults.into_iter().map(|(_, what)| what))
        .chain(etcd_warnings(overview))
        .chain(outdated)
        .collect();
    ClusterReport { header: format_header(overview, kept_by), rows, data, problems, footer }
}

impl ClusterReport {
    /// Adds a field to the JSON output, and lines below the table.
    pub(crate) fn with_section(mut self, field: &str, (lines, data): (Vec<String>, Value)) -> ClusterReport {
        self.data[field] = data;
        self.footer.extend(lines);
        self
    }

    /// Returns the alert level of the most serious problem, or `None` if there are no problems.
    pub(crate) fn level(&self) -> Option<AlertLevel> {
        self.problems.iter().map(|(level, _)| *level).max()
    }

    /// Returns one line for monitoring: the state, the reason, and performance data.
    pub(crate) fn line(&self) -> String {
        let word = self.data["state"].as_str().unwrap_or_default().to_uppercase();
        let in_sync = self.rows.iter().filter(|row| row.in_sync).count();
        let others = self.rows.iter().filter(|row| !row.in_sync);
        let others: String =
            others.map(|row| format!(", {} {}", row.name, row.displayed_state.text())).collect();
        let why = match self.problems.is_empty() {
            true => format!("{in_sync} of {} members in sync{others}", self.rows.len()),
            false => self.problems.iter().map(|(_, what)| what.as_str()).collect::<Vec<_>>().join("; "),
        };
        // Mention members that run an old release, but do not raise the alert level: a rolling update must not trigger
        // alerts.
        let outdated = outdated_warning(&self.rows).map(|warning| format!("; {warning}")).unwrap_or_default();
        let here = self.rows.iter().find(|row| row.here);
        let number = |of: fn(&MemberJson) -> u64| here.map(of).unwrap_or_default();
        let lag = here.and_then(|row| row.lag).map(|lag| format!(" lag={lag}")).unwrap_or_default();
        format!(
            "{word} - {why}{outdated} | members={} in_step={in_sync}{lag} outbox={} refused={}c",
            self.rows.len(),
            number(|row| row.pending),
            number(|row| row.refused),
        )
    }

    pub(crate) fn into_output(self) -> Output {
        let lines: Vec<MemberTableRow> = self.rows.iter().map(line).collect();
        let mut text = self.header + &String::from_utf8_lossy(&Output::rows("members", lines).render_text());
        let errors = self.rows.iter().filter(|row| !row.last_error.is_empty());
        let errors = errors.map(|row| format!("{}: {}", row.name, row.last_error));
        let here = self.rows.iter().find(|row| row.here).map(|row| row.policy.as_str()).unwrap_or_default();
        let policies = self.rows.iter().filter(|row| !row.same_policy);
        let policies = policies
            .map(|row| format!("{}: its rules ({}) differ from this host's ({here})", row.name, row.policy));
        for line in self.footer.into_iter().chain(errors).chain(policies) {
            text += &format!("{}\n", printable(&line));
        }
        Output::message(text, self.data)
    }
}

fn build_member_json(overview: &ClusterOverview, row: &MemberOverview, now: u64) -> MemberJson {
    let published =
        if row.this_host { overview.local.clone() } else { row.status.clone().unwrap_or_default() };
    let heard = row.seen.as_ref().map(|seen| seen.heard).filter(|heard| *heard > 0);
    let lag = overview.unreachable.is_none() && (row.this_host || row.status.is_some());
    let lag = lag.then(|| (overview.newest - published.revision).max(0));
    let in_step = row.seen.as_ref().map(|seen| seen.in_step).filter(|at| *at > 0);
    let lag_seconds = match row.standing {
        Some(MemberSyncState::InSync) => Some(0),
        _ => in_step.map(|at| now.saturating_sub(at)),
    };
    let last_error = match (&overview.agent, row.this_host) {
        (_, false) => published.last_error.clone(),
        (Some(agent), true) => agent.last_error.clone(),
        (None, true) if overview.is_managed => {
            "replication is not running on this host: start the service".into()
        }
        (None, true) => "replication is not running on this host: start `strongroom agent`".into(),
    };
    // This host's running replication process may be an older release than this command. Report the version that the
    // process published, or this command's version if none is running.
    let build =
        if row.this_host && overview.agent.is_none() { Some(&overview.local) } else { row.status.as_ref() };
    let state = MemberState::of(overview, row);
    let in_sync = state == IN_SYNC;
    MemberJson {
        name: row.member.name.clone(),
        here: row.this_host,
        state: if in_sync && !has_every_change(overview, &published) { BEHIND } else { state }.json_value(),
        displayed_state: state,
        in_sync,
        last_seen: heard.map_or(published.time.clone(), format_timestamp),
        revision: published.revision,
        lag,
        lag_seconds,
        records: published.records,
        same_digest: published.digest == overview.local.digest,
        digest: published.digest,
        pending: published.pending,
        epoch: published.epoch,
        to_seal_anew: published.stale,
        refused: published.refused,
        last_error,
        same_policy: has_same_policy(overview, row),
        policy: published.policy,
        audit_entries: published.audit_entries,
        damaged: published.damaged,
        clock_offset_seconds: row.seen.as_ref().and_then(clock_offset),
        id: row.member.id.to_string(),
        version: build.map(|status| status.version.clone()).filter(|version| !version.is_empty()),
        feature_level: build.map(|status| status.feature_level),
    }
}

/// Returns whether a member has received and sent all changes. Digests are comparable only if this host has, too.
fn has_every_change(overview: &ClusterOverview, member: &HostStatus) -> bool {
    let is_caught_up = |host: &HostStatus| host.pending == 0 && host.revision >= overview.newest;
    is_caught_up(member) && (member.digest == overview.local.digest || !is_caught_up(&overview.local))
}

/// Returns the names of the members whose feature level is lower than this build's.
fn outdated_member_names(rows: &[MemberJson]) -> Vec<&str> {
    let older = rows.iter().filter(|row| row.feature_level.is_some_and(|level| level < FEATURE_LEVEL));
    older.map(|row| row.name.as_str()).collect()
}

fn outdated_warning(rows: &[MemberJson]) -> Option<String> {
    let names = outdated_member_names(rows);
    (!names.is_empty()).then(|| format!("too old to enforce all restrictions: {}", names.join(", ")))
}

/// Returns whether a cluster member's token-wide configuration settings equal this host's. Returns true if the member
/// reports no settings.
fn has_same_policy(overview: &ClusterOverview, row: &MemberOverview) -> bool {
    let published = row.status.as_ref().map(|published| published.policy.as_str()).unwrap_or_default();
    row.this_host || published.is_empty() || published == overview.local.policy
}

fn stale_file_warning(overview: &ClusterOverview) -> Option<String> {
    let what = "this host's file is an older copy: its audit log lacks entries that this host had reported to other members; \
     replication is catching up from that point";
    overview.is_older_copy.then(|| what.to_owned())
}

fn etcd_warnings(overview: &ClusterOverview) -> impl Iterator<Item = String> {
    overview.agent.iter().flat_map(|agent| agent.etcd_warnings.iter().cloned())
}

/// Returns a warning if this host's digest (the hash of its records) is in the minority: more members share one other
/// digest than share this host's. This host's data is then probably wrong.
fn minority_digest_warning(overview: &ClusterOverview) -> Option<String> {
    let digest = |row: &&MemberOverview| row.status.as_ref().map(|published| published.digest.clone());
    let others = overview.members.iter().filter(|row| !row.this_host);
    let (differ, rest): (Vec<&MemberOverview>, Vec<&MemberOverview>) =
        others.partition(|row| row.standing == Some(MemberSyncState::Differs));
    let agree = differ.windows(2).all(|two| digest(&two[0]) == digest(&two[1]));
    let with_this_host = 1 + rest.iter().filter(|row| row.standing == Some(MemberSyncState::InSync)).count();
    let names: Vec<&str> = differ.iter().map(|row| row.member.name.as_str()).collect();
    (agree && differ.len() > with_this_host).then(|| {
        format!(
            "this host's digest differs from that of {}, which agree with each other",
            names.join(" and ")
        )
    })
}

/// Returns for how many seconds a member has been in its current state, as observed by the local replication process.
fn seconds_in_state(row: &MemberOverview, now: u64) -> u64 {
    match &row.seen {
        // No replication process is running locally, so the duration is unknown. Treat it as long enough to alert.
        None => u64::MAX,
        Some(seen) if Some(seen.standing) == row.standing => now.saturating_sub(seen.since),
        // The member's state has just changed, and the local replication process has not recorded the change yet.
        Some(_) => 0,
    }
}

/// Returns why this host does not receive the cluster's changes.
fn find_replication_problem(overview: &ClusterOverview) -> Option<(AlertLevel, String)> {
    let critical = |what| Some((AlertLevel::Critical, what));
    match (&overview.verdict, &overview.stale_reason) {
        (_, Some(reason @ StaleReason::Removed)) => critical(format!("this host is stale: {reason}")),
        (SyncVerdict::NotRunning, _) => critical("replication is not running on this host".into()),
        (SyncVerdict::Partitioned { reason, .. }, _) => critical(format!("this host is cut off: {reason}")),
        (SyncVerdict::Connecting, _) => {
            critical(format!("this host is cut off: {}", StaleReason::Connecting))
        }
        // A catch-up ends by itself.
        (_, Some(reason @ StaleReason::CatchingUp)) => {
            Some((AlertLevel::Warning, format!("this host is stale: {reason}")))
        }
        (_, reason) => critical(format!("this host is stale: {}", reason.as_ref()?)),
    }
}

/// Returns the problems that have lasted too long to be transient.
fn find_persistent_problems(overview: &ClusterOverview, now: u64) -> Vec<(AlertLevel, String)> {
    let mut found = Vec::from_iter(find_replication_problem(overview));
    if let (Some(why), Some(true)) =
        (&overview.unreachable, overview.agent.as_ref().map(|agent| agent.connected))
    {
        found.push((AlertLevel::Critical, why.clone()));
    }
    found.extend(
        stale_file_warning(overview)
            .into_iter()
            .chain(etcd_warnings(overview))
            .map(|what| (AlertLevel::Warning, what)),
    );
    let mut minority_digest_warning = minority_digest_warning(overview);
    let is_in_minority = minority_digest_warning.is_some();
    for row in overview.members.iter().filter(|row| !row.this_host) {
        let ago = |at: u64| now.saturating_sub(at);
        let seconds_in_state = seconds_in_state(row, now);
        // Measure from when the member was last in sync. The time in its current state would be too short, because it
        // restarts whenever the member alternates between `behind` and `differs`.
        let out_of_sync = row.seen.as_ref().filter(|seen| seen.in_step > 0);
        let out_of_sync =
            out_of_sync.map_or(seconds_in_state, |seen| ago(seen.in_step).max(seconds_in_state));
        let name = &row.member.name;
        match row.standing {
            Some(MemberSyncState::Differs)
                if seconds_in_state >= DIVERGED_ALERT_SECONDS && is_in_minority =>
            {
                found.extend(minority_digest_warning.take().map(|what| (AlertLevel::Critical, what)));
            }
            Some(MemberSyncState::Differs) if seconds_in_state >= DIVERGED_ALERT_SECONDS => {
                found.push((AlertLevel::Critical, format!("the digest of {name} differs")));
            }
            Some(MemberSyncState::Behind | MemberSyncState::Differs)
                if out_of_sync >= BEHIND_ALERT_SECONDS =>
            {
                found.push((AlertLevel::Warning, format!("{name} is behind")));
            }
            Some(MemberSyncState::Silent) => found.push((AlertLevel::Warning, format!("{name} is silent"))),
            Some(MemberSyncState::Unheard) => {
                found.push((AlertLevel::Warning, format!("{name} has never been seen")))
            }
            _ => {}
        }
        if !has_same_policy(overview, row) {
            found.push((AlertLevel::Warning, format!("{name} has different rules from this host")));
        }
    }
    found
}

fn line(row: &MemberJson) -> MemberTableRow {
    let lag = match (row.lag, row.lag_seconds) {
        (None, _) => String::new(),
        (Some(lag), Some(seconds)) if seconds > 0 => format!("{lag} ({})", format_seconds(seconds)),
        (Some(lag), _) => lag.to_string(),
    };
    let seen = humantime::parse_rfc3339(&row.last_seen).ok();
    let seen = seen.map(|at| SystemTime::now().duration_since(at).unwrap_or_default().as_secs());
    MemberTableRow {
        name: row.name.clone(),
        state: row.displayed_state.text(),
        revision: row.revision,
        lag,
        records: row.records,
        digest: match (row.here, row.digest.is_empty(), row.same_digest) {
            (true, ..) => "",
            (false, true, _) => "not known",
            (false, false, true) => "same",
            (false, false, false) if row.in_sync => "changing",
            (false, false, false) => "other",
        },
        outbox: row.pending,
        epoch: match row.to_seal_anew {
            0 => row.epoch.to_string(),
            left => format!("{} ({left} to re-encrypt)", row.epoch),
        },
        refused: row.refused,
        last_seen: match (row.here, seen) {
            (true, _) => "here".into(),
            (false, Some(ago)) => format!("{} ago", format_seconds(ago)),
            (false, None) => "never".into(),
        },
        version: match (&row.version, row.feature_level) {
            (Some(version), Some(level)) => format!("{version} (level {level})"),
            (None, Some(level)) => format!("older (level {level})"),
            (_, None) => "not known".into(),
        },
    }
}

fn format_seconds(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

/// Formats the lines above the `cluster status` table: which process replicates this host, and etcd's revision.
fn format_header(overview: &ClusterOverview, kept_by: Option<String>) -> String {
    let who = match (kept_by, &overview.agent) {
        (Some(who), Some(agent)) if agent.connected => format!("{who}, connected to {}", agent.endpoint),
        (Some(who), _) => format!("{who}, cut off"),
        (None, _) => "nobody".into(),
    };
    let etcd = match (&overview.etcd_revision, &overview.unreachable) {
        (Some((revision, endpoint)), _) => format!("revision {revision}, read from {endpoint}"),
        (None, why) => {
            format!(
                "the latest status of the other members is unknown: {}",
                why.as_deref().unwrap_or_default()
            )
        }
    };
    let stale = overview.stale_reason.as_ref().map(|reason| format!("This host is stale: {reason}\n"));
    format!("This host is replicated by: {who}\n{}etcd: {etcd}\n\n", stale.unwrap_or_default())
}

/// Describes the process that replicates this host: its program name and PID.
fn describe_agent(agent: &ReplicationStatus) -> String {
    let words = std::fs::read(format!("/proc/{}/cmdline", agent.pid)).unwrap_or_default();
    let mut words = words.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned());
    let program = words.next().unwrap_or_default();
    let name = program.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("a process");
    let command = words.find(|word| name == "strongroom" && ["agent", "serve"].contains(&word.as_str()));
    format!("{name}{}, pid {}", command.map(|word| format!(" {word}")).unwrap_or_default(), agent.pid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::Id;
    use strongroom_store::sync_lock::MemberSyncStatus;
    use strongroom_token::Member;

    #[test]
    fn state_change_resets_duration() {
        let seen = MemberSyncStatus { standing: MemberSyncState::InSync, since: 10, ..<_>::default() };
        let row = |standing| MemberOverview {
            member: Member { id: Id::NONE, name: "b".into(), signing_key: [0; 32], encryption_key: [0; 32] },
            this_host: false,
            status: None,
            standing: Some(standing),
            seen: Some(seen.clone()),
        };
        assert_eq!(seconds_in_state(&row(MemberSyncState::InSync), 1_000), 990);
        assert_eq!(seconds_in_state(&row(MemberSyncState::Differs), 1_000), 0);
    }

    fn member_in_sync(name: &str, status: HostStatus) -> MemberOverview {
        MemberOverview {
            member: Member { id: Id::NONE, name: name.into(), signing_key: [0; 32], encryption_key: [0; 32] },
            this_host: false,
            status: Some(status),
            standing: Some(MemberSyncState::InSync),
            seen: None,
        }
    }

    fn report_at_revision(revision: i64, members: Vec<MemberOverview>) -> ClusterReport {
        let overview = ClusterOverview {
            agent: Some(ReplicationStatus { connected: true, ..<_>::default() }),
            is_managed: false,
            stale_reason: None,
            verdict: SyncVerdict::InSync,
            local: HostStatus { revision, ..<_>::default() },
            is_older_copy: false,
            unreachable: None,
            newest: revision,
            etcd_revision: None,
            members,
        };
        build_cluster_report(&overview, Vec::new())
    }

    #[test]
    fn outdated_member_is_reported_without_alert() {
        let row = |name, feature_level| member_in_sync(name, HostStatus { feature_level, ..<_>::default() });
        let report = report_at_revision(0, vec![row("old", 0), row("new", FEATURE_LEVEL)]);
        assert!(
            report.level().is_none() && report.line().contains("restrictions: old |"),
            "{}",
            report.line()
        );
        assert_eq!(report.data["outdated_members"], json!(["old"]));
    }

    #[test]
    fn json_state_is_in_step_only_with_every_change() {
        let members =
            [(5, 0, ""), (4, 0, ""), (5, 1, ""), (5, 0, "other")].map(|(revision, pending, digest)| {
                let status = HostStatus { revision, pending, digest: digest.into(), ..<_>::default() };
                member_in_sync("b", status)
            });
        let report = report_at_revision(5, members.into());
        let states: Vec<&str> = report.rows.iter().map(|row| row.state.as_str()).collect();
        assert_eq!(states, ["in step", "behind", "behind", "behind"]);
        assert!(report.line().starts_with("OK - 4 of 4 members in sync"), "{}", report.line());
    }

    #[test]
    fn rejected_host_is_reported_as_partitioned_during_resync() {
        let problems = |last_error: &str| {
            let agent =
                ReplicationStatus { last_error: last_error.into(), reading: Some((0, 5)), ..<_>::default() };
            let overview = ClusterOverview {
                verdict: SyncVerdict::from_status(Some(&agent)),
                agent: Some(agent),
                is_managed: false,
                stale_reason: None,
                local: <_>::default(),
                is_older_copy: false,
                unreachable: None,
                newest: 0,
                etcd_revision: None,
                members: Vec::new(),
            };
            let own = MemberOverview { this_host: true, ..member_in_sync("a", <_>::default()) };
            (find_persistent_problems(&overview, 1_000).len(), MemberState::of(&overview, &own).text())
        };
        assert_eq!(problems(""), (0, "reads 0 of 5".into()));
        assert_eq!(problems("not known as a member by c"), (1, "cut off".into()));
    }
}
