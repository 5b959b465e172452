//! `strongroom cluster invite`: prints the line with which a new host joins a cluster with a managed etcd.

use super::{map_not_a_member_error, removal};
use crate::Run;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, queue_notice};
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_client::transport::enrolment::join_line::JoinLine;
use strongroom_managed::control::ControlClient;
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_token::cluster::invitations::MAX_INVITATION_LIFETIME;
use strongroom_token::{Access, Token};

/// Print the line with which a new host joins this cluster. Needs an officer.
///
/// The line works once, for this name, while this host's service is running. Whoever has it receives the token's entire
/// contents. A new line for the same name cancels an unused one.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Invite {
    /// The new host's name among the members. Other hosts reach it under this name, unless it joins with --advertise.
    #[arg(value_parser = parse_name)]
    name: String,
    /// How long the line is valid, up to 24h.
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = parse_lifetime)]
    lifetime: Duration,
    /// First remove the member that has this name, as `cluster remove` does: for a host that has died.
    #[arg(long)]
    replace: bool,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let rule = "expected a host name: up to 64 letters, digits and the characters -._";
    JoinLine::is_valid_name(text).then(|| text.to_owned()).ok_or(rule)
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if lifetime <= MAX_INVITATION_LIFETIME { Ok(lifetime) } else { Err("the maximum is 24h".into()) }
}

impl Run for Invite {
    fn run(&self, context: &mut Context) -> CommandResult {
        let token = context.require_ready_token()?;
        let officer = context.log_in_officer(false)?;
        let (line, replaced) = invite(token, officer.access(), self)?;
        let (name, lifetime) = (&self.name, humantime::format_duration(self.lifetime));
        queue_notice(format!(
            "Next: on {name}, run `strongroom cluster join LINE` with this line within {lifetime}. It works once, and \
             whoever has it receives the whole token."
        ));
        let replaced: Vec<_> = replaced.iter().map(Id::to_string).collect();
        let data = json!({
            "name": name, "line": line.to_string(), "seconds": self.lifetime.as_secs(), "replaced": replaced,
        });
        Ok(Output::message(line.to_string(), data))
    }
}

/// Invites a host in the name of an officer. Returns the line, and the members that were removed to free the name.
fn invite(token: &Token, access: Access<'_>, options: &Invite) -> Result<(JoinLine, Vec<Id>), Failure> {
    let name = &options.name;
    let address = find_service_address(token)?;
    let replaced = if options.replace { removal::replace_member(token, access, name)? } else { Vec::new() };
    if token.members()?.iter().any(|member| member.name == *name) {
        return Err(Failure::new(format!("A member is already called {name}; nothing was changed.")).next(format!(
            "choose another name. If that host is gone for good, run `strongroom cluster invite {name} --replace`."
        )));
    }
    Ok((token.invite_member(access, address, name, options.lifetime)?, replaced))
}

/// Returns the address at which this host's service accepts new hosts. Fails unless the service is running.
fn find_service_address(token: &Token) -> Result<Address, Failure> {
    match &token.config().cluster {
        Some(cluster) if cluster.managed().is_some() => {}
        Some(_) => {
            return Err(Failure::new("This cluster has an etcd of its own, so it takes no invitations.").next(
                "run `strongroom cluster join --name NAME` on the new host, and approve it here. Or move to the \
                 managed etcd with `strongroom cluster migrate`.",
            ));
        }
        None => {
            return Err(Failure::new("This token is not a member of a cluster.")
                .next("run `strongroom cluster create` to create a cluster with this token."));
        }
    }
    if token.member_id()?.is_none() || token.was_removed_from_cluster()? {
        return Err(map_not_a_member_error(Error::ActionProhibited));
    }
    let unavailable = || {
        Failure::new("A new host cannot reach this host's service; nothing was changed.")
            .next("start the service, or invite the host on another member.")
    };
    ControlClient::of_token(token.path()).view().map_err(|error| unavailable().because(error))?;
    let own = token.host_identity()?.map(|own| own.public);
    let published = token.published_addresses()?.into_iter().find(|address| Some(address.signed.host) == own);
    published
        .and_then(|address| address.signed.verified())
        .ok_or_else(|| unavailable().because("the service has not published its address"))
}
