//! The part of `cluster status` about a managed etcd: each host's role, and how many failures the cluster tolerates. The
//! hosts exchange this directly, so it is also known while etcd has no quorum.

use super::managed_etcd::{START_SERVICE_ADVICE, advise_recovery, list_silent_hosts};
use crate::Output;
use serde::Serialize;
use serde_json::{Value, json};
use std::net::IpAddr;
use strongroom_managed::control::{ClusterView, ControlError, HostView};
use strongroom_managed::report::{EtcdState, HostReport};
use strongroom_protocol::admin::wording::format_count;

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
    #[serde(skip)]
    is_down: bool,
    version: Option<&'a str>,
    confined: Option<bool>,
    problem: Option<&'a str>,
    /// Why the host cannot be reached at its published address.
    dial_error: Option<String>,
    copies: Vec<IpAddr>,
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
    lines.extend(list_critical_problems(view).into_iter().chain(list_host_problems(view)));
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
    let member = members.find(|member| member.host.as_ref() == Some(&host.id));
    let has_no_role = member.is_none() && view.etcd_members.is_some();
    let awaits_leader = !view.has_quorum && host.current_report().is_some_and(|report| report.is_starting);
    let is_down = !awaits_leader
        && host.current_report().is_some_and(|report| {
            report.etcd == EtcdState::Down || (report.etcd == EtcdState::Absent && !has_no_role)
        });
    let role = match member {
        Some(member) if member.is_learner => "learner",
        Some(_) => "voter",
        None if has_no_role => "none",
        None => "not known",
    };
    let state = match host.current_report().map(|report| (report.etcd, report.has_leader)) {
        None => "no response",
        _ if awaits_leader => "no leader",
        Some((EtcdState::Absent, _)) if !is_down => "not needed",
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
        is_down,
        version: report.map(|report| &*report.etcd_version).filter(|version| !version.is_empty()),
        confined: report.map(|report| report.is_confined),
        problem: host.current_report().map_or(host.error.as_deref(), |report| report.problem.as_deref()),
        dial_error: find_dial_error(view, host),
        copies: view.copies_of(host).into_iter().flatten().collect(),
    }
}

fn find_dial_error(view: &ClusterView, host: &HostView) -> Option<String> {
    if !host.responds {
        return host.error.clone();
    }
    let failing = name_hosts(view, |report| report.inbound_only.contains(&host.id))?;
    host.error.clone().or(Some(format!("no answer to {failing}")))
}

