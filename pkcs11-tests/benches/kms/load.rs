//! A load generator that sends requests at a steady rate, over as many connections as KMS may keep open.

use pkcs11_tests::kms::{Proxy, Request};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

const CONNECTIONS: u32 = 24;

pub struct Load<'a> {
    pub proxy: &'a Proxy,
    /// The requests to send, in rotation.
    pub requests: &'a [Request],
    /// The total requests per second over all connections.
    pub rate: u32,
}

/// The latency of each response.
pub struct Latencies {
    pub service: Vec<Duration>,
    /// The latencies of a plain TCP echo thread, as a baseline for this machine.
    pub echo: Vec<Duration>,
}

/// The request schedule of one connection.
#[derive(Clone, Copy)]
struct Schedule {
    begin: Instant,
    end: Instant,
    interval: Duration,
}

impl Schedule {
    /// Sends a request at each scheduled time, and returns the latencies. If a slow response delays the next request,
    /// that request's latency is counted from its scheduled time.
    fn run(self, mut send_request: impl FnMut()) -> Vec<Duration> {
        let mut latencies = Vec::new();
        let mut due = self.begin;
        while due < self.end {
            let early = due.saturating_duration_since(Instant::now());
            std::thread::sleep(early);
            // Oversleeping in this thread does not count as the service's latency.
            let from = if early.is_zero() { due } else { Instant::now() };
            send_request();
            latencies.push(from.elapsed());
            due += self.interval;
        }
        latencies
    }
}

impl Load<'_> {
    pub fn run(&self, time: Duration) -> Latencies {
        let (begin, interval) =
            (Instant::now() + Duration::from_millis(100), Duration::from_secs(1) / self.rate);
        let pace = |at| Schedule {
            begin: begin + interval * at,
            end: begin + time,
            interval: interval * CONNECTIONS,
        };
        std::thread::scope(|scope| {
            let echo = scope.spawn(move || measure_echo_latencies(pace(0)));
            let threads: Vec<_> =
                (0..CONNECTIONS).map(|at| scope.spawn(move || self.run_connection(pace(at)))).collect();
            let service =
                threads.into_iter().flat_map(|thread| thread.join().expect("a connection")).collect();
            Latencies { service, echo: echo.join().expect("an echo") }
        })
    }

    fn run_connection(&self, pace: Schedule) -> Vec<Duration> {
        let mut kms = self.proxy.connect();
        let mut next = self.requests.iter().cycle();
        pace.run(|| assert_eq!(kms.request(next.next().expect("a request")).status, 200))
    }
}

fn measure_echo_latencies(pace: Schedule) -> Vec<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut client =
        TcpStream::connect(listener.local_addr().expect("the listener's address")).expect("a connection");
    let (mut server, _) = listener.accept().expect("a connection");
    std::thread::spawn(move || {
        let mut payload = [0; 512];
        while server.read_exact(&mut payload).is_ok() && server.write_all(&payload).is_ok() {}
    });
    let mut payload = [7; 512];
    pace.run(|| client.write_all(&payload).and_then(|()| client.read_exact(&mut payload)).expect("an echo"))
}
