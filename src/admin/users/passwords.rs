//! The requests about passwords and second factors. Those about one's own account also come from crypto users, so their
//! replies must not mention other users or clients.
//!
//! A host cannot tell which user a program is logged in as. As the programs that a change may log out, it therefore
//! lists every program that uses the token on this host, and every enrolled client.

use crate::connections::{fetch_connected_clients, parse_client_list};
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_crypto::Secret;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{
    ChangePassword, DisableSecondFactor, EnableSecondFactor, PasswordChangePreview, PreviewChangePassword,
    PreviewSetPassword, SetPassword, UseFormerPassword,
};
use strongroom_store::other_processes_using;
use strongroom_token::{NewSecondFactor, ShareholderStatus};

impl Execute<PreviewSetPassword> for Host<'_> {
    fn execute(&mut self, request: PreviewSetPassword) -> Result<bool, Failure> {
        check_destruction(self, &request.user, request.destroy_objects)
    }
}

impl Execute<SetPassword> for Host<'_> {
    fn execute(&mut self, request: SetPassword) -> CommandResult {
        let SetPassword { user: name, password, destroy_objects, end_logins } = request;
        let destroys = check_destruction(self, &name, destroy_objects)?;
        let had_second_factor = self.token.user(&name)?.is_some_and(|user| user.second_factor.is_some());
        let ended =
            self.token.reset_password(self.access(), &name, &password, end_logins).map_err(|error| {
                self.map_change_error(error, &format!("The password of {name} was not changed"))
            })?;
        let mut sentence = format!("{name} has a new password and is not locked.");
        if destroys {
            sentence += " All of the user's private objects were destroyed.";
        }
        if had_second_factor {
            sentence += " The second factor was removed.";
        }
        Ok(build_output(self, sentence, &name, ended, &format!("user set-password {name}")))
    }
}

impl Execute<PreviewChangePassword> for Host<'_> {
    fn execute(&mut self, _: PreviewChangePassword) -> Result<PasswordChangePreview, Failure> {
        let login = self.acting()?;
        let user = self.token.user(&login.user.to_string())?;
        let ends_logins = user.is_some_and(|user| user.has_temporary_password);
        let programs = ends_logins.then(|| list_programs_using_token(self, &login.name)).flatten();
        Ok(PasswordChangePreview { ends_logins, programs })
    }
}

impl Execute<ChangePassword> for Host<'_> {
    fn execute(&mut self, ChangePassword { current, password, end_logins }: ChangePassword) -> CommandResult {
        let login = self.acting()?;
        let name = &login.name;
        let named = |password: &Secret| self.token.format_pin(name, password);
        let ended = self
            .library
            .change_password(self.session, &named(&current), &named(&password), end_logins)
            .map_err(|error| {
                self.map_change_error(error, &format!("The password of {name} was not changed"))
            })?;
        let mut sentence = format!("{name} has a new password.");
        let user = self.token.user(&login.user.to_string())?;
        if user.is_some_and(|user| user.part == Some(ShareholderStatus::AwaitingApproval)) {
            sentence += "\nTo take part in resets, this officer needs the other officers' approval: `strongroom reset request` \
             and `approve` with this officer's name.";
        }
        Ok(build_output(self, sentence, name, ended, &format!("user change-password --user {name}")))
    }
}

impl Execute<UseFormerPassword> for Host<'_> {
    fn execute(&mut self, UseFormerPassword { former }: UseFormerPassword) -> CommandResult {
        let name = self.acting()?.name.clone();
        self.token.link_keys_by_former_password(self.access(), &former).map_err(|error| {
            error.explain(|code| match code {
                Code::PinIncorrect | Code::ActionProhibited => {
                    Failure::new("The former password did not decrypt any of this user's data.")
                }
                _ => code.into(),
            })
        })?;
        let sentence = format!("{name} can now access what was encrypted for this former password.");
        Ok(Output::message(sentence, json!({ "username": name })))
    }
}

/// Returns whether setting this user's password destroys their private objects. Fails if it does without consent.
fn check_destruction(host: &Host<'_>, name: &str, has_consent: bool) -> Result<bool, Failure> {
    let owns = host.token.user(name)?.is_some_and(|user| user.role == Role::User);
    let destroys = owns && host.token.reset_policy()? == ResetPolicy::Destroys;
    if !destroys || has_consent {
        return Ok(destroys);
    }
    Err(failure!(
        "The reset policy is \"destroys\": if an officer sets a new password, {name} loses all private \
         objects; nothing was changed."
    )
    .hint(hint!(
        "`strongroom user unlock {name}` unlocks the user and keeps the objects; --destroy-objects proceeds with \
         the reset.",
        name
    )))
}

/// Builds the output of a password change, including whether the user's running programs were logged out (`ended`).
/// `command` is the subcommand to suggest repeating with `--end-logins`.
fn build_output(host: &Host<'_>, sentence: String, name: &str, ended: bool, command: &str) -> Output {
    let programs = ended.then(|| list_programs_using_token(host, name)).flatten().unwrap_or_default();
    let logins = match (ended, programs.join(", ")) {
        (true, programs) if programs.is_empty() => format!("{name} is logged out of all other programs."),
        (true, programs) => format!(
            "{name} is logged out of all other programs. Restart those that were logged in as {name}; these use the \
             token: {programs}."
        ),
        (false, _) => format!(
            "Programs that are logged in as {name} stay logged in; `strongroom {command} --end-logins` logs them \
             out.\nA program that starts or reloads, as nginx does with `nginx -s reload`, needs the new password."
        ),
    };
    let data = json!({ "username": name, "logins_ended": ended, "programs": programs });
    Output::message(format!("{sentence}\n{logins}"), data)
}

