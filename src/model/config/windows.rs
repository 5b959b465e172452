//! Paths of the configuration and password files on Windows, shared by the CLI and the key storage provider.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use strongroom_base::text;

/// The name under which Windows knows the key storage provider.
pub const PROVIDER: &str = "Strongroom Key Storage Provider";

fn config_path_under(variable: &str) -> Option<PathBuf> {
    let folder = std::env::var_os(variable).filter(|folder| !folder.is_empty())?;
    Some(PathBuf::from(folder).join("Strongroom").join("config.toml"))
}

/// The path of the per-user configuration file.
pub fn user_config_path() -> Option<PathBuf> {
    config_path_under("APPDATA")
}

/// The path of the machine-wide configuration file. The install script creates its directory, accessible only to
/// administrators and the system.
pub fn machine_config_path() -> Option<PathBuf> {
    config_path_under("ProgramData")
}

/// Returns the configuration file to read, if any. If no file is accessible, returns one to which access is denied, so
/// that the caller reports the denial rather than a missing configuration.
pub fn find() -> Option<PathBuf> {
    let is_denied = |file: &PathBuf| file.metadata().is_err_and(|error| is_access_denied(&error));
    find_accessible()
        .or_else(|| [machine_config_path(), user_config_path()].into_iter().flatten().find(is_denied))
}

/// Like [`find`], but skips configuration files that this account cannot access. A Windows service may be denied access
/// to its own `%APPDATA%`.
pub fn find_accessible() -> Option<PathBuf> {
    let named = std::env::var_os("STRONGROOM_CONFIG").filter(|file| !file.is_empty()).map(PathBuf::from);
    named.or_else(|| {
        [user_config_path(), machine_config_path()].into_iter().flatten().find(|file| file.is_file())
    })
}

/// Whether the error is "access denied".
pub fn is_access_denied(error: &io::Error) -> bool {
    error.kind() == ErrorKind::PermissionDenied
}

/// Returns the path of the file `password` in the same directory as the configuration file.
pub fn password_file(configuration: &Path) -> PathBuf {
    configuration.with_file_name("password")
}

/// Reads the PIN from a password file, which contains `NAME:PASSWORD` or only a password. Returns `None` if the file
/// does not exist. An empty password is an error, so that it does not use up a login attempt.
pub fn read_pin(file: &Path) -> io::Result<Option<String>> {
    let pin = match read_text(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text?.trim_end_matches(['\r', '\n']).to_owned(),
    };
    if pin.split_once(':').map_or(&*pin, |(_, password)| password).is_empty() {
        return Err(io::Error::new(ErrorKind::InvalidData, "it contains no password"));
    }
    Ok(Some(pin))
}

/// Reads a text file in the encodings that Notepad and PowerShell write: UTF-8 or UTF-16, with an optional byte-order
/// mark.
pub fn read_text(file: &Path) -> io::Result<String> {
    text::text(&text::read_small(file)?)
        .map_err(|line| io::Error::new(ErrorKind::InvalidData, format!("line {line} is not text")))
}
