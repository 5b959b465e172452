//! What a process's connections to one address know about it together, so that a slow host gets one health check, and
//! not one from each waiting thread.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;

/// `fork::guard` holds this lock during a fork.
pub(crate) static ADDRESSES: Mutex<Vec<Weak<Liveness>>> = Mutex::new(Vec::new());

pub(crate) struct Liveness {
    pub(super) address: SocketAddr,
    /// A forked child must not wait for a check of its parent, or use its lock.
    process: u32,
    origin: Instant,
    /// When data or the response to a check last arrived, in microseconds after `origin`.
    last_response: AtomicU64,
    checks: Mutex<RunningChecks>,
}

#[derive(Default)]
struct RunningChecks {
    /// The timeouts of the running checks. A call that can fail over does not wait for a more patient one.
    running: Vec<Duration>,
    /// The end and the timeout of the last check that failed.
    last_failure: Option<(Instant, Duration)>,
}

impl Liveness {
    pub(super) fn of(address: SocketAddr) -> Arc<Liveness> {
        let (process, mut all) = (std::process::id(), locked(&ADDRESSES));
        all.retain(|one| one.upgrade().is_some_and(|one| one.process == process));
        all.iter().filter_map(Weak::upgrade).find(|one| one.address == address).unwrap_or_else(|| {
            let (origin, (last_response, checks)) = (Instant::now(), Default::default());
            let new = Arc::new(Liveness { address, process, origin, last_response, checks });
            all.push(Arc::downgrade(&new));
            new
        })
    }

    pub(super) fn record_response(&self) {
        self.last_response.fetch_max(self.origin.elapsed().as_micros() as u64, SeqCst);
    }

    pub(super) fn last_response(&self) -> Instant {
        self.origin + Duration::from_micros(self.last_response.load(SeqCst))
    }

    /// Returns whether the address has responded since the start of a call's `silence`, and runs `check` unless one has
    /// failed after its end. Returns `None` while another thread is finding out.
    pub(super) fn check(
        &self,
        silence: &Range<Instant>,
        timeout: Duration,
        check: impl FnOnce() -> bool,
    ) -> Option<bool> {
        let mut checks = locked(&self.checks);
        match checks.last_failure {
            _ if self.last_response() > silence.start => return Some(true),
            Some((end, waited)) if end > silence.end && waited >= timeout => return Some(false),
            _ if checks.running.iter().any(|running| *running <= 2 * timeout) => return None,
            _ => checks.running.push(timeout),
        }
        drop(checks);
        if check() {
            self.record_response();
        }
        let (is_alive, mut checks) = (self.last_response() > silence.start, locked(&self.checks));
        checks.running.retain(|running| *running != timeout);
        checks.last_failure = (!is_alive).then(|| (Instant::now(), timeout));
        Some(is_alive)
    }
}
