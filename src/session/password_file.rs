//! Reads the PIN of a program that logs in without one.

use std::os::unix::fs::MetadataExt;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::{SlotPassword, parse_password_file, read_small};
use strongroom_model::second_factor::Credential;
use strongroom_store::{explain_kubernetes_mode, forbidden_mode_bits, report_setup_error};
use strongroom_token::MAX_PIN_LENGTH;

/// Calls `log_in` with the PIN that the file has now. A file that cannot be right gives `FunctionFailed`, and does not count
/// towards the lockout. If the file does not log in, `resume` may still return the login of a forked child's parent.
pub fn log_in_with<T>(
    source: &SlotPassword,
    log_in: impl FnOnce(&[u8]) -> Result<T>,
    resume: impl FnOnce() -> Result<Option<T>>,
) -> Result<T> {
    let report = |error, reason: &str| report_setup_error(error, format!("{source}: {reason}"));
    let pin = match read(source) {
        Ok(pin) => pin,
        Err(reason) => return resume()?.ok_or_else(|| report(Error::FunctionFailed, &reason)),
    };
    let refusal = match log_in(&pin) {
        Err(error) if error == Error::PinIncorrect && pin.trim_ascii().len() < pin.len() => {
            report(error, "its PIN was refused, and begins or ends with white space")
        }
        Err(error) if error == Error::PinIncorrect => {
            report(error, "its PIN was refused; it must have a crypto user's current password")
        }
        Err(error) if error == Error::PinLocked => error,
        result => return result,
    };
    let Some(resumed) = resume()? else { return Err(refusal) };
    // The call succeeds, but the next start of the program will not.
    refusal.log();
    Ok(resumed)
}

fn describe(error: std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "this account cannot read it; if this is a server's worker, restart the server".into()
        }
        _ => error.to_string(),
    }
}

fn advise_on_credential(problem: &str, name: &str) -> String {
    format!(
        "{problem}; give the service LoadCredential={name}:FILE. Before systemd 252, ExecStartPre= gets no \
         credentials, so use password_file there"
    )
}

/// Returns the PIN, or what is wrong with the file.
pub fn read(source: &SlotPassword) -> std::result::Result<Secret, String> {
    let path = match source {
        SlotPassword::File(path) => path.clone(),
        SlotPassword::Credential { name, directory: Some(directory) } => directory.join(name),
        SlotPassword::Credential { name, directory: None } => {
            return Err(advise_on_credential("CREDENTIALS_DIRECTORY is not set", name));
        }
    };
    let file = path.metadata().map_err(|error| match source {
        SlotPassword::Credential { name, .. } if error.kind() == std::io::ErrorKind::NotFound => {
            advise_on_credential(&format!("there is no file {}", path.display()), name)
        }
        _ => describe(error),
    })?;
    if !file.is_file() {
        return Err("it is not a regular file".into());
    }
    // systemd grants access through an ACL, which appears in the group's bits.
    let forbidden = if matches!(source, SlotPassword::File(_)) { forbidden_mode_bits(&file) } else { 0o007 };
    if file.mode() & forbidden != 0 {
        return Err(format!(
            "others have access to it (mode {:o}): chmod 600 it; a file owned by root may have mode 640{}",
            file.mode() & 0o777,
            explain_kubernetes_mode(&file)
        ));
    }
    let pin = Secret::from(parse_password_file(read_small(&path).map_err(describe)?));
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
