//! Keeps SQLite's side files, the WAL and its index, from defeating what people do to a token's directory: `chown -R`,
//! `setfacl -R`, hard links and copies. Every step may fail, and leaves SQLite's own behaviour then.

use super::acl;
use super::inspection::InspectedFile;
use super::location::count_links;
use super::reader::{WAL_INDEX_SUFFIX, WAL_SUFFIX, access_error, sidecar_path};
use super::temp_file::Draft;
use rustix::fs::{Access, FileType, Gid, Mode, OFlags, Uid, fchmod, fchown, fstat, lstat};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

/// Returns whether the side files stay when the last connection closes.
///
/// They stay for the drop-in, because scripts copy and link its directories at any time: no file then vanishes under
/// `tar`, a saved copy's empty WAL overwrites a filled one, and hard links share one WAL.
pub(crate) fn are_kept(token: &Path, is_drop_in: bool) -> bool {
    is_drop_in || count_links(token) > 1
}

/// Gives a side file the token file's owner, group, mode and ACL, as far as this process may set them.
pub(crate) fn give_token_access(token: &Path, file: BorrowedFd<'_>) {
    let (Ok(wanted), Ok(mut present)) = (lstat(token), fstat(file)) else { return };
    // A file with a second name may be anybody's.
    if present.st_nlink != 1 || FileType::from_raw_mode(wanted.st_mode) != FileType::RegularFile {
        return;
    }
    if (present.st_uid, present.st_gid) != (wanted.st_uid, wanted.st_gid) {
        let group = Some(Gid::from_raw(wanted.st_gid));
        let _ =
            fchown(file, Some(Uid::from_raw(wanted.st_uid)), group).or_else(|_| fchown(file, None, group));
        present = fstat(file).unwrap_or(present);
    }
    let _ = acl::grant_same_access((token, &wanted), (file, &present));
    if present.st_mode & 0o777 != wanted.st_mode & 0o777 {
        let _ = fchmod(file, Mode::from_raw_mode(wanted.st_mode & 0o777));
    }
}

/// Returns the side files that another account has left without admitting this one, and those that a hard link shares
/// with a different token file.
pub(crate) fn list_unusable(token: &Path) -> Vec<PathBuf> {
    let is_unusable = |file: &PathBuf| match count_links(file) {
        0 => false,
        links if links > 1 && links > count_links(token) => true,
        _ => access_error(file, Access::READ_OK | Access::WRITE_OK) == Some(Errno::ACCESS),
    };
    let mut files = Vec::from([WAL_INDEX_SUFFIX, WAL_SUFFIX].map(|suffix| sidecar_path(token, suffix)));
    files.retain(is_unusable);
    files.retain(|_| access_error(token, Access::WRITE_OK).is_none());
    files
}

/// Removes the unusable side files if no process has the token open. A filled WAL is replaced by a copy instead.
pub(crate) fn replace_unusable(token: &InspectedFile<'_>) {
    let unusable = list_unusable(token.path);
    if unusable.is_empty() || !token.try_lock() {
        return;
    }
    for file in unusable {
        let is_needed = file == sidecar_path(token.path, WAL_SUFFIX)
            && !file.symlink_metadata().is_ok_and(|wal| wal.len() == 0);
        let _ = if is_needed { replace_by_copy(token.path, &file) } else { fs::remove_file(&file) };
    }
}

fn replace_by_copy(token: &Path, wal: &Path) -> std::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let source = File::from(rustix::fs::open(wal, flags, Mode::empty())?);
    Draft::copy_of(&source, token)?.replace(wal)
}
