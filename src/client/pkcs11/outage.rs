//! The circuit breaker for a slot's services. Its state is process-wide, and survives fork, C_Finalize and
//! C_Initialize.
//!
//! While the breaker is closed, calls connect and retry. It opens when every host has failed and the outage has lasted
//! for [`MAX_OUTAGE_WAIT`], or immediately if no service has ever responded. While it is open, calls fail without using
//! the network, except that one call occasionally probes the hosts. Calls may connect to a host that passes the probe.
//! Only a successful handshake or call closes the breaker.

use crate::cluster::HostSet;
use crate::transport::health::PROBE_TIMEOUT;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;
use strongroom_model::config::RemoteSlot;

/// How long calls wait for a service that restarts.
pub(crate) const MAX_OUTAGE_WAIT: Duration = Duration::from_secs(30);

/// The initial and the maximum backoff factor for health probes. The pause after a failed probe is the probe's duration
/// times the current factor. The factor doubles after each failure.
const PROBE_BACKOFF_FACTOR_RANGE: (u32, u32) = (4, 16);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout of an occasional long probe. Without it, a host behind a slow link would never pass a probe.
const LONG_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const LONG_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The circuit breaker state of all slots. Calls lock this mutex only after a failure, and take no other lock while
/// holding it. `fork::guard` holds the mutex during a fork.
static BREAKER_RECORDS: Mutex<Vec<BreakerRecord>> = Mutex::new(Vec::new());

pub(crate) struct BreakerRecord {
    slot: RemoteSlot,
    flags: Arc<BreakerFlags>,
    outage: Option<Outage>,
    /// The time of the first failure since a service last responded. Unlike `outage`, it is not reset after a period
    /// without calls.
    first_failure: Option<Instant>,
}

#[derive(Default)]
struct BreakerFlags {
    has_responded: AtomicBool,
    /// Whether `BreakerRecord::outage` is set.
    is_failing: AtomicBool,
}

/// The state of an ongoing outage, which covers all failures since a service last responded.
struct Outage {
    since: Instant,
    last_failure: Instant,
    failed: HostSet,
    is_open: bool,
    /// The hosts that passed the last probe, and have not failed since.
    reachable: HostSet,
    /// Whether the last failure was a connection to this machine that was refused immediately. Such an attempt costs no
    /// time, so every call may try to connect again.
    is_local_refusal: bool,
    backoff_factor: u32,
    next_probe: Instant,
    next_long_probe: Instant,
}

impl Outage {
    fn new(since: Instant) -> Outage {
        Outage {
            since,
            last_failure: since,
            failed: 0,
            is_open: false,
            reachable: 0,
            is_local_refusal: false,
            backoff_factor: PROBE_BACKOFF_FACTOR_RANGE.0,
            next_probe: since,
            next_long_probe: since,
        }
    }

    /// Returns whether this outage record is obsolete: the circuit breaker never opened, and no failure has occurred
    /// for `MAX_OUTAGE_WAIT`. The next failure then starts a new outage.
    fn is_stale(&self, now: Instant) -> bool {
        !self.is_open && now > self.last_failure + MAX_OUTAGE_WAIT
    }

    fn back_off(&mut self, cost: Duration, max_pause: Duration) {
        let pause = if self.is_local_refusal { Duration::ZERO } else { cost * self.backoff_factor };
        self.next_probe = Instant::now() + pause.min(max_pause);
        self.backoff_factor = (self.backoff_factor * 2).min(PROBE_BACKOFF_FACTOR_RANGE.1);
    }
}

/// The circuit breaker's decision for one call.
pub(crate) enum CircuitBreakerDecision {
    /// The breaker is closed, so the call may connect to any host.
    All,
    /// The circuit breaker is open, so the call may connect only to these hosts. The set may be empty.
    Only(HostSet),
    /// Probe the hosts with this timeout, and report to [`CircuitBreaker::record_probe`].
    Probe(Duration),
}

/// The circuit breaker for one remote slot. It is a handle to state that the whole process shares.
#[derive(Clone)]
pub(crate) struct CircuitBreaker {
    index: usize,
    flags: Arc<BreakerFlags>,
}

pub(crate) fn lock() -> MutexGuard<'static, Vec<BreakerRecord>> {
    locked(&BREAKER_RECORDS)
}

impl CircuitBreaker {
    /// Returns the circuit breaker for a slot. Two slots share a breaker if their configurations differ only in the
    /// local slot ID.
    pub(crate) fn for_slot(slot: &RemoteSlot) -> CircuitBreaker {
        let (slot, mut records) = (RemoteSlot { id: 0, ..slot.clone() }, lock());
        let index = records.iter().position(|record| record.slot == slot).unwrap_or_else(|| {
            records.push(BreakerRecord { slot, flags: Arc::default(), outage: None, first_failure: None });
            records.len() - 1
        });
        CircuitBreaker { index, flags: Arc::clone(&records[index].flags) }
    }

