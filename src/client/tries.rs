//! How long a call waits for a service that is being restarted, or for one of several hosts.

use crate::connection::AWAY;
use crate::hosts::Hosts;
use std::time::{Duration, Instant};

/// The pauses between two tries, after one that comes at once. systemd starts a service within a moment.
const FIRST: Duration = Duration::from_millis(2);
const LONGEST: Duration = Duration::from_millis(200);

pub struct Tries<'a> {
    hosts: &'a Hosts,
    /// So many tries come at once: one for each other host.
    others: usize,
    begun: Instant,
    pause: Duration,
}

impl Tries<'_> {
    pub fn new(hosts: &Hosts) -> Tries<'_> {
        Tries { hosts, others: hosts.count() - 1, begun: Instant::now(), pause: Duration::ZERO }
    }

    /// Waits before another try. Returns false if there should be none: the service is away for too long, or was never there.
    pub fn wait(&mut self) -> bool {
        if self.others > 0 {
            self.others -= 1;
            return true;
        }
        if self.begun.elapsed() >= AWAY || !self.hosts.is_expected() {
            return false;
        }
        std::thread::sleep(self.pause);
        self.pause = (self.pause * 2).clamp(FIRST, LONGEST);
        true
    }
}
