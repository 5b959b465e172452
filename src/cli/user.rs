//! `strongroom user`: manages the token's users and officers.

mod configured;
mod logged_out;

use crate::confirmation::Confirmation;
use crate::context::{Context, LocalLogin};
use crate::identity::{RoleName, password_from_file, prompt_password, role_description};
use crate::login::terminal;
use crate::output::{CommandResult, Failure, Output, queue_notice};
use crate::wording::map_user_change_error;
use crate::{Run, ignored, replicate};
use serde::Serialize;
use serde_json::json;
use std::collections::HashMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_token::ShareholderStatus;
use strongroom_token::records::host;

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// List all users, including this host's appliance user (AU). Needs no login.
    ///
    /// PASSWORD is `given` if an officer or `strongroom init` set it, and `own` once the user has changed it.
    List,
    /// Create a user. Needs an officer.
    ///
    /// The officer's password comes from STRONGROOM_OFFICER_PASSWORD or --officer-password-file. The new user's
    /// password comes from --new-password-file, --password-file, STRONGROOM_NEW_PASSWORD or STRONGROOM_PASSWORD, in
    /// this order. The command prompts for a password that is not supplied.
    Create {
        /// The user's name: 1 to 64 letters, digits and . _ - @
        name: String,
        /// What the user may do.
        #[arg(long, value_enum, ignore_case = true, default_value = "CU")]
        role: RoleName,
        /// A file with the new user's password.
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
    },
    /// Delete a user. Needs an officer. All programs that are logged in as the user are logged out.
    Delete {
        /// The user's name or id.
        name: String,
        /// Also destroy the user's private objects, which nobody can decrypt without the user.
        #[arg(long)]
        destroy_objects: bool,
    },
    /// Give a user another name; password and keys stay. Needs an officer.
    ///
    /// Partitioned hosts of a cluster may each have created a user with the same name. `user list` reports this, and
    /// shows the ids that identify them, here and for `user delete`.
    Rename {
        /// The present name, or the id.
        #[arg(value_name = "USER")]
        who: String,
        /// The new name: 1 to 64 letters, digits and . _ - @
        name: String,
    },
    /// Lock a user and end all their logins, for example if the password was stolen. Needs an officer.
    ///
    /// The user's password and keys are kept, and other users can still use the keys that are shared with them. `user
    /// unlock` or a new password ends the lock.
    Lock {
        /// The user's name or id.
        name: String,
    },
    /// End a user's lock; the password stays. Needs an officer.
    Unlock {
        /// The user's name or id.
        name: String,
    },
    /// Copy a user, with their password, to a clone of this token: a cluster that was created as a copy of this one.
    /// Needs an officer on both.
    Replicate {
        /// The user's name.
        name: String,
        #[command(flatten)]
        to: replicate::ReplicationDestination,
    },
    /// Regain access to what was encrypted under a former password of yours: in a backup, or on a host that was
    /// partitioned.
    FormerPassword {
        /// A file with the former password.
        #[arg(long, value_name = "FILE")]
        former_password_file: Option<PathBuf>,
    },
    /// Change your own password, or as an officer set another user's password, which also unlocks that user.
    #[command(visible_alias = "set-password")]
    ChangePassword {
        /// The user who gets the new password [default: yourself].
        name: Option<String>,
        /// A file with the new password.
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
        /// With reset policy `destroys`: confirm that setting the password destroys the user's private objects.
        #[arg(long)]
        destroy_objects: bool,
        /// Log the user out of all programs, on all hosts: for a password that somebody else may know.
        #[arg(long)]
        end_logins: bool,
    },
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            Command::List => list_users(context),
            Command::Create { name, role, new_password_file } => {
                create_user(context, name, (*role).into(), new_password_file.as_deref())
            }
            Command::Delete { name, destroy_objects } => delete_user(context, name, *destroy_objects),
            Command::Rename { who, name } => rename_user(context, who, name),
            Command::Lock { name } => lock_user(context, name),
            Command::Unlock { name } => unlock_user(context, name),
            Command::FormerPassword { former_password_file } => {
                add_former_password(context, former_password_file.as_deref())
            }
            Command::Replicate { name, to } => replicate::replicate_user(context, name, to),
            Command::ChangePassword { name, new_password_file, destroy_objects, end_logins } => {
                let (name, file) = (name.as_deref(), new_password_file.as_deref());
                change_password(context, name, file, *destroy_objects, *end_logins)
            }
        }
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
    /// Whether this officer is in the quorum that approves password resets. `None` unless the reset policy is `quorum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    resets: Option<&'static str>,
    /// Advice on renaming this user if another user has the same name. `None` if no names are duplicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

