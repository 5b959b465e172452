//! Drafts: a new file is written under a temporary name beside its place, and then put there whole. This module gives
//! the names, and removes drafts that killed processes left.

use super::folder_of;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};

/// Refuses a place beside which SQLite's log of a former file lies: the first program to open the new file would write
/// that log into it. The log is never removed here, because it may hold the former token's last commits.
pub fn no_log_beside(path: &Path) -> Result<()> {
    for suffix in ["-wal", "-journal"] {
        let mut log = path.to_owned().into_os_string();
        log.push(suffix);
        if fs::metadata(&log).is_ok_and(|log| log.len() > 0) {
            return Err(Error::DeviceError.because(format_args!(
                "{} was left by a token file that is gone, and would be mixed into a new one: move it away first",
                Path::new(&log).display()
            )));
        }
    }
    Ok(())
}

/// The age after which a draft counts as abandoned: making one takes seconds.
const STALE: Duration = Duration::from_secs(600);

/// Whether a file's name is one that `draft_of` gave for `path`, or one of SQLite's beside it.
fn is_draft(path: &Path, name: &OsStr) -> bool {
    let (Some(stem), Some(name)) = (path.file_stem().and_then(OsStr::to_str), name.to_str()) else {
        return false;
    };
    let Some(rest) = name.strip_prefix(stem).and_then(|rest| rest.strip_prefix(".draft-")) else {
        return false;
    };
    let number = |part: Option<&str>| {
        part.is_some_and(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let mut parts = rest.split('-');
    number(parts.next())
        && number(parts.next())
        && matches!(parts.next(), None | Some("wal" | "shm" | "journal"))
        && parts.next().is_none()
}

/// Removes drafts that killed processes left. Goes by their age: a process may be in another container, where its
/// number means nothing.
fn remove_stale_drafts(path: &Path) {
    let Ok(entries) = fs::read_dir(folder_of(path)) else { return };
    for entry in entries.flatten().filter(|entry| is_draft(path, &entry.file_name())) {
        let modified = entry.metadata().and_then(|file| file.modified()).ok();
        if modified.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > STALE) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// A temporary name beside `path` that nobody else uses now. Removes a file that a dead process left under this name.
pub fn draft_of(path: &Path) -> PathBuf {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    remove_stale_drafts(path);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let draft = path.with_extension(format!("draft-{}-{number}", std::process::id()));
    let _ = fs::remove_file(&draft);
    draft
}

/// Makes the names in a file's folder durable.
pub fn sync_folder(path: &Path) -> std::io::Result<()> {
    fs::File::open(folder_of(path))?.sync_all()
}
