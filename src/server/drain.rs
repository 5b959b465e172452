//! Draining: the switch that sends clients to other hosts, and the record of what each connection is still doing.
//! `gate` applies the switch to requests. All times are on the boot clock.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use strongroom_session::Library;
use strongroom_store::sync_time::boot_clock;

/// A call that began during the drain counts as running only once it has lasted this long. Otherwise programs that have
/// no other host, and sign without a pause, would keep the drain from ever completing.
const LONG_CALL_DURATION: Duration = Duration::from_secs(1);

/// An optional time that threads share.
#[derive(Default)]
pub(crate) struct SharedTime(AtomicU64);

impl SharedTime {
    fn get(&self) -> Option<Duration> {
        self.0.load(Relaxed).checked_sub(1).map(Duration::from_nanos)
    }

    /// Returns the time and clears it. Only the thread that sets the time may call this.
    pub(crate) fn take(&self) -> Option<Duration> {
        self.get().inspect(|_| self.set(None))
    }

    pub(crate) fn set(&self, time: Option<Duration>) {
        self.0.store(time.map_or(0, |time| time.as_nanos() as u64 + 1), Relaxed);
    }
}

/// Whether the service is draining.
#[derive(Default)]
pub(crate) struct DrainSwitch(SharedTime);

impl DrainSwitch {
    /// Returns when the drain began, or `None` if there is none.
    pub(crate) fn since(&self) -> Option<Duration> {
        self.0.get()
    }

    /// Begins or ends the drain, and returns whether that is a change.
    pub(crate) fn set(&self, is_draining: bool) -> bool {
        let is_change = self.since().is_some() != is_draining;
        if is_change {
            self.0.set(is_draining.then(boot_clock));
        }
        is_change
    }
}

/// What one connection is doing. Its own thread writes this, and a drain reads it.
pub(crate) struct ConnectionActivity {
    connected_at: Duration,
    /// The sessions and logins that the connection uses. Several connections of one program share them.
    library: OnceLock<&'static Library>,
    last_call: SharedTime,
    running_call: SharedTime,
    /// Whether the connection closes itself after the response to its current request.
    is_closing: AtomicBool,
}

/// Marks a call as running until it is dropped.
pub(crate) struct RunningCall<'a>(&'a ConnectionActivity);

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.0.running_call.set(None);
    }
}

impl Default for ConnectionActivity {
    fn default() -> ConnectionActivity {
        ConnectionActivity {
            connected_at: boot_clock(),
            library: OnceLock::new(),
            last_call: SharedTime::default(),
            running_call: SharedTime::default(),
            is_closing: AtomicBool::new(false),
        }
    }
}

impl ConnectionActivity {
    pub(crate) fn connected_at(&self) -> Duration {
        self.connected_at
    }

    pub(crate) fn library(&self) -> Option<&'static Library> {
        self.library.get().copied()
    }

    pub(crate) fn set_library(&self, library: &'static Library) {
        self.library.get_or_init(|| library);
    }

    pub(crate) fn close_after_response(&self) {
        self.is_closing.store(true, SeqCst);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(SeqCst)
    }

    pub(crate) fn begin_call(&self, now: Duration) -> RunningCall<'_> {
        self.last_call.set(Some(now));
        self.running_call.set(Some(now));
        RunningCall(self)
    }

    /// Returns whether the connection is executing a call, or has begun one at or after `time`.
    pub(crate) fn is_active_since(&self, time: Duration) -> bool {
        self.running_call.get().is_some() || self.last_call.get().is_some_and(|last| last >= time)
    }

    /// Returns whether the connection is executing a call that a drain must wait for.
    pub(crate) fn has_running_call(&self, draining_since: Duration, now: Duration) -> bool {
        self.running_call
            .get()
            .is_some_and(|began| began < draining_since || now >= began + LONG_CALL_DURATION)
    }

    /// Returns how long the present call has been running, or zero if there is none.
    pub(crate) fn call_duration(&self, now: Duration) -> Duration {
        self.running_call.get().map_or(Duration::ZERO, |began| now.saturating_sub(began))
    }

    pub(crate) fn has_multi_part_operation(&self) -> bool {
        self.library().is_some_and(|library| library.count_multi_part_operations() > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_waits_for_earlier_calls_and_for_long_ones() {
        let (activity, at) = (ConnectionActivity::default(), Duration::from_millis);
        let call = activity.begin_call(at(5_000));
        assert!(activity.has_running_call(at(5_001), at(5_002)));
        assert!(!activity.has_running_call(at(4_000), at(5_999)));
        assert!(activity.has_running_call(at(4_000), at(6_000)));
        drop(call);
        assert!(!activity.has_running_call(at(5_001), at(9_000)));
        assert!(activity.is_active_since(at(5_000)) && !activity.is_active_since(at(5_001)));
    }
}
