//! The cluster under benchmark: three hosts, configured as three slots of one module. Host A creates the cluster, host
//! B is a member from the start, and host C joins later. Each host's replication agent is a process that can be paused,
//! so that etcd can be measured without the agents' load.

use crate::bare::EtcdBaseline;
use cryptoki_sys::*;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::etcd::{Etcd, USER};
use pkcs11_tests::targets::{ResourceUsage, resource_usage_of};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, check};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::ptr::null_mut;
use std::time::{Duration, Instant};
use strongroom_model::config::{ClusterConfig, EtcdConfig, ExternalEtcd};

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Release 0.4.0 takes minutes to import a file of thousands of keys.
const KEYS_PER_FILE: usize = 250;

/// Polls `poll` every `pause` until it returns a value. Panics after [`WAIT_TIMEOUT`].
pub fn wait_for<T>(what: &str, pause: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(since.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting until: {what}");
        std::thread::sleep(pause);
    }
}

pub struct Hosts {
    pub module: Module,
    pub baseline: EtcdBaseline,
    tool: PathBuf,
    temp_dir: tempfile::TempDir,
    agents: [Option<Child>; 3],
    _etcd: Etcd,
}

fn configuration(endpoints: &[String], durability: &str) -> String {
    let slot = |host| {
        // Each host prefers its own member of etcd.
        let endpoints = [&endpoints[host..], &endpoints[..host]].concat();
        format!(
            "[[slot]]\nid = {host}\npath = \"host-{host}/token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n\
             [slot.cluster]\nendpoints = {endpoints:?}\nca = \"ca.pem\"\ncertificate = \"host.pem\"\nkey = \"host.key\"\n\
             user = \"{USER}\"\npassword_file = \"engine.pw\"\ndurability = \"{durability}\"\nbackground = false\n"
        )
    };
    [A, B, C].map(slot).concat()
}

impl Hosts {
    pub fn new(library: &Path, start_etcd: fn(&Path) -> Etcd) -> Hosts {
        let directory = tempfile::tempdir().expect("temporary directory");
        let etcd = start_etcd(directory.path());
        for durability in ["quorum", "local"] {
            let file = directory.path().join(format!("{durability}.toml"));
            std::fs::write(file, configuration(&etcd.endpoints(), durability)).expect("configuration");
        }
        let file = |name: &str| directory.path().join(name);
        let baseline = EtcdBaseline::connect(&ClusterConfig {
            etcd: EtcdConfig::External(ExternalEtcd {
                endpoints: etcd.endpoints(),
                ca: file("ca.pem"),
                certificate: file("host.pem"),
                key: file("host.key"),
                user: Some((USER.into(), file("engine.pw"))),
                max_request_bytes: None,
            }),
            ..ClusterConfig::for_test()
        });
        let module = Module::load();
        let (tool, agents) = (library.with_file_name("strongroom"), [const { None }; 3]);
        let mut hosts = Hosts { module, baseline, tool, temp_dir: directory, agents, _etcd: etcd };
        hosts.strongroom(A, &["cluster", "activate"]);
        hosts.strongroom(A, &["user", "create", "user", "--role", "CU"]);
        hosts.strongroom(A, &["cluster", "init", "--name", "a"]);
        hosts.start_agent(A);
        hosts.join(B);
        hosts.start_agent(B);
        hosts.module.initialize(&hosts.configuration("quorum")).expect("C_Initialize");
        hosts
    }

    /// Joins host C and starts its agent. All sessions are closed.
    pub fn add_third_host(&mut self) {
        check(call!(self.module, C_Finalize, null_mut())).expect("C_Finalize");
        self.join(C);
        self.start_agent(C);
        self.module.initialize(&self.configuration("quorum")).expect("C_Initialize");
    }

    fn configuration(&self, durability: &str) -> PathBuf {
        self.temp_dir.path().join(format!("{durability}.toml"))
    }