fn list_users(context: &mut Context) -> CommandResult {
    let is_for_terminal = !context.options.json && std::io::stdout().is_terminal();
    let token = context.require_ready_token()?;
    let quorum = matches!(token.reset_policy()?, ResetPolicy::Quorum { .. });
    let all = token.users()?;
    // If two users have the same name, the name resolves to the user with the lower id.
    let mut first: HashMap<&str, Id> = HashMap::new();
    for user in &all {
        let id = first.entry(&user.name).or_insert(user.id);
        *id = user.id.min(*id);
    }
    let is_shadowed = |name: &str, id: Id| first.get(name).is_some_and(|first| *first < id);
    let any = all.iter().any(|user| is_shadowed(&user.name, user.id));
    let note = |name: &str, id: Id| {
        let note =
            || format!("this name resolves to another user {name}: `strongroom user rename {id} NEW-NAME`");
        any.then(|| if is_shadowed(name, id) { note() } else { String::new() })
    };
    let users = all.iter().map(|user| UserRow {
        note: note(&user.name, user.id),
        username: user.name.clone(),
        role: user.role.abbreviation(),
        locked: user.locked,
        failures: user.failures,
        password: if user.has_temporary_password { "given" } else { "own" },
        id: user.id.to_string(),
        resets: quorum.then(|| user.part.map_or("", quorum_status)),
    });
    let host = token.host_identity()?.map(|host| UserRow {
        username: host::NAME.into(),
        role: Role::Appliance.abbreviation(),
        locked: false,
        failures: 0,
        password: "",
        id: host.id.to_string(),
        resets: quorum.then_some(""),
        note: any.then(String::new),
    });
    let mut rows: Vec<_> = users.chain(host).collect();
    rows.sort_by(|a, b| a.username.cmp(&b.username));
    if is_for_terminal && rows.iter().any(|row| row.password == "given") {
        queue_notice("\"given\": an officer or `strongroom init` set the password. `strongroom user change-password` makes it the user's own.".into());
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

fn create_user(context: &mut Context, name: &str, role: Role, file: Option<&Path>) -> CommandResult {
    let officer = context.log_in_officer(file.is_none())?;
    let slot = context.slot()?;
    let password = context.options.identity.new_password(&slot, file, name, false)?;
    let token = context.require_ready_token()?;
    let id = token
        .create_user(officer.access(), name, role, &password)
        .map_err(|error| map_user_change_error(context, error, &format!("{name} was not created")))?;
    let data = json!({ "username": name, "role": role.abbreviation(), "id": id.to_string() });
    let mut sentence = format!("{name} can log in now: {}.", role_description(role));
    if token.user(name)?.is_some_and(|user| user.part == Some(ShareholderStatus::TemporaryPassword)) {
        sentence += "\nTo take part in resets, the officer must first change the password: `strongroom user change-password`.";
    }
    Ok(Output::message(sentence, data))
}

fn delete_user(context: &mut Context, name: &str, destroy: bool) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let user = token.user(name)?;
    let owns = user.as_ref().is_some_and(|user| user.role == Role::User);
    let deleted = token.delete_user(officer.access(), name, destroy);
    let confirmation = Confirmation::wait(&deleted, || token.unconfirmed_members()).map_err(|error| {
        let failure = map_user_change_error(context, error, &format!("{name} was not deleted"));
        match error {
            Error::ActionProhibited if owns => failure.next(
                "use --destroy-objects to permanently destroy the user's objects, or ask the user to transfer \
                 them first.",
            ),
            _ => failure,
        }
    })?;
    let (references, remark) = configured::find_stale_references(context, user)?;
    let data = json!({ "username": name, "destroyed_objects": deleted.ok(), "configuration": references });
    let objects = deleted.map(|count| format!(", along with {count} private objects")).unwrap_or_default();
    let output = confirmation.message(format!("{name} is deleted{objects}.{remark}"), data);
    confirmation.finish(output)
}

fn rename_user(context: &mut Context, user: &str, name: &str) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let former = token.user(user)?;
    token
        .rename_user(officer.access(), user, name)
        .map_err(|error| map_user_change_error(context, error, &format!("{user} was not renamed")))?;
    let (references, remark) = configured::find_stale_references(context, former)?;
    Ok(Output::message(
        format!("Renamed {user} to {name}, with the same password and keys.{remark}"),
        json!({ "username": name, "configuration": references }),
    ))
}

