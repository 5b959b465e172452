//! The machine's configuration in `%ProgramData%\Strongroom`, which services read.

use super::{calls, refused};
use crate::output::Failure;
use std::io::ErrorKind;
use std::path::PathBuf;
use strongroom_base::path::folder_of;
use strongroom_model::config::{Config, RemoteSlot, windows as place};

/// Owned by the administrators, with full control for them and the system and nothing inherited, as `install.cmd` sets it.
const FOLDER_SDDL: &str = "O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)";

/// The path of the file, which need not exist.
pub fn configuration() -> Result<PathBuf, Failure> {
    place::of_machine()
        .ok_or_else(|| Failure::new("%ProgramData% is not set.").next(r"set it, usually to C:\ProgramData."))
}

/// As [`configuration`], and creates the folder if `install` has not. An ordinary new folder there is readable by all users.
pub fn prepare() -> Result<PathBuf, Failure> {
    let file = configuration()?;
    let folder = folder_of(&file);
    if folder.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        calls::create_folder(folder, FOLDER_SDDL)
            .map_err(refused(&format!("create {}", folder.display())))?;
    }
    Ok(file)
}

/// As [`configuration`], for a command that needs an enrolled machine.
pub fn existing_configuration() -> Result<PathBuf, Failure> {
    let file = configuration()?;
    match file.metadata() {
        Ok(_) => Ok(file),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(not_enrolled()),
        Err(error) => Err(refused(&format!("open {}", file.display()))(error)),
    }
}

pub fn not_enrolled() -> Failure {
    Failure::new("The machine's configuration names no hosts yet.")
        .next("run `strongroom enroll --machine LINE` as an administrator.")
}

/// The slot that the provider uses: the first one on other hosts.
pub fn provider_slot(config: &Config) -> Option<&RemoteSlot> {
    config.remote.iter().find(|slot| slot.is_at_hosts())
}
