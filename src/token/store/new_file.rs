//! New files and folders of a token: they are for all who may open the token, whoever makes them.

use super::connection::io;
use super::folder_of;
use rustix::fs::OFlags;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use strongroom_base::error::Result;

/// Makes a file. With `like`, it gets the owner of that one: what root makes for somebody's token, they could not open
/// otherwise. Fails if there is one already: it may be a link that leads root elsewhere.
pub fn make_file(path: &Path, mode: u32, like: Option<&Path>) -> std::io::Result<File> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    give(&file, like);
    share(path);
    Ok(file)
}

/// Makes a folder with mode 0700, unless it is there, and those above it. With `like`, they get its owner.
pub fn make_folder(folder: &Path, like: Option<&Path>) -> Result<()> {
    if folder.as_os_str().is_empty() || folder.is_dir() {
        return Ok(());
    }
    folder.parent().map_or(Ok(()), |above| make_folder(above, like))?;
    match DirBuilder::new().mode(0o700).create(folder) {
        // Another process was faster.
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

/// Only root can, and only root has to.
fn give(made: &File, like: Option<&Path>) {
    if let Some(Ok(like)) = like.map(fs::metadata) {
        let _ = fchown(made, Some(like.uid()), Some(like.gid()));
    }
}

/// Gives the group of a new file's folder what the file's owner may do, if several Unix users share the folder: if it is
/// writable for its group and has the setgid bit, by which the file is the group's already.
fn share(path: &Path) {
    const SHARED: u32 = 0o2020;
    let is_shared = fs::metadata(folder_of(path)).is_ok_and(|folder| folder.mode() & SHARED == SHARED);
    let Some(file) = fs::metadata(path).ok().filter(|_| is_shared) else { return };
    let mode = file.mode() & 0o7777;
    // Somebody else's file stays as it is.
    let _ = fs::set_permissions(path, Permissions::from_mode(mode | (mode & 0o700) >> 3));
}
