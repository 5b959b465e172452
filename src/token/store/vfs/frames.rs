//! Collects what SQLite writes into its log, so that the frames of a commit go to the kernel together.
//!
//! SQLite writes each frame in two calls, its header and its page. A new key takes some 15 frames, and a fifth of
//! SQLite's time was spent in these calls. Before the last frame of a commit is there, only the connection that wrote
//! the frames reads them. So they are kept in memory until the last one comes, which its header shows, or until
//! anything else is done with the log.
//!
//! A connection that writes must have `cache_spill` off. Otherwise frames of a change that is undone would stay in
//! memory, and later overwrite what somebody else wrote in their place.

use rusqlite::ffi;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

/// The header of a frame (SQLite's file format, 4.1); the log's own is longer.
const HEADER: usize = 24;
/// About this many bytes go to the kernel at once: "unix" takes less than 128 KiB.
const MOST: usize = 100 << 10;

/// Frames that lie one after another in the log.
#[derive(Default)]
struct Frames {
    start: i64,
    bytes: Vec<u8>,
    /// Whether the frame that is being written ends a commit.
    last: bool,
    /// Whether SQLite's own `xSync` has run. It also makes a new log's name last.
    synced: bool,
}

/// SQLite's own methods for a log.
static THEIRS: OnceLock<&'static ffi::sqlite3_io_methods> = OnceLock::new();
/// SQLite's methods for a log, with ours in place of those that write frames: frames are kept in memory.
static OURS: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();
/// The size of SQLite's own part of a file's structure. The pointer to the frames is behind it.
static BEHIND: OnceLock<usize> = OnceLock::new();

/// How many bytes the structure of a file needs besides SQLite's own part, which has `theirs`.
pub fn room(theirs: c_int) -> c_int {
    BEHIND.get_or_init(|| usize::try_from(theirs).unwrap_or_default());
    size_of::<*mut Frames>() as c_int
}

/// From now on the frames of this log are kept in memory.
///
/// # Safety
/// A log that SQLite's "unix" opened, with [`room`] behind it.
pub unsafe fn watch(file: *mut ffi::sqlite3_file) {
    // SAFETY: the methods of an open file are a constant of SQLite's.
    unsafe {
        let theirs = THEIRS.get_or_init(|| &*(*file).pMethods);
        let ours = OURS.get_or_init(|| ffi::sqlite3_io_methods {
            xClose: Some(close),
            xRead: Some(read),
            xWrite: Some(write),
            xTruncate: Some(truncate),
            xSync: Some(sync),
            xFileSize: Some(size),
            ..**theirs
        });
        place(file).write_unaligned(Box::into_raw(Box::default()));
        (*file).pMethods = ours;
    }
}

fn place(file: *mut ffi::sqlite3_file) -> *mut *mut Frames {
    file.cast::<u8>().wrapping_add(BEHIND.get().copied().unwrap_or_default()).cast()
}

/// Passes the kept frames to the kernel.
unsafe fn flush(file: *mut ffi::sqlite3_file, frames: &mut Frames) -> c_int {
    if frames.bytes.is_empty() {
        return ffi::SQLITE_OK;
    }
    let (start, length) = (frames.bytes.as_ptr().cast(), frames.bytes.len() as c_int);
    // SAFETY: so many bytes, for SQLite's own method.
    let code = unsafe { pass(file, start, length, frames.start) };
    frames.bytes.clear();
    code
}

unsafe fn pass(file: *mut ffi::sqlite3_file, from: *const c_void, length: c_int, at: i64) -> c_int {
    match THEIRS.get().and_then(|theirs| theirs.xWrite) {
        // SAFETY: the caller's promise: what SQLite would give it.
        Some(write) => unsafe { write(file, from, length, at) },
        None => ffi::SQLITE_IOERR_WRITE,
    }
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    from: *const c_void,
    length: c_int,
    at: i64,
) -> c_int {
    // SAFETY: a file that `watch` has seen, which SQLite uses from one thread at a time, and `length` bytes.
    let (frames, bytes) = unsafe {
        let count = usize::try_from(length).unwrap_or_default();
        (&mut **place(file), std::slice::from_raw_parts(from.cast::<u8>(), count))
    };
    let follows = !frames.bytes.is_empty() && frames.start + frames.bytes.len() as i64 == at;
    if !follows {
        // SAFETY: as above.
        let code = unsafe { flush(file, frames) };
        if code != ffi::SQLITE_OK {
            return code;
        }
        if bytes.len() != HEADER {
            // SAFETY: as above.
            return unsafe { pass(file, from, length, at) };
        }
        frames.start = at;
    }
    frames.bytes.extend_from_slice(bytes);
    if let (HEADER, Some(size)) = (bytes.len(), bytes.get(4..8)) {
        // The size of the file after the commit. It is 0 in all frames but the last one of a commit.
        frames.last = size != [0; 4];
        return ffi::SQLITE_OK;
    }
    let enough = frames.last || frames.bytes.len() >= MOST;
    // SAFETY: as above.
    if enough { unsafe { flush(file, frames) } } else { ffi::SQLITE_OK }
}

/// Methods that first pass the kept frames to the kernel, and then call SQLite's own method.
macro_rules! after_flush {
    ($($name:ident = $theirs:ident($($argument:ident: $type:ty),*) or $broken:ident;)*) => {$(
        unsafe extern "C" fn $name(file: *mut ffi::sqlite3_file, $($argument: $type),*) -> c_int {
            // SAFETY: as for `write`; the arguments are SQLite's.
            unsafe {
                match (flush(file, &mut **place(file)), THEIRS.get().and_then(|theirs| theirs.$theirs)) {
                    (ffi::SQLITE_OK, Some(method)) => method(file, $($argument),*),
                    (ffi::SQLITE_OK, None) => ffi::$broken,
                    (code, _) => code,
                }
            }
        }
    )*};
}

after_flush! {
    read = xRead(to: *mut c_void, length: c_int, at: i64) or SQLITE_IOERR_READ;
    truncate = xTruncate(size: i64) or SQLITE_IOERR_TRUNCATE;
    sync_all = xSync(flags: c_int) or SQLITE_IOERR_FSYNC;
    size = xFileSize(size: *mut i64) or SQLITE_IOERR_FSTAT;
}

/// Waits until the log's bytes are on the disk, and not for the file's times, too.
unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: as for `write`.
    unsafe {
        let frames = &mut **place(file);
        if !std::mem::replace(&mut frames.synced, true) {
            return sync_all(file, flags);
        }
        match flush(file, frames) {
            ffi::SQLITE_OK => super::sync_data(file),
            code => code,
        }
    }
}

/// Frames that are still kept are dropped: they belong to no commit.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: made by `watch`, and SQLite closes a file once.
    unsafe {
        drop(Box::from_raw(place(file).read_unaligned()));
        THEIRS.get().and_then(|theirs| theirs.xClose).map_or(ffi::SQLITE_IOERR_CLOSE, |close| close(file))
    }
}
