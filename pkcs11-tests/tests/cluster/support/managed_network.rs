//! A simulated network of hosts in network namespaces. Each host has a TUN device, and the test routes the IP packets
//! between them. It can therefore drop or delay packets without netfilter or netem, which not every kernel has.

use pkcs11_tests::managed::{ManagedHost, host_name};
use pkcs11_tests::role;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

/// The hosts' first addresses are this prefix and their index plus one.
const SUBNET: [u8; 3] = [10, 51, 0];
/// What a host adds to the last byte of its address when it moves. It divides 256, so no two hosts ever get the same one.
const RENUMBERING_STEP: u8 = 8;
const PORT: u16 = 9466;
const MTU: usize = 9000;

/// Runs the ignored test `name` as root in private network, mount and PID namespaces. No process, mount or temporary
/// file outlives it. A user other than root needs a kernel that allows unprivileged user namespaces.
pub fn run_in_namespaces(name: &str) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    // The shell stays as process 1, and reaps the daemons that commands have started in the background.
    command.args(["bash", "-c", r#"PATH=$PATH:/usr/sbin:/sbin "$@" 2>&1; exit"#, "init"]);
    command.arg(std::env::current_exe().expect("path of the current executable")).args(role::arguments(name));
    command.env("TMPDIR", directory.path()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("setpriv; ci/install util-linux");
    let mut has_passed = false;
    for line in BufReader::new(child.stdout.take().expect("stdout")).lines().map_while(Result::ok) {
        // The inner totals would count the test twice.
        match line.strip_prefix("test result: ") {
            Some(totals) => has_passed = totals.starts_with("ok. 1 passed"),
            None => println!("{line}"),
        }
    }
    assert!(child.wait().expect("wait for the test").success() && has_passed, "{name} failed");
}

#[derive(Default)]
struct Faults {
    /// The pairs of source and destination whose packets are dropped.
    blocked: BTreeSet<(usize, usize)>,
    delay: Duration,
}

pub struct Network {
    namespaces: Vec<Arc<File>>,
    addresses: Arc<Mutex<Vec<Ipv4Addr>>>,
    faults: Arc<Mutex<Faults>>,
}

impl Network {
    /// Creates the namespaces. They and the routing threads last until the process exits.
    pub fn new(host_count: usize) -> Network {
        let create =
            |host| std::thread::spawn(move || enter_new_namespace(host)).join().expect("a namespace");
        let (namespaces, devices): (_, Vec<File>) = (0..host_count).map(create).unzip();
        let (devices, faults) = (Arc::new(devices), Arc::default());
        let addresses = Arc::new(Mutex::new((0..host_count).map(first_address).collect()));
        (0..host_count).for_each(|source| {
            start_routing(source, Arc::clone(&devices), Arc::clone(&addresses), Arc::clone(&faults))
        });
        Network { namespaces, addresses, faults }
    }

    /// Prepares a new host in the namespace with this index.
    pub fn new_host(&self, host: usize) -> ManagedHost {
        let address = format!("{}:{PORT}", self.ip_address(host));
        ManagedHost::at(&host_name(host), &address, Some(Arc::clone(&self.namespaces[host])))
    }

    pub fn ip_address(&self, host: usize) -> Ipv4Addr {
        self.addresses.lock().expect("lock the addresses")[host]
    }

    /// Gives a host another IP address, and returns its service's `IP:PORT`. Packets to the old address are dropped.
    pub fn renumber(&self, host: usize) -> String {
        let old = self.ip_address(host);
        let new =
            Ipv4Addr::new(SUBNET[0], SUBNET[1], SUBNET[2], old.octets()[3].wrapping_add(RENUMBERING_STEP));
        self.run_on(host, || {
            run_ip(&format!("address delete {old}/24 dev tun0"));
            run_ip(&format!("address add {new}/24 dev tun0"));
        });
        self.addresses.lock().expect("lock the addresses")[host] = new;
        format!("{new}:{PORT}")
    }

    /// Calls a function in a host's network namespace.
    pub fn run_on<T: Send>(&self, host: usize, function: impl FnOnce() -> T + Send) -> T {
        let enter_and_call = || {
            // SAFETY: the descriptor is open, and the call affects only this thread.
            let entered = unsafe { libc::setns(self.namespaces[host].as_raw_fd(), libc::CLONE_NEWNET) };
            assert_eq!(entered, 0, "{}", std::io::Error::last_os_error());
            function()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_call).join().expect("the function's result"))
    }

    /// Silently drops the packets from one host to another.
    pub fn block_direction(&self, from: usize, to: usize) {
        self.faults.lock().expect("lock the faults").blocked.insert((from, to));
    }

    /// Silently drops the packets between two hosts.
    pub fn cut(&self, one: usize, other: usize) {
        self.block_direction(one, other);
        self.block_direction(other, one);
    }

    pub fn isolate(&self, host: usize) {
        (0..self.namespaces.len()).for_each(|other| self.cut(host, other));
    }

    /// Delays every packet by this time, in each direction.
    pub fn add_latency(&self, delay: Duration) {
        self.faults.lock().expect("lock the faults").delay = delay;
    }

    pub fn heal(&self) {
        *self.faults.lock().expect("lock the faults") = Faults::default();
    }
}

fn first_address(host: usize) -> Ipv4Addr {
    [SUBNET[0], SUBNET[1], SUBNET[2], host as u8 + 1].into()
}

/// Moves the calling thread into a new network namespace. Returns the namespace and its TUN device.
fn enter_new_namespace(host: usize) -> (Arc<File>, File) {
    // SAFETY: the call takes no pointer, and affects only this thread.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "{}", std::io::Error::last_os_error());
    let device = File::options().read(true).write(true).open("/dev/net/tun").expect("open /dev/net/tun");
    // SAFETY: all zeros is a valid request. Its empty name makes the kernel choose `tun0`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the descriptor is open, and the request has the type that TUNSETIFF expects.
    let created = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &mut request) };
    assert_eq!(created, 0, "{}", std::io::Error::last_os_error());
    let address = format!("address add {}/24 dev tun0", first_address(host));
    for arguments in ["link set lo up", &address, &format!("link set tun0 mtu {MTU} up")] {
        run_ip(arguments);
    }
    (Arc::new(File::open("/proc/thread-self/ns/net").expect("open the namespace")), device)
}

