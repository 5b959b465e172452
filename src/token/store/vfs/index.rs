//! Opens a token's log and index for SQLite. [`common_log`] decides which two files these are.

use super::METHODS;
use super::common_log::{self, Refusal};
use super::descriptors;
use crate::store::place::{self, FileId};
use rusqlite::ffi;
use std::cell::Cell;
use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::os::fd::RawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use strongroom_base::error::Error;

type SystemOpen = unsafe extern "C" fn(*const c_char, c_int, c_int) -> c_int;

/// Makes SQLite's "unix" open files by [`open_by_name`]. Gives whether SQLite accepts that.
///
/// # Safety
/// SQLite's own structure.
pub unsafe fn watch_names(unix: *mut ffi::sqlite3_vfs) -> bool {
    // SAFETY: SQLite keeps the function as one without arguments, and calls it as what "open" is there.
    unsafe {
        let open = std::mem::transmute::<SystemOpen, unsafe extern "C" fn()>(open_by_name);
        let replace = unix.as_ref().and_then(|unix| unix.xSetSystemCall);
        replace.is_some_and(|replace| replace(unix, c"open".as_ptr(), Some(open)) == ffi::SQLITE_OK)
    }
}

/// The methods of a token's file, changed so that we notice when its index is opened and closed, and so that no lock
/// is taken after the program has closed one of the token's descriptors.
pub fn watched(methods: ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods {
    ffi::sqlite3_io_methods {
        xLock: Some(lock),
        xShmLock: Some(lock_index),
        xShmMap: Some(map),
        xShmUnmap: Some(unmap),
        ..methods
    }
}

/// Whether a token's log may be opened under this name; if not, [`refusal`] says why.
///
/// # Safety
/// The name that SQLite gives to `xOpen` for a log.
pub unsafe fn may_open_log(name: ffi::sqlite3_filename) -> bool {
    // SAFETY: behind such a name SQLite keeps the file that the log belongs to, which is open.
    unsafe {
        let token = ffi::sqlite3_database_file_object(name);
        let log = Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes()));
        let number = descriptor(token);
        descriptors::is_intact(number) && may(common_log::begin(token.addr(), number, log))
    }
}

/// The system's `open` for all files of SQLite. If the name of a log or an index leads to another file than the one in
/// use, the one in use is opened.
unsafe extern "C" fn open_by_name(path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    // SAFETY: SQLite gives a name that ends with a zero.
    let name = Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()));
    let elsewhere =
        common_log::elsewhere(name).and_then(|place| CString::new(place.into_os_string().into_vec()).ok());
    descriptors::track(name, || match elsewhere {
        // SAFETY: SQLite's own arguments.
        None => unsafe { libc::open(path, flags, mode) },
        // SAFETY: as above, with a name of ours: a link of /proc, behind which there is a file.
        Some(place) => unsafe {
            libc::open(place.as_ptr(), flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW), mode)
        },
    })
}

/// `xLock` of the token's file. The last connection takes this lock to move the log into the file and remove it.
unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: SQLite's own arguments for its own method.
    unsafe {
        match METHODS.get().and_then(|(theirs, _)| theirs.xLock) {
            Some(lock) if descriptors::is_intact(descriptor(file)) => lock(file, level),
            _ => ffi::SQLITE_IOERR_LOCK,
        }
    }
}

/// `xShmLock` of the token's file. SQLite's own reports every failure as "busy", and would retry for ten seconds.
unsafe extern "C" fn lock_index(
    file: *mut ffi::sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    const WRITE: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
    const READ: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
    // SAFETY: SQLite's own arguments for its own method.
    unsafe {
        let allowed = match flags {
            WRITE => descriptors::is_intact(descriptor(file)),
            READ => descriptors::is_live(descriptor(file)),
            _ => true,
        };
        match METHODS.get().and_then(|(theirs, _)| theirs.xShmLock) {
            Some(lock) if allowed => lock(file, first, count, flags),
            _ => ffi::SQLITE_IOERR_SHMLOCK,
        }
    }
}

