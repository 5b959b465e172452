//! `strongroom serve enroll`, `clients`, `renew` and `revoke`: the machines that may use the token over the network.

use super::hosts::default_hosts;
use crate::confirmation::Confirmation;
use crate::context::Context;
use crate::enroll::{check_host_list, parse_host_address};
use crate::output::{CommandResult, Failure, Output, format_timestamp, queue_notice};
use serde::Serialize;
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_client::transport::enrolment::Invitation;
use strongroom_client::transport::enrolment::checksum;
use strongroom_crypto::random;
use strongroom_model::config::Address;
use strongroom_token::{Client, ClientLifetime};

#[derive(clap::Args)]
pub(crate) struct Enroll {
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
    const MAX_VALIDITY: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time <= MAX_VALIDITY { Ok(time) } else { Err("the maximum is 100 years".into()) }
}

impl Enroll {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let (token, name) = (context.require_ready_token()?, &self.name);
        let hosts = match &self.hosts[..] {
            [] => default_hosts(token, &context.config()?.service)?,
            explicit => explicit.to_vec(),
        };
        check_host_list(&hosts)?;
        let officer = context.log_in_officer(false)?;
        let host = token.host_identity()?.ok_or(Error::TokenNotRecognized)?.public;
        let mut invitation = Invitation { hosts, slot: token.config().id, code: Default::default(), host };
        random::fill(&mut invitation.code)?;
        checksum::embed_checksums(&mut invitation);
        let lifetime = self.valid.map(|period| ClientLifetime { period, renews: self.renew });
        token.invite_client(officer.access(), name, &self.users, lifetime, &invitation.code).map_err(
            |error| match error {
                Error::ActionProhibited => Failure::new(format!("A client named {name} already exists."))
                    .next(format!("to extend its access, run `strongroom serve renew {name} --for TIME`; with --renew, it then renews \
                         itself. For another machine, choose another name, or run `strongroom serve revoke {name}` first.")),
                Error::ArgumentsBad => {
                    Failure::usage(format!("The invitation for {name} could not be created."))
                        .next("correct the name or --users.")
                }
                other => other.into(),
            },
        )?;
        if self.users.is_empty() {
            queue_notice(format!(
                "Warning: {name} may try the password of any user, and so lock any crypto user. To limit it, run this command \
                 again with --users."
            ));
        }
        let line = invitation.to_string();
        let quoted = if line.contains('[') { format!("'{line}'") } else { line.clone() };
        self.valid.into_iter().for_each(|period| queue_notice(describe_lifetime(name, period, self.renew)));
        let sentence = format!(
            "Run this on {name} within an hour, while this host's service is running. It works once, for anyone \
             who has it:\nstrongroom enroll {quoted}"
        );
        Ok(Output::message(sentence, json!({ "client": name, "line": line })))
    }
}

impl Renew {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let (token, name) = (context.require_ready_token()?, &self.name);
        let officer = context.log_in_officer(false)?;
        let renews = (self.renew || self.no_renew).then_some(self.renew);
        let client =
            token.renew_client(officer.access(), name, self.valid, renews).map_err(|error| match error {
                Error::ArgumentsBad => Failure::new(format!("There is no enrolled client {name}."))
                    .next("run `strongroom serve clients` to list the clients."),
                Error::ActionProhibited => {
                    Failure::new(format!("Several clients are called {name}.")).next(format!(
                        "run `strongroom serve revoke {name}`, and enrol each of them under its own name."
                    ))
                }
                Error::TemplateIncomplete => Failure::usage(format!("No period is stored for {name}."))
                    .next("specify how long it has access with --for."),
                other => other.into(),
            })?;
        let until = format_timestamp(client.valid_until.unwrap_or_default());
        let lifetime =
            describe_lifetime(name, Duration::from_secs(client.period.unwrap_or_default()), client.renews);
        let data = json!({ "client": name, "until": until, "renews": client.renews });
        Ok(Output::message(format!("Renewed client {name} until {until}.\n{lifetime}"), data))
    }
}

/// Says when the access of a client that has just been invited or renewed ends, and how to extend it.
fn describe_lifetime(name: &str, period: Duration, renews: bool) -> String {
    const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
    // `humantime` would write 90 days as months, days and hours.
    let period = match (period.as_secs() / SECONDS_PER_DAY, period.as_secs() % SECONDS_PER_DAY) {
        (days @ 1.., 0) => format!("{days}d"),
        _ => humantime::format_duration(period).to_string(),
    };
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

pub(crate) fn list_clients(context: &mut Context) -> CommandResult {
    let token = context.require_ready_token()?;
    let clients = token.clients()?;
    let any_renews = clients.iter().any(|client| client.renews);
    let row = |client: Client| {
        let state = match (client.invited_until, client.has_expired()) {
            (_, true) => "expired",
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

pub(crate) fn revoke_client(context: &mut Context, name: &str) -> CommandResult {
    let token = context.require_ready_token()?;
    let officer = context.log_in_officer(false)?;
    let revoked = token.revoke_client(officer.access(), name);
    let confirmation =
        Confirmation::wait(&revoked, || token.unconfirmed_members()).map_err(|error| match error {
            Error::ArgumentsBad => Failure::new(format!("There is no client {name}."))
                .next("run `strongroom serve clients` to list the clients."),
            other => other.into(),
        })?;
    let remark = match confirmation.is_standalone() {
        true => " Each host closes its connections as soon as the revocation reaches it.",
        false => "",
    };
    let output = confirmation.message(format!("Revoked client {name}.{remark}"), json!({ "client": name }));
    confirmation.finish(output)
}
