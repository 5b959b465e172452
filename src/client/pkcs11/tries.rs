//! Retry backoff: how long a call waits for a restarting service, or for failover to another host.

use crate::pkcs11::hosts::Hosts;
use crate::pkcs11::outage::MAX_WAIT;
use std::time::{Duration, Instant};

/// The first backoff delay, which follows one immediate retry and doubles up to `MAX_BACKOFF`. It is short because
/// systemd restarts a service quickly.
const FIRST: Duration = Duration::from_millis(2);
const LONGEST: Duration = Duration::from_millis(200);

/// The circuit breaker normally ends the retries. This limit covers a call that keeps failing while other requests
/// succeed.
const MAX_RETRY_TIME: Duration = MAX_WAIT.saturating_add(Duration::from_secs(1));

pub struct Tries<'a> {
    hosts: &'a Hosts,
    /// The remaining retries without a delay: initially one for each other host.
    others: usize,
    first_failure: Option<Instant>,
    pause: Duration,
}

impl Tries<'_> {
    pub fn new(hosts: &Hosts) -> Tries<'_> {
        Tries { hosts, others: hosts.count() - 1, first_failure: None, pause: Duration::ZERO }
    }

    /// Waits before the next retry. Returns false if the caller should give up: the service has been down for too long,
    /// or was never reachable.
    pub fn wait(&mut self) -> bool {
        let first_failure = *self.first_failure.get_or_insert_with(Instant::now);
        if self.others > 0 {
            self.others -= 1;
            return true;
        }
        if first_failure.elapsed() >= MAX_RETRY_TIME || !self.hosts.is_expected() {
            return false;
        }
        std::thread::sleep(self.pause);
        self.pause = (self.pause * 2).clamp(FIRST, LONGEST);
        true
    }
}
