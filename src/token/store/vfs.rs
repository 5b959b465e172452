//! The file access that SQLite uses for a token: it replaces the unused part of each page with zeros.
//!
//! With `secure_delete` SQLite overwrites the cells and the pages that it frees. But when it splits and joins pages of
//! a tree (`rebuildPage`), copies of cells stay in the gap between the cell pointers and the cells. SQLite does not
//! overwrite these copies when the rows are removed. So the gap is blanked whenever a page is written into the file,
//! which is when the log is moved there. `connection::truncate_log` removes the copies in the log and in memory.
//!
//! This is SQLite's "unix" with another `xOpen`, and with another `xWrite` for the token's file. The log's pages are
//! not blanked, because they have checksums: see [`frames`]. Temporary files are refused, because they would hold
//! copies of pages. `temp_store = MEMORY` keeps SQLite from asking for them.
//!
//! When log and index are opened, [`index`] makes sure that all programs use the same two. [`descriptors`] keeps
//! SQLite away from descriptors that the program has closed.
#![allow(unsafe_code)]

mod common_log;
mod descriptors;
mod frames;
mod index;
mod marks;

pub use common_log::{is_removed_and_held_alone, stray as stray_log};
pub use descriptors::{check_all as check_descriptors, is_revoked, revoke_all as revoke_descriptors};
pub use index::refusal;
pub use marks::is_used_by_others;

use rusqlite::ffi;
use std::ffi::{CStr, c_int, c_void};
use std::ops::Range;
use std::sync::OnceLock;
use strongroom_base::error::{Error, Result};

const UNIX: &CStr = c"unix";
const OURS: &CStr = c"strongroom";

/// The most pages of a file. A page that is no page of a tree begins with a page number, and the first byte of any
/// number up to this one is 0 or 1. So a page that begins with 2 or more is a page of a tree.
pub const MOST_PAGES: u32 = 0x01ff_ffff;

/// SQLite's own methods for a token's file, and the same with our `xWrite`.
static METHODS: OnceLock<(&'static ffi::sqlite3_io_methods, ffi::sqlite3_io_methods)> = OnceLock::new();

/// The name under which this is registered with SQLite.
pub fn name() -> Result<&'static CStr> {
    static REGISTERED: OnceLock<bool> = OnceLock::new();
    if *REGISTERED.get_or_init(register) {
        return Ok(OURS);
    }
    Err(Error::GeneralError.because("SQLite does not let its writing be watched"))
}

fn register() -> bool {
    // SAFETY: an option and its value, a number. SQLite then counts no memory, which takes a lock for each allocation.
    // It refuses this without harm if it runs already.
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0 as c_int) };
    // SAFETY: `find` gives a structure that SQLite keeps for ever, or null.
    let Some(unix) = (unsafe { ffi::sqlite3_vfs_find(UNIX.as_ptr()).as_ref() }) else { return false };
    // SAFETY: as above.
    let hooked = unsafe {
        let unix = ffi::sqlite3_vfs_find(UNIX.as_ptr());
        descriptors::install(unix) && index::watch_names(unix)
    };
    if !hooked {
        return false;
    }
    let size = unix.szOsFile + frames::room(unix.szOsFile);
    let ours = ffi::sqlite3_vfs { zName: OURS.as_ptr(), szOsFile: size, xOpen: Some(open), ..*unix };
    // SAFETY: name and structure live for ever; SQLite alone changes it from here on (`pNext`).
    unsafe { ffi::sqlite3_vfs_register(Box::leak(Box::new(ours)), 0) == ffi::SQLITE_OK }
}

/// `xOpen`: SQLite's own, and then our `xWrite` for the token's file.
unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    path: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    flags_out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite calls with a file of the size that its "unix" asks for, and arguments as that takes
    // them. What a file can do is told by a constant of SQLite's, the same for all token files; a copy of
    // it is as good, since "unix" does not look at the address.
    unsafe {
        (*file).pMethods = std::ptr::null();
        let unix = ffi::sqlite3_vfs_find(UNIX.as_ptr());
        let Some(open) = unix.as_ref().and_then(|unix| unix.xOpen) else { return ffi::SQLITE_CANTOPEN };
        if flags & ffi::SQLITE_OPEN_DELETEONCLOSE != 0 {
            return ffi::SQLITE_CANTOPEN;
        }
        if flags & ffi::SQLITE_OPEN_WAL != 0 && !index::may_open_log(path) {
            return ffi::SQLITE_CANTOPEN;
        }
        // A connection that only reads creates no log.
        let reads = flags & ffi::SQLITE_OPEN_WAL != 0
            && ffi::sqlite3_uri_boolean(path, c"readonly_shm".as_ptr(), 0) != 0;
        let flags = if reads { flags & !ffi::SQLITE_OPEN_CREATE } else { flags };
        let code = open(unix, path, file, flags, flags_out);
        if code == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            let theirs = &*(*file).pMethods;
            let ours = || {
                let ours = ffi::sqlite3_io_methods { xWrite: Some(write), xSync: Some(sync), ..*theirs };
                (theirs, index::watched(ours))
            };
            (*file).pMethods = &raw const METHODS.get_or_init(ours).1;
        }
        if code == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_WAL != 0 {
            frames::watch(file);
        }
        code
    }
}

