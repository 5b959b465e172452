//! `strongroom serve enroll`, `clients` and `revoke`: the machines that may use the token over the network.

use crate::confirmation::Confirmation;
use crate::context::Context;
use crate::enroll::{check_host_list, parse_host_address};
use crate::members::name_or_hostname;
use crate::output::{CommandResult, Failure, Output, format_timestamp, queue_notice};
use serde::Serialize;
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_client::transport::enrolment::Invitation;
use strongroom_client::transport::enrolment::checksum;
use strongroom_crypto::random;
use strongroom_model::config::Address;
use strongroom_token::{Client, Token};

#[derive(clap::Args)]
pub(crate) struct Enroll {
    /// The client's name, such as web1.
    name: String,
    /// The users that the client may log in as. A PIN without a user name applies to the first user [default: anybody].
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    users: Vec<String>,
    /// The addresses at which the client reaches the token's hosts, including this one [default: the names of the
    /// cluster's members, with the port of `listen`].
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse_host_address)]
    hosts: Vec<Address>,
    /// How long its certificate is valid, such as 90d [default: until it is revoked].
    #[arg(long = "for", value_name = "TIME", value_parser = parse_validity_period)]
    valid: Option<Duration>,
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
            [] => default_hosts(token, context.config()?.service.listen)?,
            explicit => explicit.to_vec(),
        };
        check_host_list(&hosts)?;
        let officer = context.log_in_officer(false)?;
        let host = token.host_identity()?.ok_or(Error::TokenNotRecognized)?.public;
        let mut invitation = Invitation { hosts, slot: token.config().id, code: Default::default(), host };
        random::fill(&mut invitation.code)?;
        checksum::embed_checksums(&mut invitation);
        token.invite_client(officer.access(), name, &self.users, self.valid, &invitation.code).map_err(
            |error| match error {
                Error::ActionProhibited => Failure::new(format!("A client named {name} already exists."))
                    .next(format!("choose another name, or `strongroom serve revoke {name}` first.")),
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
        let sentence = format!(
            "Run this on {name} within an hour, while this host's service is running. It works once, for anyone \
             who has it:\nstrongroom enroll {quoted}"
        );
        Ok(Output::message(sentence, json!({ "client": name, "line": line })))
    }
}

/// Returns the host addresses to put in an enrolment invitation if `--hosts` is omitted: this host first, then the
/// other cluster members, sorted by name.
fn default_hosts(token: &Token, listen: Option<SocketAddr>) -> Result<Vec<Address>, Failure> {
    let listen = listen.ok_or_else(|| {
        Failure::new("The service is not configured to listen for remote clients.").next(
            "add listen = \"0.0.0.0:9466\" to [service] and restart the service, or specify the hosts with \
             --hosts.",
        )
    })?;
    let own = token.member_id()?;
    let (this, mut others): (Vec<_>, Vec<_>) =
        token.members()?.into_iter().partition(|member| Some(member.id) == own);
    others.sort_by(|one, other| one.name.cmp(&other.name));
    let with_port = |name: String| format!("{name}:{}", listen.port());
    let this = match listen.ip().is_unspecified() {
        true => with_port(name_or_hostname(this.into_iter().next().map(|member| member.name))),
        false => listen.to_string(),
    };
    let all = [this].into_iter().chain(others.into_iter().map(|member| with_port(member.name)));
    let unusable = |host: &str| {
        Failure::new(format!("{host} is not a valid address.")).next("specify the hosts with --hosts.")
    };
    all.map(|host| Address::tls(&host).ok_or_else(|| unusable(&host))).collect()
}

#[derive(Clone, Serialize)]
struct ClientRow {
    name: String,
    state: &'static str,
    /// The users that the client may log in as. Empty means any user.
    users: String,
    /// When the client's invitation or TLS certificate expires. Empty if it never does.
    until: String,
}

pub(crate) fn list_clients(context: &mut Context) -> CommandResult {
    let token = context.require_ready_token()?;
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
        })
    };
    let mut rows = token.clients()?.into_iter().map(row).collect::<Result<Vec<_>, Error>>()?;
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
            Error::ArgumentsBad => build_no_such_client_error(name),
            other => other.into(),
        })?;
    let remark = match confirmation.is_standalone() {
        true => " Each host closes its connections as soon as the revocation reaches it.",
        false => "",
    };
    let output = confirmation.message(format!("Revoked client {name}.{remark}"), json!({ "client": name }));
    confirmation.finish(output)
}

fn build_no_such_client_error(name: &str) -> Failure {
    Failure::new(format!("There is no client {name}."))
        .next("run `strongroom serve clients` to list the clients.")
}