fn run_ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().expect("ip; ci/install iproute2");
    assert!(status.success(), "ip {arguments}");
}

/// Starts the threads that deliver one host's packets, in the order in which it sent them.
fn start_routing(
    source: usize,
    devices: Arc<Vec<File>>,
    addresses: Arc<Mutex<Vec<Ipv4Addr>>>,
    faults: Arc<Mutex<Faults>>,
) {
    let (sender, receiver) = mpsc::channel::<(Instant, usize, Vec<u8>)>();
    let destinations = Arc::clone(&devices);
    std::thread::spawn(move || {
        for (due, destination, packet) in receiver {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            (&destinations[destination]).write_all(&packet).expect("deliver a packet");
        }
    });
    std::thread::spawn(move || {
        let mut buffer = [0; MTU];
        while let Ok(length) = (&devices[source]).read(&mut buffer) {
            let packet = &buffer[..length];
            let is_destination =
                |address: &Ipv4Addr| packet[0] >> 4 == 4 && packet[16..20] == address.octets();
            let Some(destination) =
                addresses.lock().expect("lock the addresses").iter().position(is_destination)
            else {
                continue;
            };
            let faults = faults.lock().expect("lock the faults");
            if !faults.blocked.contains(&(source, destination)) {
                sender
                    .send((Instant::now() + faults.delay, destination, packet.to_vec()))
                    .expect("queue a packet");
            }
        }
    });
}