    /// Whether a service has ever responded to this process or one of its ancestors.
    pub(crate) fn has_responded(&self) -> bool {
        self.flags.has_responded.load(Ordering::Relaxed)
    }

    /// Whether a host has failed, and none has responded since.
    pub(crate) fn is_failing(&self) -> bool {
        self.flags.is_failing.load(Ordering::Relaxed)
    }

    fn with_outage<T>(&self, f: impl FnOnce(&mut Outage) -> T) -> Option<T> {
        if self.is_failing() { lock()[self.index].outage.as_mut().map(f) } else { None }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.with_outage(|outage| outage.is_open).unwrap_or(false)
    }

    /// Whether the circuit breaker is open because the service on this machine refuses connections immediately, as when
    /// it is not running.
    pub(crate) fn is_refused_locally(&self) -> bool {
        self.with_outage(|outage| outage.is_open && outage.is_local_refusal).unwrap_or(false)
    }

    /// How much longer calls wait in the current outage. `None` if there is no outage, or the breaker is open.
    pub(crate) fn remaining_outage_wait(&self) -> Option<Duration> {
        let now = Instant::now();
        self.with_outage(|outage| {
            let is_waiting = !outage.is_open && !outage.is_stale(now);
            is_waiting.then(|| (outage.since + MAX_OUTAGE_WAIT).saturating_duration_since(now))
        })?
    }

    /// Records a response from a service, which closes the breaker.
    pub(crate) fn record_success(&self) {
        if self.is_failing() || !self.has_responded() {
            self.flags.has_responded.store(true, Ordering::Relaxed);
            self.close();
        }
    }

    /// Records that the service's Unix socket accepted a connection. This ends an outage that was caused by refused
    /// connections. It does not end one caused by a hung service, whose socket still accepts connections.
    pub(crate) fn record_accepted_connection(&self) {
        if self.with_outage(|outage| outage.is_local_refusal) == Some(true) {
            self.close();
        }
    }

    fn close(&self) {
        let record = &mut lock()[self.index];
        (record.outage, record.first_failure) = (None, None);
        self.flags.is_failing.store(false, Ordering::Relaxed);
    }

    /// Whether the services have been failing, without any response, for at least `MAX_OUTAGE_WAIT`.
    pub(crate) fn has_exceeded_outage_wait(&self) -> bool {
        lock()[self.index].first_failure.is_some_and(|since| since.elapsed() >= MAX_OUTAGE_WAIT)
    }

    /// Records that a host has failed. `candidates` are the hosts that the selector has not found to have failed.
    /// `since` is when the client began to wait for the host, and `is_local` says whether the host is on this machine.
    pub(crate) fn record_failure(
        &self,
        (host, candidates): (usize, HostSet),
        since: Instant,
        is_local: bool,
    ) {
        let (now, record) = (Instant::now(), &mut lock()[self.index]);
        record.first_failure.get_or_insert(since);
        record.outage.take_if(|outage| outage.is_stale(since));
        let outage = record.outage.get_or_insert_with(|| Outage::new(since));
        self.flags.is_failing.store(true, Ordering::Relaxed);
        outage.last_failure = now;
        outage.failed |= 1 << host;
        outage.is_local_refusal = is_local && now - since < PROBE_TIMEOUT;
        if !outage.is_open {
            let have_all_failed = candidates & !outage.failed == 0;
            outage.is_open =
                have_all_failed && (!self.has_responded() || now >= outage.since + MAX_OUTAGE_WAIT);
            (outage.next_probe, outage.next_long_probe) = (now, now + LONG_PROBE_INTERVAL);
        } else if outage.reachable & 1 << host != 0 {
            outage.reachable &= !(1 << host);
            // This host passed its health probe, but then failed a real call. Each such attempt wastes seconds, so
            // allow a longer pause before the next probe.
            outage.back_off(now - since, MAX_OUTAGE_WAIT);
        }
    }

