//! Reserves room for what must be written even on a full disk: the counts of wrong passwords.
//!
//! Beside the token lies a file without content that takes up a megabyte. While the disk is full, a write that finds no
//! room writes from the beginning of the log, and takes parts of the reserve until it fits. The parts come back as soon
//! as there is room. Only counts may use the reserve: otherwise somebody who fills the disk could guess passwords for
//! ever.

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

/// One write of a count takes two to four parts.
const PART: u64 = 32 << 10;
const WHOLE: u64 = 32 * PART;
/// A disk with less room than this gets no reserve: there a megabyte is worth more than that.
const ROOMY: u64 = 8 * WHOLE;

/// The file that takes up the room.
pub struct Reserve {
    path: PathBuf,
}

impl Reserve {
    /// The reserve of the token in this file.
    pub fn of(token: &Path) -> Reserve {
        Reserve { path: beside(token, "-reserve") }
    }

    fn length(&self) -> u64 {
        std::fs::symlink_metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Opens the file to change its length. Root may do this in another user's folder, and this user must not be able
    /// to lead root to another file.
    fn open(&self) -> std::io::Result<File> {
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file =
            OpenOptions::new().write(true).custom_flags(flags.bits().cast_signed()).open(&self.path)?;
        let found = file.metadata()?;
        if found.is_file() && found.nlink() == 1 { Ok(file) } else { Err(ErrorKind::InvalidInput.into()) }
    }

    /// Makes the file at least this long. `false` if the disk has no room for that. Also `true` if the file system
    /// cannot reserve room, or the file cannot be made: then nothing shows that the disk is full.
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

    /// Whether parts of it are in use, and the disk has no room to put them back.
    fn is_in_use(&self, token: &Path) -> bool {
        self.path.exists() && !self.grow(token, WHOLE)
    }

    /// Whether the disk has room for one more part besides the whole reserve.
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

    /// Opens the file, and makes it if there is none. Whoever may write the token may change it.
    fn make(&self, token: &Path) -> std::io::Result<File> {
        let mode = std::fs::metadata(token)?.mode() & 0o666;
        match make_file(&self.path, mode, Some(token)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.open(),
            made => made,
        }
    }

    /// Gives a part to the disk; `false` when nothing is left.
    fn give_part(&self) -> bool {
        let length = self.length();
        let cut = || self.cut(length.saturating_sub(PART));
        length > 0 && cut().or_else(|_| std::fs::remove_file(&self.path)).is_ok()
    }
}

/// Bytes that the disk of this file has left; `None` where it does not say.
pub fn free_space(file: &Path) -> Option<u64> {
    let disk = statvfs(file).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn is_roomy(token: &Path) -> bool {
    free_space(token).is_some_and(|free| free >= ROOMY)
}

impl Store {
    /// Called before an ordinary write, which must not use the room that the reserve gave: `DeviceMemory`.
    pub(super) fn prepare_to_write(&self) -> Result<()> {
        self.stop_reading_only();
        match self.link.reserve().is_in_use(self.link.real()) {
            true => Err(full("the disk is full, but for what is kept to count wrong passwords")),
            false => Ok(()),
        }
    }

    /// Whether a wrong password could be counted now: some of the reserve is left, or the disk has room. Makes the
    /// reserve whole if there is room for that.
    pub fn has_room_to_count(&self) -> bool {
        self.renew_reserve();
        self.link.reserve().length() > 0 || free_space(self.link.real()).is_none_or(|free| free >= WHOLE)
    }

    /// Makes the reserve whole; `false` when there is no room for that.
    pub fn renew_reserve(&self) -> bool {
        self.link.reserve().grow(self.link.real(), WHOLE)
    }

    /// As [`Store::write`], with room from the reserve. `work` runs once more for each part that is taken, and must
    /// leave out what is not needed (`Change::is_room_scarce`). `DeviceMemory` when the reserve is used up, too.
    pub fn write_from_reserve<T>(&self, mut work: impl FnMut(&mut Change<'_>) -> Result<T>) -> Result<T> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        self.link.in_place()?;
        let _gate = GATE.read();
        loop {
            self.stop_reading_only();
            // If there is no room for its log or its index, SQLite reports other errors than a full disk.
            let error = match self.write_apart(&mut work) {
                Err(error @ (Error::DeviceMemory | Error::DeviceError | Error::TokenWriteProtected)) => error,
                other => return other,
            };
            let reserve = self.link.reserve();
            if error != Error::DeviceMemory && reserve.has_room_beside(self.link.real()) {
                return Err(error);
            }
            if !reserve.give_part() {
                return Err(full("the disk is full, and what was kept to count wrong passwords is used up"));
            }
        }
    }

    /// One commit that no other change shares.
    fn write_apart<T>(&self, work: &mut impl FnMut(&mut Change<'_>) -> Result<T>) -> Result<T> {
        let mut connection = self.link.writer()?;
        connection::restart_log(&mut connection);
        change::transact(&connection, &self.keys, |change| {
            change.scarce = true;
            work(change)
        })
    }

    /// Closes the connections if parts of the reserve are in use. This frees the room that the log took on a full disk,
    /// and the reserve gets it back.
    pub(super) fn refill_reserve(&mut self) {
        let reserve = self.link.reserve();
        if !self.read_only() && reserve.is_in_use(self.link.real()) {
            *self.reader.lock() = None;
            *self.writer.lock() = None;
            reserve.grow(self.link.real(), WHOLE);
        }
    }
}