/// `xWrite` of the token's file.
unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    bytes: *const c_void,
    length: c_int,
    at: i64,
) -> c_int {
    let theirs = METHODS.get().and_then(|(theirs, _)| theirs.xWrite);
    let (Some(write), Ok(size)) = (theirs, usize::try_from(length)) else { return ffi::SQLITE_IOERR_WRITE };
    // SAFETY: SQLite gives `length` bytes to be read; its own `xWrite` reads as many of what it is given.
    unsafe {
        match blanked(std::slice::from_raw_parts(bytes.cast(), size), at == 0) {
            Some(page) => write(file, page.as_ptr().cast(), length, at),
            None => write(file, bytes, length, at),
        }
    }
}

/// `xSync` of the token's file.
unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    // SAFETY: an open file of SQLite's.
    unsafe { sync_data(file) }
}

/// Waits until a file's bytes are on the disk. SQLite's own `xSync` also waits for the file's times, unless SQLite was
/// compiled for this system alone.
///
/// # Safety
/// A file that SQLite's "unix" opened.
unsafe fn sync_data(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the caller's promise.
    let number = unsafe { index::descriptor(file) };
    // Checked afterwards, so that no lock is held while the disk works. Syncing a file of the program's harms nobody.
    // SAFETY: only a number.
    let synced = unsafe { libc::fdatasync(number) } == 0;
    if synced && descriptors::is_intact(number) { ffi::SQLITE_OK } else { ffi::SQLITE_IOERR_FSYNC }
}

/// The page with its gap blanked; `None` if it is no page of a tree.
fn blanked(page: &[u8], first: bool) -> Option<Vec<u8>> {
    let gap = gap(page, first)?;
    let mut page = page.to_vec();
    page.get_mut(gap)?.fill(0);
    Some(page)
}

/// The gap between the cell pointers and the cells of a page of a tree (SQLite's file format, 1.6).
fn gap(page: &[u8], first: bool) -> Option<Range<usize>> {
    // The file's own header.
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

    /// A page of 512 bytes of nothing but 7, with a kind, cells and the start of their content.
    fn page(head: usize, kind: u8, cells: u16, content: u16) -> Vec<u8> {
        let mut page = vec![7; 512];
        page[head] = kind;
        page[head + 3..head + 5].copy_from_slice(&cells.to_be_bytes());
        page[head + 5..head + 7].copy_from_slice(&content.to_be_bytes());
        page
    }

    #[test]
    fn only_the_gap_of_a_trees_page_is_blanked() {
        for (first, kind, gap) in [
            (false, 13, 14..300),
            (false, 10, 14..300),
            (false, 5, 18..300),
            (false, 2, 18..300),
            (true, 13, 114..300),
        ] {
            let before = page(if first { 100 } else { 0 }, kind, 3, 300);
            let after = blanked(&before, first).unwrap();
            assert!(after[gap.clone()].iter().all(|byte| *byte == 0));
            assert_eq!((&after[..gap.start], &after[gap.end..]), (&before[..gap.start], &before[gap.end..]));
        }
    }

    #[test]
    fn other_pages_and_damaged_ones_are_left_alone() {
        // Pages that begin with a page number, also the greatest one. Then gaps that start after their end, or end
        // after the page.
        for kind in [0, 1, 3, 14] {
            assert_eq!(blanked(&page(0, kind, 3, 300), false), None);
        }
        assert!(MOST_PAGES.to_be_bytes()[0] < 2 && (MOST_PAGES + 1).to_be_bytes()[0] == 2);
        for (cells, content) in [(200, 300), (3, 513), (u16::MAX, u16::MAX), (3, 0)] {
            assert_eq!(blanked(&page(0, 13, cells, content), false), None);
        }
        for length in 0..110 {
            let part = &page(100, 13, 3, 300)[..length];
            assert_eq!((blanked(part, true), blanked(&part[..length.min(7)], false)), (None, None));
        }
    }
}
