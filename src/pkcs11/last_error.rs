//! Passes an error through a C function's signature, which can return only its code, to a caller in this process: the
//! trace, a service, or a tool.

use cryptoki_sys::CK_RV;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use strongroom_base::error::Error;

thread_local! {
    // The outer `None` means that nobody asks. This thread-local has no destructor, because other libraries may still call
    // into this library while the thread exits.
    static LAST_ERROR: RefCell<ManuallyDrop<Option<Option<Error>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Calls one of this library's C functions, and returns its return value with the error behind it, which has been logged.
pub fn call_with_error(call: impl FnOnce() -> CK_RV) -> (CK_RV, Option<Error>) {
    let outer = LAST_ERROR.with_borrow_mut(|slot| slot.replace(None));
    let code = call();
    let own = LAST_ERROR.with_borrow_mut(|slot| std::mem::replace(&mut **slot, outer));
    (code, own.flatten())
}

/// Leaves the error of the running C function for [`call_with_error`], if that is its caller.
pub(crate) fn leave(error: Error) {
    LAST_ERROR.with_borrow_mut(|slot| {
        if let Some(last) = slot.as_mut() {
            *last = Some(error);
        }
    });
}
