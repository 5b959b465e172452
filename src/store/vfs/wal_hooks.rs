//! VFS hooks for opening and locking a token's WAL and WAL index. [`shared_wal`] decides which files to use.

use super::shared_wal::{self, WalConflict};
use super::{IO_METHODS, descriptors};
use crate::location::{self, FileId};
use crate::side_files;
use rusqlite::ffi;
use std::cell::Cell;
use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use strongroom_base::error::Error;

type SystemOpen = unsafe extern "C" fn(*const c_char, c_int, c_int) -> c_int;

/// Makes SQLite's "unix" VFS open files through [`open_hook`]. Returns whether SQLite accepted the override.
///
/// # Safety
/// `unix` must be SQLite's "unix" VFS.
pub(crate) unsafe fn install_open_hook(unix: *mut ffi::sqlite3_vfs) -> bool {
    // SAFETY: SQLite stores the pointer as a function without arguments, and casts it back to the signature of "open".
    unsafe {
        let open = std::mem::transmute::<SystemOpen, unsafe extern "C" fn()>(open_hook);
        let replace = unix.as_ref().and_then(|unix| unix.xSetSystemCall);
        replace.is_some_and(|replace| replace(unix, c"open".as_ptr(), Some(open)) == ffi::SQLITE_OK)
    }
}

/// Overrides a database file's I/O methods to observe when its WAL index is mapped and unmapped, and to refuse locks
/// once the application has closed one of the token's descriptors.
pub(crate) fn with_wal_hooks(methods: ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods {
    ffi::sqlite3_io_methods {
        xLock: Some(lock),
        xShmLock: Some(lock_wal_index),
        xShmMap: Some(map_wal_index),
        xShmUnmap: Some(unmap_wal_index),
        ..methods
    }
}

/// Returns whether a token's WAL may be opened under this name. If not, [`last_wal_conflict`] returns the reason.
///
/// # Safety
/// `name` must be the name that SQLite passed to `xOpen` for a WAL.
pub(crate) unsafe fn may_open_wal(name: ffi::sqlite3_filename) -> bool {
    // SAFETY: SQLite can map such a name to the WAL's database file, which is open.
    unsafe {
        let token = ffi::sqlite3_database_file_object(name);
        let log = Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes()));
        let number = raw_descriptor_of(token);
        descriptors::are_token_descriptors_valid(number)
            && remember_conflict_and_check_ok(shared_wal::select_wal_files(token.addr(), number, log))
    }
}

/// Replaces `open` for all of SQLite's files. If a WAL or WAL index path no longer refers to the file in use, opens the
/// file in use instead. SQLite itself would give those two files neither the token's group nor its ACL.
unsafe extern "C" fn open_hook(path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    // SAFETY: SQLite passes a NUL-terminated path.
    let name = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()));
    let redirect = shared_wal::find_redirected_path(name)
        .and_then(|redirected| CString::new(redirected.into_os_string().into_vec()).ok());
    let side_file_of = shared_wal::token_of_side_file(name).filter(|_| redirect.is_none());
    let opened = descriptors::open_and_track(name, || match redirect {
        // SAFETY: SQLite's arguments are forwarded unchanged.
        None => unsafe { libc::open(path, flags, mode) },
        // SAFETY: `redirected` is a NUL-terminated path (a `/proc` link to an existing file), and the other arguments
        // come from SQLite.
        Some(redirected) => unsafe {
            libc::open(redirected.as_ptr(), flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW), mode)
        },
    });
    if let Some(token) = side_file_of.filter(|_| opened >= 0) {
        // SAFETY: the descriptor was opened above, and SQLite has not received it yet.
        side_files::give_token_access(token, unsafe { BorrowedFd::borrow_raw(opened) });
    }
    opened
}

/// Implements `xLock` for the database file, and fails if the application has closed one of the token's descriptors.
/// SQLite locks the file in this way before its last connection checkpoints and deletes the WAL.
unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: SQLite's arguments are forwarded to its original method.
    unsafe {
        match IO_METHODS.get().and_then(|(original, _)| original.xLock) {
            Some(lock) if descriptors::are_token_descriptors_valid(raw_descriptor_of(file)) => {
                lock(file, level)
            }
            _ => ffi::SQLITE_IOERR_LOCK,
        }
    }
}

/// Implements `xShmLock` for the database file, failing at once if the descriptors were revoked. SQLite's original
/// method would report that failure as "busy", and the lock would be retried for ten seconds.
unsafe extern "C" fn lock_wal_index(
    file: *mut ffi::sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    const EXCLUSIVE_LOCK_FLAGS: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
    const SHARED_LOCK_FLAGS: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
    // SAFETY: SQLite's arguments are forwarded to its original method.
    unsafe {
        let allowed = match flags {
            EXCLUSIVE_LOCK_FLAGS => descriptors::are_token_descriptors_valid(raw_descriptor_of(file)),
            SHARED_LOCK_FLAGS => descriptors::is_not_revoked(raw_descriptor_of(file)),
            _ => true,
        };
        match IO_METHODS.get().and_then(|(original, _)| original.xShmLock) {
            Some(lock) if allowed => lock(file, first, count, flags),
            _ => ffi::SQLITE_IOERR_SHMLOCK,
        }
    }
}

