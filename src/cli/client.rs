//! `strongroom client`: the machines that use the token over TLS. An officer invites, lists, renews and revokes them. The
//! other commands run on the client itself.

use crate::context::{Context, Run};
use crate::enroll::{JoinAsClient, TrustHosts, UpdateHosts, parse_host_address};
use crate::host::ShowService;
use crate::output::CommandResult;
use std::time::Duration;
use strongroom_model::config::Address;
use strongroom_protocol::admin::requests::service::{
    InviteClient, ListClients, MAX_CLIENT_PERIOD, RenewClient, RevokeClient, check_host_list,
};

#[derive(clap::Subcommand)]
pub(crate) enum ClientCommand {
    Invite(ClientInvite),
    Join(JoinAsClient),
    /// On a client, show which hosts respond, their latency, and the key exchange.
    Status(ShowService),
    List(ShowClients),
    Renew(Renew),
    Revoke(Revoke),
    Update(UpdateHosts),
    Trust(TrustHosts),
}

impl Run for ClientCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ClientCommand::Invite(invite) => invite.run(context),
            ClientCommand::Join(join) => join.run(context),
            ClientCommand::Status(status) => status.run(context),
            ClientCommand::List(list) => list.run(context),
            ClientCommand::Renew(renew) => renew.run(context),
            ClientCommand::Revoke(revoke) => revoke.run(context),
            ClientCommand::Update(update) => update.run(context),
            ClientCommand::Trust(trust) => trust.run(context),
        }
    }
}

/// List the machines that are clients of the token, or invited to be.
#[derive(clap::Args)]
pub(crate) struct ShowClients {}

/// Revoke a client on all hosts, and close its connections. Needs an officer.
#[derive(clap::Args)]
pub(crate) struct Revoke {
    /// The client's name.
    name: String,
}

/// Print the line with which another machine becomes a client. Needs an officer.
///
/// The line is valid for an hour, and works once. It begins with `enroll`, the name by which every release knows
/// `client join`.
#[derive(clap::Args)]
pub(crate) struct ClientInvite {
    /// The client's name, such as web1.
    name: String,
    /// The users that the client may log in as. A PIN without a user name applies to the first user [default: anybody].
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    users: Vec<String>,
    /// The addresses at which the client reaches the token's hosts, including this one [default: the names of the
    /// cluster's members with the port of `listen`, or the addresses that they have published].
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse_host_address)]
    hosts: Vec<Address>,
    /// How long the client has access, such as 90d [default: until it is revoked].
    #[arg(long = "for", value_name = "TIME", value_parser = parse_validity_period)]
    valid: Option<Duration>,
    /// Let the client renew itself while it is in use, so that it expires only if it stays away.
    #[arg(long, requires = "valid")]
    renew: bool,
}

/// Extend a client's access. Needs an officer.
///
/// Its certificate and its programs' logins stay valid.
#[derive(clap::Args)]
pub(crate) struct Renew {
    /// The client's name.
    name: String,
    /// How long the client has access from now on, such as 90d [default: the same period as before].
    #[arg(long = "for", value_name = "TIME", value_parser = parse_validity_period)]
    valid: Option<Duration>,
    /// From now on, let the client renew itself while it is in use.
    #[arg(long)]
    renew: bool,
    /// Stop the client from renewing itself.
    #[arg(long, conflicts_with = "renew")]
    no_renew: bool,
}

fn parse_validity_period(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time <= MAX_CLIENT_PERIOD { Ok(time) } else { Err("the maximum is 100 years".into()) }
}

impl Run for ClientInvite {
    fn run(&self, context: &mut Context) -> CommandResult {
        check_host_list(&self.hosts)?;
        // On a host, a missing address is reported before the password prompt.
        #[cfg(unix)]
        if self.hosts.is_empty() && context.remote_slot()?.is_none() {
            let token = context.require_ready_token()?;
            strongroom_admin::clients::hosts::default_hosts(token, &context.config()?.service)?;
        }
        let output = context.administer(InviteClient {
            name: self.name.clone(),
            users: self.users.clone(),
            hosts: self.hosts.iter().filter_map(Address::host).map(str::to_owned).collect(),
            seconds: self.valid.map(|period| period.as_secs()),
            renews: self.renew,
        })?;
        // The line works only while that host's service is running.
        context.name_answering_host().map(|()| output)
    }
}

impl Run for ShowClients {
    fn run(&self, context: &mut Context) -> CommandResult {
        context.administer(ListClients {})
    }
}

impl Run for Renew {
    fn run(&self, context: &mut Context) -> CommandResult {
        context.administer(RenewClient {
            name: self.name.clone(),
            seconds: self.valid.map(|period| period.as_secs()),
            renews: (self.renew || self.no_renew).then_some(self.renew),
        })
    }
}

impl Run for Revoke {
    fn run(&self, context: &mut Context) -> CommandResult {
        context.administer(RevokeClient { name: self.name.clone() })
    }
}
