//! A test cluster of three hosts on this machine. Each host is a slot of one configuration, with its own token file and
//! replication agent (`strongroom agent`).

mod client;
pub mod concurrent_writers;
mod contents;
pub mod managed_cluster;
pub mod managed_network;
pub mod served;
pub mod shared;
pub mod storm;
pub mod virtual_machines;
pub mod workload;

pub use client::Pkcs11Client;
use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::etcd::{Etcd, USER};
use pkcs11_tests::fault_proxy::FaultProxies;
use pkcs11_tests::managed::shows_convergence;
use pkcs11_tests::wait::{WAIT_TIMEOUT, poll_until_some, wait_until};
use pkcs11_tests::{PIN, RW, Result, SO_PIN, call, check};
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Output, Stdio};
use std::ptr::null_mut;
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub const A: usize = 0;
pub const B: usize = 1;
/// The index of the third host. It has durability `local`: its writes do not wait for etcd.
pub const C: usize = 2;

/// Calls `f` for each of these hosts in parallel.
pub fn in_parallel<T: Send>(hosts: &[usize], f: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let f = &f;
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(move || f(*host))).collect();
        threads.into_iter().map(|one| one.join().expect("a worker thread panicked")).collect()
    })
}

/// What the fault tests need from a cluster of the hosts A, B and C, whichever kind of etcd it has.
pub trait ThreeHosts {
    /// Logs the default user in on a host, and returns the session.
    fn user_session(&self, host: usize) -> CK_SESSION_HANDLE;

    /// Returns the data of `cluster status --json` on a host.
    fn cluster_status(&self, host: usize) -> Value;

    /// Waits until all hosts replicate again, and asserts that their records are the same and valid.
    fn assert_recovered(&self);
}

impl ThreeHosts for TestCluster {
    fn user_session(&self, host: usize) -> CK_SESSION_HANDLE {
        self.user(host)
    }

    fn cluster_status(&self, host: usize) -> Value {
        let output = self.strongroom(host, &["cluster", "status", "--json"], "");
        serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
    }

    fn assert_recovered(&self) {
        [A, B, C].iter().for_each(|host| self.wait_until_connected(*host));
        self.assert_all_converged();
    }
}

pub struct TestCluster {
    pub etcd: Etcd,
    pub programs: Pkcs11Client,
    directory: tempfile::TempDir,
    pub config: PathBuf,
    pub proxies: Vec<FaultProxies>,
    /// Environment variables for the agent and the commands of each host.
    pub environments: [Vec<(String, String)>; 3],
    /// The program that runs each host's agent, if it is not the current build.
    pub agent_programs: [Option<PathBuf>; 3],
    /// The join requests of hosts B and C, as they were stored in etcd. Each is a pair of the fingerprint and the
    /// request's bytes.
    pub requests: Vec<(String, Vec<u8>)>,
    agents: Vec<Option<Child>>,
    /// One session for each slot, reused across logins.
    sessions: Mutex<[CK_SESSION_HANDLE; 3]>,
}

/// Returns the `[[slot]]` configuration of a host. `more` holds extra lines for `[slot.cluster]`.
fn format_slot_config(host: usize, id: usize, proxies: &FaultProxies, more: &str) -> String {
    let endpoints: Vec<String> =
        proxies.ports.iter().map(|port| format!("\"https://127.0.0.1:{port}\"")).collect();
    let durability = if host == C { "local" } else { "quorum" };
    format!(
        "[[slot]]\nid = {id}\npath = \"host-{host}/token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n\
         [slot.cluster]\nendpoints = [{}]\nca = \"ca.pem\"\ncertificate = \"host.pem\"\nkey = \"host.key\"\n\
         user = \"{USER}\"\npassword_file = \"engine.pw\"\ndurability = \"{durability}\"\n{more}\n",
        endpoints.join(", ")
    )
}

/// Returns a configuration with all hosts, with background replication disabled.
fn format_cluster_config(proxies: &[FaultProxies]) -> String {
    proxies
        .iter()
        .enumerate()
        .map(|(host, proxies)| format_slot_config(host, host, proxies, "background = false"))
        .collect()
}

impl TestCluster {
    /// Creates a cluster on host A, and joins hosts B and C to it. The default user exists, and every host runs a
    /// replication agent.
    pub fn new() -> TestCluster {
        TestCluster::with_etcd_options(&[])
    }

    /// Like [`TestCluster::new`], with extra options for the etcd members.
    pub fn with_etcd_options(options: &[&str]) -> TestCluster {
        let mut hosts = TestCluster::with_first_host(options);
        for (host, name) in [(B, "b"), (C, "c")] {
            hosts.join(host, name);
            hosts.start_agent(host);
        }
        hosts.module.initialize(&hosts.config).expect("C_Initialize");
        hosts
    }

