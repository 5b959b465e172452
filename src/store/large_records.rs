//! In a service, calls take turns at large records.
//!
//! While a record is read, it is in memory up to four times. Each call could check that there is memory for that, but many calls
//! would pass such a check together. A call that meets only ordinary records takes no turn.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex};
use std::thread::ThreadId;
use std::time::Duration;
use strongroom_base::error::{Cause, Result};
use strongroom_base::lock::locked;
use strongroom_crypto::guarded::heap::quota;

/// The longest body that is read without a turn.
const MAX_ORDINARY_LENGTH: usize = 256 << 10;
/// A thread then continues without its turn, so that it cannot deadlock by holding another lock.
const MAX_WAIT: Duration = Duration::from_secs(20);

/// The first thread has the turn, and the others wait in order. A service never forks, so no child inherits an entry.
static QUEUE: Mutex<VecDeque<ThreadId>> = Mutex::new(VecDeque::new());
static TURN_ENDED: Condvar = Condvar::new();

/// Runs `work` with the longest body that it may read. If it fails with [`Cause::LargeRecord`], waits for this thread's turn, and
/// runs it again without a limit.
pub fn in_turn_if_large<T>(mut work: impl FnMut(usize) -> Result<T>) -> Result<T> {
    match work(if quota::is_enabled() { MAX_ORDINARY_LENGTH } else { usize::MAX }) {
        Err(error) if error.is(Cause::LargeRecord) => {
            let _turn = Turn::wait();
            work(usize::MAX)
        }
        done => done,
    }
}

struct Turn(ThreadId);

impl Turn {
    /// Returns `None` if this thread has the turn already.
    fn wait() -> Option<Turn> {
        let (own, mut queue) = (std::thread::current().id(), locked(&QUEUE));
        if queue.contains(&own) {
            return None;
        }
        queue.push_back(own);
        drop(TURN_ENDED.wait_timeout_while(queue, MAX_WAIT, |queue| queue.front() != Some(&own)));
        Some(Turn(own))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        locked(&QUEUE).retain(|thread| *thread != self.0);
        TURN_ENDED.notify_all();
    }
}
