//! Builds the report of `cluster status`: a row for each member, as a table and as JSON, and a list of problems.

use super::versions::REMEDY;
use crate::output::{Answer, moment};
use serde::Serialize;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strongroom_base::error::printable;
use strongroom_replication::status::{Overview, Row};
use strongroom_replication::versions::FEATURE_LEVEL;
use strongroom_token::store::sync_lock::{Condition, Standing};

/// How many seconds a possibly transient condition must last before monitoring is alerted.
const BEHIND: u64 = 60;
const DIFFERS: u64 = 30;

/// A member's status in the JSON output.
#[derive(Serialize)]
struct Shown {
    name: String,
    here: bool,
    state: String,
    /// By this host's clock if a process replicates this host, otherwise by the member's clock.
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
    /// The settings in the member's configuration that affect all its users. `same_policy`: whether they are the
    /// same as here.
    policy: String,
    same_policy: bool,
    /// Entries in the member's own audit log.
    audit_entries: u64,
    #[serde(rename = "peer")]
    id: String,
    /// `None` if the member publishes none.
    version: Option<String>,
    /// What the member enforces: 0 for a build that publishes no level, `None` without a status.
    feature_level: Option<u32>,
}

/// A member's status in the table.
#[derive(Serialize)]
struct Line {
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
pub struct Report {
    rows: Vec<Shown>,
    pub data: Value,
    head: String,
    problems: Vec<(Level, String)>,
    /// Lines below the table: signs that this host is at fault, and warnings about etcd.
    below: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Warning = 1,
    Critical = 2,
}

pub fn report(overview: &Overview) -> Report {
    let now = seconds_now();
    let rows: Vec<Shown> = overview.members.iter().map(|row| shown(overview, row, now)).collect();
    let problems = problems(overview, now);
    let level = match problems.iter().map(|(level, _)| *level).max() {
        None => "ok",
        Some(Level::Warning) => "warning",
        Some(Level::Critical) => "critical",
    };
    let kept_by = overview.agent.as_ref().map(keeper);
    let data = json!({
        "state": level,
        "problems": problems.iter().map(|(_, what)| what).collect::<Vec<_>>(),
        "kept_in_step_by": kept_by,
        "connected": overview.agent.as_ref().is_some_and(|agent| agent.connected),
        "endpoint": overview.agent.as_ref().map(|agent| &agent.endpoint),
        "reading": overview.agent.as_ref().and_then(|agent| agent.reading),
        "etcd_revision": overview.engine.as_ref().map(|(revision, _)| revision),
        "newest_revision": overview.newest,
        "unreachable": overview.unreachable,
        "members": rows,
        "outdated_members": outdated(&rows),
    });
    let suspects = [older_copy(overview), odd_one_out(overview)].into_iter().flatten();
    let outdated = outdated_warning(&rows).map(|warning| format!("{warning}. {REMEDY}"));
    let below = suspects.chain(etcd_warnings(overview)).chain(outdated).collect();
    Report { head: head(overview, kept_by), rows, data, problems, below }
}

impl Report {
    /// The level of the worst problem.
    pub fn level(&self) -> Option<Level> {
        self.problems.iter().map(|(level, _)| *level).max()
    }

    /// The data without fields that change even when nothing happens, such as times: `--watch --json` prints only
    /// real changes.
    pub fn without_time(&self) -> Value {
        let mut data = self.data.clone();
        for row in data["members"].as_array_mut().into_iter().flatten() {
            row["last_seen"].take();
            row["lag_seconds"].take();
            row["audit_entries"].take();
        }
        data["etcd_revision"].take();
        data
    }

    /// Returns one line for monitoring: the state, the reason, and performance data.
    pub fn line(&self) -> String {
        let word = self.data["state"].as_str().unwrap_or_default().to_uppercase();
        let in_step = self.rows.iter().filter(|row| row.state == "in step").count();
        let others = self.rows.iter().filter(|row| row.state != "in step");
        let others: String = others.map(|row| format!(", {} {}", row.name, row.state)).collect();
        let why = match self.problems.is_empty() {
            true => format!("{in_step} of {} members in step{others}", self.rows.len()),
            false => self.problems.iter().map(|(_, what)| what.as_str()).collect::<Vec<_>>().join("; "),
        };
        // It does not raise the level: a rolling update must not trigger alerts.
        let outdated = outdated_warning(&self.rows).map(|warning| format!("; {warning}")).unwrap_or_default();
        let here = self.rows.iter().find(|row| row.here);
        let number = |of: fn(&Shown) -> u64| here.map(of).unwrap_or_default();
        let lag = here.and_then(|row| row.lag).map(|lag| format!(" lag={lag}")).unwrap_or_default();
        format!(
            "{word} - {why}{outdated} | members={} in_step={in_step}{lag} outbox={} refused={}c",
            self.rows.len(),
            number(|row| row.pending),
            number(|row| row.refused),
        )
    }

