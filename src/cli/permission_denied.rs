//! Diagnoses a token file that this account cannot read, typically a shared token named in the system-wide
//! configuration.

use rustix::io::Errno;
use std::path::Path;
use strongroom_base::access::{Access, check_access};
use strongroom_base::hint::{Hint, hint};
use strongroom_model::config::Config;

/// Returns a description and a remedy if this account lacks permission to open the token's file, and `None` otherwise.
pub(crate) fn diagnose_unreadable_token(token: &Path) -> Option<(String, Hint)> {
    // Opening and closing the file instead would release the locks that SQLite holds on it in this process.
    if check_access(token, Access::READ_OK) != Err(Errno::ACCESS) {
        return None;
    }
    let found = format!("This account may not read the token {}", token.display());
    let mut next = hint!("its owner can grant access to a group: `strongroom slot share GROUP`.");
    let own = Config::default_token_path();
    if own != token && own.exists() {
        next += format!(
            " Your own token is intact, in {}. To use it again: `mkdir -p ~/.config/strongroom; touch \
             ~/.config/strongroom/config.toml`.",
            own.display()
        );
    }
    Some((found, next))
}
