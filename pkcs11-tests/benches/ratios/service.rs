//! Measures signing through a service: `strongroom serve` with our own client library and with p11-kit's, compared with
//! p11-kit's server.

use crate::scale::SHARED_KEY_LABEL;
use crate::subject::BenchmarkedModule;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
/// The number of idle connections for the memory measurement.
const IDLE_CONNECTIONS: usize = 1000;

/// A server process, which is killed on drop.
pub struct Server(Child);

impl Server {
    fn start(command: &mut Command, socket: &Path) -> Server {
        let server = Server(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("a server"));
        while UnixStream::connect(socket).is_err() {
            std::thread::sleep(Duration::from_millis(10));
        }
        server
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }
}

/// Starts `strongroom serve` with its socket in `directory`. Returns the process, and the path of a client
/// configuration that connects to it.
pub fn start_service(module: &Path, directory: &Path) -> (Server, PathBuf) {
    let (socket, config) = (directory.join("ours"), directory.join("client.toml"));
    std::fs::write(&config, format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display()))
        .expect("configuration");
    let mut command = Command::new(module.with_file_name("strongroom"));
    (Server::start(command.arg("serve").arg("--socket").arg(&socket), &socket), config)
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().expect("kill");
        self.0.wait().expect("wait for the server");
    }
}

/// Measures the signatures per second of a process that loads this module, with this environment variable set.
fn measure_signing_rate(module: &Path, variable: Option<(&str, String)>, threads: usize) -> f64 {
    let one = || {
        let mut worker = Command::new(std::env::current_exe().expect("path of the current executable"));
        worker.arg("--worker").arg(module).env("THREADS", threads.to_string()).envs(variable.clone());
        let output = worker.output().expect("a worker");
        String::from_utf8_lossy(&output.stdout).trim().parse().expect("a rate")
    };
    (0..ROUNDS).map(|_| one()).fold(0.0, f64::max)
}

/// Returns a process's anonymous resident memory, in KiB.
fn anonymous_rss_kib(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("status");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("RssAnon");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

/// Returns the growth of the service's memory, in KiB, after opening many idle connections that send only the protocol
/// greeting.
fn idle_connections_memory_kib(socket: &Path, process: u32) -> u64 {
    let before = anonymous_rss_kib(process);
    let connections: Vec<UnixStream> = (0..IDLE_CONNECTIONS)
        .map(|_| {
            let mut stream = UnixStream::connect(socket).expect("a connection");
            stream.write_all(&[&[0x81][..], &[0; 24]].concat()).expect("greeting");
            stream.read_exact(&mut [0; 25]).expect("response to the greeting");
            stream
        })
        .collect();
    let more = anonymous_rss_kib(process) - before;
    drop(connections);
    more
}

/// Measures round trips per second for a 256-byte echo between two threads over a Unix socket. No call to the service
/// can be faster.
fn measure_echo_rate() -> f64 {
    let (mut client, mut peer) = UnixStream::pair().expect("a pair");
    std::thread::spawn(move || {
        let mut bytes = [0; 256];
        while peer.read_exact(&mut bytes).is_ok() && peer.write_all(&bytes).is_ok() {}
    });
    let (start, mut trips, mut bytes) = (Instant::now(), 0, [0; 256]);
    while start.elapsed() < Duration::from_secs(1) {
        client.write_all(&bytes).expect("there");
        client.read_exact(&mut bytes).expect("back");
        trips += 1;
    }
    f64::from(trips) / start.elapsed().as_secs_f64()
}

pub fn measure_service(ours: &BenchmarkedModule, path: &str, missed_targets: &mut Vec<String>) {
    ours.generate_signing_key(None, SHARED_KEY_LABEL);
    let module = Path::new(path);
    let directory = tempfile::tempdir().expect("temporary directory");
    let (server, config) = start_service(module, directory.path());
    let (socket, other) = (directory.path().join("ours"), directory.path().join("theirs"));
    let mut command = Command::new("p11-kit");
    let command = command.args(["server", "--foreground", "--name"]).arg(&other);
    let _theirs = Server::start(command.arg("--provider").arg(module).arg("pkcs11:"), &other);
    let found =
        Command::new("sh").args(["-c", "dpkg -L p11-kit-modules | grep /p11-kit-client.so$"]).output();
    let client = PathBuf::from(String::from_utf8_lossy(&found.expect("dpkg").stdout).trim());
    let kit = |socket: &Path| Some(("P11_KIT_SERVER_ADDRESS", format!("unix:path={}", socket.display())));
    let setups = [
        ("in the program", module, None),
        ("at the service", module, Some(("STRONGROOM_CONFIG", config.display().to_string()))),
        ("there, by p11-kit", &client, kit(&socket)),
        ("p11-kit server", &client, kit(&other)),
    ];
    println!("\nP-256 sign a second by 1 and 8 threads of a process, with the key:");
    let rates = setups.map(|(name, module, variable)| {
        let rates = [1, 8].map(|threads| measure_signing_rate(module, variable.clone(), threads));
        println!("  {name:<18}{:>9.0}{:>9.0}", rates[0], rates[1]);
        rates
    });
    let idle = idle_connections_memory_kib(&socket, server.id()) / 1024;
    println!("  {IDLE_CONNECTIONS} connections without a call take {idle} MiB");
    let [here, there, _, kit] = rates;
    let echo = (0..ROUNDS).map(|_| measure_echo_rate()).fold(0.0, f64::max);
    let most = 1.0 / (1.0 / here[0] + 1.0 / echo);
    println!("  {:.2} of what a bare echo ({echo:.0} a second) and the signature leave", there[0] / most);
    let promises = [
        ("of the rate in the program", there[0] / here[0], 0.35),
        ("times p11-kit server, 1 thread", there[0] / kit[0], 2.5),
        ("times p11-kit server, 8 threads", there[1] / kit[1], 4.0),
        ("of the rate in the program, 8 threads", there[1] / here[1], 0.35),
    ];
    for (what, ratio, promised) in promises {
        println!("  {ratio:.2} {what}");
        if ratio < promised {
            missed_targets.push(format!("service: {ratio:.2} {what}, promised {promised:.2}"));
        }
    }
    if idle > 50 {
        missed_targets.push(format!("service: {idle} MiB for {IDLE_CONNECTIONS} connections, promised 50"));
    }
}
