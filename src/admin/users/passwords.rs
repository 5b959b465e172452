//! The requests about passwords. Those about one's own account also come from crypto users, so their replies must not
//! mention other users or clients.

use super::programs::list_programs_using_token;
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{
    ChangePassword, PasswordChangePreview, PreviewChangePassword, PreviewSetPassword, SetPassword,
    UseFormerPassword,
};
use strongroom_token::ShareholderStatus;

impl Execute<PreviewSetPassword> for Host<'_> {
    fn execute(&mut self, request: PreviewSetPassword) -> Result<bool, Failure> {
        check_destruction(self, &request.user, request.destroy_objects)
    }
}

impl Execute<SetPassword> for Host<'_> {
    fn execute(&mut self, request: SetPassword) -> CommandResult {
        let SetPassword { user: name, password, destroy_objects, end_logins } = request;
        check_destruction(self, &name, destroy_objects)?;
        let had_second_factor = self.token.user(&name)?.is_some_and(|user| user.second_factor.is_some());
        let ended =
            self.token.reset_password_with_logout(self.access(), &name, &password, end_logins).map_err(
                |error| self.map_change_error(error, &format!("The password of {name} was not changed")),
            )?;
        let mut sentence = format!("{name} has a new password and is not locked.");
        if had_second_factor {
            sentence += " The second factor was removed.";
        }
        Ok(build_output(self, sentence, &name, ended, &format!("user set-password {name}")))
    }
}

impl Execute<PreviewChangePassword> for Host<'_> {
    fn execute(&mut self, _: PreviewChangePassword) -> Result<PasswordChangePreview, Failure> {
        let user = self.token.user(&self.acting()?.user.to_string())?;
        let ends_logins = user.is_some_and(|user| user.has_temporary_password);
        let programs = ends_logins.then(|| list_programs_using_token(self)).flatten();
        Ok(PasswordChangePreview { ends_logins, programs })
    }
}

impl Execute<ChangePassword> for Host<'_> {
    fn execute(&mut self, ChangePassword { current, password, end_logins }: ChangePassword) -> CommandResult {
        let login = self.acting()?;
        let name = &login.name;
        // Prefix the password with `name:`, so that a colon inside the password is not mistaken for the separator.
        let named = |password: &Secret| Secret::from([name.as_bytes(), b":", password].concat());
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
        self.token.link_keys_by_former_password(self.access(), &former).map_err(|error| match error {
            Error::PinIncorrect | Error::ActionProhibited => {
                Failure::new("The former password did not decrypt any of this user's data.")
            }
            other => other.into(),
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
    .hint(format!(
        "`strongroom user unlock {name}` unlocks the user and keeps the objects; --destroy-objects proceeds with \
         the reset."
    )))
}

/// Builds the output of a password change, including whether the user's running programs were logged out (`ended`).
/// `command` is the subcommand to suggest repeating with `--end-logins`.
fn build_output(host: &Host<'_>, sentence: String, name: &str, ended: bool, command: &str) -> Output {
    let programs = ended.then(|| list_programs_using_token(host)).flatten().unwrap_or_default();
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