/// Returns the names of the responding hosts whose reports match, if there are any.
fn name_hosts(view: &ClusterView, matches: impl Fn(&HostReport) -> bool) -> Option<String> {
    let hosts = view.hosts().filter(|host| host.current_report().is_some_and(&matches));
    let mut names: Vec<&str> = hosts.map(|host| &*host.name).collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns the mildest remedy that explains the lost quorum.
fn advise_on_lost_quorum(view: &ClusterView) -> String {
    let silent = list_silent_hosts(view, None);
    let list = view.this_host.list_number();
    // A host with an older list may not know the member at all.
    let is_alive = |host: &&HostView| {
        view.peers.iter().any(|peer| peer.list_number() == list && peer.reaches(host) == Some(true))
    };
    if view.hosts().any(|host| view.copies_of(host).is_some()) {
        "Stop the second copy of the member.".into()
    } else if let Some(newer) = view.find_newer_list(list) {
        format!(
            "{} has a newer member list: follow the advice of `strongroom cluster status` on that host.",
            newer.name
        )
    } else if let Some(names) = name_hosts(view, |report| report.has_hung_disk) {
        format!("Repair the disk of {names}, and start any host that is down.")
    } else if !silent.iter().all(is_alive) {
        format!(
            "Start the hosts that are down, or repair the network. If they have moved, run `strongroom cluster \
             reconnect ADDRESS` with the new address of each. {}",
            advise_recovery(view)
        )
    } else if !silent.is_empty() || view.cut_links().next().is_some() {
        "All hosts seem to be running: repair the network between them.".into()
    } else if let Some(names) = name_hosts(view, |report| report.lacks_space) {
        format!("Free some disk space on {names}.")
    } else if !view.current_reports().any(HostReport::has_lost_member) {
        "All hosts respond. If this lasts, read the services' logs. `strongroom cluster recover` replaces etcd.".into()
    } else if view.peers.is_empty() {
        "Run `strongroom cluster recover`: it fills a new etcd from the token, and loses nothing.".into()
    } else {
        "The hosts replace etcd by themselves. If this lasts for a minute, run `strongroom cluster recover` on one of \
         them, which loses nothing."
            .into()
    }
}

/// Says how many more hosts can fail before the cluster stops accepting changes, and why.
pub fn describe_tolerance(view: &ClusterView) -> String {
    let (voters, live) = (view.voters().count(), view.live_voters().count());
    let links = if view.cut_links().next().is_some() { " but not all hosts reach each other," } else { "" };
    let votes = format!("{live} of {voters} voters are up,{links} and changes need {}", voters / 2 + 1);
    match (view.tolerated_failures(), view.hosts().count()) {
        (None, _) => format!(
            "etcd has no quorum: keys can be used, but nothing can be changed. {}",
            advise_on_lost_quorum(view)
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
    let no_quorum = (!view.has_quorum).then(|| "etcd has no quorum".to_owned());
    no_quorum.into_iter().chain(list_host_problems(view)).collect()
}

fn list_host_problems(view: &ClusterView) -> Vec<String> {
    let mut problems = Vec::new();
    for host in view.hosts() {
        let HostJson { name, is_down, problem, dial_error, .. } = build_host_json(view, host);
        let address = host.address.as_deref().unwrap_or("an unknown address");
        let reason = dial_error.map(|error| format!(" ({error})"));
        let awaiting = name_hosts(view, |report| report.awaited.contains(&host.id));
        if !host.responds {
            problems.push(format!("{name} does not respond at {address}{}", reason.unwrap_or_default()));
            if let Some(names) = awaiting {
                let mut problem = format!("{name} may have newer records than {names}: start it");
                // Without a quorum, the advice on that names the command.
                if view.has_quorum {
                    problem += &format!(
                        ". Only if it is lost for good, run `strongroom cluster remove {name}`, which gives up those records"
                    );
                }
                problems.push(problem);
            }
            continue;
        }
        if let Some(reason) = reason {
            problems.push(format!("{name} cannot be reached at its published address {address}{reason}"));
        }
        match problem {
            Some(problem) => problems.push(format!("etcd on {name}: {problem}")),
            None if is_down => problems.push(format!("etcd on {name} is down")),
            None => {}
        }
        // Release 0.4.0 does not report whether it has sent its records, so only a working etcd ends the wait for it.
        let is_blocking = |report: &HostReport| report.problem.is_some() && report.has_sent_records.is_none();
        if let Some(names) = awaiting.filter(|_| host.report.as_ref().is_some_and(is_blocking)) {
            problems.push(format!("{name} keeps {names} stale: repair its etcd, or upgrade it"));
        }
    }
    if let Some(names) = name_hosts(view, |report| report.lacks_space) {
        problems.push(format!("the disk of {names} has less than 128 MiB free: free some space"));
    }
    if let Some(names) = name_hosts(view, |report| report.is_unverified) {
        problems.push(format!(
            "etcd on {names} cannot be shown to agree with a majority: if this lasts while all voters are up, run \
             `strongroom cluster recover --force`"
        ));
    }
    problems.extend(
        view.cut_links()
            .map(|(one, other)| format!("{} and {} cannot reach each other", one.name, other.name)),
    );
    problems
}

/// Returns the problems that endanger the cluster's consistency, as clauses.
pub fn list_critical_problems(view: &ClusterView) -> Vec<String> {
    let copies = view.hosts().filter_map(|host| {
        let [older, newer] = view.copies_of(host)?;
        Some(format!(
            "two copies of {} are running, at {older} and (connected later) at {newer}: stop one, or remove the member \
             if you do not know both machines",
            host.name
        ))
    });
    let leaders =
        name_hosts(view, |report| report.etcd == EtcdState::Leader).filter(|_| view.has_two_leaders());
    let split = leaders.map(|names| {
        format!("etcd has two leaders ({names}): if their disks work and this lasts for a minute, run `strongroom cluster recover --force`")
    });
    copies.chain(split).collect()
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

    #[test]
    fn tolerance_is_that_of_the_worst_view() {
        let mut view = build_view("VVV");
        let ids = [1, 0].map(|other| vec![view.peers[other].id.clone()]);
        for (silent, expected) in
            [([Some(ids[0].clone()), Some(vec![])], 1), ([Some(ids[0].clone()), None], 0), (ids.map(Some), 0)]
        {
            for (peer, silent) in view.peers.iter_mut().zip(silent) {
                peer.report = Some(HostReport { silent, has_leader: true, ..peer.report.take().unwrap() });
            }
            assert_eq!(view.tolerated_failures(), Some(expected));
        }
        assert_eq!(list_etcd_problems(&view), ["h1 and h2 cannot reach each other"]);
    }

    #[test]
    fn two_leaders_are_critical_once_a_host_has_confirmed_them() {
        let mut view = build_view("VVV");
        view.peers.iter_mut().for_each(|peer| peer.report.as_mut().unwrap().etcd = EtcdState::Leader);
        assert_eq!(list_critical_problems(&view), [""; 0]);
        view.peers[0].report.as_mut().unwrap().sees_two_leaders = true;
        assert!(list_critical_problems(&view).concat().starts_with("etcd has two leaders (h1"));
    }

    #[test]
    fn awaited_host_of_an_earlier_release_is_named_while_its_etcd_fails() {
        let mut view = build_view("VV");
        view.this_host.report.as_mut().unwrap().awaited = [view.peers[0].id.clone()].into();
        assert_eq!(list_etcd_problems(&view), [""; 0]);
        view.peers[0].report.as_mut().unwrap().problem = Some("no program".into());
        let expected = ["etcd on h1: no program", "h1 keeps h0 stale: repair its etcd, or upgrade it"];
        assert_eq!(list_etcd_problems(&view), expected);
        view.peers[0].report.as_mut().unwrap().has_sent_records = Some(false);
        assert_eq!(list_etcd_problems(&view), expected[..1]);
    }

    #[test]
    fn recovery_is_not_advised_for_a_full_disk_or_a_cut_link_and_comes_with_its_warning() {
        let advise = |hosts, change: fn(&mut HostReport)| {
            let mut view = ClusterView { has_quorum: false, ..build_view(hosts) };
            change(view.peers[0].report.as_mut().unwrap());
            describe_tolerance(&view)
        };
        assert!(advise("VVV", |report| report.lacks_space = true).ends_with("disk space on h1."));
        assert!(advise("VVv", |report| report.silent = Some(vec![])).ends_with("network between them."));
        assert!(advise("VL", |report| report.list_number = 5).contains("h1 has a newer member list"));
        assert!(advise("Vvv", |_| ()).contains("second cluster"));
    }
}
