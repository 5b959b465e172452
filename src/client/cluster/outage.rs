//! The circuit breaker for a slot's services. It is part of the table of hosts, and reads no clock.
//!
//! While the breaker is closed, calls connect and retry. It opens when every host has failed and the outage has lasted
//! for [`MAX_OUTAGE_WAIT`], or immediately if no service has ever responded. While it is open, calls fail without using
//! the network, except that one call occasionally probes the hosts. Calls may connect to a host that passes the probe.
//! Only a successful handshake or call closes the breaker.

use super::HostSet;
use crate::transport::health::PROBE_TIMEOUT;
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long calls wait for a service that restarts.
pub const MAX_OUTAGE_WAIT: Duration = Duration::from_secs(30);

/// The initial and the maximum backoff factor for health probes. The pause after a failed probe is the probe's duration
/// times the current factor. The factor doubles after each failure.
const PROBE_BACKOFF_FACTOR_RANGE: (u32, u32) = (4, 16);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout of an occasional long probe. Without it, a host behind a slow link would never pass a probe.
const LONG_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const LONG_PROBE_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct CircuitBreaker {
    /// Whether a service has ever responded to this process or one of its ancestors.
    pub(crate) has_responded: bool,
    outage: Option<Outage>,
    /// The time of the first failure since a service last responded. Unlike `outage`, it is not reset after a period
    /// without calls.
    first_failure: Option<Instant>,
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
            failed: HostSet::NONE,
            is_open: false,
            reachable: HostSet::NONE,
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

    fn back_off(&mut self, attempt: Range<Instant>, max_pause: Duration) {
        let cost = if self.is_local_refusal { Duration::ZERO } else { attempt.end - attempt.start };
        self.next_probe = attempt.end + (cost * self.backoff_factor).min(max_pause);
        self.backoff_factor = (self.backoff_factor * 2).min(PROBE_BACKOFF_FACTOR_RANGE.1);
    }
}

/// The hosts to which one call may connect.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BreakerVerdict {
    All,
    /// The breaker is open. The set may be empty.
    Only(HostSet),
    /// Probe the hosts with this timeout, and report to [`CircuitBreaker::record_probe`].
    AfterProbe(Duration),
}

