//! Keeps a request that removes hosts away from those hosts. A host cannot remove itself, and one that was stolen must not
//! see the officer's password.
//!
//! A member's id follows from the key that it has proved in the TLS handshake. Its name is only what hosts say before the
//! login, so a host is avoided if any of them gives it that name, or if its address has it.

use crate::context::{Context, MemberHost};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::quorum::request::lacks_approval;
use crate::serve::admin::require_named_host;
use strongroom_model::config::{Address, is_same_host};
use strongroom_model::token::member_id_of_key;
use strongroom_protocol::admin::requests::AdminRequest;
use strongroom_protocol::directory::PublicKey;

/// Executes a request at the best host that is none of the members with these names or ids.
pub(super) fn administer_elsewhere<R: AdminRequest<Reply = Output>>(
    context: &mut Context,
    removed: &[String],
    request: impl Fn() -> R,
) -> CommandResult {
    if removed.is_empty() || !context.remote_slot()?.is_some_and(|slot| slot.uses_tls()) {
        return context.administer(request());
    }
    if context.options.at_member.is_some() {
        check_named_host(context, removed)?;
        return context.administer(request());
    }
    let remains =
        |host: &MemberHost| !is_among(removed, host.key.as_ref(), &host.address, &host.claimed_names);
    let members = context.members_awaiting(remains)?;
    let remaining = members.iter().filter(|host| remains(host));
    let Some(host) = remaining.clone().min_by_key(|host| (host.key.is_none(), host.availability)) else {
        return Err(failure!(
            "This client knows no host other than {}, and a host cannot remove itself; nothing was changed.",
            removed.join(", ")
        )
        .hint("`strongroom serve status` lists the hosts. If one gives false names, select another with --member ADDRESS."));
    };
    // Interactive mode has logged in at the host of its own session.
    let user = context.open_session().and_then(|session| session.current_user().ok()?);
    let run = |context: &mut Context| {
        let named = &mut context.options.identity.user;
        *named = named.take().or(user.as_ref().map(|user| user.name.clone()));
        context.administer(request())
    };
    let mut outcome = context.at_member(host, run);
    for other in remaining.filter(|other| other.key != host.key) {
        if lacks_approval(&outcome) && context.discard_refusal_if_requested_at(other) {
            outcome = context.at_member(other, run);
        }
    }
    outcome
}

/// Keeps a client from splitting the cluster with `cluster recover`. A repeated command must reach the same host as the
/// first one, and a host that answers this client is only partitioned from the others.
pub(super) fn check_remote_recovery(context: &mut Context, lost: &[String]) -> Result<(), Failure> {
    if !context.remote_slot()?.is_some_and(|slot| slot.uses_tls()) {
        return Ok(());
    }
    require_named_host(context, "a recovery")?;
    let members = if lost.is_empty() { Vec::new() } else { context.members()? };
    let mut answering = members.iter().filter(|host| host.key.is_some());
    match answering.find(|host| is_among(lost, host.key.as_ref(), &host.address, &host.claimed_names)) {
        None => Ok(()),
        Some(host) => {
            Err(failure!("{} answers this client, so it is not lost; nothing was changed.", host.label())
                .hint("repair the network between the hosts, or turn that host off and repeat this command."))
        }
    }
}

/// Fails if `--member` has selected a host that is to be removed.
fn check_named_host(context: &mut Context, removed: &[String]) -> Result<(), Failure> {
    let session = context.session()?;
    let Some(host) = session.connection() else { return Ok(()) };
    if is_among(removed, host.host_key().as_ref(), &host.address(), &[session.hosts()?.name]) {
        return Err(Failure::new(
            "A host cannot remove itself; no password was sent, and nothing was changed.",
        )
        .hint("omit --member, or name a host that stays."));
    }
    Ok(())
}

fn is_among(wanted: &[String], key: Option<&PublicKey>, address: &Address, names: &[String]) -> bool {
    let id = key.map(|key| member_id_of_key(key).to_string());
    let host_name = address.host().and_then(|host| Some(host.rsplit_once(':')?.0));
    let mut known = names.iter().chain(&id).map(String::as_str).chain(host_name);
    known.any(|name| wanted.iter().any(|one| is_same_host(one, name)))
}
