//! `strongroom cluster invite`: prints the line with which a new host joins a cluster with a managed etcd.

use super::{map_not_a_member_error, removal};
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::hint::hint;
use strongroom_managed::control::ControlClient;
use strongroom_model::Id;
use strongroom_model::config::{Address, resolve_host_name};
use strongroom_protocol::admin::requests::cluster::{InviteMember, MAX_INVITATION_LIFETIME};
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_token::Token;

impl Execute<InviteMember> for Host<'_> {
    fn execute(&mut self, request: InviteMember) -> CommandResult {
        let lifetime = Duration::from_secs(request.seconds);
        let (line, replaced) = invite(self, &request.name, lifetime, request.replace)?;
        let name = &line.name;
        let replaced: Vec<_> = replaced.iter().map(Id::to_string).collect();
        let data = json!({ "name": name, "line": line.to_string(), "seconds": request.seconds, "replaced": replaced });
        if lifetime.is_zero() {
            for other in self.token.open_invitations()?.iter().filter(|other| other.name == line.name) {
                self.notice(format!(
                    "Warning: {} has invited {name} too; run this command there.",
                    other.host
                ));
            }
            return Ok(Output::message(
                format!("No invitation of {name} is valid at this host any more."),
                data,
            ));
        }
        self.notice(format!(
            "Next: on {name}, run `strongroom cluster join LINE` with this line within {}. It works once, and \
             whoever has it receives the whole token.",
            humantime::format_duration(lifetime)
        ));
        Ok(Output::message(line.to_string(), data))
    }
}

/// Invites a host in the name of an officer. Returns the line, and the members that were removed to free the name.
fn invite(
    host: &Host<'_>,
    name: &str,
    lifetime: Duration,
    replace: bool,
) -> Result<(JoinLine, Vec<Id>), Failure> {
    // The token checks this too, but only after the removal.
    if !JoinLine::is_valid_name(name) || lifetime > MAX_INVITATION_LIFETIME {
        return Err(Failure::usage(
            "The name or the lifetime of the invitation is invalid; nothing was changed.",
        ));
    }
    let token = host.token;
    let address = find_service_address(token)?;
    let existing = resolve_host_name(name, token.members()?.into_iter().map(|member| member.name));
    let replaced = if replace { removal::replace_member(host, &existing)? } else { Vec::new() };
    if replace && replaced.is_empty() {
        host.notice(format!("No member is called {name}, so none was removed."));
    }
    if token.members()?.iter().any(|member| member.name == existing) {
        return Err(failure!("A member is already called {existing}; nothing was changed.").hint(hint!(
            "choose another name. If that host is gone for good, run `strongroom cluster invite {name} --replace`.",
            name
        )));
    }
    let open = token.open_invitations()?;
    let name = resolve_host_name(&existing, open.iter().map(|one| &one.name));
    if lifetime.is_zero() && open.iter().all(|one| one.name != name) {
        host.notice(format!("Warning: {name} had no open invitation; `strongroom cluster list` shows them."));
    }
    Ok((token.invite_member(host.access(), address, &name, lifetime)?, replaced))
}

/// Returns the address at which this host's service accepts new hosts. Fails unless the service is running.
fn find_service_address(token: &Token) -> Result<Address, Failure> {
    match &token.config().cluster {
        Some(cluster) if cluster.managed().is_some() => {}
        Some(_) => {
            return Err(Failure::new("This cluster has an etcd of its own, so it takes no invitations.").hint(
                "run `strongroom cluster join --name NAME` on the new host, and approve it here. Or move to the \
                 managed etcd with `strongroom cluster migrate`.",
            ));
        }
        None => {
            return Err(Failure::new("This token is not a member of a cluster.")
                .hint("on the host, run `strongroom cluster create` to create a cluster with this token."));
        }
    }
    if token.member_id()?.is_none() || token.was_removed_from_cluster()? {
        return Err(map_not_a_member_error(Error::ActionProhibited));
    }
    let unavailable = || {
        Failure::new("A new host cannot reach this host's service; nothing was changed.")
            .hint("start the service, or invite the host on another member.")
    };
    ControlClient::of_token(token.path()).view().map_err(|error| unavailable().because(error))?;
    let own = token.host_identity()?.map(|own| own.public);
    let published = token.published_addresses()?.into_iter().find(|address| Some(address.signed.host) == own);
    published
        .and_then(|address| address.signed.verified())
        .ok_or_else(|| unavailable().because("the service has not published its address"))
}
