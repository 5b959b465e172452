//! How long a call waits for a service that is being restarted, or for one of several hosts.

use crate::pkcs11::hosts::Hosts;
use crate::pkcs11::outage::MAX_WAIT;
use std::time::{Duration, Instant};

/// The pauses between two tries, after one that comes at once. systemd starts a service within a moment.
const FIRST: Duration = Duration::from_millis(2);
const LONGEST: Duration = Duration::from_millis(200);

/// The circuit breaker normally ends the retries. This ends those of a call that fails while other requests succeed.
const MAX_RETRY_TIME: Duration = MAX_WAIT.saturating_add(Duration::from_secs(1));

pub struct Tries<'a> {
    hosts: &'a Hosts,
    /// So many tries come at once: one for each other host.
    others: usize,
    first_failure: Option<Instant>,
    pause: Duration,
}

impl Tries<'_> {
    pub fn new(hosts: &Hosts) -> Tries<'_> {
        Tries { hosts, others: hosts.count() - 1, first_failure: None, pause: Duration::ZERO }
    }

    /// Waits before another try. Returns false if there should be none: the service is away for too long, or was never there.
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
