//! Turns the second factor of the logged-in user on and off.

use crate::{CommandResult, Execute, Failure, Host, Output};
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{DisableSecondFactor, EnableSecondFactor};
use strongroom_token::NewSecondFactor;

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
