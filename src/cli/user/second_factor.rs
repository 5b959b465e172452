//! `strongroom user second-factor`: makes one's own logins need an approver's key file, or the password alone again.

use crate::Run;
use crate::approver::Signer;
use crate::context::{Context, LoggedIn};
use crate::identity::derive_factor;
use crate::output::{CommandResult, Failure, Output};
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use strongroom_model::second_factor::Credential;
use strongroom_protocol::admin::requests::users::{DisableSecondFactor, EnableSecondFactor};

#[derive(clap::Subcommand)]
pub(crate) enum SecondFactorCommand {
    /// Make your logins need the key file in --approver-key as well as your password.
    ///
    /// `strongroom approver keygen` makes the file. This logs you out everywhere, and PKCS#11 programs can then no longer
    /// log in as you. To replace the file, pass the present one first and the new one last.
    Enable,
    /// Log in with your password alone again. Needs the password and --approver-key once more.
    Disable,
}

impl Run for SecondFactorCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            SecondFactorCommand::Enable => enable(context),
            SecondFactorCommand::Disable => {
                let login = context.authorize::<DisableSecondFactor>(false)?;
                let current = context.options.identity.reuse_or_read_credential(&login)?;
                let output = context.administer(DisableSecondFactor { current });
                end_former_login(context, &login, output)
            }
        }
    }
}

fn enable(context: &mut Context) -> CommandResult {
    let signer = Signer::load_all(&context.options.identity)?.pop().ok_or(Error::GeneralError)?;
    let key = signer.public().fingerprint();
    let login = context.authorize::<EnableSecondFactor>(false)?;
    let current = context.options.identity.reuse_or_read_credential(&login)?;
    let status = login.session.second_factor(&*login.user.name)?.ok_or_else(|| {
        Failure::new("The service is too old for a second factor.").hint("upgrade it, and restart it.")
    })?;
    let secret = match Credential::parse(&current).factor {
        // The login has opened this file already, so do not ask for its passphrase again.
        Some(factor) if status.key == Some(key) => Secret::from(&factor[..]),
        _ => derive_factor(&signer, status.user)?,
    };
    let output = context.administer(EnableSecondFactor { current, key, secret });
    end_former_login(context, &login, output)
}

/// Discards the copies of the former credential that the connection and this terminal keep.
fn end_former_login(
    context: &mut Context,
    login: &LoggedIn,
    output: Result<Output, Failure>,
) -> CommandResult {
    // Even a failure may leave the credential changed, so the session must not repeat its login at another host.
    if let Some(connection) = login.session.connection() {
        connection.forget_password();
    }
    // Windows has no terminal login, and stores only the password, which has not changed.
    if cfg!(windows) {
        return output;
    }
    Ok(context.retire_stored_password(&login.user, &Secret::default(), output?))
}
