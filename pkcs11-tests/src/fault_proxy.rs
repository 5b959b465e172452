//! Fault-injecting proxies, whose connections tests can cut, block in one direction or slow down. They sit between
//! a host and etcd, between etcd members, and, as a [`Relay`](crate::relay::Relay), between a client and a service. They
//! also count round trips and the forwarded chunks (the data of one read each), and can kill a process just before a
//! chosen chunk.

mod socket;
mod traffic;

pub(crate) use socket::Socket;
pub use traffic::Traffic;

use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use traffic::{ConnectionMeter, Flight};

/// The direction in which data flows through a proxy.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    /// From the client to the server.
    Request,
    /// From the server to the client.
    Response,
}

/// The data that a link holds back in one direction.
#[derive(Clone, Copy, Default)]
enum Held {
    #[default]
    Nothing,
    SentFrom(Instant),
    Everything,
}

/// The proxies for one host's connections to etcd.
pub struct FaultProxies {
    pub ports: Vec<u16>,
    link: Arc<FaultyLink>,
}

/// All connections between two endpoints, and the faults that apply to them.
#[derive(Default)]
pub struct FaultyLink {
    cut: AtomicBool,
    refused_count: AtomicUsize,
    /// The countdown of [`FaultyLink::break_before_response`], or 0.
    responses_until_break: AtomicUsize,
    held: Mutex<[Held; 2]>,
    delay_micros: AtomicU64,
    /// The bandwidth limit for each direction, in bytes per second, or 0 for no limit.
    bytes_per_second: AtomicUsize,
    open: Mutex<Vec<Weak<Connection>>>,
    traffic: Arc<Mutex<Traffic>>,
    trigger: Arc<KillTrigger>,
}

/// Kills a process at a chosen point in the network traffic. It counts the chunks (the data of one read each) that the
/// proxies forward, and sends SIGKILL just before the chosen chunk.
#[derive(Default)]
pub struct KillTrigger {
    passed: AtomicI64,
    /// The process is killed just before the data chunk with this number is forwarded; 0 disables the kill.
    kill_at: AtomicI64,
    victim: AtomicI32,
}

impl KillTrigger {
    /// Resets the count of forwarded data chunks, and arranges to kill process `victim` just before chunk number
    /// `chunk` is forwarded.
    pub fn arm(&self, victim: u32, chunk: i64) {
        self.victim.store(victim as i32, Ordering::Release);
        self.kill_at.store(chunk, Ordering::Release);
        self.passed.store(0, Ordering::Release);
    }

    /// Cancels the planned kill, and returns the number of data chunks that the proxies have forwarded.
    pub fn disarm(&self) -> i64 {
        self.kill_at.store(0, Ordering::Release);
        self.passed.load(Ordering::Acquire)
    }

    fn count_chunk(&self) {
        let chunk = self.passed.fetch_add(1, Ordering::AcqRel) + 1;
        if self.kill_at.load(Ordering::Acquire) == chunk {
            // SAFETY: the target is a child of the test, which is not reaped while the trigger is armed.
            unsafe { libc::kill(self.victim.load(Ordering::Acquire), libc::SIGKILL) };
        }
    }
}

impl FaultProxies {
    /// Starts a TCP proxy in front of each local port in `to`. `trigger` counts the forwarded data chunks, and can kill
    /// a process at a chosen count.
    pub fn new(to: &[u16], trigger: &Arc<KillTrigger>) -> FaultProxies {
        let mut wires = FaultProxies { ports: Vec::new(), link: Arc::new(FaultyLink::new(trigger)) };
        for port in to.iter().copied() {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            wires.ports.push(listener.local_addr().expect("the listener's address").port());
            let link = Arc::clone(&wires.link);
            std::thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    link.forward_connection(client, port);
                }
            });
        }
        wires
    }
}

impl std::ops::Deref for FaultProxies {
    type Target = FaultyLink;
    fn deref(&self) -> &FaultyLink {
        &self.link
    }
}

impl FaultyLink {
    /// Creates a link without faults. `trigger` counts the data chunks that the link forwards.
    pub fn new(trigger: &Arc<KillTrigger>) -> FaultyLink {
        FaultyLink { trigger: Arc::clone(trigger), ..FaultyLink::default() }
    }

    /// Closes all connections and accepts no new ones. Both ends notice.
    pub fn cut(&self) {
        self.cut.store(true, Ordering::Release);
        self.close_connections();
    }

    /// Closes all connections once, instead of forwarding the response chunk with this number, counted from 1.
    pub fn break_before_response(&self, number: usize) {
        self.responses_until_break.store(number, Ordering::Release);
    }

    /// Cancels a break, and returns whether it was still to come.
    pub fn cancel_break(&self) -> bool {
        self.responses_until_break.swap(0, Ordering::AcqRel) > 0
    }

    /// Returns whether the link breaks before this response.
    fn count_response(&self) -> bool {
        self.responses_until_break.try_update(Ordering::AcqRel, Ordering::Acquire, |left| left.checked_sub(1))
            == Ok(1)
    }

    /// The number of connections that were attempted while the link was cut.
    pub fn refused_count(&self) -> usize {
        self.refused_count.load(Ordering::Acquire)
    }

    fn close_connections(&self) {
        for connection in self.open.lock().expect("list").drain(..).filter_map(|open| open.upgrade()) {
            connection.client.shut_down();
            connection.server.shut_down();
        }
    }

    /// Holds back all data in this direction, without closing the connections.
    pub fn hold(&self, direction: Direction) {
        self.held.lock().expect("lock the faults")[direction as usize] = Held::Everything;
    }

