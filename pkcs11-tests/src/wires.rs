//! Fault-injecting TCP proxies, whose connections tests can cut, block in one direction or slow down. They sit between
//! a host and etcd, and between etcd members. They also count the forwarded chunks (the data of one read each), and can
//! kill a process just before a chosen chunk.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A direction.
#[derive(Clone, Copy, Debug)]
pub enum Way {
    /// Requests, to etcd.
    There,
    /// Responses, from etcd.
    Back,
}

/// The proxies for one host's connections to etcd.
pub struct Wires {
    pub ports: Vec<u16>,
    wire: Arc<Wire>,
}

/// All connections between two endpoints, and the faults that apply to them.
#[derive(Default)]
pub struct Wire {
    cut: AtomicBool,
    held: [AtomicBool; 2],
    delay_ms: AtomicU64,
    /// Bytes a second in each direction; 0: no limit.
    pace: AtomicUsize,
    open: Mutex<Vec<TcpStream>>,
    mine: Arc<Mine>,
}

/// Counts the chunks on all links that share it, and kills a process just before a chosen chunk is forwarded.
#[derive(Default)]
pub struct Mine {
    passed: AtomicI64,
    /// The number of the chunk that triggers the kill, or 0 for none.
    wanted: AtomicI64,
    victim: AtomicI32,
}

impl Mine {
    /// Resets the count, and arranges to kill `victim` just before the chunk with the given number is forwarded.
    pub fn lay(&self, victim: u32, word: i64) {
        self.victim.store(victim as i32, Ordering::Release);
        self.wanted.store(word, Ordering::Release);
        self.passed.store(0, Ordering::Release);
    }

    /// Disarms the trigger, and returns the number of chunks forwarded.
    pub fn clear(&self) -> i64 {
        self.wanted.store(0, Ordering::Release);
        self.passed.load(Ordering::Acquire)
    }

    fn step(&self) {
        let word = self.passed.fetch_add(1, Ordering::AcqRel) + 1;
        if self.wanted.load(Ordering::Acquire) == word {
            // SAFETY: the target is a child of the test, which is not reaped while the trigger is armed.
            unsafe { libc::kill(self.victim.load(Ordering::Acquire), libc::SIGKILL) };
        }
    }
}

impl Wires {
    /// Starts a proxy for each of these local ports. `trigger` counts the chunks.
    pub fn new(to: &[u16], mine: &Arc<Mine>) -> Wires {
        let mut wires = Wires { ports: Vec::new(), wire: Arc::new(Wire::new(mine)) };
        for port in to.iter().copied() {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            wires.ports.push(listener.local_addr().expect("its number").port());
            let wire = Arc::clone(&wires.wire);
            std::thread::spawn(move || {
                for near in listener.incoming().flatten() {
                    wire.join(near, port);
                }
            });
        }
        wires
    }
}

impl std::ops::Deref for Wires {
    type Target = Wire;
    fn deref(&self) -> &Wire {
        &self.wire
    }
}

impl Wire {
    /// Creates a link whose chunks are counted by `trigger`.
    pub fn new(mine: &Arc<Mine>) -> Wire {
        Wire { mine: Arc::clone(mine), ..Wire::default() }
    }

    /// Closes all connections and accepts no new ones. Both ends notice.
    pub fn cut(&self) {
        self.cut.store(true, Ordering::Release);
        self.hang_up();
    }

    fn hang_up(&self) {
        for end in self.open.lock().expect("list").drain(..) {
            let _ = end.shutdown(Shutdown::Both);
        }
    }

    /// Holds back all data in this direction, without closing the connections.
    pub fn hold(&self, way: Way) {
        self.held[way as usize].store(true, Ordering::Release);
    }

    /// Delays every chunk by this time, in each direction.
    pub fn slow(&self, delay: Duration) {
        self.delay_ms.store(delay.as_millis() as u64, Ordering::Release);
    }

    /// Limits each direction of each connection to `bytes` per second.
    pub fn pace(&self, bytes: usize) {
        self.pace.store(bytes, Ordering::Release);
    }

    /// Removes all faults. Data that was held back is now delivered.
    pub fn mend(&self) {
        self.cut.store(false, Ordering::Release);
        self.held.iter().for_each(|held| held.store(false, Ordering::Release));
        self.slow(Duration::ZERO);
        self.pace(0);
    }

    /// Forwards a client's connection to a local port, unless the link is cut.
    pub fn join(self: &Arc<Self>, near: TcpStream, port: u16) {
        if self.cut.load(Ordering::Acquire) {
            return;
        }
        if let Ok(far) = TcpStream::connect(("127.0.0.1", port)) {
            self.connect(near, far);
        }
    }

    fn connect(self: &Arc<Self>, near: TcpStream, far: TcpStream) {
        let ends = || [&near, &far].map(|end| end.try_clone().expect("socket"));
        self.open.lock().expect("list").extend(ends());
        if self.cut.load(Ordering::Acquire) {
            // The link was cut while the connection was being set up.
            return self.hang_up();
        }
        for way in [Way::There, Way::Back] {
            let [near, far] = ends();
            let (from, to) = if matches!(way, Way::There) { (near, far) } else { (far, near) };
            let (words, arriving) = channel();
            let wire = Arc::clone(self);
            std::thread::spawn(move || hear(from, &words));
            std::thread::spawn(move || say(to, &arriving, &wire, way));
        }
    }
}

type Word = (Instant, Vec<u8>);

fn hear(mut from: TcpStream, words: &Sender<Word>) {
    let mut bytes = [0; 16384];
    while let Ok(length) = from.read(&mut bytes) {
        if length == 0 || words.send((Instant::now(), bytes[..length].to_vec())).is_err() {
            break;
        }
    }
}

fn say(mut to: TcpStream, words: &Receiver<Word>, wire: &Wire, way: Way) {
    while let Ok((heard, word)) = words.recv() {
        let at = heard + Duration::from_millis(wire.delay_ms.load(Ordering::Acquire));
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        while wire.held[way as usize].load(Ordering::Acquire) && !wire.cut.load(Ordering::Acquire) {
            std::thread::sleep(Duration::from_millis(1));
        }
        let pace = wire.pace.load(Ordering::Acquire);
        if pace > 0 {
            std::thread::sleep(Duration::from_secs_f64(word.len() as f64 / pace as f64));
        }
        wire.mine.step();
        if to.write_all(&word).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
