//! The part of the output of `backup restore --with-clients` that lists the clients, and says how to reconnect them.

use crate::output::{CommandResult, Output, format_timestamp};
use serde::Serialize;
use serde_json::json;
use strongroom_admin::clients::hosts::{build_trust_line, format_trust_command};
use strongroom_base::error::Error;
use strongroom_model::config::ServiceConfig;
use strongroom_token::{Client, Token};

#[derive(Serialize)]
struct RestoredClient {
    name: String,
    /// The users that the client may log in as. Empty means any user.
    users: Vec<String>,
    /// When the client's access ends, or `None` if it never does.
    until: Option<String>,
    expired: bool,
}

impl RestoredClient {
    fn new(token: &Token, client: Client) -> Result<RestoredClient, Error> {
        let (users, expired) = (token.allowed_user_names(&client)?, client.has_expired());
        Ok(RestoredClient {
            name: client.name,
            users,
            until: client.valid_until.map(format_timestamp),
            expired,
        })
    }

    fn describe(&self) -> String {
        let users = if self.users.is_empty() { "anybody".into() } else { self.users.join(" ") };
        let end = match &self.until {
            Some(until) if self.expired => format!("; expired at {until}, until `serve renew` extends it"),
            Some(until) => format!("; until {until}"),
            None => String::new(),
        };
        format!("  {} (users: {users}{end})", self.name)
    }
}

/// Adds the restored token's clients to `output`. `made` is the time of the backup.
pub(super) fn add_restored_clients(
    output: Output,
    token: &Token,
    service: &ServiceConfig,
    made: &str,
) -> CommandResult {
    let clients = token.clients()?.into_iter().map(|client| RestoredClient::new(token, client));
    let mut clients = clients.collect::<Result<Vec<_>, _>>()?;
    clients.sort_by(|one, other| one.name.cmp(&other.name));
    let line = build_trust_line(token, service)?;
    let command = format_trust_command(&line);
    let text = match clients.iter().map(RestoredClient::describe).collect::<Vec<_>>().join("\n") {
        none if none.is_empty() => "The backup has no enrolled clients.".to_owned(),
        list => format!(
            "These clients are enrolled, as of {made}:\n{list}\nIf one was revoked after that time, revoke it again \
             before you start the service: `strongroom serve revoke NAME`.\nThen run this line, which is not secret, \
             on each client. Its programs must log in again.\n{command}"
        ),
    };
    Ok(output
        .append_line(text)
        .with("clients", json!(clients))
        .with("as_on", json!(made))
        .with("line", json!(line.to_string())))
}
