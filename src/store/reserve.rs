//! Reserved disk space, so that failed logins can be counted even on a full disk.
//!
//! A preallocated one-megabyte file sits next to the token file. When the disk is full, a write restarts the WAL and
//! releases chunks of the reserve until it fits. The reserve is refilled as soon as there is space. Only failed-login
//! counters may use it; otherwise an attacker who fills the disk could guess passwords without limit.

use super::checkpoints::READER_TIMEOUT;
use super::connection::{self, FORK_LOCK};
use super::new_file::{create_file, open_side_file};
use super::reader::sidecar_path;
use super::side_files::give_token_access;
use super::{Store, WriteTransaction, change};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Code, Error, Result};

/// The number of bytes of reserved disk space that are released at a time. Updating one failed-login counter needs two
/// to four such chunks.
const RESERVE_CHUNK_SIZE: u64 = 32 << 10;
const RESERVE_SIZE: u64 = 32 * RESERVE_CHUNK_SIZE;
/// The length of the reserve that is enough to record a failed login, with a wide margin. Below it, a correct password
/// must write too, so that it fails whenever a wrong one cannot be counted.
const SUFFICIENT_RESERVE: u64 = RESERVE_SIZE / 2;
/// The free disk space that is required before the reserve file is created. That file sets aside space for recording
/// failed logins on a full disk.
const MIN_FREE_SPACE_FOR_RESERVE: u64 = 8 * RESERVE_SIZE;

/// A preallocated file that sets aside disk space, so that failed logins can still be recorded when the disk is full.
pub(crate) struct DiskReserve {
    path: PathBuf,
}

impl DiskReserve {
    /// Returns the reserve for the token file at this path.
    pub(crate) fn of(token: &Path) -> DiskReserve {
        DiskReserve { path: sidecar_path(token, "-reserve") }
    }

    fn length(&self) -> u64 {
        std::fs::symlink_metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Returns the length if the disk holds all of it, and 0 for a file that cannot release it: a sparse one, as a copy
    /// or an archive may leave, or one with another hard link.
    fn allocated_length(&self) -> u64 {
        const STAT_BLOCK_SIZE: u64 = 512;
        let file = std::fs::symlink_metadata(&self.path).ok();
        file.filter(|file| file.blocks() >= file.len() / STAT_BLOCK_SIZE && file.nlink() == 1)
            .map_or(0, |file| file.len())
    }

    /// Opens the reserve file for resizing. Symlinks and hard links are rejected, so that root cannot be tricked into
    /// resizing another file when it works in a user's directory.
    fn open(&self) -> std::io::Result<File> {
        let file = open_side_file(&self.path, OpenOptions::new().write(true))?;
        if file.metadata()?.nlink() == 1 { Ok(file) } else { Err(ErrorKind::InvalidInput.into()) }
    }

    /// Grows the reserve file to at least `to` bytes. Returns `false` only if the disk is full. Other failures, such as
    /// a file system without preallocation, return `true`.
    fn grow(&self, token: &Path, to: u64) -> bool {
        let mut length = self.allocated_length();
        if length >= to || !self.path.exists() && !has_space_for_reserve(token) {
            return true;
        }
        let Ok(file) = self.open_or_create(token) else { return true };
        while length < to {
            if let Err(error) = fallocate(&file, FallocateFlags::empty(), length, RESERVE_CHUNK_SIZE) {
                return !matches!(error, Errno::NOSPC | Errno::DQUOT);
            }
            length += RESERVE_CHUNK_SIZE;
        }
        true
    }

    /// Tries to refill the reserve file, and returns `true` if it exists but the disk is too full to refill it.
    fn is_depleted(&self, token: &Path) -> bool {
        self.length() < RESERVE_SIZE && self.path.exists() && !self.grow(token, RESERVE_SIZE)
    }

    /// Returns whether the disk has free space beyond the full reserve file, by briefly allocating one more chunk.
    fn has_spare_space(&self, token: &Path) -> bool {
        let has = self.grow(token, RESERVE_SIZE + RESERVE_CHUNK_SIZE);
        if self.length() > RESERVE_SIZE {
            let _ = self.truncate(RESERVE_SIZE);
        }
        has
    }

    fn truncate(&self, length: u64) -> std::io::Result<()> {
        self.open()?.set_len(length)
    }

    /// Opens the file, creating it if needed with the same permissions as the token file.
    fn open_or_create(&self, token: &Path) -> std::io::Result<File> {
        match create_file(&self.path, 0o600, None) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.open(),
            created => created.inspect(|file| give_token_access(token, file.as_fd())),
        }
    }

    /// Shrinks the reserve file by one chunk to free disk space. Returns `false` if no space could be freed.
    fn release_chunk(&self) -> bool {
        let length = self.length();
        let truncate = || self.truncate(length.saturating_sub(RESERVE_CHUNK_SIZE));
        length > 0 && truncate().or_else(|_| std::fs::remove_file(&self.path)).is_ok()
    }
}

