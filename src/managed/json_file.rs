//! The small JSON files in a managed etcd's directory.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// Returns `None` if the file is missing or malformed.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match strongroom_base::text::read_small(path) {
        Ok(text) => Ok(serde_json::from_slice(&text).ok()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces the file atomically and durably.
pub(crate) fn save(path: &Path, contents: &impl Serialize) -> io::Result<()> {
    let draft = strongroom_store::Draft::beside(path);
    let mut file = File::create_new(&draft.0)?;
    file.write_all(&serde_json::to_vec(contents)?)?;
    // A command that root runs writes this file for the service's account.
    let directory = File::open(path.parent().ok_or(ErrorKind::InvalidInput)?)?;
    let owner = rustix::fs::fstat(&directory)?;
    let _ = std::os::unix::fs::fchown(&file, Some(owner.st_uid), Some(owner.st_gid));
    rustix::fs::fchmod(&file, rustix::fs::Mode::from_raw_mode(owner.st_mode & 0o660))?;
    file.sync_all()?;
    draft.replace(path)
}
