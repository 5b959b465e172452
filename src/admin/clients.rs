//! `strongroom client invite`, `list`, `renew` and `revoke`: the machines that may use the token over the network.

pub mod hosts;

use crate::{CommandResult, Execute, Failure, Host, Output, failure, usage};
use hosts::default_hosts;
use serde::Serialize;
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_crypto::random;
use strongroom_model::approval::acts::format_seconds;
use strongroom_model::config::Address;
use strongroom_protocol::admin::requests::service::{
    InviteClient, ListClients, MAX_CLIENT_PERIOD, RenewClient, RevokeClient, check_host_list,
};
use strongroom_protocol::admin::wording::format_timestamp;
use strongroom_protocol::enrolment::{Invitation, checksum};
use strongroom_token::{Client, ClientLifetime};

fn read_period(seconds: Option<u64>) -> Result<Option<Duration>, Failure> {
    match seconds.map(Duration::from_secs) {
        Some(period) if period > MAX_CLIENT_PERIOD => Err(Failure::usage("The time for --for is too long.")),
        period => Ok(period),
    }
}

fn read_address(text: &str) -> Result<Address, Failure> {
    Address::from_typed(text).ok_or_else(|| Failure::usage("Each of --hosts must have the form HOST:PORT."))
}

impl Execute<InviteClient> for Host<'_> {
    fn execute(&mut self, request: InviteClient) -> CommandResult {
        let (token, name, period) = (self.token, &request.name, read_period(request.seconds)?);
        let hosts = match &request.hosts[..] {
            [] => default_hosts(token, &self.config.service)?,
            explicit => explicit.iter().map(|text| read_address(text)).collect::<Result<_, _>>()?,
        };
        check_host_list(&hosts)?;
        let host = token.host_identity()?.ok_or(Error::TokenNotRecognized)?.public;
        let mut invitation = Invitation { hosts, slot: token.config().id, code: Default::default(), host };
        random::fill(&mut invitation.code)?;
        checksum::embed_checksums(&mut invitation);
        let lifetime = period.map(|period| ClientLifetime { period, renews: request.renews });
        token.invite_client(self.access(), name, &request.users, lifetime, &invitation.code).map_err(
            |error| error.explain(|code| match code {
                Code::ActionProhibited if count_named(token, name) > 0 => failure!("A client named {name} already exists.")
                    .hint(hint!("to extend its access, run `strongroom serve renew {name} --for TIME`; with --renew, it then renews \
                         itself. For another machine, choose another name, or run `strongroom serve revoke {name}` first.", name)),
                Code::ArgumentsBad => {
                    usage!("The invitation for {name} could not be created.")
                        .hint("correct the name or --users.")
                }
                _ => code.into(),
            }),
        )?;
        if request.users.is_empty() {
            self.notice(format!(
                "Warning: {name} may try the password of any user, and so lock any crypto user. To limit it, run this command \
                 again with --users."
            ));
        }
        let line = invitation.to_string();
        let quoted = if line.contains('[') { format!("'{line}'") } else { line.clone() };
        period.into_iter().for_each(|period| self.notice(describe_lifetime(name, period, request.renews)));
        let sentence = format!(
            "Run this on {name} within an hour, while the service is running. It works once, for anyone \
             who has it:\nstrongroom enroll {quoted}"
        );
        Ok(Output::message(sentence, json!({ "client": name, "line": line })))
    }
}

fn count_named(token: &strongroom_token::Token, name: &str) -> usize {
    token.clients().inspect_err(Error::log).iter().flatten().filter(|client| client.name == name).count()
}

