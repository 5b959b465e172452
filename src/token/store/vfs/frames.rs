//! Buffers SQLite's WAL writes, so that the frames of a commit reach the kernel in one system call.
//!
//! SQLite writes each frame with two calls, one for the header and one for the page. Creating a key takes about 15
//! frames, and these calls took a fifth of SQLite's time. Until the commit frame is written, only the writing
//! connection reads the frames. They are therefore buffered until a header marks the commit frame, or until any other
//! operation on the WAL.
//!
//! A write connection must have `cache_spill` off. Otherwise the frames of a rolled-back transaction would stay
//! buffered, and later overwrite frames written by another connection.

use rusqlite::ffi;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

/// Length of a frame header (SQLite file format, 4.1). The WAL's file header is longer.
const HEADER: usize = 24;
/// Flush threshold in bytes. The "unix" VFS accepts less than 128 KiB per write.
const MOST: usize = 100 << 10;

/// Buffered frames that are contiguous in the WAL.
#[derive(Default)]
struct Frames {
    start: i64,
    bytes: Vec<u8>,
    /// Whether the frame that is being written ends a commit.
    last: bool,
    /// Whether the original `xSync` has run once. It also syncs the directory entry of a new WAL.
    synced: bool,
}

/// SQLite's original I/O methods for a WAL.
static THEIRS: OnceLock<&'static ffi::sqlite3_io_methods> = OnceLock::new();
/// The WAL I/O methods with our buffering overrides.
static OURS: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();
/// Offset of the buffer pointer in a file structure, directly after SQLite's part.
static BEHIND: OnceLock<usize> = OnceLock::new();

/// Records the size of SQLite's file structure, and returns the number of extra bytes needed after it.
pub fn room(theirs: c_int) -> c_int {
    BEHIND.get_or_init(|| usize::try_from(theirs).unwrap_or_default());
    size_of::<*mut Frames>() as c_int
}

/// Enables write buffering for a WAL file.
///
/// # Safety
/// `file` must be a WAL opened by SQLite's "unix" VFS, followed by [`extra_file_size`] spare bytes.
pub unsafe fn watch(file: *mut ffi::sqlite3_file) {
    // SAFETY: the method table of an open file is a SQLite constant.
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

/// Writes the buffered frames to the file.
unsafe fn flush(file: *mut ffi::sqlite3_file, frames: &mut Frames) -> c_int {
    if frames.bytes.is_empty() {
        return ffi::SQLITE_OK;
    }
    let (start, length) = (frames.bytes.as_ptr().cast(), frames.bytes.len() as c_int);
    // SAFETY: `start` points to `length` readable bytes.
    let code = unsafe { pass(file, start, length, frames.start) };
    frames.bytes.clear();
    code
}

unsafe fn pass(file: *mut ffi::sqlite3_file, from: *const c_void, length: c_int, at: i64) -> c_int {
    match THEIRS.get().and_then(|theirs| theirs.xWrite) {
        // SAFETY: the caller guarantees arguments that are valid for `xWrite`.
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
    // SAFETY: `enable_buffering` initialised the file, SQLite uses it from one thread at a time, and `from` points to
    // `length` bytes.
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
        // This field is the database size after the commit. It is nonzero only in a commit's last frame.
        frames.last = size != [0; 4];
        return ffi::SQLITE_OK;
    }
    let enough = frames.last || frames.bytes.len() >= MOST;
    // SAFETY: as above.
    if enough { unsafe { flush(file, frames) } } else { ffi::SQLITE_OK }
}

/// Defines methods that flush the buffer and then call SQLite's original method.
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

/// `xSync`: syncs the WAL's data but not its timestamps.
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

/// `xClose`: discards any buffered frames, which belong to no commit.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the box was allocated by `enable_buffering`, and SQLite closes a file only once.
    unsafe {
        drop(Box::from_raw(place(file).read_unaligned()));
        THEIRS.get().and_then(|theirs| theirs.xClose).map_or(ffi::SQLITE_IOERR_CLOSE, |close| close(file))
    }
}
