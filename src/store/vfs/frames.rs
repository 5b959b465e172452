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

/// SQLite 3.55 writes a frame's page before its header. The header that ends a commit would then stay in the buffer, and a
/// commit that is not synced would be lost if the process were killed.
const FIRST_UNSUPPORTED_VERSION: c_int = 3_055_000;
const _: () = assert!(
    ffi::SQLITE_VERSION_NUMBER < FIRST_UNSUPPORTED_VERSION,
    "the buffer needs a frame's header before its page"
);

/// Length of a frame header (SQLite file format, 4.1). The WAL's file header is longer.
const FRAME_HEADER_LENGTH: usize = 24;
/// The number of buffered WAL bytes at which the buffer is written out. SQLite's "unix" VFS accepts less than 128 KiB
/// per write.
const FLUSH_THRESHOLD_BYTES: usize = 100 << 10;

/// Buffered frames that are contiguous in the WAL.
#[derive(Default)]
struct FrameBuffer {
    start: i64,
    bytes: Vec<u8>,
    /// Whether the frame that is being written ends a commit.
    is_commit_frame: bool,
    /// Whether SQLite's original `xSync` has run for this file. The first sync must use it, because it also syncs the
    /// directory entry of a new WAL.
    synced: bool,
}

/// SQLite's original I/O methods for a WAL.
static ORIGINAL_METHODS: OnceLock<&'static ffi::sqlite3_io_methods> = OnceLock::new();
/// The WAL I/O methods with our buffering overrides.
static BUFFERED_METHODS: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();
/// The offset of our `FrameBuffer` pointer within a `sqlite3_file` allocation. It directly follows the structure of
/// SQLite's "unix" VFS.
static BUFFER_POINTER_OFFSET: OnceLock<usize> = OnceLock::new();

/// Records the size of SQLite's file structure, and returns the number of extra bytes needed after it.
pub(crate) fn extra_file_size(base_size: c_int) -> c_int {
    BUFFER_POINTER_OFFSET.get_or_init(|| usize::try_from(base_size).unwrap_or_default());
    size_of::<*mut FrameBuffer>() as c_int
}

/// Enables write buffering for a WAL file.
///
/// # Safety
/// `file` must be a WAL opened by SQLite's "unix" VFS, followed by [`extra_file_size`] spare bytes.
pub(crate) unsafe fn enable_buffering(file: *mut ffi::sqlite3_file) {
    // A build can link the system's SQLite, which may be newer than the bindings.
    if rusqlite::version_number() >= FIRST_UNSUPPORTED_VERSION {
        return;
    }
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
        buffer_pointer(file).write_unaligned(Box::into_raw(Box::default()));
        (*file).pMethods = buffered;
    }
}

fn buffer_pointer(file: *mut ffi::sqlite3_file) -> *mut *mut FrameBuffer {
    file.cast::<u8>().wrapping_add(BUFFER_POINTER_OFFSET.get().copied().unwrap_or_default()).cast()
}

/// Writes the buffered frames to the file.
unsafe fn flush_frames(file: *mut ffi::sqlite3_file, frames: &mut FrameBuffer) -> c_int {
    if frames.bytes.is_empty() {
        return ffi::SQLITE_OK;
    }
    let (start, length) = (frames.bytes.as_ptr().cast(), frames.bytes.len() as c_int);
    // SAFETY: `start` points to `length` readable bytes.
    let code = unsafe { write_unbuffered(file, start, length, frames.start) };
    frames.bytes.clear();
    code
}

unsafe fn write_unbuffered(
    file: *mut ffi::sqlite3_file,
    from: *const c_void,
    length: c_int,
    at: i64,
) -> c_int {
    match ORIGINAL_METHODS.get().and_then(|original| original.xWrite) {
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
        (&mut **buffer_pointer(file), std::slice::from_raw_parts(from.cast::<u8>(), count))
    };
    let is_contiguous = !frames.bytes.is_empty() && frames.start + frames.bytes.len() as i64 == at;
    if !is_contiguous {
        // SAFETY: `file` is the open WAL that SQLite passed in, and `frames` is its buffer.
        let code = unsafe { flush_frames(file, frames) };
        if code != ffi::SQLITE_OK {
            return code;
        }
        if bytes.len() != FRAME_HEADER_LENGTH {
            // SAFETY: SQLite's arguments are forwarded unchanged.
            return unsafe { write_unbuffered(file, from, length, at) };
        }
        frames.start = at;
    }
    frames.bytes.extend_from_slice(bytes);
    if let (FRAME_HEADER_LENGTH, Some(size)) = (bytes.len(), bytes.get(4..8)) {
        // Bytes 4 to 7 of a WAL frame header hold the database size after the commit. They are nonzero only in a
        // commit's last frame.
        frames.is_commit_frame = size != [0; 4];
        return ffi::SQLITE_OK;
    }
    let should_flush = frames.is_commit_frame || frames.bytes.len() >= FLUSH_THRESHOLD_BYTES;
    // SAFETY: `file` is the open WAL that SQLite passed in, and `frames` is its buffer.
    if should_flush { unsafe { flush_frames(file, frames) } } else { ffi::SQLITE_OK }
}

/// Defines methods that flush the buffer and then call SQLite's original method.
macro_rules! after_flush {
    ($($name:ident = $theirs:ident($($argument:ident: $type:ty),*) or $broken:ident;)*) => {$(
        unsafe extern "C" fn $name(file: *mut ffi::sqlite3_file, $($argument: $type),*) -> c_int {
            // SAFETY: `enable_buffering` initialised the file's buffer, SQLite uses the file from one thread at a time,
            // and SQLite's arguments are forwarded unchanged.
            unsafe {
                match (flush_frames(file, &mut **buffer_pointer(file)), ORIGINAL_METHODS.get().and_then(|theirs| theirs.$theirs)) {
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
        let frames = &mut **buffer_pointer(file);
        if !std::mem::replace(&mut frames.synced, true) {
            return sync_all(file, flags);
        }
        match flush_frames(file, frames) {
            ffi::SQLITE_OK => super::sync_data(file),
            code => code,
        }
    }
}

/// `xClose`: discards any buffered frames, which belong to no commit.
unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the box was allocated by `enable_buffering`, and SQLite closes a file only once.
    unsafe {
        drop(Box::from_raw(buffer_pointer(file).read_unaligned()));
        ORIGINAL_METHODS
            .get()
            .and_then(|original| original.xClose)
            .map_or(ffi::SQLITE_IOERR_CLOSE, |close| close(file))
    }
}