    /// Creates a cluster that has only host A, with the default user and a replication agent. `options` are passed to
    /// etcd. The caller must join the other hosts, and then initialise the module.
    pub fn with_first_host(options: &[&str]) -> TestCluster {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let etcd = Etcd::start_with(directory.path(), options);
        let proxies: Vec<FaultProxies> = (0..3).map(|_| etcd.start_fault_proxies()).collect();
        let config = directory.path().join("config.toml");
        std::fs::write(&config, format_cluster_config(&proxies)).expect("configuration");
        let programs = Pkcs11Client::load();
        let (agents, sessions) = (vec![None, None, None], Mutex::new([0; 3]));
        let (environments, agent_programs, requests) = Default::default();
        let mut hosts = TestCluster {
            etcd,
            programs,
            directory,
            config,
            proxies,
            environments,
            agent_programs,
            requests,
            agents,
            sessions,
        };
        hosts.strongroom(A, &["cluster", "activate"], "");
        hosts.strongroom(
            A,
            &["user", "create", "user", "--role", "CU"],
            std::str::from_utf8(PIN).expect("text"),
        );
        hosts.strongroom(A, &["cluster", "init", "--name", "a"], "");
        hosts.start_agent(A);
        hosts
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path of a host's token file.
    pub fn file(&self, host: usize) -> PathBuf {
        self.directory().join(format!("host-{host}/token.db"))
    }

    /// Calls C_Finalize, runs `f` while the token files are closed, and calls C_Initialize again.
    pub fn without_module(&self, f: impl FnOnce()) {
        assert_eq!(call!(self.module, C_Finalize, null_mut()), CKR_OK);
        *self.sessions.lock().expect("sessions") = [0; 3];
        f();
        self.module.initialize(&self.config).expect("C_Initialize");
    }

    pub fn command(&self, host: usize, args: &[&str]) -> Command {
        let mut command = cli::command(&self.config, args);
        command.args(["--slot", &host.to_string()]);
        command.officer_password(SO_PIN);
        command.envs(self.environments[host].iter().cloned());
        command
    }

    /// Runs a command that must succeed on a host. `password` sets `STRONGROOM_PASSWORD`; if empty, the default user's
    /// password is used.
    pub fn strongroom(&self, host: usize, args: &[&str], password: &str) -> String {
        let output = self.try_strongroom(host, args, password);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Runs a command that may fail on a host.
    pub fn try_strongroom(&self, host: usize, args: &[&str], password: &str) -> Output {
        let password = if password.is_empty() { std::str::from_utf8(PIN).expect("text") } else { password };
        self.command(host, args).env("STRONGROOM_PASSWORD", password).run()
    }

    /// Runs a command that must fail on a host. Returns its error text.
    pub fn run_expecting_failure(&self, host: usize, args: &[&str]) -> String {
        let output = self.try_strongroom(host, args, "");
        assert!(!output.status.success(), "{args:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    pub fn join(&mut self, host: usize, name: &str) {
        self.join_approved_on(A, host, name);
    }

    pub fn join_approved_on(&mut self, approver: usize, host: usize, name: &str) {
        let pending_join = PendingJoin::new(self, self.command(host, &["cluster", "join", "--name", name]));
        let request = self.etcd.get(&format!("strongroom/join/{}", pending_join.fingerprint));
        self.requests.push((pending_join.fingerprint.clone(), request));
        let code = poll_until_some("it is approved", || self.approve_on(approver, &pending_join.fingerprint));
        let (joined, output) = pending_join.enter_code(&code);
        assert!(joined, "{output}");
    }

    /// Approves a join request as an officer on host A. Returns the code that the joining host must enter, or `None` if
    /// the command failed.
    pub fn approve(&self, fingerprint: &str) -> Option<String> {
        self.approve_on(A, fingerprint)
    }

    fn approve_on(&self, approver: usize, fingerprint: &str) -> Option<String> {
        approval_code(&self.try_strongroom(approver, &["cluster", "approve", fingerprint, "--json"], ""))
    }

    pub fn start_agent(&mut self, host: usize) {
        self.spawn_agent(host);
        self.wait_until_connected(host);
    }

    /// Starts a host's replication agent, without waiting until it is connected to etcd.
    pub fn spawn_agent(&mut self, host: usize) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.agent_log_path(host))
            .expect("log");
        // Remove the status file that a killed agent left behind.
        let _ = std::fs::remove_file(self.file(host).with_extension("sync"));
        let mut command = self.command(host, &["agent"]);
        if let Some(program) = &self.agent_programs[host] {
            command = pkcs11_tests::formats::with_program(program, &command);
        }
        let agent = command.stderr(log).spawn().expect("agent");
        self.agents[host] = Some(agent);
    }

    fn agent_log_path(&self, host: usize) -> PathBuf {
        self.directory().join(format!("agent-{host}.log"))
    }

    /// Returns everything that a host's replication agent has written to standard error.
    pub fn log(&self, host: usize) -> String {
        std::fs::read_to_string(self.agent_log_path(host)).unwrap_or_default()
    }

    /// Returns whether a host's replication agent has exited or was never started.
    pub fn is_agent_dead(&mut self, host: usize) -> bool {
        let dead = self.agents[host].as_mut().is_none_or(|agent| agent.try_wait().expect("agent").is_some());
        if dead {
            self.agents[host] = None;
        }
        dead
    }

    pub fn wait_until_connected(&self, host: usize) {
        poll_until_some("the agent is connected", || {
            (self.replicator_status(host)?["connected"] == true).then_some(())
        });
    }

    /// Waits until a host's replication agent reports that it is disconnected from etcd, and returns the reported
    /// error.
    pub fn wait_until_disconnected(&self, host: usize) -> String {
        poll_until_some("the agent knows", || {
            let output = self.replicator_status(host)?;
            let reason = output["last_error"].as_str().filter(|reason| !reason.is_empty())?.to_owned();
            (output["connected"] == false).then_some(reason)
        })
    }

    /// Waits until the reported error contains `text`, and returns it. Each connection attempt replaces the error, and on
    /// a busy machine an attempt can time out before it meets the fault.
    pub fn wait_until_disconnected_with(&self, host: usize, text: &str) -> String {
        let mut previous = String::new();
        poll_until_some(&format!("host {host} reports `{text}`"), || {
            let reason = self.wait_until_disconnected(host);
            if reason != previous {
                println!("  host {host} reports: {reason}");
                previous.clone_from(&reason);
            }
            reason.contains(text).then_some(reason)
        })
    }

    /// Writes a configuration with only this host, as slot 0, for other processes on the host. Returns its path.
    pub fn single_host_config(&self, host: usize, more: &str) -> PathBuf {
        let name: String = more.chars().filter(char::is_ascii_alphanumeric).collect();
        let path = self.directory.path().join(format!("host-{host}-{name}.toml"));
        std::fs::write(&path, format_slot_config(host, 0, &self.proxies[host], more)).expect("configuration");
        path
    }

    /// Reads the status file of the process that replicates for a host. Returns `None` if the file is missing or is not
    /// valid JSON.
    pub fn replicator_status(&self, host: usize) -> Option<Value> {
        serde_json::from_slice(&std::fs::read(self.file(host).with_extension("sync")).ok()?).ok()
    }

    /// Starts an additional replication agent for a host. The fixture does not track it, so the caller must stop it.
    pub fn spawn_extra_agent(&self, host: usize, args: &[&str]) -> Child {
        let args = [&["agent"], args].concat();
        self.command(host, &args).stderr(Stdio::piped()).spawn().expect("agent")
    }

    /// Sends SIGSTOP or SIGCONT to a host's agent.
    pub fn signal_agent(&self, host: usize, signal: i32) {
        let agent = self.agents[host].as_ref().expect("an agent");
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(agent.id() as i32, signal) }, 0);
    }

    pub fn kill_agent(&mut self, host: usize) {
        if let Some(mut agent) = self.agents[host].take() {
            agent.kill().expect("kill");
            agent.wait().expect("agent");
        }
    }

    /// Waits for an agent to exit with an error, and returns its log.
    pub fn wait_for_agent_failure(&mut self, host: usize) -> String {
        let mut agent = self.agents[host].take().expect("an agent");
        let status = poll_until_some("the agent ends", || agent.try_wait().expect("agent"));
        assert!(!status.success());
        let log = self.directory.path().join(format!("agent-{host}.log"));
        std::fs::read_to_string(log).expect("log")
    }

    /// Stops a host's replication agent with SIGTERM. Returns how long it took to exit.
    pub fn stop_agent(&mut self, host: usize) -> Duration {
        let mut agent = self.agents[host].take().expect("an agent");
        let begun = Instant::now();
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(agent.id() as i32, libc::SIGTERM) }, 0);
        assert!(agent.wait().expect("agent").success());
        begun.elapsed()
    }

    /// Partitions a host from etcd, and waits until its agent notices.
    pub fn partition(&self, host: usize) {
        self.proxies[host].cut();
        poll_until_some("the agent knows", || {
            self.status(host)["last_error"].as_str()?.contains("etcd").then_some(())
        });
    }

    pub fn heal(&self, host: usize) {
        self.proxies[host].heal();
        self.wait_until_connected(host);
    }

    /// Runs `cluster status` on a host, and returns the JSON row that describes that host.
    pub fn status(&self, host: usize) -> Value {
        let rows = self.cluster_status(host)["members"].as_array().expect("rows").clone();
        rows.into_iter().find(|row| row["here"] == true).expect("this host")
    }

    /// Waits until all three hosts report the same digest of their records, and then verifies each token file.
    pub fn assert_all_converged(&self) {
        self.assert_converged(&[A, B, C]);
    }

    /// Waits until these hosts report the same digest of their records, and then verifies their token files.
    pub fn assert_converged(&self, members: &[usize]) {
        wait_until("all hold the same", || {
            shows_convergence(&self.cluster_status(members[0]), members.len())
        });
        self.assert_identical_records(members);
        let is_valid = |host: usize| self.strongroom(host, &["verify"], "").contains(" 0 faults");
        assert!(in_parallel(members, is_valid).iter().all(|is_valid| *is_valid));
    }

    /// The prefix of this token's keys in etcd.
    pub fn etcd_prefix(&self) -> String {
        let keys = self.etcd.keys("strongroom/");
        let record = keys.iter().find(|key| key.contains("/m/")).expect("a member");
        format!("{}/", record.split_once("/m/").expect("a member").0)
    }

    /// Logs the default user in on a host, and returns the session.
    pub fn user(&self, host: usize) -> CK_SESSION_HANDLE {
        self.log_in(host, PIN).expect("the user")
    }

    /// Logs in on a host with this PIN, replacing any existing login. Returns the session.
    pub fn log_in(&self, host: usize, pin: &[u8]) -> Result<CK_SESSION_HANDLE> {
        let mut sessions = self.sessions.lock().expect("sessions");
        if sessions[host] == 0 {
            check(call!(
                self.module,
                C_OpenSession,
                host as CK_SLOT_ID,
                RW,
                null_mut(),
                None,
                &mut sessions[host]
            ))?;
        }
        call!(self.module, C_Logout, sessions[host]);
        self.module.login(sessions[host], CKU_USER, pin)?;
        Ok(sessions[host])
    }

    pub fn log_out(&self, session: CK_SESSION_HANDLE) {
        assert_eq!(call!(self.module, C_Logout, session), CKR_OK);
    }

    /// Returns the `CKA_UNIQUE_ID` of a key, using the current session on host A.
    pub fn unique_id(&self, key: CK_OBJECT_HANDLE) -> String {
        let session = self.sessions.lock().expect("sessions")[A];
        let id = self.module.attribute(session, key, CKA_UNIQUE_ID).expect("an id");
        String::from_utf8(id).expect("text")
    }
}