fn lock_user(context: &mut Context, name: &str) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let confirmation =
        Confirmation::wait(&token.lock_user(officer.access(), name), || token.unconfirmed_members())
            .map_err(|error| map_user_change_error(context, error, &format!("{name} was not locked")))?;
    let scope = if confirmation.is_complete() { "everywhere" } else { "on this host" };
    let output = confirmation.message(
        format!(
            "{name} is locked, and logged out {scope}.\nAfter `strongroom user unlock {name}` the same \
             password works again; `strongroom user set-password {name}` sets a new one. Either way, programs \
             must log in again."
        ),
        json!({ "username": name }),
    );
    confirmation.finish(output)
}

fn unlock_user(context: &mut Context, name: &str) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let was_locked = token.user(name)?.is_some_and(|user| user.locked);
    token
        .unlock_user(officer.access(), name)
        .map_err(|error| map_user_change_error(context, error, &format!("{name} was not unlocked")))?;
    let sentence = match was_locked {
        true => format!("{name} is unlocked."),
        false => format!("{name} was not locked; the count of failed logins was reset."),
    };
    Ok(Output::message(sentence, json!({ "username": name })))
}

fn change_password(
    context: &mut Context,
    name: Option<&str>,
    file: Option<&Path>,
    destroy_objects: bool,
    end_logins: bool,
) -> CommandResult {
    if let Some(remote) = context.remote_slot()? {
        let location = remote.display_addresses();
        return Err(Failure::new(format!("The token of slot {} is managed by the service {location}, and a client cannot change a password.", remote.id))
            .next("run this command on a host that has the token, as the service's account and with the service's configuration; add --user NAME to change that user's own password."));
    }
    let own = resolve_password_target(context, name)?;
    let (name, token) = match own {
        PasswordTarget::Own(local_login) => {
            ignored::warn_unless_used(
                false,
                "--destroy-objects",
                "changing your own password keeps your objects",
            );
            return change_own_password(context, &local_login, file, end_logins);
        }
        PasswordTarget::OtherUser(name) => (name, context.require_ready_token()?),
    };
    let owns = token.user(&name)?.is_some_and(|user| user.role == Role::User);
    let destroys = owns && token.reset_policy()? == ResetPolicy::Destroys;
    ignored::warn_unless_used(
        destroys,
        "--destroy-objects",
        "only the reset policy \"destroys\" removes a crypto user's objects",
    );
    if destroys && !destroy_objects {
        return Err(Failure::new(format!(
            "The reset policy is \"destroys\": if an officer sets a new password, {name} loses all private \
             objects; nothing was changed."
        ))
        .next(format!("`strongroom user unlock {name}` unlocks the user and keeps the objects; --destroy-objects proceeds with \
         the reset.")));
    }
    let officer = context.log_in_officer(file.is_none())?;
    let slot = context.slot()?;
    let password = context.options.identity.new_password(&slot, file, &name, false)?;
    let ended = token.reset_password_with_logout(officer.access(), &name, &password, end_logins).map_err(
        |error| map_user_change_error(context, error, &format!("The password of {name} was not changed")),
    )?;
    let sentence = format!("{name} has a new password and is not locked.");
    Ok(build_password_change_output(context, sentence, (&name, ended), &format!("user set-password {name}")))
}

