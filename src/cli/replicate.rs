//! Implements `strongroom user replicate`, which copies a user to a clone (an independent copy of the token, made by
//! `cluster clone`). The clone's file must also be on this host. `key/replicate.rs` copies keys, and uses this module
//! to open the clone.

use crate::context::{Context, LocalLogin};
use crate::identity::{password_from_file, pin_from_env, prompt_password, strip_generated_user};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::rights::format_rights;
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;
use strongroom_base::error::{Code, Error};
use strongroom_model::config::Config;
use strongroom_model::second_factor::SecondFactorStatus;
use strongroom_token::rights::RegainedRight;
use strongroom_token::{Access, ImportOutcome, Login, Token};

const DESTINATION_PIN_VARIABLE: &str = "STRONGROOM_DESTINATION_PIN";

/// The destination token, and the user who logs in to it.
#[derive(clap::Args)]
pub(crate) struct ReplicationDestination {
    /// The destination's slot number [default: 0, with --to-config].
    #[arg(long, value_name = "NUMBER", required_unless_present = "to_config")]
    to_slot: Option<u64>,
    /// The configuration file that defines the destination's slot [default: the current configuration].
    #[arg(long, value_name = "CONFIG")]
    to_config: Option<PathBuf>,
    /// The user at the destination [default: the same name as at the source].
    #[arg(long, value_name = "NAME")]
    to_user: Option<String>,
    /// A file with the password at the destination [default: STRONGROOM_DESTINATION_PIN, `name:password`; or a prompt].
    #[arg(long, value_name = "FILE")]
    to_password_file: Option<PathBuf>,
}

impl ReplicationDestination {
    /// Opens the destination token. Fails if it cannot be used.
    pub(crate) fn token(&self, context: &mut Context) -> Result<Token, Failure> {
        let number = self.to_slot.unwrap_or(0);
        let slots = match &self.to_config {
            Some(path) => Config::read(path)?.slots,
            None => context.config()?.slots.clone(),
        };
        let slot = slots.into_iter().find(|slot| slot.id == number).ok_or_else(|| {
            failure!("There is no slot {number} to replicate to.").hint(
                "`strongroom slot list` shows the slots of a configuration; --to-config selects another \
                 configuration.",
            )
        })?;
        let token = Token::new(slot);
        token.check_ready().map_err(|error| {
            failure!("The token {} cannot be used.", token.path().display()).caused_by(error).hint(
                "create the destination token with `strongroom cluster clone`, or check an existing one by \
                 running `doctor` with its --config and --slot.",
            )
        })?;
        Ok(token)
    }

    /// Logs in to the destination token.
    pub(crate) fn log_in(
        &self,
        context: &Context,
        token: &Token,
        source_user: &LocalLogin,
    ) -> Result<Arc<Login>, Failure> {
        let (name_from_variable, of_variable) =
            pin_from_env(DESTINATION_PIN_VARIABLE).map_or((None, None), |(name, pin)| (name, Some(pin)));
        let name =
            self.to_user.clone().or(name_from_variable).unwrap_or_else(|| source_user.login.name.clone());
        let user = token.user(&name)?.ok_or_else(|| {
            failure!("There is no user {name} on the destination token.").hint(
                "select a user of that token with --to-user; `strongroom user replicate` copies users to it.",
            )
        })?;
        let password = match (&self.to_password_file, of_variable) {
            (Some(file), _) => password_from_file(file)?,
            (None, Some(password)) => password,
            (None, None) => prompt_password(
                &format!("Password of {name} on the destination token"),
                &format!("{DESTINATION_PIN_VARIABLE}, or use --to-password-file"),
            )?,
        };
        let password = strip_generated_user(password, &name)?;
        let status = SecondFactorStatus { user: user.id, key: user.second_factor };
        let password =
            context.options.identity.add_second_factor_from(|| Ok(Some(status)), &name, password)?;
        token.log_in(user.role, Some(&name), &password).map_err(|error| {
            error.explain(|code| match code {
                Code::PinIncorrect
                    if status.key.is_some() && context.options.identity.approver_key_files().is_empty() =>
                {
                    failure!("{name} has a second factor on the destination token.")
                        .hint("pass its key file with --approver-key.")
                }
                Code::PinIncorrect => {
                    failure!("The password of {name} on the destination token is wrong.")
                }
                Code::PinLocked => failure!("{name} is locked on the destination token."),
                _ => code.into(),
            })
        })
    }
}

pub(crate) fn write_access(login: &Arc<Login>) -> Access<'_> {
    Access { login: Some(login), write: true, session: 0 }
}

pub(crate) fn map_replication_error(what: &str) -> impl Fn(Error) -> Failure {
    let unchanged = format!("{what} was not replicated; nothing was changed.");
    move |error| {
        error.explain(|code| match code {
            Code::ActionProhibited | Code::ArgumentsBad | Code::FunctionFailed => Failure::new(&*unchanged),
            Code::UserNotLoggedIn | Code::ObjectHandleInvalid | Code::KeyHandleInvalid => Failure::new(
                &*unchanged,
            )
            .hint("log in to both tokens as the object's owner or as an officer, with --user and --to-user."),
            _ => code.into(),
        })
    }
}

pub(crate) fn replicate_user(
    context: &mut Context,
    name: &str,
    to: &ReplicationDestination,
) -> CommandResult {
    let other = to.token(context)?;
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let destination_login = to.log_in(context, &other, &officer)?;
    let replicated = token
        .replicate_user(officer.access(), name, &other, write_access(&destination_login))
        .map_err(map_replication_error(name))?;
    other.close();
    let (sentence, done) = match replicated.outcomes[..] {
        [ImportOutcome::Imported] => (format!("{name} was replicated, with the same password."), 1),
        _ => (format!("{name} already exists on the destination token, and was not changed."), 0),
    };
    let output = Output::message(sentence, json!({ "username": name, "replicated": done }));
    Ok(add_regained_rights(output, &replicated.regained))
}

pub(crate) fn add_regained_rights(output: Output, regained: &[RegainedRight]) -> Output {
    let text = format_rights("These rights are new at the clone:", regained);
    text.into_iter().fold(output.with("regained", json!(regained)), Output::append_line)
}