/// `xShmMap` for the database file. Mapping page 0 opens the WAL index.
unsafe extern "C" fn map_wal_index(
    file: *mut ffi::sqlite3_file,
    page: c_int,
    size: c_int,
    extend: c_int,
    to: *mut *mut c_void,
) -> c_int {
    let original = IO_METHODS.get().and_then(|(original, _)| original.xShmMap);
    let Some(open) = original else { return ffi::SQLITE_IOERR_SHMMAP };
    // SAFETY: SQLite's arguments are forwarded to its original method. If we withhold a page, SQLite requests it again.
    unsafe {
        let code = open(file, page, size, extend, to);
        let is_open = matches!(code & 0xff, ffi::SQLITE_OK | ffi::SQLITE_READONLY);
        let number = raw_descriptor_of(file);
        let joins = || {
            descriptors::are_token_descriptors_valid(number)
                && remember_conflict_and_check_ok(shared_wal::advertise_wal_files(file.addr(), number))
        };
        if page == 0 && is_open && !joins() {
            *to = std::ptr::null_mut();
            return ffi::SQLITE_CANTOPEN;
        }
        code
    }
}

/// Implements `xShmUnmap` for the database file, and unregisters the connection from `shared_wal`.
unsafe extern "C" fn unmap_wal_index(file: *mut ffi::sqlite3_file, remove: c_int) -> c_int {
    shared_wal::unregister_connection(file.addr());
    match IO_METHODS.get().and_then(|(original, _)| original.xShmUnmap) {
        // SAFETY: SQLite's arguments are forwarded to its original method.
        Some(close) => unsafe { close(file, remove) },
        None => ffi::SQLITE_IOERR_SHMMAP,
    }
}

/// Returns the file descriptor of a file opened by the "unix" VFS. In `struct unixFile`, the descriptor is the field
/// after the first three pointers.
pub(super) unsafe fn raw_descriptor_of(file: *mut ffi::sqlite3_file) -> RawFd {
    // SAFETY: the caller passes a `unixFile`. A test checks the field's offset.
    unsafe { file.cast::<*const c_void>().add(3).cast::<c_int>().read() }
}

/// Returns the device and inode of an open descriptor.
pub(super) fn device_and_inode(descriptor: RawFd) -> Option<FileId> {
    // SAFETY: SQLite keeps the descriptor open for the duration of this call.
    let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
    rustix::fs::fstat(descriptor).ok().map(|file| (file.st_dev, file.st_ino))
}

thread_local! {
    /// The reason for this thread's last failed open, which SQLite's error code cannot convey.
    static LAST_CONFLICT: Cell<Option<WalConflict>> = const { Cell::new(None) };
}

fn remember_conflict_and_check_ok(outcome: std::result::Result<(), WalConflict>) -> bool {
    LAST_CONFLICT.set(outcome.err());
    outcome.is_ok()
}

/// Returns and clears this thread's last WAL conflict, as an error. A conflict means that the token file could not be
/// opened because another process uses it with a different WAL or path.
pub(crate) fn last_wal_conflict() -> Option<Error> {
    take_wal_conflict().map(WalConflict::into_error)
}

/// Like [`last_wal_conflict`], but reports nothing.
pub(crate) fn take_wal_conflict() -> Option<WalConflict> {
    LAST_CONFLICT.take()
}

impl WalConflict {
    pub(crate) fn into_error(self) -> Error {
        let process = |number: i32| match number {
            0 => "a process in another container or on another host".to_owned(),
            number => format!("process {number}"),
        };
        match self {
            WalConflict::WalUnlinked(number) => location::report_setup_error(
                Error::DeviceRemoved,
                format!(
                    "the token's -wal or -shm file was removed while {} was using it: restart that process; no data \
                     is lost",
                    process(number)
                ),
            ),
            WalConflict::OtherName(number) => location::report_setup_error(
                Error::TokenNotRecognized,
                format!(
                    "{} has the token file open under another name: using two names would corrupt it, so give all \
                     programs the same path",
                    process(number)
                ),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_offset_matches_unix_file_layout() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let connection = crate::connection::open_with_vfs(&path, rusqlite::OpenFlags::default()).unwrap();
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        // SAFETY: the connection is open, and `to` can hold the requested pointer.
        let found = unsafe {
            let to = (&raw mut file).cast();
            ffi::sqlite3_file_control(
                connection.handle(),
                std::ptr::null(),
                ffi::SQLITE_FCNTL_FILE_POINTER,
                to,
            );
            device_and_inode(raw_descriptor_of(file))
        };
        assert_eq!(found, location::file_id(&path).ok());
    }
}