    /// Builds a `strongroom` command with durability `local`: the command does not wait for etcd, and leaves its
    /// changes queued for replication.
    fn command(&self, host: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.tool);
        command
            .args(arguments)
            .arg("--config")
            .arg(self.configuration("local"))
            .args(["--slot", &host.to_string()]);
        command.officer_password(SO_PIN);
        command.user_password(PIN);
        command
    }

    pub fn strongroom(&self, host: usize, arguments: &[&str]) -> String {
        let output = self.command(host, arguments).run();
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Joins a host to the cluster. Returns the time from approval to full replication, and the process's resource
    /// usage.
    pub fn join(&self, host: usize) -> (Duration, ResourceUsage) {
        let mut join = self.command(host, &["cluster", "join", "--name", &format!("host-{host}")]);
        join.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut join = join.spawn().expect("strongroom");
        let mut lines = BufReader::new(join.stderr.take().expect("stderr")).lines();
        let fingerprint = lines.by_ref().map(|line| line.expect("line").trim().to_owned());
        let fingerprint = fingerprint.skip_while(|line| !line.is_empty()).nth(1).expect("a fingerprint");
        let code = wait_for("the request is there", Duration::from_millis(50), || {
            let approve = self.command(A, &["cluster", "approve", &fingerprint, "--json"]).output();
            let approve = approve.expect("strongroom");
            let output = String::from_utf8(approve.stdout).expect("text");
            let output: serde_json::Value = serde_json::from_str(&output).ok()?;
            output["data"]["code"].as_str().map(str::to_owned)
        });
        writeln!(join.stdin.take().expect("stdin"), "{code}").expect("the code");
        let (begun, mut costs) = (Instant::now(), None);
        while join.try_wait().expect("strongroom").is_none() {
            costs = resource_usage_of(join.id()).or(costs);
            std::thread::sleep(Duration::from_millis(2));
        }
        let time = begun.elapsed();
        let output: Vec<String> = lines.map(|line| line.expect("line")).collect();
        assert!(join.wait().expect("strongroom").success(), "{output:?}");
        (time, costs.expect("resource usage of the join command"))
    }

    /// Starts a host's replication agent, and waits until it is connected to etcd and in sync.
    pub fn start_agent(&mut self, host: usize) {
        let log = std::fs::File::create(self.temp_dir.path().join(format!("agent-{host}.log"))).expect("log");
        self.agents[host] = Some(self.command(host, &["agent"]).stderr(log).spawn().expect("agent"));
        wait_for("the agent is connected", Duration::from_millis(2), || {
            self.is_connected(host).then_some(())
        });
    }

    /// Starts a host's replication agent, without waiting for it to connect.
    pub fn spawn_agent(&mut self, host: usize) {
        let log = std::fs::File::create(self.temp_dir.path().join(format!("agent-{host}.log"))).expect("log");
        self.agents[host] = Some(self.command(host, &["agent"]).stderr(log).spawn().expect("agent"));
    }

    pub fn is_connected(&self, host: usize) -> bool {
        let output =
            std::fs::read(self.temp_dir.path().join(format!("host-{host}/token.sync"))).unwrap_or_default();
        let output: Option<serde_json::Value> = serde_json::from_slice(&output).ok();
        output.is_some_and(|output| output["connected"] == true)
    }

    pub fn agent_resource_usage(&self, host: usize) -> ResourceUsage {
        resource_usage_of(self.agents[host].as_ref().expect("an agent").id())
            .expect("resource usage of the agent")
    }

    fn signal(&self, host: usize, signal: i32) {
        let id = self.agents[host].as_ref().expect("an agent").id();
        // SAFETY: the target is our own child process, which has not been reaped.
        assert_eq!(unsafe { libc::kill(id as i32, signal) }, 0);
    }

    pub fn pause_agent(&self, host: usize) {
        self.signal(host, libc::SIGSTOP);
    }

    pub fn resume_agent(&self, host: usize) {
        self.signal(host, libc::SIGCONT);
    }

    pub fn stop_agent(&mut self, host: usize) {
        self.signal(host, libc::SIGTERM);
        let mut agent = self.agents[host].take().expect("an agent");
        assert!(agent.wait().expect("agent").success());
    }

    /// Creates `record_count` records on host A, half of them private keys, in the local file only.
    pub fn create_records(&self, record_count: usize, name: &str) {
        let directory = self.temp_dir.path().join(name);
        std::fs::create_dir(&directory).expect("create the directory");
        let mut random = std::fs::File::open("/dev/urandom").expect("random");
        for (number, done) in (0..record_count / 2).step_by(KEYS_PER_FILE).enumerate() {
            let left = record_count / 2 - done;
            let mut text = String::new();
            (0..left.min(KEYS_PER_FILE)).for_each(|_| text.push_str(&random_ed25519_pem(&mut random)));
            std::fs::write(directory.join(format!("{name}-{number}.pem")), text).expect("a file of keys");
        }
        self.strongroom(A, &["key", "import", "pem", directory.to_str().expect("path")]);
    }

    /// Returns the etcd prefix of the token's records.
    pub fn records_prefix(&mut self) -> String {
        // Reads the token's ID from the first status key.
        let token: String = self.baseline.first_key("strongroom/status/");
        format!("strongroom/{}/r/", token.split('/').nth(2).expect("a token"))
    }

    /// Opens a session on a host, and logs the user in.
    pub fn open_user_session(&self, host: usize) -> CK_SESSION_HANDLE {
        let mut session = 0;
        let opened =
            call!(self.module, C_OpenSession, host as CK_SLOT_ID, RW, null_mut(), None, &mut session);
        check(opened).expect("C_OpenSession");
        self.module.login(session, CKU_USER, PIN).expect("C_Login");
        session
    }

    /// Waits until `host` and host A hold the same data, by comparing the digests in `cluster status`.
    pub fn wait_until_in_sync(&self, host: usize) {
        wait_for("both hold the same", Duration::from_millis(200), || {
            let output = [A, host].map(|host| {
                let output = self.strongroom(host, &["cluster", "status", "--json"]);
                let output: serde_json::Value = serde_json::from_str(&output).expect("JSON");
                let rows = output["data"]["members"].as_array().expect("rows").clone();
                let same = |row: &serde_json::Value| row["same_digest"] == true;
                rows.into_iter().take(2).all(|row| same(&row) || row["last_seen"] == "")
            });
            output.iter().all(|same| *same).then_some(())
        });
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        call!(self.module, C_Finalize, null_mut());
        for agent in self.agents.iter_mut().flatten() {
            let _ = (agent.kill(), agent.wait());
        }
    }
}

/// Generates an Ed25519 private key, as PKCS#8 in PEM.
fn random_ed25519_pem(random: &mut impl std::io::Read) -> String {
    let mut seed = [0; 32];
    random.read_exact(&mut seed).expect("random");
    let der = [&b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"[..], &seed].concat();
    format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", base64(&der))
}

/// Encodes as Base64. The length must be a multiple of three.
fn base64(bytes: &[u8]) -> String {
    const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let four = |part: &[u8; 3]| {
        let number = u32::from_be_bytes([0, part[0], part[1], part[2]]);
        [18, 12, 6, 0].map(|shift| char::from(LETTERS[(number >> shift & 63) as usize]))
    };
    bytes.as_chunks::<3>().0.iter().flat_map(four).collect()
}
