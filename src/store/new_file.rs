//! Creates a token's files and directories so that everyone who may open the token can access them, no matter who
//! creates them.

use super::connection::io_error;
use super::parent_directory;
use rustix::fs::OFlags;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use strongroom_base::descriptors::avoid_standard_streams;
use strongroom_base::directory::{HeldPath, check_links, require_regular};
use strongroom_base::error::Result;

/// Creates a new file. If `owner_from` is set, the file gets that path's owner, so that files created by root stay
/// accessible to the token's owner. Fails if the path exists, which prevents symlink attacks.
pub fn create_file(path: &Path, mode: u32, owner_from: Option<&Path>) -> std::io::Result<File> {
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .and_then(avoid_standard_streams)?;
    copy_owner(&file, owner_from);
    grant_group_access(&file, path);
    Ok(file)
}

/// Opens a file that Strongroom itself has created beside a token. Whoever can write there may have replaced it, so this
/// follows no link and waits for no pipe.
pub fn open_side_file(path: &Path, options: &mut OpenOptions) -> std::io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    options.custom_flags(flags).open(path).and_then(require_regular)
}

/// Reads a small file as [`open_side_file`] opens it.
pub fn read_side_file(path: &Path) -> std::io::Result<Vec<u8>> {
    const MAX_LENGTH: u64 = 1 << 20;
    let mut content = Vec::with_capacity(256);
    open_side_file(path, File::options().read(true))?.take(MAX_LENGTH).read_to_end(&mut content)?;
    Ok(content)
}

/// Creates a directory and any missing parents, with mode 0700. With `owner_from`, they get that path's owner.
pub fn create_directory(directory: &Path, owner_from: Option<&Path>) -> Result<()> {
    check_links(directory).map_err(|e| io_error(directory, &e))?;
    if directory.as_os_str().is_empty() || directory.is_dir() {
        return Ok(());
    }
    directory.parent().map_or(Ok(()), |parent| create_directory(parent, owner_from))?;
    let held = HeldPath::of_name(directory.components().as_path()).map_err(|e| io_error(directory, &e))?;
    match DirBuilder::new().mode(0o700).create(held.as_path()) {
        // Another process created the directory concurrently, which counts as success.
        Err(_) if directory.is_dir() => return Ok(()),
        created => created.map_err(|e| io_error(directory, &e))?,
    }
    let flags = (OFlags::DIRECTORY | OFlags::NOFOLLOW).bits().cast_signed();
    if let Ok(created) = OpenOptions::new().read(true).custom_flags(flags).open(held.as_path()) {
        // A program's umask, such as 177, may have taken away the owner's own permissions.
        if let Ok(mode) = created.metadata().map(|created| created.mode())
            && mode & 0o700 != 0o700
        {
            created
                .set_permissions(Permissions::from_mode(mode | 0o700))
                .map_err(|e| io_error(directory, &e))?;
        }
        copy_owner(&created, owner_from);
        grant_group_access(&created, directory);
    }
    Ok(())
}

/// Gives the new file the owner and group of `owner_from`. Errors are ignored: only root can change ownership, and only
/// files created by root need the change.
pub(super) fn copy_owner(created: &File, owner_from: Option<&Path>) {
    if let Some(Ok(owner_from)) = owner_from.map(fs::metadata) {
        let _ = fchown(created, Some(owner_from.uid()), Some(owner_from.gid()));
    }
}

/// Copies a new file's owner permissions to its group if the directory is shared between Unix users, that is,
/// group-writable and setgid. The setgid bit has already given the file that group.
pub(super) fn grant_group_access(created: &File, path: &Path) {
    const SETGID_GROUP_WRITABLE: u32 = 0o2020;
    let is_shared = fs::metadata(parent_directory(path))
        .is_ok_and(|directory| directory.mode() & SETGID_GROUP_WRITABLE == SETGID_GROUP_WRITABLE);
    let Some(file) = created.metadata().ok().filter(|_| is_shared) else { return };
    let mode = file.mode() & 0o7777;
    // Ignore a failure to change the permissions, which happens if another user owns the file.
    let _ = created.set_permissions(Permissions::from_mode(mode | (mode & 0o700) >> 3));
}

/// Sets a file's times to the present, if it exists. It is not opened, because closing it would release POSIX locks.
pub(super) fn touch(path: &Path) {
    use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let _ = utimensat(
        CWD,
        path,
        &Timestamps { last_access: now, last_modification: now },
        AtFlags::SYMLINK_NOFOLLOW,
    );
}

/// Returns the first unused path that `build` makes of the suffixes `set-aside-1`, `set-aside-2`, and so on.
pub(crate) fn find_unused_set_aside_path(build: impl Fn(&str) -> PathBuf) -> PathBuf {
    let mut number = 1;
    loop {
        let path = build(&format!("set-aside-{number}"));
        if path.symlink_metadata().is_err() {
            return path;
        }
        number += 1;
    }
}
