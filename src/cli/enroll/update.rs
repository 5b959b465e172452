//! `strongroom client update`: saves the cluster's current members and their addresses in the identity file, so that
//! new programs start from them.
//!
//! `strongroom client trust`: replaces the trusted hosts with those of a line that an operator supplies out of band.
//!
//! This is needed where no signed member list leads to the new hosts: after a restore, or after a host's key was renewed.
//! The hosts themselves cannot be asked then, because a thief of the old keys could impersonate them.

use super::files::{lock_configuration, map_write_error, read_client_identity, write_identity_file};
use super::{HostChanges, config_path, enrolled_slot, service_list};
use crate::context::Context;
use crate::hosts::{HostDescription, HostsReport, TRUST_ADVICE, key_set};
use crate::output::{CommandResult, Failure, FailureText, Output, failure};
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::path::Path;
use strongroom_client::cluster::HostSelector;
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_model::config::{Address, MAX_HOSTS, RemoteSlot};
use strongroom_protocol::enrolment::trust_line::TrustLine;
use strongroom_protocol::trust::TrustedHosts;

/// Which of the hosts' statements an update believes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// Only member lists that a majority has signed. Nobody watches the timer that runs such an update.
    SignedLists,
    /// Also what the responding hosts say, where they have no signed list.
    Responses,
}

pub(super) fn update_selected_slot(context: &mut Context) -> CommandResult {
    let (slot, path) = &enrolled_slot(context)?;
    let _lock = lock_configuration(context);
    let changes = update(slot, path, Evidence::Responses)?;
    let output =
        Output::message(format!("This client trusts the cluster's current hosts: {changes}."), &changes);
    Ok(match changes.lacks_addresses {
        true => output.append_line(format!(
            "Next: list them in `service` of slot {}, and restart the programs.",
            slot.id
        )),
        false => output,
    })
}

/// Updates every enrolled slot, and prints only those that changed.
pub(super) fn update_all_slots(context: &mut Context) -> CommandResult {
    let slots = context.config()?.remote.clone();
    let _lock = slots.iter().any(RemoteSlot::uses_tls).then(|| lock_configuration(context));
    let (mut rows, mut text, mut problems) = (Vec::<Value>::new(), String::new(), Vec::new());
    for (slot, path) in slots.iter().filter_map(|slot| Some((slot, slot.identity.as_deref()?))) {
        match update(slot, path, Evidence::SignedLists) {
            Ok(changes) => {
                if changes.is_saved {
                    text += &format!("Updated the hosts of slot {}: {changes}.\n", slot.id);
                }
                let mut row = json!(changes);
                row["slot"] = slot.id.into();
                rows.push(row);
            }
            Err(failure) => problems.push(format!("slot {}: {}", slot.id, failure.to_single_line())),
        }
    }
    let output = Output::bytes(text.into_bytes(), json!({ "slots": rows }));
    if problems.is_empty() {
        return Ok(output);
    }
    let failure = Failure::new("Not every slot could be updated.");
    Err(problems.into_iter().fold(failure, Failure::because).with_output(output))
}

