//! `strongroom windows`: what Windows' programs need to find keys of the token.
//!
//! `calls` has the calls into Windows. `serve` and `system` replace the Linux modules of the same names.

mod access;
pub mod calls;
mod doctor;
mod link;
pub mod machine;
mod password;
pub mod serve;
pub mod system;

pub use doctor::findings;

use crate::Run;
use crate::context::Context;
use crate::output::{Answer, Failure, Outcome};
use serde_json::json;
use std::io::{self, ErrorKind};
use strongroom_model::config::windows::PROVIDER;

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
    /// Store a user's password where the provider finds it: for this account, or with --machine for services.
    Password(password::Password),
    /// Let a service's account read the machine's configuration, client key and password. Needs an administrator.
    ///
    /// The account can then use all keys of the user whose password is stored there.
    Grant(access::Grant),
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
            Command::Password(password) => password.run(context),
            Command::Grant(grant) => grant.run(context),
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
