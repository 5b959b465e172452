//! Shortens the timeout of one DNS lookup. `getaddrinfo` has no timeout parameter, and the library is not always
//! allowed to start a thread for the lookup.
//!
//! glibc keeps the `timeout` and `attempts` options of resolv.conf in the thread-local `_res`, which callers may change
//! (resolver(3)). This affects only glibc's DNS module. Other sources in nsswitch.conf keep their own timeouts.

use libc::{c_char, c_int, hostent};
use std::mem::MaybeUninit;
use std::ptr::null_mut;

/// The first two fields of `struct __res_state`.
#[repr(C)]
#[derive(Clone, Copy)]
struct ResolverTimeouts {
    /// The timeout for each name server, in seconds.
    retrans: c_int,
    /// The number of attempts for each name server.
    retry: c_int,
}

unsafe extern "C" {
    safe fn __res_state() -> *mut ResolverTimeouts;
    fn gethostbyname_r(
        name: *const c_char,
        entry: *mut hostent,
        buffer: *mut c_char,
        length: usize,
        result: *mut *mut hostent,
        error: *mut c_int,
    ) -> c_int;
}

/// Runs the DNS lookup `lookup` with this thread's resolver set to one attempt per name server and a timeout of one
/// second.
pub(crate) fn with_short_dns_timeout(lookup: &mut dyn FnMut()) {
    load_resolv_conf();
    let state = __res_state();
    // SAFETY: `state` points to this thread's resolver state, which begins with these fields and lives as long as the
    // thread.
    let before = unsafe { state.replace(ResolverTimeouts { retrans: 1, retry: 1 }) };
    lookup();
    // SAFETY: `state` still points to this thread's resolver state.
    unsafe { state.write(before) };
}

/// Makes glibc load resolv.conf now, if it has not yet or if the file has changed. This must happen before `_res` is
/// modified, because glibc then skips the reload. Looking up a numeric address triggers the load without sending a DNS
/// query. Unlike `res_init`, this keeps the program's own changes to `_res`.
fn load_resolv_conf() {
    let (mut entry, mut buffer) = (MaybeUninit::uninit(), [0usize; 64]);
    let (name, length) = (c"127.0.0.1".as_ptr(), size_of_val(&buffer));
    // SAFETY: `name` is a C string, and the other pointers refer to writable memory of the stated sizes. The results
    // are not read.
    unsafe {
        gethostbyname_r(name, entry.as_mut_ptr(), buffer.as_mut_ptr().cast(), length, &mut null_mut(), &mut 0)
    };
}