/// The process name of the service, which is the same executable as the command.
const SERVICE_PROCESS_NAME: &str = "strongroom";

/// Lists the programs that use the token, such as `nginx (process 812)`: other processes that have its file open,
/// programs connected to the service, and enrolled remote clients. Returns `None` if the caller may not know them.
pub(super) fn list_programs_using_token(host: &Host<'_>, user: &str) -> Option<Vec<String>> {
    if !may_know_programs(host) {
        return None;
    }
    let named = |process: u32| {
        let name = std::fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
        (name.trim_end().to_owned(), process)
    };
    let mut processes = other_processes_using(host.token.path());
    processes.sort_unstable();
    let mut all: Vec<_> = processes.into_iter().map(named).collect();
    let connected = match host.server() {
        Some(server) => parse_client_list(&server.format_client_list()),
        None if all.iter().any(|(name, _)| name == SERVICE_PROCESS_NAME) => {
            fetch_connected_clients(&host.config.service.socket).unwrap_or_default()
        }
        None => Vec::new(),
    };
    // A service or an agent has no password of its own.
    all.retain(|(name, process)| name != SERVICE_PROCESS_NAME || may_hold_login(*process));
    let command = host.caller().map_or_else(std::process::id, |caller| caller.process.pid);
    let here = connected.into_iter().filter(|client| !client.is_remote && client.process != command);
    all.extend(here.map(|client| (client.program, client.process)));
    // List every client that the user may use, because its programs may be connected to another host, where we cannot see them.
    let mut clients = host.token.clients().inspect_err(Error::log).unwrap_or_default();
    if let Ok(Some(user)) = host.token.user(user) {
        clients.retain(|client| {
            client.users.is_empty()
                || host.token.allowed_user_names(client).is_ok_and(|names| names.contains(&user.name))
        });
    }
    let clients = clients.into_iter().map(|client| format!("programs on {}", client.name));
    Some(
        all.into_iter().map(|(name, process)| format!("{name} (process {process})")).chain(clients).collect(),
    )
}

/// Returns whether a `strongroom` process runs anything but a service or an agent. The KMS proxy does log in.
fn may_hold_login(process: u32) -> bool {
    let line = std::fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    let has = |word: &str| line.split(|byte| *byte == 0).any(|argument| argument == word.as_bytes());
    has("kms") || !(has("serve") || has("agent") || has("cluster"))
}

/// Returns whether the caller can read the token's file, or could list the clients with `client list`.
fn may_know_programs(host: &Host<'_>) -> bool {
    host.caller().is_none_or(|caller| {
        let administers = host.login.as_ref().filter(|login| login.role != Role::User);
        caller.account.is_privileged() || administers.is_some_and(|login| caller.users.contains(&login.name))
    })
}

impl Execute<EnableSecondFactor> for Host<'_> {
    fn execute(&mut self, request: EnableSecondFactor) -> CommandResult {
        let login = self.acting()?;
        let (name, role) = (login.name.clone(), login.role);
        let secret = request.secret[..].try_into().map_err(|_| Error::ArgumentsBad)?;
        let factor = NewSecondFactor { key: request.key, secret };
        let had_raised_formats = self.token.level_required_to_join()? > 0;
        self.library.set_second_factor(self.session, &request.current, Some(factor)).map_err(|error| {
            self.map_change_error(error, &format!("The second factor of {name} was not enabled"))
        })?;
        if !had_raised_formats {
            self.notice("From now on, releases before 0.4.0 cannot open this token or its new backups. Tell its officers.".into());
        }
        if role == Role::Officer
            && self.token.users()?.iter().filter(|user| user.role == Role::Officer).count() == 1
        {
            self.notice(format!(
                "Warning: {name} is the only officer. If the key file is lost, nobody can administer this token again. \
                 Create a second officer."
            ));
        }
        let message = format!(
            "{name} now logs in with the password and --approver-key, and is logged out everywhere else. PKCS#11 \
             programs cannot log in as {name}.\n{}",
            describe_recovery(self, role)?
        );
        Ok(Output::message(message, json!({ "username": name, "second_factor": true })))
    }
}

impl Execute<DisableSecondFactor> for Host<'_> {
    fn execute(&mut self, request: DisableSecondFactor) -> CommandResult {
        let name = self.acting()?.name.clone();
        self.library.set_second_factor(self.session, &request.current, None).map_err(|error| {
            self.map_change_error(error, &format!("The second factor of {name} was not disabled"))
        })?;
        let message = format!("{name} now logs in with the password alone.");
        Ok(Output::message(message, json!({ "username": name, "second_factor": false })))
    }
}

/// Says what the loss of the key file would cost an account with this role.
fn describe_recovery(host: &Host<'_>, role: Role) -> Result<String, Failure> {
    let remedy = match (role, host.token.reset_policy()?) {
        (Role::Officer, _) => "only another officer can help, by resetting the password",
        (Role::User, ResetPolicy::Destroys) => {
            "this user's private keys are lost too, also closed keys, unless they are shared"
        }
        _ => "the password must be reset",
    };
    Ok(format!("Keep a copy of the key file: if it or its passphrase is lost, {remedy}."))
}
