//! Waits for conditions, so that no test depends on a fixed delay.

use std::time::{Duration, Instant};

/// The timeout for every wait, long enough for a heavily loaded machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls until `poll` returns a value. Panics after [`WAIT_TIMEOUT`].
///
/// Many polls run a command, and would take a whole core from the processes that they wait for. So the pause after a
/// poll grows to four times the poll's duration, but never exceeds the time that has been waited.
pub fn poll_until_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        let poll_start = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        assert!(since.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting until: {what}");
        let pause = (4 * poll_start.elapsed()).min(since.elapsed());
        std::thread::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Polls until the condition holds. Panics after [`WAIT_TIMEOUT`].
pub fn wait_until(what: &str, mut is_true: impl FnMut() -> bool) {
    poll_until_some(what, || is_true().then_some(()));
}
