//! Fault-injecting TCP proxies, whose connections tests can cut, block in one direction or slow down. They sit between
//! a host and etcd, and between etcd members. They also count the forwarded chunks (the data of one read each), and can
//! kill a process just before a chosen chunk.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The direction in which data flows through a proxy.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    /// Requests, to etcd.
    Request,
    /// Responses, from etcd.
    Response,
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
    held: [AtomicBool; 2],
    delay_ms: AtomicU64,
    /// The bandwidth limit for each direction, in bytes per second, or 0 for no limit.
    bytes_per_second: AtomicUsize,
    open: Mutex<Vec<TcpStream>>,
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

    fn close_connections(&self) {
        for end in self.open.lock().expect("list").drain(..) {
            let _ = end.shutdown(Shutdown::Both);
        }
    }

    /// Holds back all data in this direction, without closing the connections.
    pub fn hold(&self, direction: Direction) {
        self.held[direction as usize].store(true, Ordering::Release);
    }

    /// Delays all forwarded data by `delay`, in each direction.
    pub fn add_latency(&self, delay: Duration) {
        self.delay_ms.store(delay.as_millis() as u64, Ordering::Release);
    }

    /// Limits each direction of each connection to `bytes` per second.
    pub fn limit_bandwidth(&self, bytes: usize) {
        self.bytes_per_second.store(bytes, Ordering::Release);
    }

    /// Removes all faults. Data that was held back is now delivered.
    pub fn heal(&self) {
        self.cut.store(false, Ordering::Release);
        self.held.iter().for_each(|held| held.store(false, Ordering::Release));
        self.add_latency(Duration::ZERO);
        self.limit_bandwidth(0);
    }

    /// Forwards a client's connection to a local port, unless the link is cut.
    pub fn forward_connection(self: &Arc<Self>, client: TcpStream, port: u16) {
        if self.cut.load(Ordering::Acquire) {
            return;
        }
        if let Ok(server) = TcpStream::connect(("127.0.0.1", port)) {
            self.connect(client, server);
        }
    }

    fn connect(self: &Arc<Self>, client: TcpStream, server: TcpStream) {
        let ends = || [&client, &server].map(|end| end.try_clone().expect("socket"));
        self.open.lock().expect("list").extend(ends());
        if self.cut.load(Ordering::Acquire) {
            // The link was cut while the connection was being set up.
            return self.close_connections();
        }
        for direction in [Direction::Request, Direction::Response] {
            let [client, server] = ends();
            let (from, to) =
                if matches!(direction, Direction::Request) { (client, server) } else { (server, client) };
            let (chunks, arriving) = channel();
            let link = Arc::clone(self);
            std::thread::spawn(move || read_chunks(from, &chunks));
            std::thread::spawn(move || write_chunks(to, &arriving, &link, direction));
        }
    }
}

type Chunk = (Instant, Vec<u8>);

fn read_chunks(mut from: TcpStream, chunks: &Sender<Chunk>) {
    let mut bytes = [0; 16384];
    while let Ok(length) = from.read(&mut bytes) {
        if length == 0 || chunks.send((Instant::now(), bytes[..length].to_vec())).is_err() {
            break;
        }
    }
}

fn write_chunks(mut to: TcpStream, chunks: &Receiver<Chunk>, link: &FaultyLink, direction: Direction) {
    while let Ok((received_at, chunk)) = chunks.recv() {
        let at = received_at + Duration::from_millis(link.delay_ms.load(Ordering::Acquire));
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        while link.held[direction as usize].load(Ordering::Acquire) && !link.cut.load(Ordering::Acquire) {
            std::thread::sleep(Duration::from_millis(1));
        }
        let pace = link.bytes_per_second.load(Ordering::Acquire);
        if pace > 0 {
            std::thread::sleep(Duration::from_secs_f64(chunk.len() as f64 / pace as f64));
        }
        link.trigger.count_chunk();
        if to.write_all(&chunk).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
