//! Where Windows has the configuration. The command and the key storage provider look in the same places.

use std::path::PathBuf;

/// The name under which Windows knows the key storage provider.
pub const PROVIDER: &str = "Strongroom Key Storage Provider";

fn below(variable: &str) -> Option<PathBuf> {
    let folder = std::env::var_os(variable).filter(|folder| !folder.is_empty())?;
    Some(PathBuf::from(folder).join("Strongroom").join("config.toml"))
}

/// The file of this account.
pub fn of_account() -> Option<PathBuf> {
    below("APPDATA")
}

/// The file of the whole machine. The install script makes its folder, for administrators and the system alone.
pub fn of_machine() -> Option<PathBuf> {
    below("ProgramData")
}

/// The file to read, if there is one.
pub fn find() -> Option<PathBuf> {
    let named = std::env::var_os("STRONGROOM_CONFIG").filter(|file| !file.is_empty()).map(PathBuf::from);
    named.or_else(|| [of_account(), of_machine()].into_iter().flatten().find(|file| file.is_file()))
}
