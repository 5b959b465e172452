//! `strongroom windows`: sets up Windows so that applications can use the token's keys through the key storage provider.
//!
//! `win32` wraps the Win32 API. `serve` and `system` replace the Linux modules of the same names.

mod access;
mod doctor;
mod link;
pub(crate) mod machine;
mod password;
pub(crate) mod win32;

pub(crate) use doctor::findings;
pub(crate) use password::follow_password_change;

use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use std::io::{self, ErrorKind};
use strongroom_model::config::windows::PROVIDER;

/// The file name of the CNG key storage provider's DLL. Windows loads it from the system directory.
const PROVIDER_DLL: &str = "strongroom-ksp.dll";

/// The target name of the credential that the provider reads from the Credential Manager.
const CREDENTIAL_TARGET: &str = "Strongroom";

#[derive(clap::Subcommand)]
pub(crate) enum WindowsCommand {
    /// Register the key storage provider with Windows. Requires administrator rights.
    Register,
    /// Unregister the key storage provider. Requires administrator rights.
    Unregister,
    /// Add a key's certificate to a Windows certificate store, and link it to the key.
    Link(link::LinkCertificate),
    /// Store a user's password for the provider: for this account, or with --machine for services.
    Password(password::Password),
    /// Grant a service account read access to the machine's configuration, client key and password. Requires administrator
    /// rights.
    ///
    /// The account can then use all keys of the user whose password is stored there.
    Grant(access::Grant),
}

impl Run for WindowsCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        let provider = json!({ "provider": PROVIDER });
        match self {
            WindowsCommand::Register => {
                win32::register(PROVIDER, PROVIDER_DLL).map_err(os_failure("register the provider"))?;
                Ok(Output::message(format!("The {PROVIDER} is registered."), provider))
            }
            WindowsCommand::Unregister => {
                let was_registered =
                    win32::unregister(PROVIDER).map_err(os_failure("unregister the provider"))?;
                let state = if was_registered { "is no longer" } else { "was not" };
                Ok(Output::message(format!("The {PROVIDER} {state} registered."), provider))
            }
            WindowsCommand::Link(link) => link.run(context),
            WindowsCommand::Password(password) => password.run(context),
            WindowsCommand::Grant(grant) => grant.run(context),
        }
    }
}

/// Returns a function that converts the OS error of a failed `action` into the command's error.
fn os_failure(action: &str) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let failure = failure!("Windows could not {action}: {error}.");
        match error.kind() {
            ErrorKind::PermissionDenied => failure.hint("run this as an administrator."),
            _ => failure,
        }
    }
}
