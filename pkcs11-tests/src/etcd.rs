//! A three-member etcd cluster on loopback, with mutual TLS and user authentication. Tests can kill, freeze and
//! partition its members, exhaust its storage quota, and restore it from a snapshot. Needs Debian's etcd-server,
//! etcd-client and openssl.

use crate::fault_proxy::{FaultProxies, KillTrigger};
use crate::links::{self, PeerLinks};
use crate::wait::poll_until_ok;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The etcd user that hosts log in as. Its password is in the file `engine.pw` in the test's directory.
pub const USER: &str = "strongroom";
const PASSWORD: &str = "engine-pw-1";
const ROOT_CREDENTIALS: &str = "root:root-pw-1";

pub struct Etcd {
    directory: PathBuf,
    ports: Vec<u16>,
    peers: Vec<u16>,
    /// The connections between the members.
    pub links: PeerLinks,
    /// Counts the network traffic among etcd members and between members and hosts, and can kill a process at a chosen
    /// count.
    pub traffic: Arc<KillTrigger>,
    members: Vec<Option<Child>>,
    options: Vec<String>,
    /// Whether the members reach each other through [`Etcd::links`].
    uses_links: bool,
}

/// Returns the path of the etcd program under test: the value of `TEST_ETCD`, or else the first `etcd` in `PATH`.
pub fn etcd_program() -> PathBuf {
    std::env::var_os("TEST_ETCD").map(PathBuf::from).unwrap_or_else(|| {
        let path = std::env::var_os("PATH").expect("PATH");
        let mut candidates = std::env::split_paths(&path).map(|directory| directory.join("etcd"));
        candidates.find(|program| program.is_file()).expect("etcd; ci/install etcd-server")
    })
}