/// `xShmMap` of the token's file: opens the index with its first page.
unsafe extern "C" fn map(
    file: *mut ffi::sqlite3_file,
    page: c_int,
    size: c_int,
    extend: c_int,
    to: *mut *mut c_void,
) -> c_int {
    let theirs = METHODS.get().and_then(|(theirs, _)| theirs.xShmMap);
    let Some(open) = theirs else { return ffi::SQLITE_IOERR_SHMMAP };
    // SAFETY: SQLite's own arguments for its own method. It asks again for a page that it was not given.
    unsafe {
        let code = open(file, page, size, extend, to);
        let is_open = matches!(code & 0xff, ffi::SQLITE_OK | ffi::SQLITE_READONLY);
        let number = descriptor(file);
        let joins = || descriptors::is_intact(number) && may(common_log::join(file.addr(), number));
        if page == 0 && is_open && !joins() {
            *to = std::ptr::null_mut();
            return ffi::SQLITE_CANTOPEN;
        }
        code
    }
}

/// `xShmUnmap` of the token's file.
unsafe extern "C" fn unmap(file: *mut ffi::sqlite3_file, remove: c_int) -> c_int {
    common_log::end(file.addr());
    match METHODS.get().and_then(|(theirs, _)| theirs.xShmUnmap) {
        // SAFETY: SQLite's own arguments for its own method.
        Some(close) => unsafe { close(file, remove) },
        None => ffi::SQLITE_IOERR_SHMMAP,
    }
}

/// The descriptor of a file that "unix" opened: it is behind three pointers (`struct unixFile`).
pub(super) unsafe fn descriptor(file: *mut ffi::sqlite3_file) -> RawFd {
    // SAFETY: the caller's promise; a test compares it with the file.
    unsafe { file.cast::<*const c_void>().add(3).cast::<c_int>().read() }
}

/// Device and inode of the file behind a descriptor.
pub(super) fn identity(descriptor: RawFd) -> Option<FileId> {
    // SAFETY: SQLite has it open for as long as this takes.
    let descriptor = unsafe { std::os::fd::BorrowedFd::borrow_raw(descriptor) };
    rustix::fs::fstat(descriptor).ok().map(|file| (file.st_dev, file.st_ino))
}

thread_local! {
    /// Why SQLite could not open a file just now. SQLite itself knows only that it could not.
    static REFUSED: Cell<Option<Refusal>> = const { Cell::new(None) };
}

fn may(looked: std::result::Result<(), Refusal>) -> bool {
    REFUSED.set(looked.err());
    looked.is_ok()
}

/// The reason for an error of SQLite on this thread, if it is that other processes use another log, or the file under
/// another name.
pub fn refusal() -> Option<Error> {
    let refusal = REFUSED.take()?;
    let process = |number: i32| match number {
        0 => "a process of another container or host".to_owned(),
        number => format!("process {number}"),
    };
    Some(match refusal {
        Refusal::Removed(number) => place::refused(
            Error::DeviceRemoved,
            format!(
                "the token's -wal or -shm file was removed while {} uses it: restart that, and nothing is lost",
                process(number)
            ),
        ),
        Refusal::OtherName(number) => place::refused(
            Error::TokenNotRecognized,
            format!(
                "{} has the token's file open by another name: two names would destroy it, give all programs one",
                process(number)
            ),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptor_is_where_it_is_looked_for() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let connection =
            crate::store::connection::open_watched(&path, rusqlite::OpenFlags::default()).unwrap();
        let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
        // SAFETY: an open connection, and room for the pointer that this asks for.
        let found = unsafe {
            let to = (&raw mut file).cast();
            ffi::sqlite3_file_control(
                connection.handle(),
                std::ptr::null(),
                ffi::SQLITE_FCNTL_FILE_POINTER,
                to,
            );
            identity(descriptor(file))
        };
        assert_eq!(found, place::identity(&path).ok());
    }
}
