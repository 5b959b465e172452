//! The part of `cluster status` that says whether remote clients can follow the present member list.

use crate::Failure;
use crate::clients::hosts::{build_trust_line, format_trust_command};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_managed::control::ClusterView;
use strongroom_model::config::ServiceConfig;
use strongroom_protocol::directory::{Directory, MemberList, SignedMemberList};
use strongroom_protocol::trust::TrustedHosts;
use strongroom_token::Token;
use strongroom_token::records::host::HostIdentity;

/// How long a command that has changed the members waits for their signatures of the new list.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the number of the newest list from which a client cannot get to `present`, if there is one.
fn find_newest_dead_end(lists: &[SignedMemberList], present: &MemberList) -> Option<u64> {
    let by_number = lists.chunk_by(|one, next| one.list.number == next.list.number);
    let steps: BTreeMap<u64, Directory> = by_number
        .map(|lists| (lists[0].list.number, Directory { lists: lists.to_vec(), ..Directory::default() }))
        .collect();
    // From the newest list down. All newer lists lead to the present one, so it is enough to get to any of them.
    let mut earlier =
        lists.iter().rev().map(|signed| &signed.list).filter(|list| list.number < present.number);
    let dead_end = earlier.find(|list| {
        let start = TrustedHosts { number: list.number, keys: list.hosts.clone() };
        steps.range(list.number + 1..).all(|(_, step)| start.follow([step]) == start)
    });
    dead_end.map(|list| list.number)
}

/// Returns the names of the clients that were enrolled by a host that occurs in no list, as before a restore.
fn find_clients_of_other_chains(
    token: &Token,
    lists: &[SignedMemberList],
    present: &MemberList,
) -> Vec<String> {
    let keys = lists.iter().flat_map(|signed| &signed.list.hosts).chain(&present.hosts);
    let hosts: Vec<_> = keys.map(|key| HostIdentity::from_public_key(*key).id).collect();
    // A client record that cannot be read must not hide the cluster's status.
    let mut clients = token.clients().inspect_err(Error::log).unwrap_or_default();
    clients.retain(|client| client.invited_until.is_none());
    clients.retain(|client| client.invited_by.is_some_and(|host| !hosts.contains(&host)));
    let mut names: Vec<_> = clients.into_iter().map(|client| client.name).collect();
    names.sort();
    names
}

/// After a removal, waits until the hosts that respond have signed the new member list. If clients cannot follow it,
/// returns the lines that say what to do, and the argument for `client trust`.
pub(super) fn describe_steps_for_clients(token: &Token, view: &ClusterView) -> (String, Value) {
    // The service is running, so this host's address is the one that it has published.
    let (start, service) = (Instant::now(), &ServiceConfig::default());
    loop {
        // The members have changed by now, so a damaged record must not fail the command.
        let (lines, mut data) =
            describe_member_list(token, service).inspect_err(Failure::log).unwrap_or_default();
        let is_awaited = |name: &Value| view.hosts().any(|host| host.responds && *name == *host.name);
        let is_signed = !data["not_signed_by"].as_array().into_iter().flatten().any(is_awaited);
        match data["line"].take() {
            Value::Null => return (String::new(), Value::Null),
            line if is_signed || start.elapsed() >= SIGNING_TIMEOUT => {
                return (format!("\n{}", lines.join("\n")), line);
            }
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Describes the present member list, as lines of text and as JSON.
pub(super) fn describe_member_list(
    token: &Token,
    service: &ServiceConfig,
) -> Result<(Vec<String>, Value), Failure> {
    let (present, lists) = (token.member_list()?, token.directory()?.lists);
    let signatures =
        lists.iter().filter(|signed| signed.list == present).flat_map(|signed| &signed.signatures);
    let signers: Vec<_> = signatures.map(|(signer, _)| *signer).collect();
    let unsigned = token.members()?.into_iter().filter(|member| !signers.contains(&member.signing_key));
    let unsigned: Vec<_> = unsigned.map(|member| member.name).collect();
    let lacks_majority = 2 * unsigned.len() >= present.hosts.len();
    let dead_end = find_newest_dead_end(&lists, &present);
    let outsiders = find_clients_of_other_chains(token, &lists, &present);

    let mut reasons = Vec::new();
    if lacks_majority {
        reasons.push("Too few members sign member lists.".to_owned());
    }
    reasons.extend(dead_end.map(|number| {
        format!("A client that has list {number} cannot follow: too few of that list's hosts have signed a later one.")
    }));
    if !outsiders.is_empty() {
        let names = outsiders.join(", ");
        reasons.push(format!(
            "These clients were enrolled before the first list, as before a restore: {names}."
        ));
    }
    let line = (!reasons.is_empty()).then(|| build_trust_line(token, service)).transpose()?;
    let verdict = if line.is_none() { "clients follow it" } else { "not all clients can follow it" };
    let mut text = vec![format!("Member list {}: {verdict}.", present.number)];
    if !unsigned.is_empty() {
        text.push(format!("Not signed by: {} (not replicating, or an older release).", unsigned.join(", ")));
    }
    if let Some(line) = &line {
        text.extend(reasons);
        text.push("Run this line, which is not secret, once on each client that lacks this list:".to_owned());
        text.push(format_trust_command(line));
    }
    let data = json!({
        "number": present.number, "clients_can_follow": line.is_none(), "not_signed_by": unsigned,
        "broken_after": dead_end, "earlier_clients": outsiders, "line": line.map(|line| line.to_string()),
    });
    Ok((text, data))
}
