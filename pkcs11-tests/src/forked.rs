//! Runs a closure in a forked child of the test process, to call the module the way the workers of a pre-forking server
//! do.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// A running forked child.
pub struct ForkedChild(libc::pid_t);

impl ForkedChild {
    /// Forks and runs `f` in the child. The child exits when `f` returns, or is killed by an alarm after 20 seconds.
    pub fn start(f: impl FnOnce() -> bool) -> ForkedChild {
        // SAFETY: the child only calls the module and the operating system, and then exits.
        let child = unsafe { libc::fork() };
        if child == 0 {
            // SAFETY: only sets a timer, which kills the child if it hangs.
            unsafe { libc::alarm(20) };
            // A panic must not unwind out of this block, or the child would continue with the other tests.
            let succeeded = catch_unwind(AssertUnwindSafe(f)).unwrap_or(false);
            // SAFETY: exits the child without running the parent's exit handlers.
            unsafe { libc::_exit(i32::from(!succeeded)) };
        }
        assert!(child > 0, "fork failed");
        ForkedChild(child)
    }

    pub fn pid(&self) -> libc::pid_t {
        self.0
    }

    /// Waits for the child to exit. Returns whether its closure returned true.
    pub fn wait_for_success(self) -> bool {
        let mut status = -1;
        // SAFETY: the process is our own child, and `status` is valid for writing.
        assert_eq!(unsafe { libc::waitpid(self.0, &mut status, 0) }, self.0);
        status == 0
    }
}

/// Closes descriptors 0 to 2, as some daemons do. Only a forked child may call it.
pub fn close_standard_streams() {
    for number in 0..3 {
        // SAFETY: Rust's standard streams tolerate a closed descriptor.
        unsafe { libc::close(number) };
    }
}

pub fn are_standard_streams_closed() -> bool {
    // SAFETY: only reads a descriptor's flags.
    (0..3).all(|number| unsafe { libc::fcntl(number, libc::F_GETFD) } == -1)
}
