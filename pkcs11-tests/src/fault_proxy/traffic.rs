//! Counts the round trips and bytes on a link. Of the protocol, it knows only the health probe.
//!
//! Sequential round trips are counted with a logical clock. A request is one step later than the latest response that
//! any connection had delivered when it was sent, and a response inherits the step of the request before it.

use super::Direction;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// All that a client sends on the connection of a health check.
const HEALTH_PROBE: [u8; 2] = [0xff, 0x02];

/// The traffic on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The sum over all connections. A round trip is a flight of requests followed by a flight of responses, or a TCP
    /// handshake. A response that arrives after the client has closed the connection does not count.
    pub round_trips: u64,
    /// Those of `round_trips` on connections that have sent more than a health probe.
    pub working_round_trips: u64,
    /// The longest chain of round trips in which each began after the previous one had ended: the number of latencies
    /// that the client waited for. Concurrent and pipelined requests count once only if they overlap on the link, which
    /// needs a latency well above the client's scheduling delays.
    pub sequential_round_trips: u64,
    pub connections: u64,
    pub request_bytes: u64,
    pub response_bytes: u64,
}

impl std::ops::Sub for Traffic {
    type Output = Traffic;

    fn sub(self, earlier: Traffic) -> Traffic {
        Traffic {
            round_trips: self.round_trips - earlier.round_trips,
            working_round_trips: self.working_round_trips - earlier.working_round_trips,
            sequential_round_trips: self.sequential_round_trips - earlier.sequential_round_trips,
            connections: self.connections - earlier.connections,
            request_bytes: self.request_bytes - earlier.request_bytes,
            response_bytes: self.response_bytes - earlier.response_bytes,
        }
    }
}

/// What the meter knew about a chunk when it was sent.
#[derive(Clone, Copy)]
pub(super) struct Flight {
    step: u64,
    /// Whether this is the first response after a request.
    ends_round_trip: bool,
}

/// Adds one connection's traffic to the totals of its link.
pub(super) struct ConnectionMeter {
    totals: Arc<Mutex<Traffic>>,
    has_handshake: bool,
    handshake_step: u64,
    /// Whether the client has sent more than a health probe.
    is_working: AtomicBool,
    /// The step of the last request that the server received, until the server responds.
    unanswered_step: Mutex<Option<u64>>,
    is_closed_by_client: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock the meter")
}

impl ConnectionMeter {
    pub(super) fn new(totals: &Arc<Mutex<Traffic>>, has_handshake: bool) -> ConnectionMeter {
        let mut traffic = lock(totals);
        traffic.connections += 1;
        traffic.round_trips += u64::from(has_handshake);
        let handshake_step = traffic.sequential_round_trips + u64::from(has_handshake);
        ConnectionMeter {
            totals: Arc::clone(totals),
            has_handshake,
            handshake_step,
            is_working: AtomicBool::new(false),
            unanswered_step: Mutex::default(),
            is_closed_by_client: AtomicBool::new(false),
        }
    }

    /// Records that the proxy has read a chunk from its sender.
    pub(super) fn sent(&self, direction: Direction, bytes: &[u8]) -> Flight {
        let mut traffic = lock(&self.totals);
        match direction {
            Direction::Request => {
                traffic.request_bytes += bytes.len() as u64;
                if bytes != HEALTH_PROBE && !self.is_working.swap(true, Ordering::AcqRel) {
                    traffic.working_round_trips += u64::from(self.has_handshake);
                }
                let step = traffic.sequential_round_trips.max(self.handshake_step) + 1;
                Flight { step, ends_round_trip: false }
            }
            Direction::Response => {
                traffic.response_bytes += bytes.len() as u64;
                let request_step = lock(&self.unanswered_step).take();
                Flight { step: request_step.unwrap_or(0), ends_round_trip: request_step.is_some() }
            }
        }
    }

    /// Records that the sender in this direction has closed the connection.
    pub(super) fn closed(&self, direction: Direction) {
        self.is_closed_by_client.fetch_or(matches!(direction, Direction::Request), Ordering::AcqRel);
    }

    /// Records that the proxy is about to write a chunk to its receiver.
    pub(super) fn delivered(&self, direction: Direction, flight: Flight) {
        match direction {
            Direction::Request => *lock(&self.unanswered_step) = Some(flight.step),
            Direction::Response if self.is_closed_by_client.load(Ordering::Acquire) => {}
            Direction::Response => {
                let mut traffic = lock(&self.totals);
                traffic.round_trips += u64::from(flight.ends_round_trip);
                traffic.working_round_trips +=
                    u64::from(flight.ends_round_trip && self.is_working.load(Ordering::Acquire));
                traffic.sequential_round_trips = traffic.sequential_round_trips.max(flight.step);
            }
        }
    }
}