    pub fn answer(self) -> Answer {
        let lines: Vec<Line> = self.rows.iter().map(line).collect();
        let mut text = self.head + &String::from_utf8_lossy(&Answer::rows("members", lines).for_people());
        let errors = self.rows.iter().filter(|row| !row.last_error.is_empty());
        let errors = errors.map(|row| format!("{}: {}", row.name, row.last_error));
        let here = self.rows.iter().find(|row| row.here).map(|row| row.policy.as_str()).unwrap_or_default();
        let policies = self.rows.iter().filter(|row| !row.same_policy);
        let policies =
            policies.map(|row| format!("{}: its rules ({}) differ from this host's ({here})", row.name, row.policy));
        for line in self.below.into_iter().chain(errors).chain(policies) {
            text += &format!("{}\n", printable(&line));
        }
        Answer::done(text, self.data)
    }
}

fn shown(overview: &Overview, row: &Row, now: u64) -> Shown {
    let said = if row.this_host { overview.here.clone() } else { row.status.clone().unwrap_or_default() };
    let heard = row.seen.as_ref().map(|seen| seen.heard).filter(|heard| *heard > 0);
    let lag = overview.unreachable.is_none() && (row.this_host || row.status.is_some());
    let lag = lag.then(|| (overview.newest - said.revision).max(0));
    let in_step = row.seen.as_ref().map(|seen| seen.in_step).filter(|at| *at > 0);
    let lag_seconds = match row.standing {
        Some(Standing::InStep) => Some(0),
        _ => in_step.map(|at| now.saturating_sub(at)),
    };
    let last_error = match (&overview.agent, row.this_host) {
        (_, false) => said.last_error.clone(),
        (Some(agent), true) => agent.last_error.clone(),
        (None, true) => "nobody keeps this host in step: start `strongroom agent`".into(),
    };
    // This host's agent may be older than this command, so its published status counts.
    let build =
        if row.this_host && overview.agent.is_none() { Some(&overview.here) } else { row.status.as_ref() };
    Shown {
        name: row.member.name.clone(),
        here: row.this_host,
        state: state(overview, row),
        last_seen: heard.map_or(said.time.clone(), moment),
        revision: said.revision,
        lag,
        lag_seconds,
        records: said.records,
        same_digest: said.digest == overview.here.digest,
        digest: said.digest,
        pending: said.pending,
        epoch: said.epoch,
        to_seal_anew: said.stale,
        refused: said.refused,
        last_error,
        same_policy: has_same_policy(overview, row),
        policy: said.policy,
        audit_entries: said.audit_entries,
        id: row.member.id.to_string(),
        version: build.map(|status| status.version.clone()).filter(|version| !version.is_empty()),
        feature_level: build.map(|status| status.feature_level),
    }
}

/// The names of the members that enforce less than this build.
fn outdated(rows: &[Shown]) -> Vec<&str> {
    let older = rows.iter().filter(|row| row.feature_level.is_some_and(|level| level < FEATURE_LEVEL));
    older.map(|row| row.name.as_str()).collect()
}

fn outdated_warning(rows: &[Shown]) -> Option<String> {
    let names = outdated(rows);
    (!names.is_empty()).then(|| format!("too old to enforce all restrictions: {}", names.join(", ")))
}

/// A member that reports no settings does not count as different.
fn has_same_policy(overview: &Overview, row: &Row) -> bool {
    let said = row.status.as_ref().map(|said| said.policy.as_str()).unwrap_or_default();
    row.this_host || said.is_empty() || said == overview.here.policy
}

/// A member's state in a word or two.
fn state(overview: &Overview, row: &Row) -> String {
    if row.this_host {
        match &overview.agent {
            None => return "not kept in step".into(),
            Some(Condition { reading: Some((done, all)), .. }) => return format!("reads {done} of {all}"),
            Some(agent) if !agent.connected => return "cut off".into(),
            Some(_) => {}
        }
    }
    let word = match row.standing {
        None => "not known",
        Some(Standing::InStep) => "in step",
        Some(Standing::Behind) => "behind",
        Some(Standing::Differs) => "differs",
        Some(Standing::Silent) => "silent",
        Some(Standing::Unheard) => "never heard of",
    };
    word.into()
}

fn older_copy(overview: &Overview) -> Option<String> {
    let what = "this host's file is an older copy: its audit log lacks entries that this host reported to the others; its \
     agent catches up from that point";
    overview.is_older_copy.then(|| what.to_owned())
}

fn etcd_warnings(overview: &Overview) -> impl Iterator<Item = String> {
    overview.agent.iter().flat_map(|agent| agent.etcd_warnings.iter().cloned())
}

/// If more members agree with each other than with this host, this host is probably the one at fault.
fn odd_one_out(overview: &Overview) -> Option<String> {
    let digest = |row: &&Row| row.status.as_ref().map(|said| said.digest.clone());
    let others = overview.members.iter().filter(|row| !row.this_host);
    let (differ, rest): (Vec<&Row>, Vec<&Row>) =
        others.partition(|row| row.standing == Some(Standing::Differs));
    let agree = differ.windows(2).all(|two| digest(&two[0]) == digest(&two[1]));
    let with_this_host = 1 + rest.iter().filter(|row| row.standing == Some(Standing::InStep)).count();
    let names: Vec<&str> = differ.iter().map(|row| row.member.name.as_str()).collect();
    (agree && differ.len() > with_this_host).then(|| {
        format!("this host's digest differs from that of {}, which agree with each other", names.join(" and "))
    })
}

/// Returns for how many seconds a member has been in its current state, as observed by the local replication process.
fn lasts(row: &Row, now: u64) -> u64 {
    match &row.seen {
        // Without such a process the duration is unknown. Treat it as long enough to alert.
        None => u64::MAX,
        Some(seen) if Some(seen.standing) == row.standing => now.saturating_sub(seen.since),
        // That process has not noticed the new state yet.
        Some(_) => 0,
    }
}

/// Returns the problems that have lasted too long to be transient.
fn problems(overview: &Overview, now: u64) -> Vec<(Level, String)> {
    let mut found = Vec::new();
    match &overview.agent {
        None => found.push((Level::Critical, "nobody keeps this host in step".into())),
        // An error that persists during a resync means that the other members reject this host's writes.
        Some(agent) if !agent.connected && (agent.reading.is_none() || !agent.last_error.is_empty()) => {
            found.push((Level::Critical, format!("this host is cut off: {}", agent.last_error)));
        }
        Some(_) => {}
    }
    if let (Some(why), Some(true)) =
        (&overview.unreachable, overview.agent.as_ref().map(|agent| agent.connected))
    {
        found.push((Level::Critical, why.clone()));
    }
    found.extend(
        older_copy(overview).into_iter().chain(etcd_warnings(overview)).map(|what| (Level::Warning, what)),
    );
    let mut odd_one_out = odd_one_out(overview);
    let is_odd = odd_one_out.is_some();
    for row in overview.members.iter().filter(|row| !row.this_host) {
        let ago = |at: u64| now.saturating_sub(at);
        let lasts = lasts(row, now);
        // Alternating between `behind` and `differs` resets the timer, so use the time since the member was last in
        // sync.
        let apart = row.seen.as_ref().filter(|seen| seen.in_step > 0);
        let apart = apart.map_or(lasts, |seen| ago(seen.in_step).max(lasts));
        let name = &row.member.name;
        match row.standing {
            Some(Standing::Differs) if lasts >= DIFFERS && is_odd => {
                found.extend(odd_one_out.take().map(|what| (Level::Critical, what)));
            }
            Some(Standing::Differs) if lasts >= DIFFERS => {
                found.push((Level::Critical, format!("the digest of {name} differs")));
            }
            Some(Standing::Behind | Standing::Differs) if apart >= BEHIND => {
                found.push((Level::Warning, format!("{name} is behind")));
            }
            Some(Standing::Silent) => found.push((Level::Warning, format!("{name} is silent"))),
            Some(Standing::Unheard) => found.push((Level::Warning, format!("{name} has never been seen"))),
            _ => {}
        }
        if !has_same_policy(overview, row) {
            found.push((Level::Warning, format!("{name} has different rules from this host")));
        }
    }
    found
}

fn line(row: &Shown) -> Line {
    let lag = match (row.lag, row.lag_seconds) {
        (None, _) => String::new(),
        (Some(lag), Some(seconds)) if seconds > 0 => format!("{lag} ({})", lasting(seconds)),
        (Some(lag), _) => lag.to_string(),
    };
    let seen = humantime::parse_rfc3339(&row.last_seen).ok();
    let seen = seen.map(|at| SystemTime::now().duration_since(at).unwrap_or_default().as_secs());
    Line {
        name: row.name.clone(),
        state: row.state.clone(),
        revision: row.revision,
        lag,
        records: row.records,
        digest: match (row.here, row.digest.is_empty(), row.same_digest) {
            (true, ..) => "",
            (false, true, _) => "not known",
            (false, false, true) => "same",
            (false, false, false) => "other",
        },
        outbox: row.pending,
        epoch: match row.to_seal_anew {
            0 => row.epoch.to_string(),
            left => format!("{} ({left} to seal anew)", row.epoch),
        },
        refused: row.refused,
        last_seen: match (row.here, seen) {
            (true, _) => "here".into(),
            (false, Some(ago)) => format!("{} ago", lasting(ago)),
            (false, None) => "never".into(),
        },
        version: match (&row.version, row.feature_level) {
            (Some(version), Some(level)) => format!("{version} (level {level})"),
            (None, Some(level)) => format!("older (level {level})"),
            (_, None) => "not known".into(),
        },
    }
}

fn lasting(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

/// The lines above the table.
fn head(overview: &Overview, kept_by: Option<String>) -> String {
    let who = match (kept_by, &overview.agent) {
        (Some(who), Some(agent)) if agent.connected => format!("{who}, connected to {}", agent.endpoint),
        (Some(who), _) => format!("{who}, cut off"),
        (None, _) => "nobody".into(),
    };
    let etcd = match (&overview.engine, &overview.unreachable) {
        (Some((revision, endpoint)), _) => format!("revision {revision}, read from {endpoint}"),
        (None, why) => {
            format!("the latest status of the other members is unknown: {}", why.as_deref().unwrap_or_default())
        }
    };
    format!("This host is kept in step by: {who}\netcd: {etcd}\n\n")
}

/// Describes the process that replicates this host: its program name and PID.
fn keeper(agent: &Condition) -> String {
    let words = std::fs::read(format!("/proc/{}/cmdline", agent.pid)).unwrap_or_default();
    let mut words = words.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned());
    let program = words.next().unwrap_or_default();
    let name = program.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("a process");
    let is_agent = name == "strongroom" && words.any(|word| word == "agent");
    format!("{name}{}, pid {}", if is_agent { " agent" } else { "" }, agent.pid)
}

fn seconds_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::Id;
    use strongroom_token::Member;
    use strongroom_token::store::sync_lock::SeenMember;

