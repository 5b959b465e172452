//! Tracks the service client on whose behalf this thread computes. Long computations are cancelled when the client
//! disconnects; those that cannot be cancelled have a limit.

use std::cell::RefCell;

type IsWaitingFn = Box<dyn Fn() -> bool>;

thread_local! {
    /// Reports whether the client is still waiting. `None` if the caller is this process itself.
    static CLIENT: RefCell<Option<IsWaitingFn>> = const { RefCell::new(None) };
}

/// Marks this thread as working for a client, for the rest of its life.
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
