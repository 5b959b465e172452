//! Waits for conditions, so that no test depends on a fixed delay.

use std::time::{Duration, Instant};

/// The timeout for most waits, long enough for a heavily loaded machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a client's return to a host. If load delays a probe, the client avoids that host for up to a minute.
pub const HOST_RETURN_TIMEOUT: Duration = Duration::from_secs(150);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls until `poll` returns a value. Panics after [`WAIT_TIMEOUT`].
///
/// Many polls run a command, and would take a whole core from the processes that they wait for. So the pause after a
/// poll grows to four times the poll's duration, but never exceeds the time that has been waited.
pub fn poll_until_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    poll_until_ok(what, || poll().ok_or_else(String::new))
}

/// Like [`poll_until_some`], but the panic also shows the error of the last poll.
pub fn poll_until_ok<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    poll_at_most(WAIT_TIMEOUT, what, poll)
}

fn poll_at_most<T>(timeout: Duration, what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let since = Instant::now();
    loop {
        let poll_start = Instant::now();
        let error = match poll() {
            Ok(found) => return found,
            Err(error) => error,
        };
        assert!(since.elapsed() < timeout, "timed out after {timeout:?} waiting until: {what}\n{error}");
        let pause = (4 * poll_start.elapsed()).min(since.elapsed());
        std::thread::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Polls until the condition holds. Panics after [`WAIT_TIMEOUT`].
pub fn wait_until(what: &str, is_true: impl FnMut() -> bool) {
    wait_at_most(WAIT_TIMEOUT, what, is_true);
}

/// Like [`wait_until`], with another timeout.
pub fn wait_at_most(timeout: Duration, what: &str, mut is_true: impl FnMut() -> bool) {
    poll_at_most(timeout, what, || is_true().then_some(()).ok_or_else(String::new));
}
