//! The part of `cluster status` about a managed etcd: each host's role, and how many failures the cluster tolerates. The
//! hosts exchange this directly, so it is also known while etcd has no quorum.

use super::managed_etcd::{START_SERVICE_ADVICE, format_recover_command};
use crate::Output;
use serde::Serialize;
use serde_json::{Value, json};
use strongroom_client::admin::wording::format_count;
use strongroom_managed::control::{ClusterView, ControlError, HostView};
use strongroom_managed::report::EtcdState;

/// A host in the JSON output.
#[derive(Serialize)]
struct HostJson<'a> {
    name: &'a str,
    #[serde(rename = "peer")]
    id: &'a str,
    address: Option<&'a str>,
    responds: bool,
    role: &'static str,
    state: &'static str,
    version: Option<&'a str>,
    confined: Option<bool>,
    problem: Option<&'a str>,
}

#[derive(Serialize)]
struct HostTableRow<'a> {
    name: &'a str,
    etcd_role: &'static str,
    etcd_state: &'static str,
    etcd_version: Option<&'a str>,
}

/// Describes the managed etcd, as lines of text and as JSON.
pub(super) fn describe_etcd(view: &Result<ClusterView, ControlError>) -> (Vec<String>, Value) {
    let view = match view {
        Ok(view) => view,
        Err(error) => {
            let mut lines = vec![format!("The state of etcd is not known: {error}.")];
            if let ControlError::NotRunning = error {
                lines.push(format!("What to do: {START_SERVICE_ADVICE}."));
            }
            return (lines, json!({ "error": error.to_string(), "tolerated_failures": null }));
        }
    };
    let mut hosts: Vec<_> = view.hosts().map(|host| build_host_json(view, host)).collect();
    hosts.sort_by_key(|host| (host.name, host.id));
    let rows = hosts.iter().map(|host| HostTableRow {
        name: host.name,
        etcd_role: host.role,
        etcd_state: host.state,
        etcd_version: host.version,
    });
    let table = Output::rows("hosts", rows.collect()).render_text();
    let mut lines: Vec<String> =
        format!("\n{}\n", String::from_utf8_lossy(&table)).lines().map(From::from).collect();
    lines.extend(hosts.iter().filter_map(|host| {
        let subject = if host.responds { "'s etcd" } else { " does not respond" };
        Some(format!("{}{subject}: {}", host.name, host.problem?))
    }));
    lines.push(describe_tolerance(view));
    let data = json!({
        "has_quorum": view.has_quorum, "voters": view.voters().count(), "live_voters": view.live_voters().count(),
        "tolerated_failures": view.tolerated_failures(), "generation": generation_number(view), "hosts": hosts,
    });
    (lines, data)
}

pub(super) fn generation_number(view: &ClusterView) -> Option<u32> {
    Some(view.this_host.report.as_ref()?.generation?.number)
}

fn build_host_json<'a>(view: &ClusterView, host: &'a HostView) -> HostJson<'a> {
    let mut members = view.etcd_members.iter().flatten();
    let role = match members.find(|member| member.host.as_ref() == Some(&host.id)) {
        Some(member) if member.is_learner => "learner",
        Some(_) => "voter",
        None if view.etcd_members.is_some() => "none",
        None => "not known",
    };
    let state = match host.current_report().map(|report| (report.etcd, report.has_leader)) {
        None => "no response",
        Some((EtcdState::Absent, _)) if role == "none" => "not needed",
        Some((EtcdState::Absent | EtcdState::Down, _)) => "down",
        Some((EtcdState::Unknown, _)) => "not known",
        Some((_, false)) => "no leader",
        Some((EtcdState::Leader, _)) => "leader",
        Some((EtcdState::Follower, _)) => "follower",
        Some((EtcdState::Learner, _)) => "running",
    };
    let report = host.report.as_ref();
    HostJson {
        name: &host.name,
        id: &host.id,
        address: host.address.as_deref(),
        responds: host.responds,
        role,
        state,
        version: report.map(|report| &*report.etcd_version).filter(|version| !version.is_empty()),
        confined: report.map(|report| report.is_confined),
        problem: host.current_report().map_or(host.error.as_deref(), |report| report.problem.as_deref()),
    }
}

/// Says how many more hosts can fail before the cluster stops accepting changes, and why.
pub fn describe_tolerance(view: &ClusterView) -> String {
    let (voters, live) = (view.voters().count(), view.live_voters().count());
    let votes = format!("{live} of {voters} voters are up, and changes need {}", voters / 2 + 1);
    match (view.tolerated_failures(), view.hosts().count()) {
        (None, _) if view.hosts().all(|host| host.responds) => {
            "etcd has no quorum, although all hosts respond: keys can be used, but nothing can be changed. If this \
             lasts, read the services' logs. `strongroom cluster recover` replaces etcd."
                .into()
        }
        (None, _) => format!(
            "etcd has no quorum: keys can be used, but nothing can be changed. Start the hosts that are down. If they \
             are lost for good, run {}.",
            format_recover_command(view)
        ),
        (Some(0), 1) => "The cluster tolerates no failure: it has one host. Three hosts tolerate one.".into(),
        (Some(0), 2) => format!(
            "The cluster tolerates no failure: two hosts tolerate none, because changes need {}. Add a third host with \
             `strongroom cluster invite NAME`.",
            if voters == 1 { "the one voter" } else { "both voters" }
        ),
        (Some(0), _) if voters == 1 => {
            "The cluster tolerates no failure now: it has one voter, until three hosts are up.".into()
        }
        (Some(0), _) => format!("The cluster tolerates no failure now: {votes}."),
        (Some(count), _) => format!("The cluster tolerates {} now: {votes}.", format_count(count, "failure")),
    }
}

/// Returns what an operator has to repair, as clauses.
pub fn list_etcd_problems(view: &ClusterView) -> Vec<String> {
    let describe = |host| match build_host_json(view, host) {
        HostJson { name, responds: false, .. } => Some(format!("{name} does not respond")),
        HostJson { name, problem: Some(problem), .. } => Some(format!("etcd on {name}: {problem}")),
        HostJson { name, state: "down", .. } => Some(format!("etcd on {name} is down")),
        _ => None,
    };
    let no_quorum = (!view.has_quorum).then(|| "etcd has no quorum".to_owned());
    no_quorum.into_iter().chain(view.hosts().filter_map(describe)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::managed_etcd::tests::build_view;

    #[test]
    fn tolerance_counts_live_voters() {
        for (hosts, expected) in [
            ("VVVVV", "tolerates 2 failures now"),
            ("VVVVvL", "tolerates 1 failure now: 4 of 5"),
            ("VVVV", "tolerates 1 failure now"),
            ("VVvL", "tolerates no failure now: 2 of 3"),
            ("VL", "two hosts tolerate none"),
            ("VVvvv", "recover --remove h2,h3,h4`"),
        ] {
            let text = describe_tolerance(&build_view(hosts));
            assert!(text.contains(expected), "{hosts}: {text}");
        }
    }
}