    /// Holds back the data that is sent in this direction from `time` on, and delivers what was sent earlier.
    pub fn hold_from(&self, direction: Direction, time: Instant) {
        self.held.lock().expect("lock the faults")[direction as usize] = Held::SentFrom(time);
    }

    fn is_held(&self, direction: Direction, sent_at: Instant) -> bool {
        match self.held.lock().expect("lock the faults")[direction as usize] {
            Held::Nothing => false,
            Held::SentFrom(time) => sent_at >= time,
            Held::Everything => true,
        }
    }

    /// Delays all forwarded data by `delay`, in each direction.
    pub fn add_latency(&self, delay: Duration) {
        self.delay_micros.store(delay.as_micros() as u64, Ordering::Release);
    }

    fn delay(&self) -> Duration {
        Duration::from_micros(self.delay_micros.load(Ordering::Acquire))
    }

    /// Returns the totals since the link was created.
    pub fn traffic(&self) -> Traffic {
        *self.traffic.lock().expect("lock the totals")
    }

    /// Limits each direction of each connection to `bytes` per second.
    pub fn limit_bandwidth(&self, bytes: usize) {
        self.bytes_per_second.store(bytes, Ordering::Release);
    }

    /// Removes all faults. Data that was held back is now delivered.
    pub fn heal(&self) {
        self.cut.store(false, Ordering::Release);
        *self.held.lock().expect("lock the faults") = Default::default();
        self.add_latency(Duration::ZERO);
        self.limit_bandwidth(0);
    }

    /// Forwards a client's connection to a local port, unless the link is cut.
    pub fn forward_connection(self: &Arc<Self>, client: TcpStream, port: u16) {
        self.forward(Socket::Tcp(client), || TcpStream::connect(("127.0.0.1", port)).map(Socket::Tcp), false);
    }

    /// Forwards a client's connection to the server that `connect` reaches, unless the link is cut. The kernel completes
    /// a handshake with the proxy at once, so `has_handshake` adds the round trip that it would take on a network.
    pub(crate) fn forward(
        self: &Arc<Self>,
        client: Socket,
        connect: impl FnOnce() -> std::io::Result<Socket>,
        has_handshake: bool,
    ) {
        if self.cut.load(Ordering::Acquire) {
            self.refused_count.fetch_add(1, Ordering::AcqRel);
            return;
        }
        let established_at = Instant::now() + if has_handshake { 2 * self.delay() } else { Duration::ZERO };
        let meter = ConnectionMeter::new(&self.traffic, has_handshake);
        let Ok(server) = connect() else { return };
        let connection = Arc::new(Connection { client, server, established_at, meter });
        self.open.lock().expect("list").push(Arc::downgrade(&connection));
        if self.cut.load(Ordering::Acquire) {
            // The link was cut while the connection was being set up.
            return self.close_connections();
        }
        for direction in [Direction::Request, Direction::Response] {
            let (chunks, arriving) = channel();
            let (reader, writer, link) = (Arc::clone(&connection), Arc::clone(&connection), Arc::clone(self));
            std::thread::spawn(move || reader.read_chunks(direction, &chunks));
            std::thread::spawn(move || writer.write_chunks(direction, &arriving, &link));
        }
    }
}

/// A forwarded connection. Each direction has a reading and a writing thread with an unbounded queue between them, so a
/// delay does not limit the throughput.
struct Connection {
    client: Socket,
    server: Socket,
    /// When the handshake ends. Data that the client sends earlier counts as sent at this time.
    established_at: Instant,
    meter: ConnectionMeter,
}

struct Chunk {
    sent_at: Instant,
    flight: Flight,
    bytes: Vec<u8>,
}

impl Connection {
    /// Returns the sender and the receiver.
    fn ends(&self, direction: Direction) -> (&Socket, &Socket) {
        match direction {
            Direction::Request => (&self.client, &self.server),
            Direction::Response => (&self.server, &self.client),
        }
    }

    fn read_chunks(&self, direction: Direction, chunks: &Sender<Chunk>) {
        let (from, _) = self.ends(direction);
        let mut bytes = [0; 16384];
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            let (sent_at, flight) =
                (Instant::now().max(self.established_at), self.meter.sent(direction, &bytes[..length]));
            if chunks.send(Chunk { sent_at, flight, bytes: bytes[..length].to_vec() }).is_err() {
                break;
            }
        }
        self.meter.closed(direction);
    }

    fn write_chunks(&self, direction: Direction, chunks: &Receiver<Chunk>, link: &FaultyLink) {
        let (_, to) = self.ends(direction);
        while let Ok(Chunk { sent_at, flight, bytes }) = chunks.recv() {
            std::thread::sleep((sent_at + link.delay()).saturating_duration_since(Instant::now()));
            while link.is_held(direction, sent_at) && !link.cut.load(Ordering::Acquire) {
                std::thread::sleep(Duration::from_millis(1));
            }
            if link.cut.load(Ordering::Acquire) {
                break;
            }
            if matches!(direction, Direction::Response) && link.count_response() {
                link.close_connections();
                break;
            }
            let pace = link.bytes_per_second.load(Ordering::Acquire);
            if pace > 0 {
                std::thread::sleep(Duration::from_secs_f64(bytes.len() as f64 / pace as f64));
            }
            link.trigger.count_chunk();
            // Counting comes first, so that a client which has its response also sees the round trip in the totals.
            self.meter.delivered(direction, flight);
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        to.shut_down();
    }
}
