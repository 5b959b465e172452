//! A simulated network link in front of a service: it counts round trips and bytes, and adds latency.

use crate::fault_proxy::{FaultyLink, Socket, Traffic};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a client waits for a response before it checks its host's health.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(400);

/// A proxy for one server. It dereferences to its [`FaultyLink`], so tests can also cut it or hold its data.
pub struct Relay {
    /// Where clients connect: `HOST:PORT`, or the path of a Unix socket.
    pub address: String,
    link: Arc<FaultyLink>,
}

impl Relay {
    /// Starts a relay to a TCP address. The TCP handshake is counted and delayed as one round trip.
    pub fn tcp(server: &str) -> Relay {
        Relay::tcp_over(Arc::default(), server)
    }

    /// Starts a relay to another TCP address over the same link, so that the two are counted together.
    pub fn to_another_server(&self, server: &str) -> Relay {
        Relay::tcp_over(Arc::clone(&self.link), server)
    }

    fn tcp_over(link: Arc<FaultyLink>, server: &str) -> Relay {
        // Nagle's algorithm would add delays that the endpoints have turned off.
        fn without_delay(stream: TcpStream) -> std::io::Result<Socket> {
            stream.set_nodelay(true).map(|()| Socket::Tcp(stream))
        }
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("the listener's address").to_string();
        let relay = Relay { address, link };
        let (link, server) = (Arc::clone(&relay.link), server.to_owned());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().flat_map(without_delay) {
                link.forward(client, || TcpStream::connect(&server).and_then(without_delay), true);
            }
        });
        relay
    }

    /// Starts a relay to a Unix socket, on a new socket beside it. Connecting takes no round trip.
    pub fn unix(server: &Path) -> Relay {
        let relay = Relay { address: format!("{}.relay", server.display()), link: Arc::default() };
        let listener = UnixListener::bind(&relay.address).expect("a socket");
        let (link, server) = (Arc::clone(&relay.link), server.to_owned());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                link.forward(Socket::Unix(client), || UnixStream::connect(&server).map(Socket::Unix), false);
            }
        });
        relay
    }

    /// Sets the time that the link adds to each round trip. It does not limit the throughput.
    pub fn set_round_trip_time(&self, time: Duration) {
        self.link.add_latency(time / 2);
    }

    /// Runs `work`, and returns the traffic on all connections during that time.
    pub fn measure(&self, work: impl FnOnce()) -> Traffic {
        let before = self.link.traffic();
        work();
        self.link.traffic() - before
    }

    /// Runs `work`, and returns its round trips without the health checks that a busy machine causes. Each takes
    /// up to two. Probes that the running time does not explain are counted.
    pub fn count_round_trips(&self, work: impl FnOnce()) -> u64 {
        let start = Instant::now();
        let traffic = self.measure(work);
        let intervals = start.elapsed().div_duration_f64(HEALTH_CHECK_INTERVAL) as u64;
        traffic.round_trips.saturating_sub(2 * intervals).max(traffic.working_round_trips)
    }
}

impl std::ops::Deref for Relay {
    type Target = FaultyLink;

    fn deref(&self) -> &FaultyLink {
        &self.link
    }
}
