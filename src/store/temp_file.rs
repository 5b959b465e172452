//! Temporary files for atomic creation: a new file is written under a temporary name in the target directory, then
//! moved into place. This module generates the names, and removes temporary files left by killed processes.

use super::new_file::create_file;
use super::parent_directory;
use super::side_files::give_token_access;
use std::ffi::OsStr;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};

/// The path of a file that is being written. The file is removed on drop, unless it has been given its final name.
pub struct Draft(pub PathBuf);

impl Draft {
    pub fn beside(target: &Path) -> Draft {
        Draft(temp_path_for(target))
    }

    /// Copies `source` durably to a draft beside the token file, with that file's owner and permissions.
    pub(crate) fn copy_of(mut source: &fs::File, token: &Path) -> std::io::Result<Draft> {
        let draft = Draft::beside(token);
        let mut copy = create_file(&draft.0, 0o600, None)?;
        std::io::copy(&mut source, &mut copy)?;
        give_token_access(token, copy.as_fd());
        copy.sync_all().map(|()| draft)
    }

    /// Replaces `target` atomically. That is durable if the file was synced.
    pub fn replace(&self, target: &Path) -> std::io::Result<()> {
        fs::rename(&self.0, target).and_then(|()| sync_parent_directory(target))
    }

    /// Like [`Draft::replace`], but fails if `target` exists.
    pub(crate) fn link(&self, target: &Path) -> std::io::Result<()> {
        fs::hard_link(&self.0, target)?;
        // A power failure must not leave a second name for a key.
        let _ = fs::remove_file(&self.0);
        sync_parent_directory(target)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Fails if a WAL or journal from an earlier database exists next to `path`, because SQLite would apply it to the new
/// file. The leftover file is not deleted, because it may hold the earlier token's last commits.
pub(crate) fn check_no_leftover_wal(path: &Path) -> Result<()> {
    for suffix in ["-wal", "-journal"] {
        let mut log = path.to_owned().into_os_string();
        log.push(suffix);
        if fs::metadata(&log).is_ok_and(|log| log.len() > 0) {
            return Err(Error::DeviceError.because(format_args!(
                "{} was left by a token file that no longer exists, and would corrupt a new token file: move it \
                 elsewhere first",
                Path::new(&log).display()
            )));
        }
    }
    Ok(())
}

/// The age at which a temporary file counts as abandoned. Writing one takes only seconds.
const STALE_TEMP_FILE_AGE: Duration = Duration::from_secs(600);

/// Returns whether `name` is a temporary file that `temp_path_for` generated for `path`, or the WAL, WAL index or
/// journal of such a file.
fn is_temp_file(path: &Path, name: &OsStr) -> bool {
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

/// Removes temporary files left by killed processes. Uses their age rather than the PID in the name, which may belong
/// to another container.
fn remove_stale_temp_files(path: &Path) {
    let Ok(entries) = fs::read_dir(parent_directory(path)) else { return };
    for entry in entries.flatten().filter(|entry| is_temp_file(path, &entry.file_name())) {
        let modified = entry.metadata().and_then(|file| file.modified()).ok();
        if modified.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > STALE_TEMP_FILE_AGE) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Returns an unused temporary path next to `path`. Removes any file that a dead process left under that name.
pub(crate) fn temp_path_for(path: &Path) -> PathBuf {
    static TEMP_FILE_COUNTER: AtomicU64 = AtomicU64::new(0);
    remove_stale_temp_files(path);
    let number = TEMP_FILE_COUNTER.fetch_add(1, Ordering::Relaxed);
    let temp_path = path.with_extension(format!("draft-{}-{number}", std::process::id()));
    let _ = fs::remove_file(&temp_path);
    temp_path
}

/// Creates a file for reading and writing next to `path`, and removes its name, so that it ends with its descriptor.
pub fn create_anonymous_file(path: &Path) -> std::io::Result<fs::File> {
    let temp_path = temp_path_for(path);
    let file = fs::File::options().read(true).write(true).create_new(true).mode(0o600).open(&temp_path)?;
    fs::remove_file(&temp_path).map(|()| file)
}

/// Syncs the directory that contains `path`, making its entries durable.
pub fn sync_parent_directory(path: &Path) -> std::io::Result<()> {
    fs::File::open(parent_directory(path))?.sync_all()
}
