//! Retry backoff: how long a call waits for a restarting service, or for failover to another host.

use crate::pkcs11::hosts::LoadBalancer;
use crate::pkcs11::outage::MAX_OUTAGE_WAIT;
use std::time::{Duration, Instant};

/// The first backoff delay, which follows one immediate retry and doubles up to `MAX_BACKOFF`. It is short because
/// systemd restarts a service quickly.
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// The maximum time for which one call is retried. Normally the circuit breaker ends the retries first. This limit is
/// for a call that keeps failing while other requests succeed and keep the breaker closed.
const MAX_RETRY_TIME: Duration = MAX_OUTAGE_WAIT.saturating_add(Duration::from_secs(1));

pub(crate) struct RetryBackoff<'a> {
    hosts: &'a LoadBalancer,
    /// The number of retries without a delay so far. There is one for each other host.
    immediate_retries: usize,
    first_failure: Option<Instant>,
    delay: Duration,
}

impl RetryBackoff<'_> {
    pub(crate) fn new(hosts: &LoadBalancer) -> RetryBackoff<'_> {
        RetryBackoff { hosts, immediate_retries: 0, first_failure: None, delay: Duration::ZERO }
    }

    /// Waits before the next retry. Returns false if the caller should give up: the service has been down for too long,
    /// or was never reachable, or the client is revoked.
    pub(crate) fn wait(&mut self) -> bool {
        let first_failure = *self.first_failure.get_or_insert_with(Instant::now);
        if self.immediate_retries + 1 < self.hosts.count() && self.hosts.revocation().is_none() {
            self.immediate_retries += 1;
            return true;
        }
        if first_failure.elapsed() >= MAX_RETRY_TIME || !self.hosts.should_wait_for_service() {
            return false;
        }
        std::thread::sleep(self.delay);
        self.delay = (self.delay * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF);
        true
    }
}
