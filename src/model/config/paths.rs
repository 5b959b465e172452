//! Default paths of the configuration and the tokens, and access to environment variables.

#[cfg(windows)]
use crate::config::windows::find as find_default;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// Returns the path of the configuration file: the one that C_Initialize's `argument` names, or else the default.
/// Returns `None` if there is no file.
pub(super) fn find(argument: Option<&str>) -> Option<PathBuf> {
    if let Some(text) = argument {
        let path = Path::new(text.strip_prefix("config=").unwrap_or(text));
        if text.starts_with("config=") || path.is_file() {
            return Some(path.to_owned());
        }
    }
    find_default()
}

#[cfg(unix)]
fn find_default() -> Option<PathBuf> {
    if let Some(path) = variable("STRONGROOM_CONFIG") {
        return Some(path.into());
    }
    let home = base_directory("XDG_CONFIG_HOME", ".config")
        .map(|directory| directory.join("strongroom/config.toml"));
    [home, Some("/etc/strongroom/config.toml".into())].into_iter().flatten().find(|path| path.is_file())
}

static IS_ENVIRONMENT_IGNORED: AtomicBool = AtomicBool::new(false);

/// Ignores environment variables from now on. A privileged program (set-user-ID, file capabilities) needs this, because
/// the user who started it could otherwise use the variables to make it open arbitrary files.
pub fn distrust_environment() {
    IS_ENVIRONMENT_IGNORED.store(true, Ordering::Relaxed);
}

pub fn is_environment_distrusted() -> bool {
    IS_ENVIRONMENT_IGNORED.load(Ordering::Relaxed)
}

/// Returns the value of an environment variable. Returns `None` if it is unset or empty, or after
/// `distrust_environment` was called.
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty() && !is_environment_distrusted())
}

/// Returns an XDG base directory: the value of the variable, or else a directory under `HOME`.
pub fn base_directory(variable: &str, under_home: &str) -> Option<PathBuf> {
    let set = |name: &str| self::variable(name).map(PathBuf::from);
    set(variable).or_else(|| set("HOME").map(|home| home.join(under_home)))
}

/// Resolves a path from the configuration file. A leading `~` or `$HOME` is the home directory, and a relative path
/// starts at `directory`.
pub(super) fn resolve_path(directory: &Path, path: &Path) -> PathBuf {
    let plain = directory.join(path);
    let below = ["~", "$HOME", "${HOME}"].iter().find_map(|home| path.strip_prefix(home).ok());
    match (below, variable("HOME")) {
        // Expand `~` only if the unexpanded path does not exist. Earlier versions created a directory literally named
        // `~`, which may still contain tokens.
        (Some(below), Some(home)) if !plain.exists() => Path::new(&home).join(below),
        _ => plain,
    }
}

/// The directory for tokens whose path is not configured.
pub(super) fn data_directory() -> PathBuf {
    base_directory("XDG_DATA_HOME", ".local/share")
        .map_or_else(|| "/var/lib/strongroom".into(), |directory| directory.join("strongroom"))
}
