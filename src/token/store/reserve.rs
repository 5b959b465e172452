//! Reserved disk space, so that failed logins can be counted even on a full disk.
//!
//! A preallocated one-megabyte file sits next to the token file. When the disk is full, a write restarts the WAL and
//! releases chunks of the reserve until it fits. The reserve is refilled as soon as there is space. Only failed-login
//! counters may use it; otherwise an attacker who fills the disk could guess passwords without limit.

use super::connection::{self, GATE, full};
use super::new_file::make_file;
use super::reader::beside;
use super::{Change, Store, change};
use rustix::fs::{FallocateFlags, OFlags, fallocate, statvfs};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, Result};

/// The unit in which the reserve is released. One counter update needs two to four chunks.
const PART: u64 = 32 << 10;
const WHOLE: u64 = 32 * PART;
/// No reserve is created on a disk with less free space than this, where a megabyte is too costly.
const ROOMY: u64 = 8 * WHOLE;

/// The preallocated file that holds the reserved space.
pub struct Reserve {
    path: PathBuf,
}

impl Reserve {
    /// Returns the reserve for the token file at this path.
    pub fn of(token: &Path) -> Reserve {
        Reserve { path: beside(token, "-reserve") }
    }

    fn length(&self) -> u64 {
        std::fs::symlink_metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Opens the file for resizing. Root may do this in another user's directory, so symlinks and hard links are
    /// rejected.
    fn open(&self) -> std::io::Result<File> {
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file =
            OpenOptions::new().write(true).custom_flags(flags.bits().cast_signed()).open(&self.path)?;
        let found = file.metadata()?;
        if found.is_file() && found.nlink() == 1 { Ok(file) } else { Err(ErrorKind::InvalidInput.into()) }
    }

    /// Grows the file to at least `to` bytes. Returns `false` only if the disk is full. If the file system cannot
    /// preallocate or the file cannot be created, returns `true`, since that is no evidence of a full disk.
    fn grow(&self, token: &Path, to: u64) -> bool {
        let mut length = self.length();
        if length >= to || !self.path.exists() && !is_roomy(token) {
            return true;
        }
        let Ok(file) = self.make(token) else { return true };
        while length < to {
            if let Err(error) = fallocate(&file, FallocateFlags::empty(), length, PART) {
                return !matches!(error, Errno::NOSPC | Errno::DQUOT);
            }
            length += PART;
        }
        true
    }

    /// Returns whether part of the reserve is used up and cannot be refilled for lack of space.
    fn is_in_use(&self, token: &Path) -> bool {
        self.path.exists() && !self.grow(token, WHOLE)
    }

    /// Returns whether the disk has space for the full reserve plus one chunk.
    fn has_room_beside(&self, token: &Path) -> bool {
        let has = self.grow(token, WHOLE + PART);
        if self.length() > WHOLE {
            let _ = self.cut(WHOLE);
        }
        has
    }

    fn cut(&self, length: u64) -> std::io::Result<()> {
        self.open()?.set_len(length)
    }

    /// Opens the file, creating it if needed with the same permissions as the token file.
    fn make(&self, token: &Path) -> std::io::Result<File> {
        let mode = std::fs::metadata(token)?.mode() & 0o666;
        match make_file(&self.path, mode, Some(token)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.open(),
            made => made,
        }
    }

    /// Releases one chunk to the file system. Returns `false` if none is left.
    fn give_part(&self) -> bool {
        let length = self.length();
        let cut = || self.cut(length.saturating_sub(PART));
        length > 0 && cut().or_else(|_| std::fs::remove_file(&self.path)).is_ok()
    }
}

/// Returns the free bytes on this file's file system, or `None` if unknown.
pub fn free_space(file: &Path) -> Option<u64> {
    let disk = statvfs(file).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn is_roomy(token: &Path) -> bool {
    free_space(token).is_some_and(|free| free >= ROOMY)
}

impl Store {
    /// Prepares for an ordinary write. Returns `DeviceMemory` if the write would use space released from the reserve.
    pub(super) fn prepare_to_write(&self) -> Result<()> {
        self.stop_reading_only();
        match self.link.reserve().is_in_use(self.link.real()) {
            true => Err(full("the disk is full, except for the space reserved for counting wrong passwords")),
            false => Ok(()),
        }
    }

    /// Returns whether a failed login could be recorded now, because reserve or free space remains. Refills the reserve
    /// if possible.
    pub fn has_room_to_count(&self) -> bool {
        self.renew_reserve();
        self.link.reserve().length() > 0 || free_space(self.link.real()).is_none_or(|free| free >= WHOLE)
    }

    /// Refills the reserve. Returns `false` if there is not enough space.
    pub fn renew_reserve(&self) -> bool {
        self.link.reserve().grow(self.link.real(), WHOLE)
    }

    /// Like [`Store::write`], but may use the reserve. `f` is retried after each released chunk, and must skip optional
    /// writes (`Change::is_room_scarce`). Returns `DeviceMemory` once the reserve is exhausted.
    pub fn write_from_reserve<T>(&self, mut work: impl FnMut(&mut Change<'_>) -> Result<T>) -> Result<T> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        self.link.in_place()?;
        let _gate = GATE.read();
        loop {
            self.stop_reading_only();
            // When there is no space for the WAL or WAL index, SQLite reports errors other than disk-full.
            let error = match self.write_apart(&mut work) {
                Err(error @ (Error::DeviceMemory | Error::DeviceError | Error::TokenWriteProtected)) => error,
                other => return other,
            };
            let reserve = self.link.reserve();
            if error != Error::DeviceMemory && reserve.has_room_beside(self.link.real()) {
                return Err(error);
            }
            if !reserve.give_part() {
                return Err(full("the disk is full, and the space reserved for counting wrong passwords is used up"));
            }
        }
    }

    /// Commits `f` by itself, outside any group commit.
    fn write_apart<T>(&self, work: &mut impl FnMut(&mut Change<'_>) -> Result<T>) -> Result<T> {
        let mut connection = self.link.writer()?;
        connection::restart_log(&mut connection);
        change::transact(&connection, &self.keys, |change| {
            change.scarce = true;
            work(change)
        })
    }

    /// If the reserve is depleted, closes the connections to free the WAL's disk space, and refills the reserve from
    /// it.
    pub(super) fn refill_reserve(&mut self) {
        let reserve = self.link.reserve();
        if !self.read_only() && reserve.is_in_use(self.link.real()) {
            *self.reader.lock() = None;
            *self.writer.lock() = None;
            reserve.grow(self.link.real(), WHOLE);
        }
    }
}