    pub(crate) fn admit(&self) -> CircuitBreakerDecision {
        let admit = |outage: &mut Outage| {
            let now = Instant::now();
            if !outage.is_open {
                return CircuitBreakerDecision::All;
            }
            if outage.reachable != 0 || now < outage.next_probe {
                return CircuitBreakerDecision::Only(outage.reachable);
            }
            if outage.is_local_refusal {
                return CircuitBreakerDecision::Probe(PROBE_TIMEOUT);
            }
            // Postpone the next probe, so that other threads do not probe at the same time. An "in progress" flag would
            // not work, because no thread would clear it in a forked child.
            //
            // Do not postpone after a long idle period. The outage may be over by then, so all concurrent calls should
            // probe rather than fail.
            if now < outage.next_probe + MAX_PROBE_INTERVAL {
                outage.next_probe = now + MAX_PROBE_INTERVAL;
            }
            if now < outage.next_long_probe {
                return CircuitBreakerDecision::Probe(PROBE_TIMEOUT);
            }
            outage.next_long_probe = now + LONG_PROBE_INTERVAL;
            CircuitBreakerDecision::Probe(LONG_PROBE_TIMEOUT)
        };
        self.with_outage(admit).unwrap_or(CircuitBreakerDecision::All)
    }

    /// Records which hosts passed a probe. `cost` is the duration of the probe, and `is_local` says whether all hosts
    /// are on this machine.
    pub(crate) fn record_probe(&self, reachable: HostSet, cost: Duration, is_local: bool) {
        self.with_outage(|outage| {
            outage.reachable = reachable;
            if reachable == 0 {
                outage.is_local_refusal = is_local && cost < PROBE_TIMEOUT;
                outage.back_off(cost, MAX_PROBE_INTERVAL);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::config::Address;

    /// Creates a circuit breaker for a slot with two hosts, and records one successful response.
    fn breaker(name: &str) -> CircuitBreaker {
        let service = vec![Address::Unix(name.into()); 2];
        let breaker = CircuitBreaker::for_slot(&RemoteSlot {
            id: 0,
            service,
            account: None,
            identity: None,
            service_slot: 0,
            prefetch: None,
            discovery: true,
        });
        breaker.record_success();
        breaker
    }

    #[test]
    fn breaker_opens_when_all_hosts_fail_and_admits_one_probe() {
        let breaker = breaker("opens");
        breaker.record_failure((0, 0b11), Instant::now() - MAX_OUTAGE_WAIT, false);
        assert!(matches!(breaker.admit(), CircuitBreakerDecision::All));
        breaker.record_failure((1, 0b11), Instant::now(), false);
        assert!(matches!(
            [breaker.admit(), breaker.admit()],
            [CircuitBreakerDecision::Probe(_), CircuitBreakerDecision::Only(0)]
        ));
        breaker.record_probe(0b10, PROBE_TIMEOUT, false);
        assert!(matches!(breaker.admit(), CircuitBreakerDecision::Only(0b10)));
        breaker.record_failure((1, 0b11), Instant::now() - MAX_OUTAGE_WAIT, false);
        assert!(matches!(breaker.admit(), CircuitBreakerDecision::Only(0)));
        breaker.record_success();
        assert!(matches!(breaker.admit(), CircuitBreakerDecision::All));
    }

    #[test]
    fn concurrent_callers_all_probe_after_idle_period() {
        let breaker = breaker("idle");
        (0..2).for_each(|host| breaker.record_failure((host, 0b11), Instant::now() - MAX_OUTAGE_WAIT, false));
        breaker.with_outage(|outage| outage.next_probe -= MAX_OUTAGE_WAIT);
        assert!(matches!(
            [breaker.admit(), breaker.admit()],
            [CircuitBreakerDecision::Probe(_), CircuitBreakerDecision::Probe(_)]
        ));
        breaker.record_probe(0, PROBE_TIMEOUT, false);
        assert!(matches!(breaker.admit(), CircuitBreakerDecision::Only(0)));
    }

    #[test]
    fn accepted_connection_ends_outage_only_after_refused_connections() {
        let breaker = breaker("accepts");
        breaker.record_failure((0, 0b11), Instant::now() - MAX_OUTAGE_WAIT, true);
        breaker.record_accepted_connection();
        assert!(breaker.has_exceeded_outage_wait());
        breaker.record_failure((0, 0b11), Instant::now(), true);
        breaker.record_accepted_connection();
        assert!(!breaker.has_exceeded_outage_wait() && !breaker.is_failing());
    }

    #[test]
    fn stale_failure_does_not_shorten_the_next_wait() {
        let breaker = breaker("stale");
        breaker.record_failure((0, 0b11), Instant::now(), false);
        let long_ago = Instant::now() - MAX_OUTAGE_WAIT - Duration::from_secs(1);
        breaker.with_outage(|outage| (outage.since, outage.last_failure) = (long_ago, long_ago));
        assert_eq!(breaker.remaining_outage_wait(), None);
        (0..2).for_each(|host| breaker.record_failure((host, 0b11), Instant::now(), false));
        assert!(breaker.remaining_outage_wait().is_some_and(|left| left > MAX_OUTAGE_WAIT / 2));
    }
}
