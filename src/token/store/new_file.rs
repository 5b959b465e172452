//! Creates a token's files and directories so that everyone who may open the token can access them, no matter who
//! creates them.

use super::connection::io;
use super::folder_of;
use rustix::fs::OFlags;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use strongroom_base::error::Result;

/// Creates a file. With `owner_from`, it gets that path's owner; otherwise a user could not open what root created for
/// their token. Fails if the path exists, since it may be a symlink planted to redirect root.
pub fn make_file(path: &Path, mode: u32, like: Option<&Path>) -> std::io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    give(&file, like);
    share(path);
    Ok(file)
}

/// Creates a directory and any missing parents, with mode 0700. With `owner_from`, they get that path's owner.
pub fn make_folder(folder: &Path, like: Option<&Path>) -> Result<()> {
    if folder.as_os_str().is_empty() || folder.is_dir() {
        return Ok(());
    }
    folder.parent().map_or(Ok(()), |above| make_folder(above, like))?;
    match DirBuilder::new().mode(0o700).create(folder) {
        // Another process created it first.
        Err(_) if folder.is_dir() => return Ok(()),
        made => made.map_err(|e| io(folder, &e))?,
    }
    let flags = (OFlags::DIRECTORY | OFlags::NOFOLLOW).bits().cast_signed();
    if let Ok(made) = OpenOptions::new().read(true).custom_flags(flags).open(folder) {
        give(&made, like);
    }
    share(folder);
    Ok(())
}

/// Copies the owner and group of `owner_from`. Errors are ignored: only root can do this, and only root needs to.
fn give(made: &File, like: Option<&Path>) {
    if let Some(Ok(like)) = like.map(fs::metadata) {
        let _ = fchown(made, Some(like.uid()), Some(like.gid()));
    }
}

/// Copies a new file's owner permissions to its group if the directory is shared between Unix users, that is,
/// group-writable and setgid. The setgid bit has already given the file that group.
fn share(path: &Path) {
    const SHARED: u32 = 0o2020;
    let is_shared = fs::metadata(folder_of(path)).is_ok_and(|folder| folder.mode() & SHARED == SHARED);
    let Some(file) = fs::metadata(path).ok().filter(|_| is_shared) else { return };
    let mode = file.mode() & 0o7777;
    // Ignore failure: a file owned by another user stays as it is.
    let _ = fs::set_permissions(path, Permissions::from_mode(mode | (mode & 0o700) >> 3));
}
