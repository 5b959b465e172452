//! Stops SQLite from using file descriptors that the application has closed, and whose numbers it may have reused.
//!
//! A daemon that closes all its descriptors also closes the token's, which releases the process's POSIX locks. SQLite
//! would then lock, write, truncate and close whichever files now have those numbers. So each of its system calls first
//! checks that the descriptor is still the one that it opened. Within one call of the application, reads rely on
//! the first check ([`with_one_descriptor_check`]). Writes never do, and neither does the library's own thread, beside
//! which the application keeps running.
//!
//! A descriptor is recognised by its file offset, which is set to a unique value; SQLite uses only `pread` and
//! `pwrite`. Device and inode are not enough: another process may delete an unlocked WAL, and the application's next
//! file can then get both its inode and its descriptor number.
//!
//! When one descriptor is lost, all are *revoked*, because connections share their locks. Those still open are closed,
//! and any later call on a revoked number fails without reaching the kernel. The store then reopens its connections
//! ([`is_revoked`]).

use super::wal_hooks;
use rusqlite::{Connection, ffi};
use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::os::fd::{OwnedFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use strongroom_crypto::random;

/// The lowest file offset used to tag a descriptor. Each of SQLite's descriptors is positioned at a unique offset,
/// which shows later whether the application has closed and reused it. All tags are below 2 GiB, which every file
/// system supports.
const MIN_TAG_OFFSET: i64 = 1 << 30;

/// A regular file that SQLite has open.
struct TrackedDescriptor {
    fd: RawFd,
    /// The unique file offset by which this descriptor is recognised as SQLite's. `None` once the descriptor has been
    /// closed or invalidated.
    offset: Option<i64>,
    /// A hash of the token file's path, shared by the database, its WAL and its WAL index.
    token: u64,
    /// A WAL has no locks, so its descriptor matters only when it is used.
    is_wal: bool,
}

struct DescriptorTable {
    open: Vec<TrackedDescriptor>,
    /// A counter, incremented for each opened descriptor, from which its unique tag offset is derived.
    opened: u32,
    /// How many times all of SQLite's descriptors have been invalidated, which happens when the application closes any
    /// of them.
    generation: u32,
}

/// The file descriptors that SQLite has open. Each system call holds the read lock, so that [`DescriptorTable::revoke`]
/// cannot close a descriptor that is in use.
static DESCRIPTORS: RwLock<DescriptorTable> =
    RwLock::new(DescriptorTable { open: Vec::new(), opened: 0, generation: 0 });

static DESCRIPTORS_STAY_OPEN: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy)]
enum CheckScope {
    OutsideCall,
    Unchecked,
    /// This call has checked the descriptors of the token with this hash.
    Checked {
        token: u64,
        includes_wal: bool,
    },
}

impl CheckScope {
    fn has_checked(self, wanted: u64, needs_wal: bool) -> bool {
        matches!(self, CheckScope::Checked { token, includes_wal } if token == wanted && (includes_wal || !needs_wal))
    }
}

/// What descriptors are checked for. Only reading may rely on an earlier check in the same call.
#[derive(Clone, Copy)]
enum CheckedAccess {
    ReadingWalIndex,
    Reading,
    Writing,
}

thread_local! {
    static SCOPE: Cell<CheckScope> = const { Cell::new(CheckScope::OutsideCall) };
}

/// Turns the checks off, for a program that closes only descriptors of its own.
pub fn assume_descriptors_stay_open() {
    DESCRIPTORS_STAY_OPEN.store(true, Ordering::Relaxed);
}

/// Runs one call of the application, in which the descriptors are checked only before the first read.
pub fn with_one_descriptor_check<T>(call: impl FnOnce() -> T) -> T {
    struct EndCall<'a>(&'a Cell<CheckScope>);
    impl Drop for EndCall<'_> {
        fn drop(&mut self) {
            self.0.set(CheckScope::OutsideCall);
        }
    }
    SCOPE.with(|scope| {
        let _outermost = matches!(scope.get(), CheckScope::OutsideCall).then(|| {
            scope.set(CheckScope::Unchecked);
            EndCall(scope)
        });
        call()
    })
}

fn read_descriptor_table() -> RwLockReadGuard<'static, DescriptorTable> {
    DESCRIPTORS.read().unwrap_or_else(PoisonError::into_inner)
}

fn write_descriptor_table() -> RwLockWriteGuard<'static, DescriptorTable> {
    DESCRIPTORS.write().unwrap_or_else(PoisonError::into_inner)
}

impl TrackedDescriptor {
    fn is_valid_for_reading(&self) -> bool {
        self.offset.is_some()
            && (SCOPE.get().has_checked(self.token, self.is_wal) || self.still_refers_to_sqlite_file())
    }