fn update(slot: &RemoteSlot, path: &Path, evidence: Evidence) -> Result<HostChanges, Failure> {
    let before = read_client_identity(path)?;
    let (report, mut identity) = (HostsReport::probe(slot), before.clone());
    if let Some(membership) = report.membership.clone() {
        super::adopt_membership(&mut identity, membership);
    }
    let mut problem = find_problem(&report);
    if report.lacks_signed_list() {
        match adopt_reported_members(&report, &identity.hosts).filter(|_| evidence == Evidence::Responses) {
            Some(hosts) => identity.hosts = hosts,
            None if evidence == Evidence::Responses && identity.hosts.number == 0 => {
                let apart = "The slot's hosts disagree about the cluster's members: no member is listed by all of them.";
                problem = Some(Failure::new(apart).hint("first delete any removed host from `service`."));
            }
            None => {
                let by_hand = "the hosts sign no member lists yet. To believe them anyway, omit --all.";
                let advice = if identity.hosts.number == 0 { by_hand } else { TRUST_ADVICE };
                problem = report.member_list_warning().map(|warning| warning.hint(advice));
            }
        }
    }
    identity.addresses.retain(|address| identity.hosts.keys.contains(&address.host));
    let mut changes = HostChanges::between(&before, &identity);
    let has_changed = identity != before;
    identity.resolve_names(slot);
    // Signed lists are valid whichever host they came from, so they are saved even if the update is incomplete.
    if identity != before {
        let has_new_members = changes.added + changes.removed > 0;
        match write_identity_file(path, &identity) {
            // New IP addresses alone are only a fallback, so neither saving them nor failing to is reported.
            _ if !has_changed => {}
            Ok(()) => changes.is_saved = true,
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) =>
            {
                problem = has_new_members.then(|| build_read_only_error(path, &changes, &error)).or(problem);
            }
            Err(error) => return Err(super::files::map_write_error(path)(error)),
        }
    }
    problem.map_or(Ok(changes), Err)
}

fn build_read_only_error(path: &Path, changes: &HostChanges, error: &std::io::Error) -> Failure {
    failure!("The cluster's hosts have changed ({changes}), but {} cannot be written: {error}.", path.display())
        .hint("repeat this command as the file's owner. If the file is a read-only copy, such as a mounted secret, update \
               the original and distribute it again.")
}

/// Returns why the hosts' responses may be out of date: none of them is in sync with its cluster.
fn find_problem(report: &HostsReport) -> Option<Failure> {
    if report.responding().any(|host| !host.is_stale()) {
        return None;
    }
    let auth_error =
        |host: &HostDescription| host.health.as_ref().err().and_then(|cause| cause.tls_auth_error());
    let host = report.hosts.iter().min_by_key(|host| match auth_error(host) {
        Some(TlsAuthError::Revoked) => 0,
        _ if host.health.is_ok() => 1,
        Some(_) => 2,
        None => 3,
    })?;
    let problem = report.problem(host)?;
    Some(if auth_error(host) == Some(TlsAuthError::UnknownHost) {
        problem.hint(TRUST_ADVICE)
    } else {
        problem
    })
}

/// Returns the members that every responding host lists. A removed host thus cannot keep itself trusted while another
/// host responds. Stale hosts count too, because they can still exclude a removed one.
///
/// Once a client has a signed list, at least half of its hosts must agree. That is the survivor of two hosts, which has no
/// majority, but never one stolen host of three.
fn adopt_reported_members(report: &HostsReport, trusted: &TrustedHosts) -> Option<TrustedHosts> {
    let lists: Vec<_> = report.responding().map(|host| key_set(&host.hosts.keys)).collect();
    let named = lists.first()?.iter().filter(|key| lists.iter().all(|list| list.contains(*key)));
    let keys: Vec<_> = named.copied().collect();
    let agreeing = report.responding().filter(|host| host.hosts.keys.len() == keys.len());
    let has_support = 2 * key_set(agreeing.filter_map(|host| host.key())).len() >= trusted.keys.len();
    (!keys.is_empty() && (trusted.number == 0 || has_support)).then_some(TrustedHosts { number: 0, keys })
}

