//! Waits for conditions, so that no test depends on a fixed delay.

use std::time::{Duration, Instant};

/// The timeout for every wait, long enough for a heavily loaded machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Polls until `poll` returns a value. Panics after [`WAIT_TIMEOUT`].
pub fn poll_until_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(since.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting until: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Polls until the condition holds. Panics after [`WAIT_TIMEOUT`].
pub fn wait_until(what: &str, mut is_true: impl FnMut() -> bool) {
    poll_until_some(what, || is_true().then_some(()));
}