    fn still_refers_to_sqlite_file(&self) -> bool {
        if DESCRIPTORS_STAY_OPEN.load(Ordering::Relaxed) {
            return self.offset.is_some();
        }
        // SAFETY: the call takes no pointers. It only reads the offset, so it is harmless even on an application's
        // descriptor.
        self.offset == Some(unsafe { libc::lseek(self.fd, 0, libc::SEEK_CUR) })
    }

    /// Closes the descriptor, unless the application has already closed it and may have reused its number.
    fn close(&mut self) {
        if self.still_refers_to_sqlite_file() {
            // SAFETY: SQLite opened this descriptor, and can no longer use it.
            unsafe { libc::close(self.fd) };
        }
        self.offset = None;
    }
}

impl DescriptorTable {
    fn find(&self, fd: RawFd) -> Option<&TrackedDescriptor> {
        self.open.iter().find(|tracked| tracked.fd == fd)
    }

    /// Closes and invalidates all of SQLite's file descriptors if the application has closed any of them.
    fn revoke_all_if_any_was_closed(&mut self) {
        if self.open.iter().any(|tracked| tracked.offset.is_some() && !tracked.still_refers_to_sqlite_file())
        {
            self.revoke();
        }
    }

    fn revoke(&mut self) {
        self.open.iter_mut().for_each(TrackedDescriptor::close);
        self.generation = self.generation.wrapping_add(1);
    }

    /// Opens placeholder descriptors so that the next `open` cannot get a standard stream's number, or a closed number
    /// that SQLite still refers to. Renumbering the file afterwards would need a `close`, which releases the process's
    /// POSIX locks on it.
    fn reserve_descriptor_numbers(&self) -> Vec<OwnedFd> {
        strongroom_base::descriptors::reserve_numbers(|fd| self.find(fd).is_some())
    }

    /// Returns a new file offset with which to tag a descriptor. The sequence starts at a random value, so that another
    /// copy of this library in the process uses different tags.
    fn next_tag_offset(&mut self) -> i64 {
        if self.opened == 0 {
            let mut start = [0; 4];
            let _ = random::fill(&mut start);
            self.opened = u32::from_le_bytes(start);
        }
        self.opened = self.opened.wrapping_add(1);
        MIN_TAG_OFFSET + i64::from(self.opened) % MIN_TAG_OFFSET
    }
}

/// Returns how many times all of SQLite's file descriptors have been invalidated. State that was cached under an
/// earlier count is out of date.
pub(super) fn generation() -> u32 {
    read_descriptor_table().generation
}

/// Checks whether the application has closed any of SQLite's file descriptors, and if so, closes and invalidates all of
/// them.
pub(crate) fn revoke_all_if_any_closed() {
    write_descriptor_table().revoke_all_if_any_was_closed();
}

/// Closes all descriptors, so that every store opens its files again. Running transactions fail, unless the caller
/// holds `FORK_LOCK` for writing.
pub(crate) fn revoke_all() {
    write_descriptor_table().revoke();
}

/// Returns `false` if this SQLite descriptor is already known to be invalid. It makes no system call, and so does not
/// detect that the application has only just closed the descriptor.
pub(crate) fn is_not_revoked(fd: RawFd) -> bool {
    read_descriptor_table().find(fd).is_none_or(|tracked| tracked.offset.is_some())
}

/// Returns whether the descriptors of a token's database, WAL and WAL index are all still open, and so still hold their
/// locks. `fd` is any one of them. If the application has closed one, all of SQLite's descriptors are invalidated.
pub(crate) fn are_token_descriptors_valid(fd: RawFd) -> bool {
    check_token_descriptors(fd, CheckedAccess::Writing)
}

fn check_token_descriptors(fd: RawFd, purpose: CheckedAccess) -> bool {
    let table = read_descriptor_table();
    let Some(&TrackedDescriptor { offset, token, .. }) = table.find(fd) else { return true };
    if offset.is_none() {
        return false;
    }
    let (scope, includes_wal) = (SCOPE.get(), !matches!(purpose, CheckedAccess::ReadingWalIndex));
    let was_checked = scope.has_checked(token, includes_wal);
    if was_checked && !matches!(purpose, CheckedAccess::Writing) {
        return true;
    }
    let lost = table.open.iter().any(|other| {
        other.token == token
            && other.offset.is_some()
            && match purpose {
                CheckedAccess::ReadingWalIndex => !other.is_wal,
                CheckedAccess::Reading => !scope.has_checked(token, other.is_wal),
                CheckedAccess::Writing => true,
            }
            && !other.still_refers_to_sqlite_file()
    });
    if !lost && !was_checked && !matches!(scope, CheckScope::OutsideCall) {
        SCOPE.set(CheckScope::Checked { token, includes_wal });
    }
    drop(table);
    if lost {
        revoke_all_if_any_closed();
    }
    !lost
}