impl CircuitBreaker {
    pub(crate) fn is_open(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.is_open)
    }

    /// Whether the breaker is open because the service on this machine refuses connections immediately, as when it is not
    /// running.
    pub(crate) fn is_refused_locally(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.is_open && outage.is_local_refusal)
    }

    /// How much longer calls wait in the current outage. `None` if there is no outage, or the breaker is open.
    pub(crate) fn remaining_wait(&self, now: Instant) -> Option<Duration> {
        let outage = self.outage.as_ref().filter(|outage| !outage.is_open && !outage.is_stale(now))?;
        Some((outage.since + MAX_OUTAGE_WAIT).saturating_duration_since(now))
    }

    /// Whether the services have been failing, without any response, for at least `MAX_OUTAGE_WAIT`.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.first_failure.is_some_and(|since| now >= since + MAX_OUTAGE_WAIT)
    }

    /// Records a response from a service, which closes the breaker.
    pub(crate) fn record_success(&mut self) {
        *self = CircuitBreaker { has_responded: true, outage: None, first_failure: None };
    }

    /// Records that the service's Unix socket accepted a connection. This ends an outage that was caused by refused
    /// connections. It does not end one caused by a hung service, whose socket still accepts connections.
    pub(crate) fn record_accepted_connection(&mut self) {
        if self.outage.take_if(|outage| outage.is_local_refusal).is_some() {
            self.first_failure = None;
        }
    }

    /// Records that `hosts` have failed in an attempt that ends now. `candidates` are all hosts that are not in backoff.
    pub(super) fn record_failure(
        &mut self,
        hosts: HostSet,
        candidates: HostSet,
        attempt: Range<Instant>,
        are_local: bool,
    ) {
        let Range { start, end: now } = attempt;
        self.first_failure.get_or_insert(start);
        self.outage.take_if(|outage| outage.is_stale(start));
        let outage = self.outage.get_or_insert_with(|| Outage::new(start));
        (outage.last_failure, outage.failed) = (now, outage.failed | hosts);
        outage.is_local_refusal = are_local && now - start < PROBE_TIMEOUT;
        if !outage.is_open {
            let has_waited = !self.has_responded || now >= outage.since + MAX_OUTAGE_WAIT;
            outage.is_open = has_waited && (candidates & !outage.failed).is_empty();
            (outage.next_probe, outage.next_long_probe) = (now, now + LONG_PROBE_INTERVAL);
        } else if !(outage.reachable & hosts).is_empty() {
            outage.reachable = outage.reachable & !hosts;
            // This host passed its health probe, but then failed a real call. Each such attempt wastes seconds, so
            // allow a longer pause before the next probe.
            outage.back_off(attempt, MAX_OUTAGE_WAIT);
        }
    }

    pub(super) fn admit(&mut self, now: Instant) -> BreakerVerdict {
        let Some(outage) = self.outage.as_mut().filter(|outage| outage.is_open) else {
            return BreakerVerdict::All;
        };
        if !outage.reachable.is_empty() || now < outage.next_probe {
            return BreakerVerdict::Only(outage.reachable);
        }
        if outage.is_local_refusal {
            return BreakerVerdict::AfterProbe(PROBE_TIMEOUT);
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
            return BreakerVerdict::AfterProbe(PROBE_TIMEOUT);
        }
        outage.next_long_probe = now + LONG_PROBE_INTERVAL;
        BreakerVerdict::AfterProbe(LONG_PROBE_TIMEOUT)
    }

    /// Records which hosts passed a probe. `are_local` says whether all hosts are on this machine.
    pub(super) fn record_probe(&mut self, reachable: HostSet, probe: Range<Instant>, are_local: bool) {
        let Some(outage) = &mut self.outage else { return };
        outage.reachable = reachable;
        if reachable.is_empty() {
            outage.is_local_refusal = are_local && probe.end - probe.start < PROBE_TIMEOUT;
            outage.back_off(probe, MAX_PROBE_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BreakerVerdict::*;
    use super::*;

    const A: HostSet = HostSet(0b01);
    const B: HostSet = HostSet(0b10);

    /// Returns a breaker whose hosts have responded, a time, and the end of a wait that begins then.
    fn start() -> (CircuitBreaker, Instant, Instant) {
        let start = Instant::now();
        (CircuitBreaker { has_responded: true, ..CircuitBreaker::default() }, start, start + MAX_OUTAGE_WAIT)
    }

    #[test]
    fn breaker_opens_when_all_hosts_fail_and_admits_one_probe() {
        let (mut breaker, start, now) = start();
        breaker.record_failure(A, A | B, start..now, false);
        assert_eq!(breaker.admit(now), All);
        breaker.record_failure(B, A | B, now..now, false);
        assert_eq!(
            [breaker.admit(now), breaker.admit(now)],
            [AfterProbe(PROBE_TIMEOUT), Only(HostSet::NONE)]
        );
        breaker.record_probe(B, now - PROBE_TIMEOUT..now, false);
        assert_eq!(breaker.admit(now), Only(B));
        breaker.record_failure(B, A | B, start..now, false);
        assert_eq!(breaker.admit(now), Only(HostSet::NONE));
        breaker.record_success();
        assert_eq!(breaker.admit(now), All);
    }

    #[test]
    fn concurrent_callers_all_probe_after_idle_period() {
        let (mut breaker, start, opened) = start();
        breaker.record_failure(A | B, A | B, start..opened, false);
        let now = opened + MAX_OUTAGE_WAIT;
        assert_eq!(
            [breaker.admit(now), breaker.admit(now)],
            [LONG_PROBE_TIMEOUT, PROBE_TIMEOUT].map(AfterProbe)
        );
        breaker.record_probe(HostSet::NONE, now - PROBE_TIMEOUT..now, false);
        assert_eq!(breaker.admit(now), Only(HostSet::NONE));
    }

    #[test]
    fn accepted_connection_ends_outage_only_after_refused_connections() {
        let (mut breaker, start, now) = start();
        breaker.record_failure(A, A | B, start..now, true);
        breaker.record_accepted_connection();
        assert!(breaker.is_overdue(now));
        breaker.record_failure(A, A | B, now..now, true);
        breaker.record_accepted_connection();
        assert!(!breaker.is_overdue(now) && breaker.outage.is_none());
    }

    #[test]
    fn stale_failure_does_not_shorten_the_next_wait() {
        let (mut breaker, start, end) = start();
        breaker.record_failure(A, A | B, start..start, false);
        let now = end + Duration::from_secs(1);
        assert_eq!(breaker.remaining_wait(now), None);
        breaker.record_failure(A | B, A | B, now..now, false);
        assert_eq!(breaker.remaining_wait(now), Some(MAX_OUTAGE_WAIT));
    }
}
