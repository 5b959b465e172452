//! Keeps SQLite's WAL and its index from defeating what scripts for SoftHSM2 do to a token's directory: `chown -R`,
//! `chmod -R`, and copying a saved directory over it. Every step may fail, and leaves SQLite's own behaviour then.

use super::new_file::create_file;
use super::reader::{WAL_INDEX_SUFFIX, WAL_SUFFIX, access_error, sidecar_path};
use rustix::fs::Access;
use rustix::io::Errno;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

/// Lives as long as a token of the drop-in is open.
pub(crate) struct DropInFiles {
    token: PathBuf,
}

impl DropInFiles {
    /// Removes an empty WAL that another account has left, if it would keep this one from writing.
    pub(crate) fn new(token: &Path) -> DropInFiles {
        let files = DropInFiles { token: token.to_owned() };
        if access_error(&sidecar_path(token, WAL_SUFFIX), Access::WRITE_OK) == Some(Errno::ACCESS)
            && access_error(token, Access::WRITE_OK).is_none()
        {
            files.remove_unused_wal();
        }
        files
    }

    /// SQLite gives its files the token's mode, but the token's group only if it runs as root.
    pub(crate) fn share_with_group(&self) {
        let Ok(token) = fs::metadata(&self.token) else { return };
        for path in [WAL_SUFFIX, WAL_INDEX_SUFFIX].map(|suffix| sidecar_path(&self.token, suffix)) {
            if !rustix::process::geteuid().is_root()
                && path.symlink_metadata().is_ok_and(|file| file.gid() != token.gid())
            {
                let _ = lchown(path, None, Some(token.gid()));
            }
        }
    }

    fn remove_unused_wal(&self) {
        let wal = sidecar_path(&self.token, WAL_SUFFIX);
        // Whoever uses the WAL has created its index.
        if wal.metadata().is_ok_and(|file| file.len() == 0)
            && !sidecar_path(&self.token, WAL_INDEX_SUFFIX).exists()
        {
            let _ = fs::remove_file(wal);
        }
    }
}

impl Drop for DropInFiles {
    /// Leaves an empty WAL. If a saved copy had none, a WAL that a program has left since would outlast copying it back,
    /// and corrupt the older file.
    fn drop(&mut self) {
        if let Ok(token) = fs::metadata(&self.token)
            && access_error(&self.token, Access::WRITE_OK).is_none()
            && let Ok(wal) = create_file(&sidecar_path(&self.token, WAL_SUFFIX), 0o600, Some(&self.token))
        {
            let _ = wal.set_permissions(Permissions::from_mode(token.mode() & 0o777));
            // A group that can only read could not remove it.
            if fchown(&wal, None, Some(token.gid())).is_err() && token.mode() & 0o064 == 0o040 {
                self.remove_unused_wal();
            }
        }
    }
}
