//! Checks the files from which programs without a PIN log in.

use super::Finding;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use strongroom_model::config::{Config, SlotPassword};
use strongroom_session::password_file;

/// The PIN is not tried, because a wrong one would count towards the lockout.
pub(super) fn check_password_files(config: &Config) -> Vec<Finding> {
    let check = |(slot, source): (&u64, &SlotPassword)| {
        let name = format!("slot {slot}: password file");
        match source {
            SlotPassword::Credential { directory: None, .. } => {
                Finding::none(name, format!("{source} exists only inside a unit, and is not checked"))
            }
            SlotPassword::File(path) if is_denied(path) => {
                let next = "If a program of this account needs it, correct its owner or group.";
                Finding::warning(name, format!("{source}: this account cannot read it"), next)
            }
            _ => match password_file::read(source) {
                Ok(_) => Finding::ok(name, format!("{source}; its PIN was not tried")),
                Err(reason) => {
                    let next = "Programs that give no PIN cannot log in until the file is corrected.";
                    Finding::error(name, format!("{source}: {reason}"), next)
                }
            },
        }
    };
    config.passwords.iter().map(check).collect()
}

fn is_denied(path: &Path) -> bool {
    // Opening a named pipe would wait for its writer.
    let opened =
        path.metadata().and_then(|file| if file.is_file() { File::open(path).map(drop) } else { Ok(()) });
    opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}
