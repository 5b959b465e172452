//! Lets programs use a token file that has several hard links, as `cp -al` and build systems make them.
//!
//! Each name has a WAL of its own, unless that was linked too, and only one WAL can be in use at a time. So while there
//! are several links, writers empty the WAL after every commit, and record their name in an extended attribute of the
//! file. Under any other name, the file counts as complete only while the recorded name's WAL is empty:
//!
//! * If a killed process has left that WAL filled, it is applied first.
//! * If it is out of reach, the file is verified first, because a checkpoint may have been interrupted.
//! * If processes are using it, a program reads the file alone, without locks, and cannot write. It notices their
//!   checkpoints by the file's modification time.

use super::connection::{self, CheckpointFailure};
use super::location::{count_links, file_id, report_setup_error};
use super::reader::{WAL_SUFFIX, is_wal_empty, sidecar_path};
use super::vfs;
use rusqlite::Connection;
use rustix::fs::{
    AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, XattrFlags, fsetxattr, fsync, lgetxattr, utimensat,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::real_path::real_path;
use strongroom_base::time::since_epoch;

/// The path, without symbolic links, under which the file was last opened for writing while it had several links.
const NAME_ATTRIBUTE: &str = "user.strongroom.name";

fn read_attribute(token: &Path) -> Option<PathBuf> {
    let mut value = [0; libc::PATH_MAX as usize];
    let length = lgetxattr(token, NAME_ATTRIBUTE, &mut value[..]).ok()?;
    Some(OsStr::from_bytes(&value[..length]).into())
}

/// Returns the recorded name, unless it no longer leads to this file, as in a copy that has kept the attribute.
fn read_recorded_name(token: &Path) -> Option<PathBuf> {
    read_attribute(token)
        .filter(|name| has_same_inode(name, token) && real_path(name).is_ok_and(|real| real == *name))
}

/// Returns the recorded name of a file with several links, if that name is gone or out of reach, and its WAL with it.
pub(crate) fn find_lost_name(token: &Path) -> Option<PathBuf> {
    (count_links(token) > 1 && read_recorded_name(token).is_none()).then(|| read_attribute(token)).flatten()
}

fn has_same_inode(one: &Path, other: &Path) -> bool {
    one == other || file_id(one).is_ok_and(|one| file_id(other).is_ok_and(|other| one == other))
}

fn has_same_wal(one: &Path, other: &Path) -> bool {
    has_same_inode(&sidecar_path(one, WAL_SUFFIX), &sidecar_path(other, WAL_SUFFIX))
}

/// Returns another name of the file whose WAL may hold commits that the file lacks.
pub(crate) fn find_name_with_filled_wal(token: &Path) -> Option<PathBuf> {
    if count_links(token) < 2 {
        return None;
    }
    read_recorded_name(token).filter(|name| !is_wal_empty(name) && !has_same_wal(name, token))
}

/// Returns whether the processes that have the file open use the WAL of the recorded name.
pub(crate) fn is_used_under_recorded_name(token: &Path, connection: &Connection) -> bool {
    read_recorded_name(token).is_some_and(|name| vfs::do_others_use_wal_at(connection, &name))
}

/// Records this name before anything is written under it. `connection` must have opened the WAL, which keeps other names
/// out. Nothing is recorded on a file system without extended attributes.
pub(crate) fn record_name(token: &Path, connection: &Connection) -> Result<()> {
    if let Some(other) = find_name_with_filled_wal(token) {
        return Err(build_filled_wal_error(token, &other));
    }
    if count_links(token) > 1
        && !read_recorded_name(token).is_some_and(|name| has_same_wal(&name, token))
        && let Some(file) = vfs::token_descriptor(connection)
    {
        let name = token.as_os_str().as_bytes();
        let _ = fsetxattr(file, NAME_ATTRIBUTE, name, XattrFlags::empty()).and_then(|()| fsync(file));
    }
    Ok(())
}

pub(crate) fn build_filled_wal_error(token: &Path, other: &Path) -> Error {
    let reason = format!(
        "{} was last written through its hard link {other}, and may lack changes that are in {other}{WAL_SUFFIX}: open the token under that \
         name first, and do not delete that file",
        token.display(),
        other = other.display()
    );
    report_setup_error(Error::TokenNotRecognized, reason)
}

pub(crate) fn build_lost_name_error(token: &Path, lost: &Path) -> Error {
    let reason = format!(
        "{} fails verification. It was last written through its hard link {lost}, and may lack changes that are in \
         {lost}{WAL_SUFFIX}: if that directory still exists anywhere, open the token there first. Otherwise copy this \
         directory without hard links, and run `strongroom verify` on the copy",
        token.display(),
        lost = lost.display()
    );
    report_setup_error(Error::TokenNotRecognized, reason)
}

/// Empties the WAL of a file with several links.
pub(crate) fn empty_wal(
    token: &Path,
    connection: &mut Connection,
    wait: Duration,
) -> std::result::Result<(), CheckpointFailure> {
    // The file may have got its second link since it was opened.
    let _ = record_name(token, connection).inspect_err(Error::log);
    if !is_wal_empty(token) {
        connection::truncate_wal(connection, wait)?;
        make_next_change_detectable(token);
    }
    Ok(())
}

/// The kernel gives two writes within one tick the same time, so readers would wait for the next tick. Only the file's
/// owner may set a more precise time.
fn make_next_change_detectable(token: &Path) {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: since_epoch().try_into().unwrap_or_default(),
    };
    let _ = utimensat(CWD, token, &times, AtFlags::SYMLINK_NOFOLLOW);
}
