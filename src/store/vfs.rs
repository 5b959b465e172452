//! A SQLite VFS for token files that zeroes the unused part of each page, so that deleted data does not stay on disk.
//!
//! With `secure_delete`, SQLite overwrites the cells and pages that it frees. But when it splits or merges B-tree pages
//! (`rebuildPage`), copies of cells remain in the gap between the cell pointers and the cell content, and are not
//! overwritten when the rows are deleted. This VFS zeroes that gap whenever a page is written to the database file,
//! that is, at a checkpoint. `connection::truncate_wal` removes the copies in the WAL and in memory.
//!
//! It is SQLite's "unix" VFS with a different `xOpen`, and a different `xWrite` for the database file. WAL pages are
//! not zeroed, because they are checksummed: see [`frames`]. Temporary files are rejected, because they would hold
//! copies of pages; `temp_store = MEMORY` stops SQLite from requesting them.
//!
//! [`wal_hooks`] ensures that all processes open the same WAL and WAL index. [`descriptors`] stops SQLite from using
//! descriptors that the application has closed.
#![allow(unsafe_code)]

mod descriptors;
mod frame_buffer;
mod frames;
mod marker_locks;
mod shared_wal;
mod wal_hooks;
mod wal_index;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod work_counter;

pub(crate) use descriptors::is_revoked;
pub use descriptors::{assume_descriptors_stay_open, with_one_descriptor_check};
pub(crate) use descriptors::{
    holds_locks, revoke_all as revoke_descriptors, revoke_all_if_any_closed as check_descriptors,
};
pub(crate) use marker_locks::{is_used_by_others, try_lock_exclusively};
pub(crate) use shared_wal::{
    WalConflict, find_unlinked_wal, is_only_user_of_unlinked_wal, is_open_in_this_process,
    is_wal_used_by_others,
};
pub(crate) use wal_hooks::{last_wal_conflict, take_wal_conflict};
pub(crate) use wal_index::{WalIndexHeader, is_wal_checkpointed};

use rusqlite::ffi;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::ops::Range;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use strongroom_base::directory::is_pinned;
use strongroom_base::error::{Error, Result};

const UNIX_VFS_NAME: &CStr = c"unix";
const VFS_NAME: &CStr = c"strongroom";

/// The maximum number of pages in a token file. Below this limit, a big-endian page number starts with the byte 0 or 1.
/// This lets the VFS tell B-tree pages, whose first byte is 2 or more, from pages that start with a page number.
pub(crate) const MAX_DATABASE_PAGES: u32 = 0x01ff_ffff;

/// SQLite's original I/O methods for a database file, and our overridden copy.
static IO_METHODS: OnceLock<(&'static ffi::sqlite3_io_methods, ffi::sqlite3_io_methods)> = OnceLock::new();

/// Registers this VFS with SQLite if necessary, and returns its name.
pub(crate) fn register_and_get_name() -> Result<&'static CStr> {
    static REGISTERED: OnceLock<bool> = OnceLock::new();
    if *REGISTERED.get_or_init(register_vfs) {
        return Ok(VFS_NAME);
    }
    Err(Error::GeneralError.because("cannot install the hooks that monitor SQLite's writes"))
}

fn register_vfs() -> bool {
    // SAFETY: this option takes one integer. It disables memory statistics, which take a lock on each allocation. If
    // SQLite is already initialised, the call fails harmlessly.
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0 as c_int) };
    // SAFETY: `sqlite3_vfs_find` returns null or a structure that is never freed.
    let Some(unix) = (unsafe { ffi::sqlite3_vfs_find(UNIX_VFS_NAME.as_ptr()).as_ref() }) else {
        return false;
    };
    // SAFETY: `unix` points to SQLite's "unix" VFS, which is never freed, and the hooks are installed before any token
    // file is opened.
    let hooked = unsafe {
        let unix = ffi::sqlite3_vfs_find(UNIX_VFS_NAME.as_ptr());
        descriptors::install_system_call_overrides(unix) && wal_hooks::install_open_hook(unix)
    };
    if !hooked {
        return false;
    }
    let size = unix.szOsFile + frames::extra_file_size(unix.szOsFile);
    let overridden = ffi::sqlite3_vfs {
        zName: VFS_NAME.as_ptr(),
        szOsFile: size,
        xOpen: Some(open),
        xFullPathname: Some(resolve_path),
        ..*unix
    };
    // SAFETY: the name and the structure are never freed, and from here on only SQLite modifies the structure
    // (`pNext`).
    unsafe { ffi::sqlite3_vfs_register(Box::leak(Box::new(overridden)), 0) == ffi::SQLITE_OK }
}

/// Returns a connection's database file, if the "unix" VFS has opened it.
fn database_file(connection: &rusqlite::Connection) -> Option<*mut ffi::sqlite3_file> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    // SAFETY: the connection is open, and `to` can hold the file pointer.
    unsafe {
        let to = (&raw mut file).cast();
        ffi::sqlite3_file_control(connection.handle(), std::ptr::null(), ffi::SQLITE_FCNTL_FILE_POINTER, to);
        (!file.is_null() && !(*file).pMethods.is_null()).then_some(file)
    }
}

