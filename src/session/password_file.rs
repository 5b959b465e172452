//! Reads the PIN of a program that logs in without one.

use std::os::unix::fs::MetadataExt;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::{PasswordSource, parse_password_file, read_small};
use strongroom_model::second_factor::Credential;
use strongroom_store::{explain_kubernetes_mode, forbidden_mode_bits, report_setup_error};
use strongroom_token::MAX_PIN_LENGTH;

/// Calls `log_in` with the PIN that the file has now. A file that cannot be right is not tried, so it does not count
/// towards the lockout, and gives `FunctionFailed`.
pub fn log_in_with<T>(source: &PasswordSource, log_in: impl FnOnce(&[u8]) -> Result<T>) -> Result<T> {
    let report = |error, reason: &str| report_setup_error(error, format!("{source}: {reason}"));
    let pin = read(source).map_err(|reason| report(Error::FunctionFailed, &reason))?;
    log_in(&pin).map_err(|error| match error {
        Error::PinIncorrect => report(error, "its PIN was refused; if the password has changed, update it"),
        other => other,
    })
}

fn read(source: &PasswordSource) -> std::result::Result<Secret, String> {
    let path = match source {
        PasswordSource::File(path) => path.clone(),
        PasswordSource::Credential { name, directory: Some(directory) } => directory.join(name),
        PasswordSource::Credential { name, directory: None } => {
            return Err(format!(
                "CREDENTIALS_DIRECTORY is not set; give the service LoadCredential={name}:FILE"
            ));
        }
    };
    let file = path.metadata().map_err(|error| error.to_string())?;
    if !file.is_file() {
        return Err("it is not a regular file".into());
    }
    // systemd grants access through an ACL, which appears in the group's bits.
    let forbidden =
        if matches!(source, PasswordSource::File(_)) { forbidden_mode_bits(&file) } else { 0o007 };
    if file.mode() & forbidden != 0 {
        return Err(format!(
            "others have access to it (mode {:o}): chmod 600 it; a file owned by root may have mode 640{}",
            file.mode() & 0o777,
            explain_kubernetes_mode(&file)
        ));
    }
    let pin = Secret::from(parse_password_file(read_small(&path).map_err(|error| error.to_string())?));
    if pin.is_empty() {
        Err("it is empty".into())
    } else if Credential::parse(&pin).factor.is_some() {
        Err("it cannot supply a second factor".into())
    } else if pin.contains(&b'\n') || pin.len() > 2 * MAX_PIN_LENGTH {
        Err("it must have one line, with PASSWORD or USER:PASSWORD".into())
    } else {
        Ok(pin)
    }
}