/// Returns a free port below the kernel's ephemeral range, so that a killed member can bind it again on restart.
fn free_port() -> u16 {
    static COUNTER: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = std::process::id().wrapping_mul(37).wrapping_add(COUNTER.fetch_add(1, Relaxed));
        let port = 10_000 + (number % 22_000) as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

fn url(port: u16) -> String {
    format!("https://127.0.0.1:{port}")
}

fn run(command: &mut Command) -> Output {
    let output = command
        .output()
        .unwrap_or_else(|e| panic!("{command:?}: {e}; ci/install etcd-server etcd-client openssl"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

/// Creates a CA and one certificate for all endpoints, valid for 127.0.0.1 and for the members' peer addresses. Also
/// creates a certificate without a common name, because etcd's HTTP gateway rejects certificates that have one.
fn create_certificates(directory: &Path) {
    let openssl = |args: &str| run(Command::new("openssl").current_dir(directory).args(args.split(' ')));
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(&format!("req -x509 {key} -keyout ca.key -out ca.pem -days 2 -subj /CN=test-ca"));
    openssl(&format!("req -new {key} -keyout host.key -out host.csr -subj /CN={USER}"));
    openssl("req -new -key host.key -out nameless.csr -subj /O=test");
    let members: String =
        (0..links::MEMBER_COUNT).map(|member| format!(",IP:{}", links::address(member))).collect();
    let usage = format!("subjectAltName=IP:127.0.0.1{members}\nextendedKeyUsage=serverAuth,clientAuth\n");
    std::fs::write(directory.join("usage"), usage).expect("file");
    for name in ["host", "nameless"] {
        let signed = "-CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile usage";
        openssl(&format!("x509 -req -in {name}.csr {signed} -out {name}.pem"));
    }
}

impl Etcd {
    /// Starts the members, waits until they have elected a leader, and enables authentication.
    pub fn start(directory: &Path) -> Etcd {
        Etcd::start_with(directory, &[])
    }

    /// Like [`Etcd::start`], but passes these extra options to each member.
    pub fn start_with(directory: &Path, options: &[&str]) -> Etcd {
        Etcd::start_members(directory, options, true)
    }

    /// Like [`Etcd::start`], but the members connect to each other directly, so that no proxy slows a benchmark down.
    pub fn start_without_links(directory: &Path) -> Etcd {
        Etcd::start_members(directory, &[], false)
    }

    fn start_members(directory: &Path, options: &[&str], uses_links: bool) -> Etcd {
        create_certificates(directory);
        std::fs::write(directory.join("engine.pw"), PASSWORD).expect("password");
        let ports = (0..links::MEMBER_COUNT).map(|_| free_port()).collect();
        let peers: Vec<u16> = (0..links::MEMBER_COUNT).map(|_| free_port()).collect();
        let traffic = Arc::default();
        let links = PeerLinks::new(&peers, &traffic);
        let (members, options) = (vec![None, None, None], options.iter().map(|o| (*o).to_owned()).collect());
        let mut etcd = Etcd {
            directory: directory.to_owned(),
            ports,
            peers,
            links,
            traffic,
            members,
            options,
            uses_links,
        };
        (0..3).for_each(|member| etcd.start_member(member));
        etcd.wait_until_all_healthy();
        for args in [
            format!("user add {ROOT_CREDENTIALS}"),
            "user grant-role root root".into(),
            format!("user add {USER}:{PASSWORD}"),
            "role add strongroom".into(),
            "role grant-permission strongroom --prefix=true readwrite strongroom/".into(),
            format!("user grant-role {USER} strongroom"),
            "auth enable".into(),
        ] {
            let args: Vec<&str> = args.split(' ').collect();
            run(&mut etcd.command(&args, false));
        }
        etcd
    }

    fn peer_url(&self, member: usize) -> String {
        if self.uses_links { links::url(member) } else { url(self.peers[member]) }
    }

    /// The list of all members, as etcd's option `--initial-cluster` takes it.
    fn initial_cluster_option(&self) -> String {
        let one = |member: usize| format!("m{member}={}", self.peer_url(member));
        (0..3).map(one).collect::<Vec<_>>().join(",")
    }

    pub fn start_member(&mut self, member: usize) {
        let (client, peer) = (url(self.ports[member]), url(self.peers[member]));
        let log = std::fs::File::create(self.directory.join(format!("etcd-{member}.log"))).expect("log");
        let child = Command::new(etcd_program())
            .current_dir(&self.directory)
            .args(["--name", &format!("m{member}"), "--data-dir", &format!("etcd-{member}")])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &self.peer_url(member)])
            .envs(self.links.environment(member))
            .args(["--initial-cluster", &self.initial_cluster_option(), "--initial-cluster-state", "new"])
            .args(["--cert-file", "host.pem", "--key-file", "host.key", "--trusted-ca-file", "ca.pem"])
            .args(["--peer-cert-file", "host.pem", "--peer-key-file", "host.key"])
            .args(["--peer-trusted-ca-file", "ca.pem", "--client-cert-auth", "--peer-client-cert-auth"])
            // With more threads, Go's scheduler spins at each heartbeat.
            .envs([("GOMAXPROCS", "1"), ("GOGC", "400")])
            .args(["--heartbeat-interval", "50", "--election-timeout", "500", "--logger", "zap"])
            // Cheap password hashes, because each request of etcdctl logs in.
            .args(["--bcrypt-cost", "4"])
            .args(&self.options)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("etcd; ci/install etcd-server");
        self.members[member] = Some(child);
    }

    /// Kills a member with SIGKILL.
    pub fn kill_member(&mut self, member: usize) {
        if let Some(mut child) = self.members[member].take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub fn pid(&self, member: usize) -> u32 {
        self.members[member].as_ref().expect("a running member").id()
    }

    fn signal(&self, member: usize, signal: i32) {
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(self.pid(member) as i32, signal) }, 0);
    }

    /// Returns the index of the member that reports itself as leader, if any.
    pub fn leader(&self) -> Option<usize> {
        (0..links::MEMBER_COUNT).find(|member| {
            let args = ["endpoint", "status", "--write-out=fields"];
            let printed = self.command_to(&self.endpoints()[*member..=*member], &args, true).output();
            let printed = printed
                .map(|printed| String::from_utf8_lossy(&printed.stdout).into_owned())
                .unwrap_or_default();
            let value =
                |name: &str| printed.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
            let (own, leader) = (value("\"MemberID\" : "), value("\"Leader\" : "));
            own.is_some() && own == leader
        })
    }

    /// Freezes a member with SIGSTOP. Its connections stay open but silent, as if its network cable had been pulled.
    pub fn freeze_member(&self, member: usize) {
        self.signal(member, libc::SIGSTOP);
    }

    pub fn thaw_member(&self, member: usize) {
        self.signal(member, libc::SIGCONT);
    }

    /// Thaws a member, or starts it if it was killed.
    pub fn revive_member(&mut self, member: usize) {
        match self.members[member] {
            Some(_) => self.thaw_member(member),
            None => self.start_member(member),
        }
    }

    /// Saves a snapshot of etcd as it is now.
    pub fn save_snapshot(&self, name: &str) {
        run(&mut self.command_to(&self.endpoints()[..1], &["snapshot", "save", name], true));
    }

    /// Restores all members from a snapshot, as an operator would. The cluster's id stays the same.
    pub fn restore_snapshot(&mut self, name: &str) {
        self.restore_snapshot_with(name, &[]);
    }

    /// Like [`Etcd::restore_snapshot`], with extra options for `etcdctl snapshot restore`.
    pub fn restore_snapshot_with(&mut self, name: &str, options: &[&str]) {
        for member in 0..3 {
            self.kill_member(member);
            let data = format!("etcd-{member}");
            std::fs::remove_dir_all(self.directory.join(&data)).expect("data");
            let mut restore = Command::new("etcdctl");
            restore.current_dir(&self.directory).env("ETCDCTL_API", "3");
            restore.args(["snapshot", "restore", name, "--name", &format!("m{member}")]).args(options);
            restore.args(["--data-dir", &data, "--initial-cluster", &self.initial_cluster_option()]);
            run(restore.args(["--initial-advertise-peer-urls", &self.peer_url(member)]));
        }
        (0..3).for_each(|member| self.start_member(member));
        self.wait_until_all_healthy();
    }

    /// Returns etcd's current revision. Waits for the end of an election.
    pub fn revision(&self) -> i64 {
        let ran =
            self.repeat_etcdctl(&["get", "strongroom/", "--write-out=fields"], |ran| ran.status.success());
        let printed = String::from_utf8(ran.stdout).expect("text");
        let revision = printed.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
        revision.expect("a revision").parse().expect("a number")
    }

    /// Returns the members' direct client URLs, which bypass the fault-injecting proxies.
    pub fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|port| url(*port)).collect()
    }

    fn command(&self, args: &[&str], as_root: bool) -> Command {
        self.command_to(&self.endpoints(), args, as_root)
    }

    fn command_to(&self, endpoints: &[String], args: &[&str], as_root: bool) -> Command {
        let mut command = Command::new("etcdctl");
        command.current_dir(&self.directory).env("ETCDCTL_API", "3").stdin(Stdio::null());
        command.args(["--endpoints", &endpoints.join(","), "--cacert", "ca.pem"]);
        command.args(["--cert", "host.pem", "--key", "host.key"]);
        if as_root {
            command.args(["--user", ROOT_CREDENTIALS]);
        }
        command.args(args);
        command
    }

    /// Runs etcdctl as etcd's root user.
    pub fn etcdctl(&self, args: &[&str]) -> Output {
        run(&mut self.command(args, true))
    }

    /// Runs etcdctl as etcd's root user until its outcome is accepted. A single attempt can fail during an election.
    fn repeat_etcdctl(&self, args: &[&str], is_accepted: impl Fn(&Output) -> bool) -> Output {
        let mut command = self.command(args, true);
        poll_until_ok(&format!("etcdctl {args:?} succeeds"), || {
            let ran = command.output().expect("etcdctl");
            if is_accepted(&ran) { Ok(ran) } else { Err(String::from_utf8_lossy(&ran.stderr).into_owned()) }
        })
    }

    /// Compacts etcd's history up to the current revision. It is not an error if a Strongroom host has already
    /// compacted it.
    pub fn compact(&self) {
        self.repeat_etcdctl(&["compaction", &self.revision().to_string()], |ran| {
            ran.status.success() || String::from_utf8_lossy(&ran.stderr).contains("has been compacted")
        });
    }

    /// Defragments the members one by one. Given several, etcdctl logs in at one, whose token the next may not know yet.
    pub fn defragment(&self) {
        for endpoint in self.endpoints() {
            run(&mut self.command_to(&[endpoint], &["defrag", "--command-timeout=60s"], true));
        }
    }

    /// Runs etcdctl with `input` on stdin. Returns whether it succeeded.
    fn etcdctl_with_input(&self, args: &[&str], input: &[u8]) -> bool {
        let mut command = self.command(args, true);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().expect("etcdctl");
        child.stdin.take().expect("stdin").write_all(input).expect("input");
        child.wait().expect("etcdctl").success()
    }

    /// Writes a value as etcd's root user.
    pub fn put(&self, key: &str, value: &[u8]) {
        assert!(self.etcdctl_with_input(&["put", key], value), "{key}");
    }

    /// Writes junk under `prefix` until etcd's storage quota is exhausted.
    pub fn exhaust_quota(&self, prefix: &str) {
        let junk = vec![b'x'; 1 << 20];
        let capacity = (0..100)
            .take_while(|number| self.etcdctl_with_input(&["put", &format!("{prefix}{number}")], &junk));
        assert!(capacity.count() < 100, "etcd's storage quota was never exhausted");
    }

    /// Writes a dummy value to each of these keys in one transaction. etcd must have been started with a large enough
    /// `--max-txn-ops`.
    pub fn put_many(&self, names: impl Iterator<Item = String>) {
        let puts: String = names.map(|name| format!("put {name} junk\n")).collect();
        assert!(self.etcdctl_with_input(&["txn"], format!("\n{puts}\n\n").as_bytes()), "a large transaction");
    }

    /// The names of all keys that begin with `prefix`.
    pub fn keys(&self, prefix: &str) -> Vec<String> {
        let output = self.etcdctl(&["get", prefix, "--prefix", "--keys-only"]);
        let text = String::from_utf8(output.stdout).expect("names");
        text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
    }

    /// Returns every value that was ever written under `prefix`, with its key. Panics if the history was compacted.
    pub fn history(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        // A watch never ends, so a last key marks the present.
        let end = format!("{prefix}end-of-history");
        self.put(&end, b"end");
        let mut watch = self.command(&["watch", prefix, "--prefix", "--rev=1", "--write-out=json"], true);
        let mut watch = watch.stdout(Stdio::piped()).spawn().expect("etcdctl");
        let events = BufReader::new(watch.stdout.take().expect("stdout")).lines().flat_map(|line| {
            let response: serde_json::Value = serde_json::from_str(&line.expect("a line")).expect("JSON");
            response["Events"].as_array().cloned().unwrap_or_default()
        });
        // A deletion has no value.
        let writes = events.filter_map(|event| {
            let decode = |field: &str| BASE64_STANDARD.decode(event["kv"][field].as_str()?).ok();
            Some((String::from_utf8(decode("key")?).ok()?, decode("value")?))
        });
        let history: Vec<_> = writes.take_while(|(key, _)| *key != end).collect();
        watch.kill().expect("kill");
        watch.wait().expect("etcdctl");
        self.etcdctl(&["del", &end]);
        assert!(!history.is_empty(), "etcd has no history from its first revision");
        history
    }

    /// Returns whether etcd allows the hosts' non-admin user to compact its history. Since etcd 3.4.42, 3.5.28 and
    /// 3.6.9, only administrators may compact.
    pub fn lets_hosts_compact(&self) -> bool {
        let args = ["--user", &format!("{USER}:{PASSWORD}"), "compaction", "1"];
        let printed = self.command(&args, false).output().expect("etcdctl");
        !String::from_utf8_lossy(&printed.stderr).contains("permission denied")
    }

    /// Writes an etcd key `times` times, to simulate the periodic status updates of a host.
    pub fn put_repeatedly(&self, key: &str, times: u32) {
        let leader = self.leader().unwrap_or(0);
        let post = |call: &str, token: &str, data: serde_json::Value| {
            let mut curl = Command::new("curl");
            curl.current_dir(&self.directory).args(["--no-progress-meter", "--fail", "--noproxy", "*"]);
            // On a busy machine, etcd lets some of so many requests time out.
            curl.args(["--parallel", "--parallel-max", "300", "--retry", "5"]);
            curl.args(["--cacert", "ca.pem", "--cert", "nameless.pem", "--key", "host.key"]);
            curl.args(["--header", &format!("Authorization: {token}"), "--data", &data.to_string()]);
            run(curl.arg(format!("{}/v3/{call}", self.endpoints()[leader]))).stdout
        };
        let (name, password) = ROOT_CREDENTIALS.split_once(':').expect("a name and a password");
        let login = post("auth/authenticate", "", serde_json::json!({ "name": name, "password": password }));
        let login: serde_json::Value = serde_json::from_slice(&login).expect("JSON");
        let value = serde_json::json!({ "key": BASE64_STANDARD.encode(key), "value": "" });
        // curl sends one request for each number in the range, and does not send the URL fragment (after the `#`).
        post(&format!("kv/put#[1-{times}]"), login["token"].as_str().expect("a token"), value);
    }

    /// True if etcd can still return the value that a key had at a revision. Compaction removes old revisions.
    pub fn has_revision(&self, key: &str, revision: u64) -> bool {
        let read = self.command(&["get", key, "--rev", &revision.to_string()], true).output();
        read.expect("etcdctl").status.success()
    }

    /// Returns the value of an etcd key. Panics if the key does not exist.
    pub fn get(&self, key: &str) -> Vec<u8> {
        let mut value = self.etcdctl(&["get", key, "--print-value-only"]).stdout;
        assert_eq!(value.pop(), Some(b'\n'), "{key} does not exist");
        value
    }

    /// True if the process of an etcd member has ended, for whatever reason.
    pub fn has_member_exited(&mut self, member: usize) -> bool {
        let dead =
            self.members[member].as_mut().is_none_or(|child| child.try_wait().expect("etcd").is_some());
        if dead {
            self.members[member] = None;
        }
        dead
    }

    /// Simulates a full disk for a member by setting its file size limit (`RLIMIT_FSIZE`) to zero.
    pub fn simulate_full_disk(&self, member: usize) {
        let none = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: sets a limit on our own child, which has not been reaped.
        let set = unsafe {
            libc::prlimit(self.pid(member) as i32, libc::RLIMIT_FSIZE, &none, std::ptr::null_mut())
        };
        assert_eq!(set, 0);
    }

    /// Waits until a member that was started is healthy.
    pub fn wait_for_member(&self, member: usize) {
        self.wait_until_healthy(&self.endpoints()[member..=member]);
    }

    fn wait_until_all_healthy(&self) {
        self.wait_until_healthy(&self.endpoints());
    }

    fn wait_until_healthy(&self, endpoints: &[String]) {
        let since = Instant::now();
        while !self
            .command_to(endpoints, &["endpoint", "health"], false)
            .output()
            .is_ok_and(|output| output.status.success())
        {
            assert!(since.elapsed() < Duration::from_secs(60), "etcd does not start: {}", self.log_tails());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns the last lines of each member's log.
    fn log_tails(&self) -> String {
        let log = |member| {
            std::fs::read_to_string(self.directory.join(format!("etcd-{member}.log"))).unwrap_or_default()
        };
        let end = |text: String| text.lines().rev().take(5).collect::<Vec<_>>().join("\n");
        (0..links::MEMBER_COUNT).map(log).map(end).collect::<Vec<_>>().join("\n\n")
    }

    /// Creates fault-injecting TCP proxies from one host to all members.
    pub fn start_fault_proxies(&self) -> FaultProxies {
        FaultProxies::new(&self.ports, &self.traffic)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..3).for_each(|member| self.kill_member(member));
    }
}
