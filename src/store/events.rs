//! Lets threads wait for replication without polling, if their own process replicates the token.
//!
//! One counter stands for everything that such a thread may wait for: a commit, a new status, or a new time of the last
//! sync. It is a futex rather than a condition variable, so that a forked child inherits no lock.

use super::sync_lock;
use rustix::thread::futex::{self, Flags};
use std::path::Path;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// How long a thread waits for an event, before it checks its deadline and whether its process still replicates.
const EVENT_TIMEOUT: Duration = Duration::from_millis(100);

static EVENTS: AtomicU32 = AtomicU32::new(0);
static WAITING_THREADS: AtomicU32 = AtomicU32::new(0);

/// Wakes the waiting threads. Call it after the change has become visible.
pub(super) fn announce() {
    EVENTS.fetch_add(1, SeqCst);
    if WAITING_THREADS.load(SeqCst) > 0 {
        let _ = futex::wake(&EVENTS, Flags::PRIVATE, i32::MAX.cast_unsigned());
    }
}

/// One thread's wait for replication. Create it before the first check of the awaited condition.
pub struct ReplicationWait<'a> {
    token: &'a Path,
    started: Instant,
    seen: u32,
    /// Whether this process replicates the token, and when that was found out.
    is_replicated_here: Option<(bool, Instant)>,
}

impl ReplicationWait<'_> {
    pub fn new(token: &Path) -> ReplicationWait<'_> {
        ReplicationWait {
            token,
            started: Instant::now(),
            seen: EVENTS.load(SeqCst),
            is_replicated_here: None,
        }
    }

    /// Waits until the condition is worth another check. Returns false at once if `deadline` has passed.
    pub fn pause(&mut self, deadline: Instant) -> bool {
        let now = Instant::now();
        if now >= deadline {
            return false;
        }
        self.is_replicated_here.take_if(|(_, checked)| now >= *checked + EVENT_TIMEOUT);
        let check = || (sync_lock::holder_pid(self.token) == Some(std::process::id()), now);
        let (has_events, _) = *self.is_replicated_here.get_or_insert_with(check);
        let timeout = if has_events { EVENT_TIMEOUT } else { poll_interval(now - self.started) };
        let timeout = timeout.min(deadline - now).try_into().unwrap_or_default();
        WAITING_THREADS.fetch_add(1, SeqCst);
        let _ = futex::wait(&EVENTS, Flags::PRIVATE, self.seen, Some(&timeout));
        WAITING_THREADS.fetch_sub(1, SeqCst);
        self.seen = EVENTS.load(SeqCst);
        true
    }
}

/// Returns how often to poll for another process's work. The interval starts at 1 ms, which is short compared with the
/// disk syncs of a quorum write. It grows with the wait, so that many waiting callers cost little when etcd is slow.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 20).clamp(Duration::from_millis(1), Duration::from_millis(20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_interval_grows_with_waiting_time() {
        let (mut waited, mut polls) = (Duration::ZERO, 0);
        while waited < Duration::from_secs(5) {
            waited += poll_interval(waited);
            polls += 1;
        }
        assert!((200..400).contains(&polls), "{polls}");
        assert_eq!(poll_interval(Duration::from_millis(19)), Duration::from_millis(1));
    }
}
