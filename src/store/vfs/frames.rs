//! Buffers SQLite's WAL writes, so that the frames of a commit reach the kernel in one system call.
//!
//! SQLite writes each frame with two calls, one for the header and one for the page. Creating a key takes about 15
//! frames, and these calls took a fifth of SQLite's time. Until the commit frame is written, only the writing
//! connection reads the frames. They are therefore buffered until the commit frame is complete, or until any other
//! operation on the WAL.
//!
//! A write connection must have `cache_spill` off. Otherwise the frames of a rolled-back transaction would stay
//! buffered, and later overwrite frames written by another connection.

use super::frame_buffer::{FrameBuffer, WalFile, WriteResult};
use rusqlite::ffi;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

/// Our state for an open WAL.
#[derive(Default)]
struct BufferedWal {
    buffer: FrameBuffer,
    /// Whether SQLite's original `xSync` has run for this file. The first sync must use it, because it also syncs the
    /// directory entry of a new WAL.
    synced: bool,
}

/// SQLite's original I/O methods for a WAL.
static ORIGINAL_METHODS: OnceLock<&'static ffi::sqlite3_io_methods> = OnceLock::new();
/// The WAL I/O methods with our buffering overrides.
static BUFFERED_METHODS: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();
/// The offset of our `BufferedWal` pointer within a `sqlite3_file` allocation. It directly follows the structure of
/// SQLite's "unix" VFS.
static STATE_POINTER_OFFSET: OnceLock<usize> = OnceLock::new();

/// Records the size of SQLite's file structure, and returns the number of extra bytes needed after it.
pub(crate) fn extra_file_size(base_size: c_int) -> c_int {
    STATE_POINTER_OFFSET.get_or_init(|| usize::try_from(base_size).unwrap_or_default());
    size_of::<*mut BufferedWal>() as c_int
}

/// Enables write buffering for a WAL file.
///
/// # Safety
/// `file` must be a WAL opened by SQLite's "unix" VFS, followed by [`extra_file_size`] spare bytes.
pub(crate) unsafe fn enable_buffering(file: *mut ffi::sqlite3_file) {
    // SAFETY: the method table of an open file is a SQLite constant.
    unsafe {
        let original = ORIGINAL_METHODS.get_or_init(|| &*(*file).pMethods);
        let buffered = BUFFERED_METHODS.get_or_init(|| ffi::sqlite3_io_methods {
            xClose: Some(close),
            xRead: Some(read),
            xWrite: Some(write),
            xTruncate: Some(truncate),
            xSync: Some(sync_wal_file),
            xFileSize: Some(size),
            ..**original
        });
        state_pointer(file).write_unaligned(Box::into_raw(Box::default()));
        (*file).pMethods = buffered;
    }
}

fn state_pointer(file: *mut ffi::sqlite3_file) -> *mut *mut BufferedWal {
    file.cast::<u8>().wrapping_add(STATE_POINTER_OFFSET.get().copied().unwrap_or_default()).cast()
}

/// A WAL that SQLite has passed to one of its I/O methods, for the duration of that call.
struct OpenWal(*mut ffi::sqlite3_file);

impl WalFile for OpenWal {
    fn write_at(&mut self, offset: i64, bytes: &[u8]) -> WriteResult {
        let OpenWal(file) = *self;
        let write =
            ORIGINAL_METHODS.get().and_then(|original| original.xWrite).ok_or(ffi::SQLITE_IOERR_WRITE)?;
        // SAFETY: the file is open, and the pointer and the length belong to one slice.
        match unsafe { write(file, bytes.as_ptr().cast(), bytes.len() as c_int, offset) } {
            ffi::SQLITE_OK => Ok(()),
            code => Err(code),
        }
    }
}

/// Writes the buffered frames to the file.
///
/// # Safety
/// `file` must be an open WAL, and `state` its state.
unsafe fn flush_frames(file: *mut ffi::sqlite3_file, state: &mut BufferedWal) -> c_int {
    state.buffer.flush(&mut OpenWal(file)).err().unwrap_or(ffi::SQLITE_OK)
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    from: *const c_void,
    length: c_int,
    at: i64,
) -> c_int {
    // SAFETY: `enable_buffering` initialised the file, SQLite uses it from one thread at a time, and `from` points to
    // `length` bytes.
    let (state, bytes) = unsafe {
        let count = usize::try_from(length).unwrap_or_default();
        (&mut **state_pointer(file), std::slice::from_raw_parts(from.cast::<u8>(), count))
    };
    state.buffer.write(&mut OpenWal(file), at, bytes).err().unwrap_or(ffi::SQLITE_OK)
}

/// Defines methods that flush the buffer and then call SQLite's original method.
macro_rules! after_flush {
    ($($name:ident = $theirs:ident($($argument:ident: $type:ty),*) or $broken:ident;)*) => {$(
        unsafe extern "C" fn $name(file: *mut ffi::sqlite3_file, $($argument: $type),*) -> c_int {
            // SAFETY: `enable_buffering` initialised the file's buffer, SQLite uses the file from one thread at a time,
            // and SQLite's arguments are forwarded unchanged.
            unsafe {
                match (flush_frames(file, &mut **state_pointer(file)), ORIGINAL_METHODS.get().and_then(|theirs| theirs.$theirs)) {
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
unsafe extern "C" fn sync_wal_file(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: `enable_buffering` initialised the file's buffer, and SQLite uses the file from one thread at a time.
    unsafe {
        let state = &mut **state_pointer(file);
        if !std::mem::replace(&mut state.synced, true) {
            return sync_all(file, flags);
        }
        match flush_frames(file, state) {
            ffi::SQLITE_OK => super::sync_data(file),
            code => code,
        }
    }
}

/// `xClose`: discards any buffered frames, which belong to no commit.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the box was allocated by `enable_buffering`, and SQLite closes a file only once.
    unsafe {
        drop(Box::from_raw(state_pointer(file).read_unaligned()));
        ORIGINAL_METHODS
            .get()
            .and_then(|original| original.xClose)
            .map_or(ffi::SQLITE_IOERR_CLOSE, |close| close(file))
    }
}
