//! Lets programs use a token file that has several hard links, as `cp -al` and build systems make them.
//!
//! Each name has a WAL of its own, unless that was linked too. So while there are several links, every commit is
//! checkpointed before it is acknowledged, and the next name finds the token file complete.
//!
//! Only one WAL can be in use at a time. A program that finds the file open with another reads the file alone, without
//! locks, and cannot write. It relies on the [`FileSignal`]s of those who have the file open, and notices their
//! checkpoints by the file's modification time.

use super::connection::{self, CheckpointFailure};
use super::location::count_links;
use super::reader::{TIMESTAMP_GRANULARITY, is_wal_empty};
use super::vfs::{self, FileSignal};
use rusqlite::Connection;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use std::path::Path;
use std::time::Duration;
use strongroom_base::error::{self, Error};
use strongroom_base::real_path::real_path;
use strongroom_base::time::since_epoch;
use strongroom_model::config::SlotConfig;

/// Empties the WAL, and tells the readers under other names. After a failure they stay out, because the file may lack a
/// withdrawal, until a later attempt succeeds or this process closes the file.
pub(crate) fn empty_wal(
    token: &Path,
    connection: &mut Connection,
    wait: Duration,
) -> Result<(), CheckpointFailure> {
    if !is_wal_empty(token) {
        vfs::set_signal(connection, FileSignal::Incomplete, true);
        connection::try_truncate_wal(connection, wait)?;
        make_next_change_detectable(token);
    }
    vfs::set_signal(connection, FileSignal::Incomplete, false);
    vfs::set_signal(connection, FileSignal::CheckpointsEachCommit, true);
    Ok(())
}

/// Returns whether other processes have the file open, and say that it is complete without their WAL.
pub(crate) fn is_kept_complete_by_others(connection: &Connection) -> bool {
    vfs::is_signalled(connection, FileSignal::CheckpointsEachCommit)
        && !vfs::is_signalled(connection, FileSignal::Incomplete)
}

/// Fails if the seal's file was linked along with the token file. A new key would replace only this name of it, and the
/// other directories would be left with a key that no longer opens their token.
pub fn check_seal_is_replaceable(slot: &SlotConfig) -> error::Result<()> {
    let has_links = |path: &Path| real_path(path).is_ok_and(|path| count_links(&path) > 1);
    match slot.seal.file().filter(|seal| has_links(seal) && has_links(&slot.path)) {
        None => Ok(()),
        Some(seal) => Err(Error::ActionProhibited.because(format!(
            "the token file and {} have other hard links, where a new key would be missing; remove those, or \
             replace this directory by a real copy",
            seal.display()
        ))),
    }
}

/// The kernel gives two writes within one tick the same time. Only the file's owner may set a more precise one.
fn make_next_change_detectable(token: &Path) {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: since_epoch().try_into().unwrap_or_default(),
    };
    if utimensat(CWD, token, &times, AtFlags::SYMLINK_NOFOLLOW).is_err() {
        std::thread::sleep(TIMESTAMP_GRANULARITY);
    }
}
