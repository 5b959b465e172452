//! `strongroom enroll --update`: saves the cluster's current members and their addresses in the identity file, so that
//! new programs start from them.

use super::files::{lock_configuration, read_client_identity, write_identity_file};
use super::{HostChanges, enrolled_slot};
use crate::context::Context;
use crate::hosts::{HostDescription, HostsReport, TRUST_ADVICE, key_set};
use crate::output::{CommandResult, Failure, FailureText, Output, failure};
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::path::Path;
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_model::config::RemoteSlot;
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