/// Returns the descriptor of a connection's database file, unless the application has closed it.
fn valid_descriptor(connection: &rusqlite::Connection) -> Option<RawFd> {
    // SAFETY: the "unix" VFS has opened the file.
    let descriptor = unsafe { wal_hooks::raw_descriptor_of(database_file(connection)?) };
    descriptors::are_token_descriptors_valid(descriptor).then_some(descriptor)
}

/// Like [`valid_descriptor`]. Opening the file again instead would release this process's locks when that is closed.
pub(crate) fn token_descriptor(connection: &rusqlite::Connection) -> Option<BorrowedFd<'_>> {
    // SAFETY: SQLite keeps the descriptor open for as long as the connection.
    valid_descriptor(connection).map(|file| unsafe { BorrowedFd::borrow_raw(file) })
}

/// Returns whether other processes have the connection's file open with the WAL that is now beside the name `token`.
pub(crate) fn do_others_use_wal_at(connection: &rusqlite::Connection, token: &Path) -> bool {
    valid_descriptor(connection).is_some_and(|file| shared_wal::do_others_use_wal_at(file, token))
}

pub(crate) fn has_other_users(connection: &rusqlite::Connection) -> bool {
    valid_descriptor(connection).is_none_or(is_used_by_others)
}

/// Stops SQLite from deleting the WAL and its index if this connection is the last to close.
pub(crate) fn keep_side_files(connection: &rusqlite::Connection) {
    let mut is_kept: c_int = 1;
    // SAFETY: the connection is open, and this operation reads one integer.
    unsafe {
        let argument = (&raw mut is_kept).cast();
        ffi::sqlite3_file_control(
            connection.handle(),
            std::ptr::null(),
            ffi::SQLITE_FCNTL_PERSIST_WAL,
            argument,
        );
    }
}

/// `xFullPathname`: calls SQLite's implementation, which resolves links, unless the path is below a held directory.
unsafe extern "C" fn resolve_path(
    _: *mut ffi::sqlite3_vfs,
    path: *const c_char,
    capacity: c_int,
    to: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a NUL-terminated path, and a separate buffer of `capacity` bytes.
    unsafe {
        let name = CStr::from_ptr(path);
        let length = name.count_bytes() + 1;
        if is_pinned(Path::new(OsStr::from_bytes(name.to_bytes())))
            && usize::try_from(capacity).is_ok_and(|capacity| length <= capacity)
        {
            std::ptr::copy_nonoverlapping(path, to, length);
            return ffi::SQLITE_OK;
        }
        let unix = ffi::sqlite3_vfs_find(UNIX_VFS_NAME.as_ptr());
        let resolve = unix.as_ref().and_then(|unix| unix.xFullPathname);
        resolve.map_or(ffi::SQLITE_CANTOPEN, |resolve| resolve(unix, path, capacity, to))
    }
}

/// `xOpen`: calls SQLite's implementation, then installs our I/O methods on database and WAL files.
unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    path: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a file structure large enough for the "unix" VFS, and arguments that are valid for it. The
    // method table is a SQLite constant, the same for all token files. A copy works equally well, because "unix" does
    // not depend on its address.
    unsafe {
        (*file).pMethods = std::ptr::null();
        let unix = ffi::sqlite3_vfs_find(UNIX_VFS_NAME.as_ptr());
        let Some(open) = unix.as_ref().and_then(|unix| unix.xOpen) else { return ffi::SQLITE_CANTOPEN };
        if flags & ffi::SQLITE_OPEN_DELETEONCLOSE != 0 {
            return ffi::SQLITE_CANTOPEN;
        }
        if flags & ffi::SQLITE_OPEN_WAL != 0 && !wal_hooks::may_open_wal(path) {
            return ffi::SQLITE_CANTOPEN;
        }
        // A read-only connection must not create a WAL.
        let is_read_only = flags & ffi::SQLITE_OPEN_WAL != 0
            && ffi::sqlite3_uri_boolean(path, c"readonly_shm".as_ptr(), 0) != 0;
        let flags = if is_read_only { flags & !ffi::SQLITE_OPEN_CREATE } else { flags };
        let code = open(unix, path, file, flags, flags_out);
        if code == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            let original = &*(*file).pMethods;
            let overridden = || {
                let overridden = ffi::sqlite3_io_methods {
                    xWrite: Some(write),
                    xSync: Some(sync_database_file),
                    ..*original
                };
                (original, wal_hooks::with_wal_hooks(overridden))
            };
            (*file).pMethods = &raw const IO_METHODS.get_or_init(overridden).1;
        }
        if code == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_WAL != 0 {
            frames::enable_buffering(file);
        }
        code
    }
}

