//! `strongroom enroll --trust`: replaces the trusted hosts with those of a line that an operator supplies out of band.
//!
//! This is needed where no signed member list leads to the new hosts: after a restore, or after a host's key was renewed.
//! The hosts themselves cannot be asked then, because a thief of the old keys could impersonate them.

use super::files::{lock_configuration, map_write_error, read_client_identity, write_identity_file};
use super::{HostChanges, config_path, enrolled_slot, service_list};
use crate::context::Context;
use crate::hosts::HostsReport;
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use strongroom_client::cluster::HostSelector;
use strongroom_model::config::{Address, MAX_HOSTS, RemoteSlot};
use strongroom_protocol::enrolment::trust_line::TrustLine;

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