/// Returns whether a SQLite connection's file descriptors are invalid, for example because the application closed one.
/// Such a connection can only be closed, which then touches no file.
pub(crate) fn is_revoked(connection: &Connection) -> bool {
    !check_connection(connection, CheckedAccess::Reading)
}

/// Returns whether the process still holds a connection's locks on the database and the WAL index.
pub(crate) fn holds_locks(connection: &Connection) -> bool {
    check_connection(connection, CheckedAccess::ReadingWalIndex)
}

fn check_connection(connection: &Connection, purpose: CheckedAccess) -> bool {
    let Some(file) = super::database_file(connection) else { return true };
    // SAFETY: the "unix" VFS has opened the file.
    let fd = unsafe { wal_hooks::raw_descriptor_of(file) };
    check_token_descriptors(fd, purpose)
}

/// Calls `open` on SQLite's behalf and tracks the new descriptor. `name` is the path that SQLite requested.
pub(crate) fn open_and_track(name: &Path, open: impl FnOnce() -> RawFd) -> RawFd {
    let mut table = write_descriptor_table();
    table.revoke_all_if_any_was_closed();
    let reserved = table.reserve_descriptor_numbers();
    let fd = open();
    let error = errno();
    drop(reserved);
    if fd < 0 {
        return fail_with_errno(error);
    }
    if table.find(fd).is_some() {
        // The kernel returned a descriptor number that SQLite still considers open, so another application thread must
        // have just closed it. Invalidate all of SQLite's descriptors.
        table.revoke();
        // SAFETY: the descriptor was opened above and has not been shared.
        unsafe { libc::close(fd) };
        return fail_with_errno(libc::EBADF);
    }
    let offset = table.next_tag_offset();
    // SQLite also briefly opens directories and /dev/urandom, which are not tracked.
    // SAFETY: the call takes no pointers, and the descriptor was opened above.
    if is_regular_file(fd) && unsafe { libc::lseek(fd, offset, libc::SEEK_SET) } == offset {
        let is_wal = name.as_os_str().as_encoded_bytes().ends_with(b"-wal");
        table.open.push(TrackedDescriptor { fd, offset: Some(offset), token: token_path_hash(name), is_wal });
    }
    fd
}

fn is_regular_file(fd: RawFd) -> bool {
    // SAFETY: the caller has just opened `fd`, so it is a valid descriptor.
    let file = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
    rustix::fs::fstat(file).is_ok_and(|file| file.st_mode & libc::S_IFMT == libc::S_IFREG)
}

fn token_path_hash(name: &Path) -> u64 {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    let name = name.as_os_str().as_encoded_bytes();
    let token = name.strip_suffix(b"-wal").or_else(|| name.strip_suffix(b"-shm")).unwrap_or(name);
    BuildHasherDefault::<DefaultHasher>::default().hash_one(token)
}

fn errno() -> c_int {
    std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
}

/// Sets `errno` and returns -1, like a failed system call.
fn fail_with_errno<T: From<i8>>(error: c_int) -> T {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    unsafe { *libc::__errno_location() = error };
    T::from(-1)
}

/// Runs a system call on one of SQLite's descriptors, or fails with `EBADF` if the descriptor is no longer valid.
pub(crate) fn call_if_descriptor_valid<T: From<i8>>(fd: RawFd, call: impl FnOnce() -> T) -> T {
    call_if(TrackedDescriptor::still_refers_to_sqlite_file, fd, |_| call())
}

/// `call` gets the table's generation.
fn call_if<T: From<i8>>(
    is_valid: fn(&TrackedDescriptor) -> bool,
    fd: RawFd,
    call: impl FnOnce(u32) -> T,
) -> T {
    let table = read_descriptor_table();
    if table.find(fd).is_none_or(is_valid) {
        let (result, error) = (call(table.generation), errno());
        drop(table);
        fail_with_errno::<c_int>(error);
        return result;
    }
    drop(table);
    revoke_all_if_any_closed();
    fail_with_errno(libc::EBADF)
}

unsafe extern "C" fn close(fd: c_int) -> c_int {
    let mut table = write_descriptor_table();
    let Some(at) = table.open.iter().position(|tracked| tracked.fd == fd) else {
        // SAFETY: SQLite opened this untracked descriptor itself, and is now closing it.
        return unsafe { libc::close(fd) };
    };
    if table.open[at].offset.is_some() && !table.open[at].still_refers_to_sqlite_file() {
        table.revoke();
    }
    table.open.swap_remove(at).close();
    0
}

