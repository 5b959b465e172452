//! Registers the library's `pthread_atfork` handlers, once per process.

use super::catch_to_rv;
use std::sync::Once;
use strongroom_base::descriptors::Descriptor;
use strongroom_session::Library;

/// Runs a fork handler, and catches any panic, which would otherwise abort the program.
fn run_fork_handler(name: &str, handler: fn()) {
    catch_to_rv(name, || {
        handler();
        Ok(())
    });
}

extern "C" fn on_fork_prepare() {
    run_fork_handler("before fork", super::remote::before_fork);
    run_fork_handler("before fork", || {
        Library::before_fork(|| Box::new(strongroom_client::pkcs11::fork::guard()))
    });
}

extern "C" fn on_fork_parent() {
    run_fork_handler("after fork in the parent", Library::after_fork_in_parent);
    run_fork_handler("after fork in the parent", super::remote::after_fork);
}

extern "C" fn on_fork_child() {
    super::remote::record_fork();
    run_fork_handler("after fork in the child", || {
        Library::after_fork_in_child().iter().for_each(close_inherited_descriptor)
    });
    run_fork_handler("after fork in the child", super::remote::after_fork);
}

/// Closes, in a forked child, a file descriptor that belongs to the parent's background replication thread. The
/// parent's copy stays open.
fn close_inherited_descriptor(inherited: &Descriptor) {
    let mut file_status = std::mem::MaybeUninit::<libc::stat>::uninit();
    // SAFETY: fstat takes any descriptor number and a valid buffer, which is read only if the call succeeds.
    unsafe {
        if libc::fstat(inherited.number, file_status.as_mut_ptr()) != 0 {
            return;
        }
        let file_status = file_status.assume_init();
        // Close the descriptor only if it still refers to the same file: the program may have reused the descriptor
        // number.
        if (file_status.st_dev, file_status.st_ino) == (inherited.device, inherited.inode) {
            libc::close(inherited.number);
        }
    }
}

pub(crate) fn register_fork_handlers() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: the handlers are functions of this library, which is never unloaded.
        let code =
            unsafe { libc::pthread_atfork(Some(on_fork_prepare), Some(on_fork_parent), Some(on_fork_child)) };
        if code != 0 {
            log::error!("pthread_atfork failed with error {code}; a forked child cannot use the token");
        }
    });
}
