//! The requests of `strongroom user`.
//!
//! The host's configuration refers to users by name, not by id. After a rename or deletion, such a reference matches
//! nobody, or the next user who gets that name, so the reply lists it.

mod passwords;

use crate::{CommandResult, Execute, Failure, Host, Output};
use serde::Serialize;
use serde_json::json;
use std::collections::HashMap;
use strongroom_base::error::Code;
use strongroom_model::Id;
use strongroom_model::config::{Config, ResetPolicy};
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{
    CreateUser, DeleteUser, ListUsers, LockUser, RenameUser, SetLockByApprovers, UnlockUser,
};
use strongroom_protocol::admin::wording::role_description;
use strongroom_token::records::host;
use strongroom_token::{ShareholderStatus, UserInfo};

impl Execute<CreateUser> for Host<'_> {
    fn execute(&mut self, CreateUser { name, role, password }: CreateUser) -> CommandResult {
        if role == Role::Appliance {
            return Err(Failure::usage("Only the host itself has the role AU; nothing was changed."));
        }
        let id = self
            .token
            .create_user(self.access(), &name, role, &password)
            .map_err(|error| self.map_change_error(error, &format!("{name} was not created")))?;
        let data = json!({ "username": name, "role": role.abbreviation(), "id": id.to_string() });
        let mut sentence = format!("{name} can log in now: {}.", role_description(role));
        if self.token.user(&name)?.is_some_and(|user| user.part == Some(ShareholderStatus::TemporaryPassword))
        {
            sentence += "\nTo take part in resets, the officer must first change the password: `strongroom user change-password`.";
        }
        Ok(Output::message(sentence, data))
    }
}

impl Execute<DeleteUser> for Host<'_> {
    fn execute(&mut self, DeleteUser { user: name, destroy_objects }: DeleteUser) -> CommandResult {
        let user = self.token.user(&name)?;
        let owns = user.as_ref().is_some_and(|user| user.role == Role::User);
        let deleted = self.token.delete_user(self.access(), &name, destroy_objects);
        let confirmation = self.confirm(&deleted).map_err(|error| {
            let code = error.code();
let failure = self.map_change_error(error, &format!("{name} was not deleted"));
            match code {
                Code::ActionProhibited if owns => failure.hint(
                    "use --destroy-objects to permanently destroy the user's objects, or ask the user to transfer \
                     them first.",
                ),
                _ => failure,
            }
        })?;
        let (references, remark) = find_stale_references(self, user);
        let data = json!({ "username": name, "destroyed_objects": deleted.as_ref().ok(), "configuration": references });
        let objects =
            deleted.map(|count| format!(", along with {count} private objects")).unwrap_or_default();
        let output = confirmation.message(format!("{name} is deleted{objects}.{remark}"), data);
        confirmation.finish(output)
    }
}

impl Execute<RenameUser> for Host<'_> {
    fn execute(&mut self, RenameUser { user, name }: RenameUser) -> CommandResult {
        let former = self.token.user(&user)?;
        self.token
            .rename_user(self.access(), &user, &name)
            .map_err(|error| self.map_change_error(error, &format!("{user} was not renamed")))?;
        let (references, remark) = find_stale_references(self, former);
        Ok(Output::message(
            format!("Renamed {user} to {name}, with the same password and keys.{remark}"),
            json!({ "username": name, "configuration": references }),
        ))
    }
}

impl Execute<LockUser> for Host<'_> {
    fn execute(&mut self, LockUser { user: name }: LockUser) -> CommandResult {
        let confirmation = self
            .confirm(&self.token.lock_user(self.access(), &name))
            .map_err(|error| self.map_change_error(error, &format!("{name} was not locked")))?;
        let scope = if confirmation.is_complete() { "everywhere" } else { "on this host" };
        let output = confirmation.message(
            format!(
                "{name} is locked, and logged out {scope}.\nAfter `strongroom user unlock {name}` the same \
                 password works again; `strongroom user set-password {name}` sets a new one. Either way, programs \
                 must log in again."
            ),
            json!({ "username": name }),
        );
        confirmation.finish(output).map(|output| self.warn_about_outdated_members(output))
    }
}

impl Execute<SetLockByApprovers> for Host<'_> {
    fn execute(
        &mut self,
        SetLockByApprovers { officer: name, is_locked }: SetLockByApprovers,
    ) -> CommandResult {
        let (changed, state) = match is_locked {
            true => (self.token.lock_officer_by_approvers(&name), "locked"),
            false => (self.token.unlock_officer_by_approvers(&name), "unlocked"),
        };
        changed.map_err(|error| self.map_change_error(error, &format!("{name} was not {state}")))?;
        Ok(Output::message(format!("{name} is {state}."), json!({ "username": name })))
    }
}

impl Execute<UnlockUser> for Host<'_> {
    fn execute(&mut self, UnlockUser { user: name }: UnlockUser) -> CommandResult {
        let was_locked = self.token.user(&name)?.is_some_and(|user| user.locked);
        self.token
            .unlock_user(self.access(), &name)
            .map_err(|error| self.map_change_error(error, &format!("{name} was not unlocked")))?;
        let sentence = match was_locked {
            true => format!("{name} is unlocked."),
            false => format!("{name} was not locked; the count of failed logins was reset."),
        };
        Ok(Output::message(sentence, json!({ "username": name })))
    }
}

/// Returns the names of the configuration settings that mention this user name, and whether the slot's `default_user`
/// or `default_officer` is among them.
fn find_references(config: &Config, slot: u64, name: &str) -> (Vec<String>, bool) {
    let mut references = Vec::new();
    for slot in config.slots.iter().filter(|one| one.id == slot) {
        for (option, default) in
            [("default_user", &slot.default_user), ("default_officer", &slot.default_officer)]
        {
            if default == name {
                references.push(option.to_owned());
            }
        }
    }
    let is_default = !references.is_empty();
    for client in &config.service.clients {
        if client.users.iter().any(|user| user == name) {
            references.push(format!("users in [[service.client]] of the account {}", client.account));
        }
    }
    if config.kms.users.iter().any(|user| user.name == name) {
        references.push("name in [[kms.user]]".into());
    }
    (references, is_default)
}

/// Returns the configuration settings that still mention a renamed or deleted user, and a warning to print. The warning
/// is empty if there are no such settings.
fn find_stale_references(host: &Host<'_>, former: Option<UserInfo>) -> (Vec<String>, String) {
    let name = former.map_or_else(String::new, |user| user.name);
    let (references, is_default) = find_references(host.config, host.token.config().id, &name);
    let until_then =
        if is_default { " Until then, logins with a PIN that has no user name fail." } else { "" };
    let sentence = match references[..] {
        [] => String::new(),
        _ => format!(
            "\nThe host's configuration still refers to {name}, and would admit a new user of that name: {}. \
             Correct these settings, and restart the programs that read them.{until_then}",
            references.join("; ")
        ),
    };
    (references, sentence)
}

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
        host.notice("An officer or `strongroom init` has given some users a temporary password. `strongroom user change-password` makes it the user's own.".into());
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
