//! `strongroom windows password`: stores the password with which the CNG key storage provider logs in to the token.
//!
//! The command first verifies the password by logging in, so that services are never given a wrong one.

use super::access::EffectiveAccess;
use super::{CREDENTIAL_TARGET, machine, os_failure, win32};
use crate::context::{Context, Options, Run};
use crate::ignored;
use crate::output::{CommandResult, Failure, Output, failure, usage};
use serde_json::json;
use std::io::{ErrorKind, Write};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::path::parent_directory;
use strongroom_files::output::PendingFile;
use strongroom_model::config::{Config, windows as windows_config};
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use zeroize::Zeroizing;

#[derive(clap::Args)]
pub(crate) struct Password {
    /// The crypto user (CU) that applications log in as.
    #[arg(required_unless_present = "forget")]
    name: Option<String>,
    /// Remove the stored password instead.
    #[arg(long, conflicts_with = "name")]
    forget: bool,
    /// Use the machine's password file, which services read, instead of this account's Credential Manager. Requires
    /// administrator rights.
    #[arg(long)]
    machine: bool,
}

impl Run for Password {
    fn run(&self, context: &mut Context) -> CommandResult {
        if self.machine && context.options.config.is_some() {
            return Err(Failure::usage(
                "--machine and --config cannot be combined: both select a configuration file.",
            )
            .hint("omit one of the two options."));
        }
        match (&self.name, self.machine) {
            (Some(name), false) => store_for_account(context, name),
            (Some(name), true) => store_for_machine(&context.options, name),
            (None, false) => {
                let was_stored = win32::delete_credential(CREDENTIAL_TARGET)
                    .map_err(os_failure("delete the stored password"))?;
                Ok(removal_result(was_stored, "This account"))
            }
            (None, true) => remove_for_machine(),
        }
    }
}

/// Updates this account's stored password after `name` has changed it. Only points to the machine's password file,
/// because writing that needs an administrator.
pub(crate) fn follow_password_change(context: &mut Context, name: &str, password: &[u8]) {
    if win32::credential_user(CREDENTIAL_TARGET).as_deref() == Some(name) && is_provider_slot(context) {
        let stored =
            str::from_utf8(password).map(|text| win32::write_credential(CREDENTIAL_TARGET, name, text));
        queue_notice(match stored {
            Ok(Ok(())) => {
                "This account's stored password was updated. Restart the programs that use it.".into()
            }
            _ => format!(
                "This account still stores the former password: run `strongroom windows password {name}`."
            ),
        });
    }
    let Ok(configuration) = machine::config_path() else { return };
    let may_be_stored = match windows_config::read_pin(&windows_config::password_file(&configuration)) {
        Ok(pin) => pin.is_some_and(|pin| pin.split_once(':').is_none_or(|(stored, _)| stored == name)),
        Err(error) => windows_config::is_access_denied(&error),
    };
    if may_be_stored {
        // Without the word `strongroom`, the printer adds no --config, which --machine refuses.
        queue_notice(format!(
            "If this machine's services log in as {name}, run `windows password --machine {name}` as an \
             administrator, and restart them."
        ));
    }
}

/// Returns whether this account's programs reach the command's token through the provider. Another token may have a user
/// of the same name.
fn is_provider_slot(context: &mut Context) -> bool {
    let config = windows_config::find().and_then(|file| Config::read(&file).ok());
    let own = context.remote_slot().ok().flatten();
    own.is_some() && config.as_ref().and_then(machine::provider_slot) == own.as_ref()
}

/// Logs in as `name`, and returns the password that the token accepted.
fn verify_password(context: &mut Context, name: &str) -> Result<Zeroizing<String>, Failure> {
    let user_option = context.options.identity.user.replace(name.to_owned());
    ignored::warn_unless_used(
        user_option.is_none_or(|user_option| user_option == name),
        "--user",
        "the name after `windows password` takes precedence",
    );
    let password = context.log_in(Some(Role::User))?.password.unwrap_or_default();
    if Credential::parse(&password).factor.is_some() {
        return Err(failure!("{name} has a second factor, so programs cannot log in as this user.")
            .hint("create another user for programs, and share the keys with that user."));
    }
    let password = str::from_utf8(&password).map_err(|_| {
        Failure::new("Windows can only store passwords that are valid UTF-8 text.")
            .hint("choose another password.")
    })?;
    Ok(Zeroizing::new(password.to_owned()))
}

fn store_for_account(context: &mut Context, name: &str) -> CommandResult {
    let password = verify_password(context, name)?;
    win32::write_credential(CREDENTIAL_TARGET, name, &password).map_err(os_failure("store the password"))?;
    let message = hint!(
        "This account's programs log in as {name}, until `strongroom windows password --forget`.",
        name
    );
    Ok(Output::message(message, json!({ "username": name, "credential": CREDENTIAL_TARGET })))
}

fn store_for_machine(options: &Options, name: &str) -> CommandResult {
    let configuration = machine::existing_config_path()?;
    let file = windows_config::password_file(&configuration);
    let action = format!("write {}", file.display());
    // Check write access before prompting for the password.
    tempfile::tempfile_in(parent_directory(&file)).map_err(os_failure(&action))?;

    let mut context = Context::new(Options { config: Some(configuration), ..options.clone() });
    let slot = machine::provider_slot(context.config()?).ok_or_else(machine::not_enrolled)?.id;
    if *context.options.slot.get_or_insert(slot) != slot {
        return Err(
            usage!("The key storage provider uses slot {slot}, the first remote slot.").hint("omit --slot.")
        );
    }
    let password = verify_password(&mut context, name)?;
    if password.ends_with(['\r', '\n']) {
        return Err(Failure::new("A password file cannot hold a password that ends with a line break.")
            .hint("choose another password."));
    }

    let mut draft = PendingFile::new(&file).map_err(os_failure(&action))?;
    let line = Zeroizing::new(format!("{name}:{}\r\n", *password));
    draft.write_all(line.as_bytes()).and_then(|()| draft.commit()).map_err(os_failure(&action))?;
    if let Some(exposure) = EffectiveAccess::read(&file).ok().and_then(|access| access.exposure()) {
        queue_notice(format!("Warning: {exposure}. `strongroom doctor` says how to restrict it."));
    }
    let message = hint!(
        "Services log in as {name}, with the password in {file}.\nNext: `strongroom windows grant ACCOUNT` for each service that does \
         not run as the system.",
        name,
        file = file.display()
    );
    Ok(Output::message(message, json!({ "username": name, "file": file.display().to_string() })))
}

fn remove_for_machine() -> CommandResult {
    let file = windows_config::password_file(&machine::config_path()?);
    let was_stored = match std::fs::remove_file(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        removed => removed.map(|()| true).map_err(os_failure(&format!("remove {}", file.display())))?,
    };
    Ok(removal_result(was_stored, "The machine"))
}

fn removal_result(was_stored: bool, owner: &str) -> Output {
    let message = if was_stored {
        "The stored password was deleted.".to_owned()
    } else {
        format!("{owner} has no stored password.")
    };
    Output::message(message, json!({ "forgotten": was_stored }))
}
