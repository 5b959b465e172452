//! Messages and descriptions shared by several commands.

#[cfg(unix)]
use crate::context::Context;
#[cfg(unix)]
use crate::output::Failure;
#[cfg(unix)]
use strongroom_base::error::Error;
#[cfg(unix)]
use strongroom_model::config::SealConfig;

#[cfg(unix)]
pub(crate) use strongroom_admin::wording::build_password_length_error;
#[cfg(unix)]
pub(crate) use strongroom_protocol::admin::wording::describe_reset_policy;
pub(crate) use strongroom_protocol::admin::wording::format_count;

/// Describes the secret that unlocks the token's file: a key file, a systemd credential or a passphrase.
#[cfg(unix)]
pub(crate) fn describe_seal(config: &SealConfig) -> String {
    match config {
        SealConfig::KeyFile(path) | SealConfig::DropInKeyFile(path) => format!("key file {}", path.display()),
        SealConfig::Credential { name, .. } => format!("credential {name}"),
        SealConfig::Passphrase(_) => "passphrase".into(),
    }
}

/// Returns the advice to back up the key file, credential or passphrase that unlocks the token.
#[cfg(unix)]
pub(crate) fn format_seal_advice(config: &SealConfig) -> String {
    format!(
        "Keep a copy of its seal {} in a safe place: the token does not open without it.",
        describe_seal(config)
    )
}

/// Converts an error from an administrative change into a CLI error. `unchanged` starts the message, for example "alice
/// was not deleted".
#[cfg(unix)]
pub(crate) fn map_user_change_error(context: &mut Context, error: Error, unchanged: &str) -> Failure {
    let min_length = context.slot().map_or(4, |slot| slot.min_pin_length);
    strongroom_admin::wording::map_change_error(error, unchanged, min_length)
}
