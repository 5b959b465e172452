//! Lists the accounts of a token.

use crate::{CommandResult, Execute, Host, Output};
use serde::Serialize;
use std::collections::HashMap;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::ListUsers;
use strongroom_token::ShareholderStatus;
use strongroom_token::records::host;

impl Execute<ListUsers> for Host<'_> {
    fn execute(&mut self, request: ListUsers) -> CommandResult {
        list_users(self, request.explains)
    }
}

#[derive(Serialize)]
struct UserRow {
    username: String,
    role: &'static str,
    locked: bool,
    failures: u32,
    /// Who chose the password: `given` for an officer, `own` for the user. Empty for the host's own account, which has
    /// no password.
    password: &'static str,
    id: String,
    /// Whether logins need a second factor. `None` if nobody's do.
    #[serde(skip_serializing_if = "Option::is_none")]
    second_factor: Option<bool>,
    /// Whether this officer is in the quorum that approves password resets. `None` unless the reset policy is `quorum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    resets: Option<&'static str>,
    /// Advice on renaming this user if another user has the same name. `None` if no names are duplicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

fn list_users(host: &Host<'_>, explains: bool) -> CommandResult {
    let token = host.token;
    let quorum = matches!(token.reset_policy()?, ResetPolicy::Quorum { .. });
    let all = token.users()?;
    // The users are sorted by name. The token decides whom a duplicate name means.
    let mut resolved: HashMap<&str, Id> = HashMap::new();
    for namesakes in all.chunk_by(|a, b| a.name == b.name).filter(|namesakes| namesakes.len() > 1) {
        let name = namesakes[0].name.as_str();
        resolved.extend(token.user(name)?.map(|user| (name, user.id)));
    }
    let is_shadowed = |name: &str, id: Id| resolved.get(name).is_some_and(|resolved| *resolved != id);
    let any = all.iter().any(|user| is_shadowed(&user.name, user.id));
    let note = |name: &str, id: Id| {
        let note =
            || format!("this name resolves to another user {name}: `strongroom user rename {id} NEW-NAME`");
        any.then(|| if is_shadowed(name, id) { note() } else { String::new() })
    };
    let has_factors = all.iter().any(|user| user.second_factor.is_some());
    let users = all.iter().map(|user| UserRow {
        note: note(&user.name, user.id),
        username: user.name.clone(),
        role: user.role.abbreviation(),
        locked: user.locked,
        failures: user.failures,
        password: if user.has_temporary_password { "given" } else { "own" },
        id: user.id.to_string(),
        second_factor: has_factors.then_some(user.second_factor.is_some()),
        resets: quorum.then(|| user.part.map_or("", quorum_status)),
    });
    let appliance = token.host_identity()?.map(|appliance| UserRow {
        username: host::NAME.into(),
        role: Role::Appliance.abbreviation(),
        locked: false,
        failures: 0,
        password: "",
        id: appliance.id.to_string(),
        second_factor: has_factors.then_some(false),
        resets: quorum.then_some(""),
        note: any.then(String::new),
    });
    let mut rows: Vec<_> = users.chain(appliance).collect();
    rows.sort_by(|a, b| a.username.cmp(&b.username));
    if explains && all.iter().any(|user| user.has_temporary_password) {
        host.notice("\"given\": an officer or `strongroom init` set the password. `strongroom user change-password` makes it the user's own.".into());
    }
    Ok(Output::rows("users", rows))
}

/// Describes whether an officer is in the quorum that approves password resets, and if not, what is missing.
fn quorum_status(quorum_status: ShareholderStatus) -> &'static str {
    match quorum_status {
        ShareholderStatus::Shareholder => "takes part",
        ShareholderStatus::TemporaryPassword => "needs a password of their own",
        ShareholderStatus::AwaitingApproval => "needs the others' approval",
    }
}