/// Implements `xWrite` for the database file, zeroing the unused gap of each B-tree page.
unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    bytes: *const c_void,
    length: c_int,
    at: i64,
) -> c_int {
    let original = IO_METHODS.get().and_then(|(original, _)| original.xWrite);
    let (Some(write), Ok(size)) = (original, usize::try_from(length)) else { return ffi::SQLITE_IOERR_WRITE };
    // SAFETY: SQLite passes `length` readable bytes, and the original `xWrite` reads that many from either buffer.
    unsafe {
        match copy_with_gap_zeroed(std::slice::from_raw_parts(bytes.cast(), size), at == 0) {
            Some(page) => write(file, page.as_ptr().cast(), length, at),
            None => write(file, bytes, length, at),
        }
    }
}

/// Implements `xSync` for the database file, using `fdatasync`.
unsafe extern "C" fn sync_database_file(file: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    // SAFETY: SQLite passes an open file.
    unsafe { sync_data(file) }
}

/// Syncs a file's data with `fdatasync`. SQLite's own `xSync` also syncs timestamps, unless SQLite was compiled
/// specifically for this platform.
///
/// # Safety
/// `file` must have been opened by SQLite's "unix" VFS.
unsafe fn sync_data(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the caller guarantees that `file` was opened by the "unix" VFS.
    let fd = unsafe { wal_hooks::raw_descriptor_of(file) };
    // The descriptor is validated after the sync rather than before it, so that no lock is held during disk I/O. If the
    // application has reused the descriptor number, syncing its file by mistake is harmless.
    // SAFETY: `fdatasync` takes no pointers.
    let synced = unsafe { libc::fdatasync(fd) } == 0;
    if synced && descriptors::are_token_descriptors_valid(fd) {
        ffi::SQLITE_OK
    } else {
        ffi::SQLITE_IOERR_FSYNC
    }
}

/// Returns a copy of a B-tree page with its unused gap zeroed, or `None` for any other page.
fn copy_with_gap_zeroed(page: &[u8], first: bool) -> Option<Vec<u8>> {
    let unused_gap = unused_gap(page, first)?;
    let mut page = page.to_vec();
    page.get_mut(unused_gap)?.fill(0);
    Some(page)
}

/// Returns the gap between the cell pointers and the cell content of a B-tree page (SQLite file format, 1.6).
fn unused_gap(page: &[u8], first: bool) -> Option<Range<usize>> {
    // The first page starts with the 100-byte database header.
    let head = if first { 100 } else { 0 };
    let number = |at: usize| Some(usize::from(u16::from_be_bytes([*page.get(at)?, *page.get(at + 1)?])));
    let pointers = match page.get(head)? {
        2 | 5 => head + 12,
        10 | 13 => head + 8,
        _ => return None,
    };
    let start = pointers + 2 * number(head + 3)?;
    let end = number(head + 5)?;
    (start <= end && end <= page.len()).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a 512-byte page filled with 7s, with the given page type, cell count and content offset.
    fn test_btree_page(head: usize, kind: u8, cells: u16, content: u16) -> Vec<u8> {
        let mut page = vec![7; 512];
        page[head] = kind;
        page[head + 3..head + 5].copy_from_slice(&cells.to_be_bytes());
        page[head + 5..head + 7].copy_from_slice(&content.to_be_bytes());
        page
    }

    #[test]
    fn only_the_gap_of_a_btree_page_is_zeroed() {
        for (first, kind, unused_gap) in [
            (false, 13, 14..300),
            (false, 10, 14..300),
            (false, 5, 18..300),
            (false, 2, 18..300),
            (true, 13, 114..300),
        ] {
            let before = test_btree_page(if first { 100 } else { 0 }, kind, 3, 300);
            let after = copy_with_gap_zeroed(&before, first).unwrap();
            assert!(after[unused_gap.clone()].iter().all(|byte| *byte == 0));
            assert_eq!(
                (&after[..unused_gap.start], &after[unused_gap.end..]),
                (&before[..unused_gap.start], &before[unused_gap.end..])
            );
        }
    }

    #[test]
    fn non_btree_and_corrupt_pages_are_unchanged() {
        // Two kinds of page must stay unchanged: pages that do not start with a B-tree page type, and B-tree pages
        // whose gap has a negative length or extends past the page.
        for kind in [0, 1, 3, 14] {
            assert_eq!(copy_with_gap_zeroed(&test_btree_page(0, kind, 3, 300), false), None);
        }
        assert!(MAX_DATABASE_PAGES.to_be_bytes()[0] < 2 && (MAX_DATABASE_PAGES + 1).to_be_bytes()[0] == 2);
        for (cells, content) in [(200, 300), (3, 513), (u16::MAX, u16::MAX), (3, 0)] {
            assert_eq!(copy_with_gap_zeroed(&test_btree_page(0, 13, cells, content), false), None);
        }
        for length in 0..110 {
            let part = &test_btree_page(100, 13, 3, 300)[..length];
            assert_eq!(
                (copy_with_gap_zeroed(part, true), copy_with_gap_zeroed(&part[..length.min(7)], false)),
                (None, None)
            );
        }
    }
}