/// Alters the device number in a `stat` result each time SQLite's descriptors are invalidated. SQLite shares locks and
/// the WAL index between connections with the same device and inode, and new connections must not share them with
/// invalid ones.
fn tag_device_with_generation(file: &mut libc::stat, generation: u32) {
    file.st_dev ^= u64::from(generation).rotate_right(16);
}

unsafe extern "C" fn fstat(fd: c_int, file: *mut libc::stat) -> c_int {
    // SAFETY: SQLite's arguments are forwarded unchanged. The structure is read only after a successful call.
    call_if(TrackedDescriptor::is_valid_for_reading, fd, |generation| unsafe {
        let result = libc::fstat(fd, file);
        if result == 0 {
            tag_device_with_generation(&mut *file, generation);
        }
        result
    })
}

unsafe extern "C" fn stat(path: *const c_char, file: *mut libc::stat) -> c_int {
    // SAFETY: SQLite's arguments are forwarded unchanged. The structure is read only after a successful call.
    unsafe {
        let result = libc::stat(path, file);
        if result == 0 {
            tag_device_with_generation(&mut *file, generation());
        }
        result
    }
}

/// Wraps `fcntl`. That function is variadic, but SQLite passes at most one extra argument, and Linux ABIs pass that
/// argument in the same way as a fixed one.
unsafe extern "C" fn fcntl(fd: c_int, command: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: SQLite's arguments are forwarded unchanged.
    call_if(TrackedDescriptor::is_valid_for_reading, fd, |_| unsafe { libc::fcntl(fd, command, argument) })
}

unsafe extern "C" fn pread(fd: c_int, to: *mut c_void, length: usize, at: i64) -> isize {
    // SAFETY: SQLite's arguments are forwarded unchanged.
    call_if(TrackedDescriptor::is_valid_for_reading, fd, |_| unsafe { libc::pread(fd, to, length, at) })
}

unsafe extern "C" fn mmap(
    at: *mut c_void,
    length: usize,
    protection: c_int,
    flags: c_int,
    fd: c_int,
    offset: i64,
) -> *mut c_void {
    let mut mapped = libc::MAP_FAILED;
    call_if_descriptor_valid(fd, || {
        // SAFETY: SQLite's arguments are forwarded unchanged.
        mapped = unsafe { libc::mmap(at, length, protection, flags, fd, offset) };
        0
    });
    mapped
}

/// Defines wrappers for system calls that take a descriptor first and need only the validity check.
macro_rules! guarded_calls {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        unsafe extern "C" fn $name(fd: c_int, $($argument: $type),*) -> $result {
            // SAFETY: SQLite's arguments are forwarded unchanged.
            call_if_descriptor_valid(fd, || unsafe { libc::$name(fd, $($argument),*) })
        }
    )*};
}

guarded_calls! {
    pwrite(from: *const c_void, length: usize, at: i64) -> isize;
    ftruncate(length: i64) -> c_int;
    fchmod(mode: libc::mode_t) -> c_int;
    fchown(user: libc::uid_t, group: libc::gid_t) -> c_int;
}

/// Overrides the system calls of SQLite's "unix" VFS. Returns `false` if SQLite rejects an override. Also returns
/// `false` if SQLite was built without `pwrite`, because its writes would then move the file offsets that identify
/// descriptors.
///
/// # Safety
/// `unix` must be SQLite's "unix" VFS, and must not have opened any file yet.
pub(crate) unsafe fn install_system_call_overrides(unix: *mut ffi::sqlite3_vfs) -> bool {
    let calls: [(&CStr, *const ()); 12] = [
        (c"close", close as _),
        (c"stat", stat as _),
        (c"fstat", fstat as _),
        (c"fcntl", fcntl as _),
        (c"mmap", mmap as _),
        (c"pread", pread as _),
        (c"pread64", pread as _),
        (c"pwrite", pwrite as _),
        (c"pwrite64", pwrite as _),
        (c"ftruncate", ftruncate as _),
        (c"fchmod", fchmod as _),
        (c"fchown", fchown as _),
    ];
    // SAFETY: SQLite stores each pointer as a function without arguments, and casts it back to the named system call's
    // signature.
    unsafe {
        let (Some(get), Some(set)) = ((*unix).xGetSystemCall, (*unix).xSetSystemCall) else { return false };
        let has = |name: &CStr| get(unix, name.as_ptr()).is_some();
        let replace = |(name, call): (&CStr, *const ())| {
            let call = std::mem::transmute::<*const (), unsafe extern "C" fn()>(call);
            !has(name) || set(unix, name.as_ptr(), Some(call)) == ffi::SQLITE_OK
        };
        (has(c"pwrite") || has(c"pwrite64")) && calls.into_iter().all(replace)
    }
}
