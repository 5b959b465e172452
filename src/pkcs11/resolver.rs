//! Shortens the timeout of one name lookup. getaddrinfo takes none, and the library may not start a thread to wait for it.
//!
//! glibc keeps the `timeout` and `attempts` of resolv.conf in `_res`, which belongs to the calling thread and which callers may
//! change (resolver(3)). This covers its DNS module. Other sources of nsswitch.conf keep their own timeouts.

use libc::{c_char, c_int, hostent};
use std::mem::MaybeUninit;
use std::ptr::null_mut;

/// The first two fields of `struct __res_state`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Timeouts {
    /// Seconds for each name server.
    retrans: c_int,
    /// Attempts for each name server.
    retry: c_int,
}

unsafe extern "C" {
    safe fn __res_state() -> *mut Timeouts;
    fn gethostbyname_r(
        name: *const c_char,
        entry: *mut hostent,
        buffer: *mut c_char,
        length: usize,
        result: *mut *mut hostent,
        error: *mut c_int,
    ) -> c_int;
}

/// Runs a lookup that asks each name server once, and waits one second for it.
pub fn with_short_timeout(lookup: &mut dyn FnMut()) {
    load_configuration();
    let state = __res_state();
    // SAFETY: this thread's resolver state, which begins with these fields and lives as long as the thread.
    let before = unsafe { state.replace(Timeouts { retrans: 1, retry: 1 }) };
    lookup();
    // SAFETY: as above.
    unsafe { state.write(before) };
}

/// Makes glibc read resolv.conf if that is new or has changed, which it does not do while `_res` is modified. A numeric address
/// needs no query. Unlike res_init, this keeps the program's own changes to `_res`.
fn load_configuration() {
    let (mut entry, mut buffer) = (MaybeUninit::uninit(), [0usize; 64]);
    let (name, length) = (c"127.0.0.1".as_ptr(), size_of_val(&buffer));
    // SAFETY: a C string, and writable memory of the stated sizes. The results are not read.
    unsafe {
        gethostbyname_r(name, entry.as_mut_ptr(), buffer.as_mut_ptr().cast(), length, &mut null_mut(), &mut 0)
    };
}
