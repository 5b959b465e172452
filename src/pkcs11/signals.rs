//! Keeps the program's signals away from the library's threads, because the program's handlers may expect to run on one
//! of the program's threads.

use std::mem::MaybeUninit;
use std::ptr::null_mut;

/// Synchronous signals, which a fault or a sandbox raises in the thread itself. They are never blocked.
const SYNCHRONOUS_SIGNALS: [libc::c_int; 6] =
    [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGTRAP, libc::SIGSYS];

/// Blocks all signals except the synchronous ones in this thread, until the guard is dropped. Threads started in the
/// meantime inherit the mask. Signals that arrive stay pending.
pub(crate) struct SignalBlockGuard(Option<libc::sigset_t>);

impl SignalBlockGuard {
    pub(crate) fn new() -> SignalBlockGuard {
        let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
        // SAFETY: `sigfillset` initialises `all` before the other calls use it. `before` is read only if
        // `pthread_sigmask` succeeded and so initialised it.
        unsafe {
            libc::sigfillset(all.as_mut_ptr());
            for signal in SYNCHRONOUS_SIGNALS {
                libc::sigdelset(all.as_mut_ptr(), signal);
            }
            let code = libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
            SignalBlockGuard((code == 0).then(|| before.assume_init()))
        }
    }
}

impl Drop for SignalBlockGuard {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            // SAFETY: `before` is this thread's previous signal mask, which is initialised.
            unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before, null_mut()) };
        }
    }
}