/// `hosts` are the addresses from `--hosts`, which replace those in the line.
pub(super) fn trust(context: &mut Context, line: TrustLine, hosts: &[Address], force: bool) -> CommandResult {
    let (slot, path) = &enrolled_slot(context)?;
    let _lock = lock_configuration(context);
    let before = read_client_identity(path)?;
    if let Some((own, other)) = before.token.zip(line.token).filter(|(own, other)| own != other) {
        return Err(failure!(
            "This line is from token {other}, but slot {} is a client of token {own}. Nothing was changed.",
            slot.id
        )
        .hint("check the line, and --slot. To use the other token, enrol this machine there."));
    }
    let mut identity = before.clone();
    identity.hosts = line.hosts.clone();
    identity.addresses.retain(|address| line.hosts.keys.contains(&address.host));

    let probe = |service: &[Address]| {
        let service = service.iter().take(MAX_HOSTS).cloned().collect();
        let trial = RemoteSlot { service, discovery: false, ..slot.clone() };
        HostsReport::probe_with(HostSelector::with_identity(trial, identity.clone()))
    };
    let mut reports = vec![probe(if hosts.is_empty() { &slot.service } else { hosts })];
    if hosts.is_empty() && !line.addresses.is_empty() && !reports[0].has_reached_all_members() {
        reports.push(probe(&line.addresses));
    }
    // This check guards against another token's keys, which would lock the client out.
    match reports.iter().rfind(|report| report.responding().next().is_some()) {
        Some(report) => {
            identity.token = identity.token.or(line.token);
            report
                .membership
                .iter()
                .for_each(|membership| super::adopt_membership(&mut identity, membership.clone()));
        }
        None if force => {}
        None => return Err(build_no_host_error(&reports)),
    }

    let service =
        if hosts.is_empty() { choose_addresses(&slot.service, &line, &reports) } else { hosts.to_vec() };
    let wanted = RemoteSlot { service, ..slot.clone() };
    identity.resolve_names(&wanted);
    write_identity_file(path, &identity).map_err(map_write_error(path))?;
    let current = if service_list::rewrite(&config_path(context), slot, &wanted) { &wanted } else { slot };
    let changes = HostChanges::between(&before, &identity);
    let mut sentence = format!("This client trusts the line's hosts: {changes}.");
    if current != slot {
        sentence += &format!(
            "\nSlot {} now uses {}, instead of {}.",
            slot.id,
            current.display_addresses(),
            slot.display_addresses()
        );
    }
    sentence +=
        match current != slot && (identity.addresses.is_empty() || !slot.discovery || !hosts.is_empty()) {
            true => "\nNext: restart the programs, so that they read the new addresses.",
            false => "\nRunning programs follow if they can read the identity file. Restart the others.",
        };
    let service: Vec<String> = current.service.iter().map(Address::to_string).collect();
    Ok(Output::message(sentence, HostChanges { is_saved: true, ..changes }).with("service", json!(service)))
}

fn build_no_host_error(reports: &[HostsReport]) -> Failure {
    let mut causes: Vec<String> = Vec::new();
    for host in reports.iter().flat_map(|report| &report.hosts) {
        let cause = format!("{}: {}", host.address, host.condition());
        if !causes.contains(&cause) {
            causes.push(cause);
        }
    }
    let failure = Failure::new("No host both has one of the line's keys and accepts this client. Nothing was changed.").hint(
        "check the line, and --slot. Use --hosts if the hosts have other addresses from here. If they are down, or another \
         machine responds at their address, add --force.",
    );
    causes.into_iter().fold(failure, Failure::because)
}

/// Returns the slot's new addresses. A configured address stays if one of the line's hosts responds there, because it may
/// lead through NAT. The line's addresses replace the others. `reports` has the probes of both kinds, in that order.
fn choose_addresses(configured: &[Address], line: &TrustLine, reports: &[HostsReport]) -> Vec<Address> {
    let hosts = || reports.iter().flat_map(|report| &report.hosts);
    let key_at = |address: &Address| {
        hosts().filter(|host| host.address == *address).find_map(|host| host.health.as_ref().ok()?.key())
    };
    let is_complete = reports.first().is_some_and(HostsReport::has_reached_all_members);
    // Nothing shows that an address is obsolete if no host responds, or if several services may share a standalone token.
    let keeps_all = hosts().all(|host| host.health.is_err())
        || line.addresses.is_empty()
        || is_complete && line.hosts.number == 0;
    let mut chosen: Vec<_> =
        configured.iter().filter(|address| keeps_all || key_at(address).is_some()).cloned().collect();
    for address in line.addresses.iter().filter(|_| !is_complete) {
        let is_same_host =
            |other: &Address| other == address || key_at(other).is_some() && key_at(other) == key_at(address);
        if !chosen.iter().any(is_same_host) && chosen.len() < MAX_HOSTS {
            chosen.push(address.clone());
        }
    }
    chosen
}
