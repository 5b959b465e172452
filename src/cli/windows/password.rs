//! `strongroom windows password`: stores the password with which the provider logs in.
//!
//! It logs in first, so that no service is left with a password that the token refuses.

use super::access::Access;
use super::{CREDENTIAL, calls, machine, refused};
use crate::context::{Context, Options};
use crate::draft::Draft;
use crate::output::{Answer, Failure, Outcome, notice};
use crate::{Run, ignored};
use serde_json::json;
use std::io::{ErrorKind, Write};
use strongroom_base::path::folder_of;
use strongroom_model::config::windows as place;
use strongroom_model::token::Role;
use zeroize::Zeroizing;

#[derive(clap::Args)]
pub struct Password {
    /// The crypto user (CU) as whom programs log in.
    #[arg(required_unless_present = "forget")]
    name: Option<String>,
    /// Remove the stored password instead.
    #[arg(long, conflicts_with = "name")]
    forget: bool,
    /// Use the file beside the machine's configuration, which services read, and not this account's credential store. Needs an
    /// administrator.
    #[arg(long)]
    machine: bool,
}

impl Run for Password {
    fn run(&self, context: &mut Context) -> Outcome {
        if self.machine && context.options.config.is_some() {
            return Err(
                Failure::usage("--machine and --config both name a configuration.").next("leave one out.")
            );
        }
        match (&self.name, self.machine) {
            (Some(name), false) => store_for_account(context, name),
            (Some(name), true) => store_for_machine(&context.options, name),
            (None, false) => {
                let was = calls::delete_credential(CREDENTIAL).map_err(refused("forget the password"))?;
                Ok(forgotten(was, "This account"))
            }
            (None, true) => forget_for_machine(),
        }
    }
}

/// The user's password, after the token has accepted it.
fn verified_password(context: &mut Context, name: &str) -> Result<Zeroizing<String>, Failure> {
    let given = context.options.identity.user.replace(name.to_owned());
    ignored::unless(
        given.is_none_or(|given| given == name),
        "--user",
        "the name after `windows password` takes precedence",
    );
    let password = context.log_in(Some(Role::User))?.password.unwrap_or_default();
    let password = str::from_utf8(&password).map_err(|_| {
        Failure::new("Windows keeps only passwords that are text.").next("take another password.")
    })?;
    Ok(Zeroizing::new(password.to_owned()))
}

fn store_for_account(context: &mut Context, name: &str) -> Outcome {
    let password = verified_password(context, name)?;
    calls::write_credential(CREDENTIAL, name, &password).map_err(refused("keep the password"))?;
    let sentence =
        format!("This account's programs log in as {name}, until `strongroom windows password --forget`.");
    Ok(Answer::done(sentence, json!({ "username": name, "credential": CREDENTIAL })))
}

fn store_for_machine(options: &Options, name: &str) -> Outcome {
    let configuration = machine::existing_configuration()?;
    let file = place::password_file(&configuration);
    let action = format!("write {}", file.display());
    // Nobody should type a password that cannot be stored.
    tempfile::tempfile_in(folder_of(&file)).map_err(refused(&action))?;

    let mut context = Context::new(Options { config: Some(configuration), ..options.clone() });
    let slot = machine::provider_slot(context.config()?).ok_or_else(machine::not_enrolled)?.id;
    if *context.options.slot.get_or_insert(slot) != slot {
        return Err(Failure::usage(format!("The provider uses slot {slot}, the first one on other hosts."))
            .next("leave --slot out."));
    }
    let password = verified_password(&mut context, name)?;
    if password.ends_with(['\r', '\n']) {
        return Err(Failure::new("A password file cannot hold a password that ends with a line break.")
            .next("take another password."));
    }

    let mut draft = Draft::new(&file).map_err(refused(&action))?;
    let line = Zeroizing::new(format!("{name}:{}\r\n", *password));
    draft.write_all(line.as_bytes()).and_then(|()| draft.keep()).map_err(refused(&action))?;
    if let Some(exposure) = Access::of(&file).ok().and_then(|access| access.exposure()) {
        notice(format!("Warning: {exposure}. `strongroom doctor` says how to restrict it."));
    }
    let sentence = format!(
        "Services log in as {name}, with the password in {}.\nNext: `strongroom windows grant ACCOUNT` for each service that does \
         not run as the system.",
        file.display()
    );
    Ok(Answer::done(sentence, json!({ "username": name, "file": file.display().to_string() })))
}

fn forget_for_machine() -> Outcome {
    let file = place::password_file(&machine::configuration()?);
    let was = match std::fs::remove_file(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        removed => removed.map(|()| true).map_err(refused(&format!("remove {}", file.display())))?,
    };
    Ok(forgotten(was, "The machine"))
}

fn forgotten(was_stored: bool, keeper: &str) -> Answer {
    let sentence = if was_stored {
        "The password is forgotten.".to_owned()
    } else {
        format!("{keeper} keeps no password.")
    };
    Answer::done(sentence, json!({ "forgotten": was_stored }))
}