impl Execute<RenewClient> for Host<'_> {
    fn execute(&mut self, request: RenewClient) -> CommandResult {
        let (token, name, period) = (self.token, &request.name, read_period(request.seconds)?);
        let before = token.intact_clients()?.into_iter().find(|client| client.name == *name);
        let client = token.renew_client(self.access(), name, period, request.renews).map_err(|error| {
            error.explain(|code| match code {
                Code::ArgumentsBad => failure!("There is no enrolled client {name}.")
                    .hint("run `strongroom serve clients` to list the clients."),
                Code::ActionProhibited if count_named(token, name) > 1 => {
                    failure!("Several clients are called {name}.").hint(hint!(
                        "run `strongroom serve revoke {name}`, and enrol each of them under its own name.",
                        name
                    ))
                }
                Code::TemplateIncomplete => usage!("No period is stored for {name}.")
                    .hint("specify how long it has access with --for."),
                _ => code.into(),
            })
        })?;
        if let Some(before) = before {
            let describe = |client: &Client| client.period.map_or("unlimited".into(), format_seconds);
            self.note_change("the period", describe(&before), describe(&client));
            self.note_change("automatic renewal", before.renews.to_string(), client.renews.to_string());
        }
        let until = format_timestamp(client.valid_until.unwrap_or_default());
        let lifetime =
            describe_lifetime(name, Duration::from_secs(client.period.unwrap_or_default()), client.renews);
        let data = json!({ "client": name, "until": until, "renews": client.renews });
        Ok(Output::message(format!("Renewed client {name} until {until}.\n{lifetime}"), data))
    }
}

/// Says when the access of a client that has just been invited or renewed ends, and how to extend it.
fn describe_lifetime(name: &str, period: Duration, renews: bool) -> String {
    let period = format_seconds(period.as_secs());
    match renews {
        true => format!("{name} renews itself while it is in use, each time for {period}."),
        false => format!(
            "The access of {name} ends in {period}. `strongroom serve renew {name}` extends it; with --renew, the \
             client renews itself while it is in use."
        ),
    }
}

#[derive(Clone, Serialize)]
struct ClientRow {
    name: String,
    state: &'static str,
    /// The users that the client may log in as. Empty means any user.
    users: String,
    /// When the client's invitation or access ends. Empty if it never does.
    until: String,
    /// Whether the client renews itself. `None` if no client does.
    #[serde(skip_serializing_if = "Option::is_none")]
    renews: Option<bool>,
}

impl Execute<ListClients> for Host<'_> {
    fn execute(&mut self, _: ListClients) -> CommandResult {
        let token = self.token;
        let clients = token.intact_clients()?;
        let any_renews = clients.iter().any(|client| client.renews);
        let row = |client: Client| {
            let state = match (client.invited_until, client.has_expired()) {
                (_, true) => "expired",
                (Some(_), false) if token.is_invitation_cancelled(&client)? => "cancelled",
                (Some(_), false) => "invited",
                (None, false) => "enrolled",
            };
            let (users, until) =
                (token.allowed_user_names(&client)?.join(" "), client.invited_until.or(client.valid_until));
            Ok(ClientRow {
                name: client.name,
                state,
                users,
                until: until.map(format_timestamp).unwrap_or_default(),
                renews: any_renews.then_some(client.renews),
            })
        };
        let mut rows = clients.into_iter().map(row).collect::<Result<Vec<_>, Error>>()?;
        rows.sort_by(|one, other| one.name.cmp(&other.name));
        let for_people = |row: &ClientRow| match row.users.is_empty() {
            true => ClientRow { users: "anybody".into(), ..row.clone() },
            false => row.clone(),
        };
        let shown = rows.iter().map(for_people).collect();
        Ok(Output::rows_with_table("clients", rows, shown))
    }
}

impl Execute<RevokeClient> for Host<'_> {
    fn execute(&mut self, request: RevokeClient) -> CommandResult {
        let name = &request.name;
        let own_connection =
            self.connection.filter(|connection| connection.caller.process.client.as_ref() == Some(name));
        own_connection.inspect(|connection| connection.close_after_response());
        let revoked = self.token.revoke_client(self.access(), name);
        let confirmation = self.confirm(&revoked).map_err(|error| {
            error.explain(|code| match code {
                Code::ArgumentsBad => failure!("There is no client {name}.")
                    .hint("run `strongroom serve clients` to list the clients."),
                _ => code.into(),
            })
        })?;
        let remark = match confirmation.is_standalone() {
            true => " Each host closes its connections as soon as the revocation reaches it.",
            false => "",
        };
        let output =
            confirmation.message(format!("Revoked client {name}.{remark}"), json!({ "client": name }));
        if own_connection.is_some() {
            self.notice(format!(
            "{name} is this machine, so it can no longer use the token. An officer at another client, or on a host, can \
             enrol it again."
        ));
        }
        confirmation.finish(output).map(|output| self.warn_about_outdated_members(output))
    }
}
