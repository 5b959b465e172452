//! `strongroom windows`: what Windows' programs need to find keys of the token.
//!
//! `calls` has the calls into Windows. `context`, `serve` and `system` stand in for Linux's files, which name them by `#[path]`.

pub mod calls;
mod link;

use crate::Run;
use crate::context::Context;
use crate::doctor::Finding;
use crate::output::{Answer, Failure, Outcome};
use serde_json::json;
use std::io::{self, ErrorKind};
use strongroom::token::Role;
use strongroom_client::place::PROVIDER;

/// The provider's file. Windows looks for it in its system folder.
const IMAGE: &str = "strongroom-ksp.dll";

/// The name of the credential that the provider reads.
const CREDENTIAL: &str = "Strongroom";

#[derive(clap::Subcommand)]
pub enum Command {
    /// Make the key storage provider known to Windows. Needs an administrator.
    Register,
    /// Make Windows forget the key storage provider. Needs an administrator.
    Unregister,
    /// Put a key's certificate into Windows' store, so that programs find the key by it.
    Link(link::Link),
    /// Keep a user's password in this account's credential store, where the provider finds it.
    Password {
        /// The crypto user (CU) as whom this account's programs log in.
        #[arg(required_unless_present = "forget")]
        name: Option<String>,
        /// Take the password out of the store instead.
        #[arg(long, conflicts_with = "name")]
        forget: bool,
    },
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> Outcome {
        let provider = json!({ "provider": PROVIDER });
        match self {
            Command::Register => {
                calls::register(PROVIDER, IMAGE).map_err(refused("register the provider"))?;
                Ok(Answer::done(format!("The {PROVIDER} is registered."), provider))
            }
            Command::Unregister => {
                let was = calls::unregister(PROVIDER).map_err(refused("unregister the provider"))?;
                let state = if was { "is no longer" } else { "was not" };
                Ok(Answer::done(format!("The {PROVIDER} {state} registered."), provider))
            }
            Command::Link(link) => link.run(context),
            Command::Password { name: Some(name), .. } => keep_password(context, name),
            Command::Password { name: None, .. } => {
                let was = calls::delete_credential(CREDENTIAL).map_err(refused("forget the password"))?;
                let sentence =
                    if was { "The password is forgotten." } else { "This account keeps no password." };
                Ok(Answer::done(sentence, json!({ "forgotten": was })))
            }
        }
    }
}

/// The failure for something that Windows did not do.
fn refused(what: &str) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let failure = Failure::new(format!("Windows did not {what}: {error}."));
        match error.kind() {
            ErrorKind::PermissionDenied => failure.next("run this as an administrator."),
            _ => failure,
        }
    }
}

/// Logs in first: programs that tried a wrong password again and again would lock the user.
fn keep_password(context: &mut Context, name: &str) -> Outcome {
    context.options.identity.user = Some(name.to_owned());
    let password = context.log_in(Some(Role::User))?.password.unwrap_or_default();
    let password = str::from_utf8(&password).map_err(|_| {
        Failure::new("Windows keeps only passwords that are text.").next("take another password.")
    })?;
    calls::write_credential(CREDENTIAL, name, password).map_err(refused("keep the password"))?;
    let sentence =
        format!("This account's programs log in as {name}, until `strongroom windows password --forget`.");
    Ok(Answer::done(sentence, json!({ "username": name, "credential": CREDENTIAL })))
}

/// What `doctor` says about the provider and its password.
pub fn findings() -> [Finding; 2] {
    let provider = match calls::open_provider(PROVIDER) {
        Ok(()) => Finding::ok("provider", format!("Windows opens the {PROVIDER}")),
        Err(error) => Finding::look(
            "provider",
            format!("Windows does not open the {PROVIDER}: {error}"),
            format!("Put {IMAGE} into the system folder, and run `strongroom windows register`."),
        ),
    };
    let password = match calls::credential_user(CREDENTIAL) {
        Some(name) => Finding::ok("password", format!("this account keeps that of {name}")),
        None => Finding::none("password", "this account keeps none"),
    };
    [provider, password]
}