    #[test]
    fn a_new_standing_does_not_last_as_long_as_the_one_before() {
        let (id, standing) = (String::new(), Standing::InStep);
        let seen = SeenMember { id, heard: 1_000, in_step: 1_000, standing, since: 10 };
        let row = |standing| Row {
            member: Member { id: Id::NONE, name: "b".into(), signs: [0; 32], receives: [0; 32] },
            this_host: false,
            status: None,
            standing: Some(standing),
            seen: Some(seen.clone()),
        };
        assert_eq!(lasts(&row(Standing::InStep), 1_000), 990);
        assert_eq!(lasts(&row(Standing::Differs), 1_000), 0);
    }

    #[test]
    fn an_older_member_is_named_without_an_alert() {
        let row = |name: &str, feature_level| Row {
            member: Member { id: Id::NONE, name: name.into(), signs: [0; 32], receives: [0; 32] },
            this_host: false,
            status: Some(strongroom_replication::HostStatus { feature_level, ..<_>::default() }),
            standing: Some(Standing::InStep),
            seen: None,
        };
        let report = report(&Overview {
            agent: Some(Condition { connected: true, ..<_>::default() }),
            here: <_>::default(),
            is_older_copy: false,
            unreachable: None,
            newest: 0,
            engine: None,
            members: vec![row("old", 0), row("new", FEATURE_LEVEL)],
        });
        assert!(
            report.level().is_none() && report.line().contains("restrictions: old |"),
            "{}",
            report.line()
        );
        assert_eq!(report.data["outdated_members"], json!(["old"]));
    }

    #[test]
    fn a_host_that_the_others_refuse_is_cut_off_while_it_reads_too() {
        let problems = |last_error: &str| {
            let agent = Condition { last_error: last_error.into(), reading: Some((0, 5)), ..<_>::default() };
            let overview = Overview {
                agent: Some(agent),
                here: <_>::default(),
                is_older_copy: false,
                unreachable: None,
                newest: 0,
                engine: None,
                members: Vec::new(),
            };
            problems(&overview, 1_000).len()
        };
        assert_eq!((problems(""), problems("not known as a member by c")), (0, 1));
    }
}
