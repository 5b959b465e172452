//! The machine-wide configuration in `%ProgramData%\Strongroom`, which services use.

use super::{os_failure, win32};
use crate::output::Failure;
use std::io::ErrorKind;
use std::path::PathBuf;
use strongroom_base::path::parent_directory;
use strongroom_model::config::{Config, RemoteSlot, windows as windows_config};

/// The directory's security descriptor, as `install.cmd` sets it: owned by Administrators, full control for Administrators
/// and SYSTEM, and no inherited entries.
const DIRECTORY_SDDL: &str = "O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)";

/// Returns the path of the configuration file, which need not exist.
pub(crate) fn config_path() -> Result<PathBuf, Failure> {
    windows_config::machine_config_path()
        .ok_or_else(|| Failure::new("%ProgramData% is not set.").hint(r"set it, usually to C:\ProgramData."))
}

/// Like [`config_path`], and creates the directory with a restrictive ACL if `install.cmd` has not. By default, all users
/// could read a new directory in ProgramData.
pub(crate) fn prepare() -> Result<PathBuf, Failure> {
    let file = config_path()?;
    let directory = parent_directory(&file);
    if directory.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        win32::create_directory(directory, DIRECTORY_SDDL)
            .map_err(os_failure(&format!("create {}", directory.display())))?;
    }
    Ok(file)
}

/// Like [`config_path`], but fails if the machine is not enrolled.
pub(crate) fn existing_config_path() -> Result<PathBuf, Failure> {
    let file = config_path()?;
    match file.metadata() {
        Ok(_) => Ok(file),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(not_enrolled()),
        Err(error) => Err(os_failure(&format!("open {}", file.display()))(error)),
    }
}

pub(crate) fn not_enrolled() -> Failure {
    Failure::new("No hosts are configured in the machine-wide configuration yet.")
        .hint("run `strongroom client join --machine LINE` as an administrator.")
}

/// Returns the slot that the key storage provider uses: the first remote slot that is reached over TLS.
pub(crate) fn provider_slot(config: &Config) -> Option<&RemoteSlot> {
    config.remote.iter().find(|slot| slot.uses_tls())
}
