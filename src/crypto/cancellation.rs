//! Cancellation of long computations in the service. Each thread records which client it is working for, so that a
//! computation can stop when that client disconnects. Computations that cannot be cancelled are limited instead.

use std::cell::RefCell;

type IsWaitingFn = Box<dyn Fn() -> bool>;

thread_local! {
    /// A callback that reports whether this thread's client is still waiting for the result. `None` if the thread is
    /// not serving a client.
    static CLIENT: RefCell<Option<IsWaitingFn>> = const { RefCell::new(None) };
}

/// Marks this thread as serving a client until the thread exits. `is_waiting` reports whether that client still waits
/// for the result.
pub fn set_client(is_waiting: IsWaitingFn) {
    CLIENT.set(Some(is_waiting));
}

pub fn is_serving_client() -> bool {
    CLIENT.with_borrow(Option::is_some)
}

/// Whether the caller is still waiting for this thread's result.
#[cfg(feature = "aws-lc")]
pub(crate) fn is_caller_waiting() -> bool {
    CLIENT.with_borrow(|client| client.as_ref().is_none_or(|is_waiting| is_waiting()))
}