/// Builds the output of a password change, including whether the user's running programs were logged out (`ended`).
/// `command` is the subcommand to suggest repeating with `--end-logins`.
fn build_password_change_output(
    context: &mut Context,
    sentence: String,
    (name, ended): (&str, bool),
    command: &str,
) -> Output {
    let programs = if ended { logged_out::list_programs_using_token(context) } else { Vec::new() };
    let logins = match (ended, programs.join(", ")) {
        (true, programs) if programs.is_empty() => format!("{name} is logged out of all other programs."),
        (true, programs) => format!(
            "{name} is logged out of all other programs. Restart those that were logged in as {name}; these use the \
             token: {programs}."
        ),
        (false, _) => format!(
            "Programs that are logged in as {name} stay logged in; `strongroom {command} --end-logins` logs them \
             out.\nServers that log in again in each new worker, such as nginx and Apache, fail until they have \
             the new password and are restarted."
        ),
    };
    let data = json!({ "username": name, "logins_ended": ended, "programs": programs });
    Output::message(format!("{sentence}\n{logins}"), data)
}

fn add_former_password(context: &mut Context, file: Option<&Path>) -> CommandResult {
    let local_login = context.log_in_any_user()?;
    let name = local_login.login.name.clone();
    let former = match file {
        Some(file) => password_from_file(file)?,
        None => prompt_password(&format!("Former password of {name}"), "--former-password-file")?,
    };
    context.require_ready_token()?.link_keys_by_former_password(local_login.access(), &former).map_err(
        |error| match error {
            Error::PinIncorrect | Error::ActionProhibited => {
                Failure::new("The former password did not decrypt any of this user's data.")
            }
            other => other.into(),
        },
    )?;
    let sentence = format!("{name} can now access what was encrypted for this former password.");
    Ok(Output::message(sentence, json!({ "username": name })))
}

enum PasswordTarget {
    Own(LocalLogin),
    OtherUser(String),
}

/// Determines whether the acting user changes their own password, or an officer sets another user's.
fn resolve_password_target(context: &mut Context, name: Option<&str>) -> Result<PasswordTarget, Failure> {
    let Some(name) = name else { return context.log_in_any_user().map(PasswordTarget::Own) };
    let logged_in = context.logged_in_user()?.map(|login| login.name.clone());
    let acting = logged_in.or_else(|| context.options.identity.explicit_user_name());
    // If an option or environment variable supplies a password, ignore the login stored by `strongroom login`. That
    // login needs no password, so the supplied password must be for a different user.
    let is_given = context.options.identity.has_password(None, false);
    let held = if is_given { None } else { context.terminal() };
    let acting = acting.or_else(|| Some(held?.name.clone()));
    match acting.as_deref() == Some(name) {
        true => context.log_in_any_user().map(PasswordTarget::Own),
        false => Ok(PasswordTarget::OtherUser(name.to_owned())),
    }
}

/// Changes the user's own password, as C_SetPIN does. This needs the current password, but no officer.
fn change_own_password(
    context: &mut Context,
    local_login: &LocalLogin,
    file: Option<&Path>,
    end_logins: bool,
) -> CommandResult {
    let name = local_login.login.name.clone();
    let identity = context.options.identity.clone();
    let old = identity.current_password(local_login)?;
    if !end_logins
        && context.require_ready_token()?.user(&name)?.is_some_and(|user| user.has_temporary_password)
    {
        logged_out::confirm_logout(&name, &logged_out::list_programs_using_token(context))?;
    }
    let new = identity.new_password(&context.slot()?, file, &name, true)?;
    // Prefix the password with `name:`, so that a colon inside the password is not mistaken for the separator.
    let named = |password: &Secret| Secret::from([name.as_bytes(), b":", password].concat());
    let ended = context
        .library()?
        .change_password(local_login.session, &named(&old), &named(&new), end_logins)
        .map_err(|error| {
            map_user_change_error(context, error, &format!("The password of {name} was not changed"))
        })?;
    let mut sentence = format!("{name} has a new password.");
    if context
        .require_ready_token()?
        .user(&name)?
        .is_some_and(|user| user.part == Some(ShareholderStatus::AwaitingApproval))
    {
        sentence += "\nTo take part in resets, this officer needs the other officers' approval: `strongroom reset request` \
         and `approve` with this officer's name.";
    }
    if context.terminal().is_some_and(|held| held.name == name) {
        terminal::end(&context.token_name()?);
        sentence += "\nThis terminal is logged out: run `strongroom login` with the new password.";
    }
    Ok(build_password_change_output(
        context,
        sentence,
        (&name, ended),
        &format!("user change-password --user {name}"),
    ))
}