/// Extracts the approval code from the output of `cluster approve --json`. Returns `None` if the command failed.
pub fn approval_code(approved: &Output) -> Option<String> {
    let output: Value = serde_json::from_slice(&approved.stdout).ok()?;
    approved.status.success().then(|| output["data"]["code"].as_str().expect("a code").to_owned())
}

/// A running `cluster join` command that is waiting for approval.
pub struct PendingJoin {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStderr>>,
    pub fingerprint: String,
}

impl PendingJoin {
    /// Starts a `cluster join` command for a host that has no token yet, and waits until its join request is in etcd.
    pub fn new(hosts: &TestCluster, mut join: Command) -> PendingJoin {
        join.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = join.spawn().expect("strongroom");
        let mut lines = BufReader::new(child.stderr.take().expect("stderr")).lines();
        let output = lines.by_ref().map(|line| line.expect("line").trim().to_owned());
        let fingerprint = output.skip_while(|line| !line.is_empty()).nth(1).expect("a fingerprint");
        poll_until_some("the request is there", || {
            hosts.etcd.keys(&format!("strongroom/join/{fingerprint}")).pop()
        });
        PendingJoin { child, lines, fingerprint }
    }

    /// Enters the approval code. Returns whether the host joined, and the command's output.
    pub fn enter_code(mut self, code: &str) -> (bool, String) {
        // Ignore a write error, because the test may already have killed the `cluster join` process.
        let _ = writeln!(self.child.stdin.take().expect("stdin"), "{code}");
        let output: Vec<String> = self.lines.by_ref().map(|line| line.expect("line")).collect();
        (self.child.wait().expect("strongroom").success(), output.join("\n"))
    }
}

/// Makes the methods of `Pkcs11Client` available, since they work on any host's slot.
impl std::ops::Deref for TestCluster {
    type Target = Pkcs11Client;
    fn deref(&self) -> &Pkcs11Client {
        &self.programs
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        (0..3).for_each(|host| self.kill_agent(host));
        if std::thread::panicking() {
            for host in 0..3 {
                eprintln!("agent {host}:\n{}", self.log(host));
            }
        }
    }
}