/// Returns the free bytes on this file's file system, or `None` if unknown.
pub fn free_disk_space(file: &Path) -> Option<u64> {
    let disk = statvfs(file).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn has_space_for_reserve(token: &Path) -> bool {
    free_disk_space(token).is_some_and(|free| free >= MIN_FREE_SPACE_FOR_RESERVE)
}

impl Store {
    /// Prepares for an ordinary write. Returns `DeviceMemory` if the only free disk space is that set aside for
    /// recording failed logins.
    pub(super) fn prepare_to_write(&self) -> Result<()> {
        // This notices if the process has lost its locks, and with them its WAL. The write then opens the file again.
        self.connector.unlinked_wal();
        self.close_read_only_reader();
        match self.connector.disk_reserve().is_depleted(self.connector.resolved_path()) {
            true => Err(Error::DeviceMemory
                .because("the disk is full, except for the space reserved for recording failed logins")),
            false => Ok(()),
        }
    }

    /// Returns whether a failed login could be recorded now, because enough of the reserve or of free space remains.
    /// Refills the reserve if possible.
    pub fn can_record_failed_login(&self) -> bool {
        // SQLite may have to create its log, and the reserve holds no inode for that.
        if statvfs(self.connector.resolved_path()).is_ok_and(|disk| disk.f_files > 0 && disk.f_favail == 0) {
            return false;
        }
        // Every login asks, so a full reserve costs only one system call.
        let reserve = self.connector.disk_reserve();
        if reserve.allocated_length() >= RESERVE_SIZE {
            return true;
        }
        // The free space that the file system reports is of no use beyond a quota, at which refilling fails.
        let is_disk_full = !self.refill_disk_reserve();
        reserve.allocated_length() >= SUFFICIENT_RESERVE
            || !is_disk_full
                && free_disk_space(self.connector.resolved_path()).is_none_or(|free| free >= RESERVE_SIZE)
    }

    /// Refills the file that sets aside disk space for recording failed logins. Returns `false` if the disk is too
    /// full.
    pub fn refill_disk_reserve(&self) -> bool {
        self.connector.disk_reserve().grow(self.connector.resolved_path(), RESERVE_SIZE)
    }

    /// Runs `f` in a write transaction that may use the disk space set aside for recording failed logins. On a full
    /// disk, that space is released in chunks and `f` is retried; `f` must skip optional writes. Returns `DeviceMemory`
    /// once the space is used up.
    pub fn write_from_reserve<T>(
        &self,
        mut f: impl FnMut(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        self.connector.check_not_moved()?;
        let _gate = FORK_LOCK.read();
        loop {
            self.close_read_only_reader();
            // When there is no space for the WAL or WAL index, SQLite may report an I/O or read-only error instead of
            // disk-full. All three errors are therefore treated as a possibly full disk.
            let error = match self.write_unbatched(&mut f) {
                Err(error)
                    if matches!(
                        error.code(),
                        Code::DeviceMemory | Code::DeviceError | Code::TokenWriteProtected
                    ) =>
                {
                    error
                }
                other => return other,
            };
            let reserve = self.connector.disk_reserve();
            if error != Error::DeviceMemory && reserve.has_spare_space(self.connector.resolved_path()) {
                return Err(error);
            }
            if !reserve.release_chunk() {
                return Err(Error::DeviceMemory.because(
                    "the disk is full, and the space reserved for recording failed logins is used up",
                ));
            }
        }
    }

    /// Runs `f` in its own write transaction, which is not combined with other threads' writes.
    fn write_unbatched<T>(&self, f: &mut impl FnMut(&mut WriteTransaction<'_>) -> Result<T>) -> Result<T> {
        let mut connection = self.connector.writer()?;
        connection::restart_wal(&mut connection);
        let result = change::with_write_transaction(&connection, &self.keys, |change| {
            change.uses_reserve = true;
            f(change)
        })?;
        // Unless another name needs the commit, the WAL keeps its disk space for the next one.
        if self.connector.has_several_links() {
            let _ = self.connector.empty_wal(&mut connection, READER_TIMEOUT);
        }
        Ok(result)
    }

    /// Refills the file that sets aside disk space for failed logins, if part of it was used. The SQLite connections
    /// are closed first, which frees the space that the WAL occupies.
    pub(super) fn close_connections_and_refill_reserve(&mut self) {
        let reserve = self.connector.disk_reserve();
        if !self.read_only() && reserve.is_depleted(self.connector.resolved_path()) {
            *self.reader.lock() = None;
            *self.writer.lock() = None;
            reserve.grow(self.connector.resolved_path(), RESERVE_SIZE);
        }
    }
}
