//! Hosts of a cluster with a managed etcd, set up by the real `cluster create`, `invite` and `join` commands.
//!
//! Each host has its own directory, configuration and address. Its daemon and its etcd are killed when it is dropped.
//! It runs the same etcd program as the other tests: see [`etcd_program`].

mod processes;
mod snapshots;

pub use crate::etcd::etcd_program;
pub use processes::Process;
pub use snapshots::DiskImage;

use crate::cli::{self, RunCommand};
use crate::wait::{poll_until_some, wait_until};
use serde_json::Value;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

/// How many lines of each host's log are printed when a test fails.
const LOG_TAIL_LINES: usize = 60;

/// Returns the name of a cluster's host by its index: `hsm-a`, `hsm-b` and so on.
pub fn host_name(index: usize) -> String {
    format!("hsm-{}", char::from(b'a' + index as u8))
}

/// Starts a cluster of the hosts `hsm-a`, `hsm-b` and so on, on loopback addresses. The token has the default officer
/// and the default user.
pub fn start_cluster<const N: usize>() -> [ManagedHost; N] {
    let hosts = std::array::from_fn(|index| ManagedHost::new(&host_name(index)));
    form_cluster(&hosts);
    hosts
}

/// Creates a cluster on the first of these new hosts, and joins the others to it.
pub fn form_cluster(hosts: &[ManagedHost]) {
    hosts[0].create();
    hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
}

/// Waits until these hosts are the only members, and all report the same digest and no pending change.
pub fn wait_until_converged(hosts: &[&ManagedHost]) {
    for host in hosts {
        host.wait_for_status("all hosts have the same records", |status| {
            shows_convergence(status, hosts.len())
        });
    }
}

/// Returns whether the data of `cluster status --json` lists so many members, with the same digest and no pending change.
pub fn shows_convergence(status: &Value, member_count: usize) -> bool {
    let is_in_sync = |member: &Value| member["same_digest"] == true && member["pending"] == 0;
    status["members"].as_array().is_some_and(|all| all.len() == member_count && all.iter().all(is_in_sync))
}

pub struct ManagedHost {
    pub name: String,
    /// The service's `IP:PORT`, on which it listens and which it advertises.
    pub address: String,
    pub config: PathBuf,
    /// The program that `create` and `join` are given as `--etcd`.
    pub etcd: PathBuf,
    /// The `strongroom` of the host's commands and its daemon, if it is not the one under test.
    pub program: Option<PathBuf>,
    /// Environment variables for the host's commands and its daemon.
    pub environment: Vec<(String, String)>,
    network_namespace: Option<Arc<File>>,
    directory: tempfile::TempDir,
}

impl ManagedHost {
    /// Prepares a host on a loopback address. It has no token yet, and runs nothing. Its configuration only sets the
    /// paths and a cheap password cost.
    pub fn new(name: &str) -> ManagedHost {
        ManagedHost::at(name, &crate::network::address(), None)
    }

    /// Like [`ManagedHost::new`], with this address. Its commands run in the network namespace, if one is given.
    pub fn at(name: &str, address: &str, network_namespace: Option<Arc<File>>) -> ManagedHost {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let config = directory.path().join("config.toml");
        let (name, address) = (name.to_owned(), address.to_owned());
        let host = ManagedHost {
            name,
            address,
            config,
            etcd: etcd_program(),
            program: None,
            environment: Vec::new(),
            network_namespace,
            directory,
        };
        host.write_initial_config();
        host
    }

    pub fn write_initial_config(&self) {
        let text = "[service]\nsocket = \"socket\"\n\n\
                    [[slot]]\nid = 0\npath = \"token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
        std::fs::write(&self.config, text).expect("write the configuration");
    }

    /// Returns the directory that holds the configuration, the token file `token.db`, and the logs.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn token_file(&self) -> PathBuf {
        self.directory().join("token.db")
    }

    /// Builds a `strongroom` command for this host, with the default passwords in its environment.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = cli::strongroom(&self.config, arguments);
        if let Some(program) = &self.program {
            command = crate::formats::with_program(program, &command);
        }
        command.envs(self.environment.iter().cloned());
        if let Some(namespace) = self.network_namespace.clone() {
            // SAFETY: `setns` is async-signal-safe, and affects only the child.
            unsafe {
                command.pre_exec(move || match libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                })
            };
        }
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> String {
        self.command(arguments).expect_success()
    }

    /// Runs a command that must succeed, and returns the `data` field of its JSON output.
    #[track_caller]
    pub fn run_for_json(&self, arguments: &[&str]) -> Value {
        let output = self.command(arguments).arg("--json").expect_success();
        serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
    }

    /// Runs a command that must fail, and returns its standard output and error.
    #[track_caller]
    pub fn run_expecting_failure(&self, arguments: &[&str]) -> String {
        self.command(arguments).expect_failure()
    }

    /// Builds a command that sets this host up, with its `--listen`, `--advertise` and `--etcd` options.
    pub fn setup_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(arguments);
        command.args(["--listen", &self.address, "--advertise", &self.address, "--etcd"]).arg(&self.etcd);
        command
    }

    pub fn create_command(&self) -> Command {
        self.setup_command(&["cluster", "create", "--name", &self.name])
    }

    pub fn join_command(&self, line: &str) -> Command {
        self.setup_command(&["cluster", "join", line])
    }

    /// Runs `cluster create`, and returns its standard output.
    #[track_caller]
    pub fn create(&self) -> String {
        self.create_command().expect_success()
    }

    /// Runs `cluster invite NAME`, and returns the line for `cluster join`.
    #[track_caller]
    pub fn invite(&self, name: &str) -> String {
        invitation_line(&self.run(&["cluster", "invite", name]))
    }

    /// Joins the cluster with a new invitation from `inviter`.
    #[track_caller]
    pub fn join(&self, inviter: &ManagedHost) {
        self.join_command(&inviter.invite(&self.name)).expect_success();
    }

    /// Returns the `data` field of `cluster status --json`, whatever the exit code. It is null if there is none.
    pub fn status(&self) -> Value {
        let output = self.command(&["cluster", "status", "--json"]).run();
        serde_json::from_slice::<Value>(&output.stdout)
            .map_or(Value::Null, |mut output| output["data"].take())
    }

    /// Polls [`ManagedHost::status`] until the condition holds, and returns that status.
    #[track_caller]
    pub fn wait_for_status(&self, what: &str, mut is_true: impl FnMut(&Value) -> bool) -> Value {
        poll_slowly(&format!("{}: {what}", self.name), || {
            let status = self.status();
            if is_true(&status) { Ok(status) } else { Err(format!("{status:#}")) }
        })
    }

    /// Returns whether the host's status file says that it replicates.
    pub fn is_connected(&self) -> bool {
        let text = std::fs::read(self.directory().join("token.sync")).unwrap_or_default();
        serde_json::from_slice::<Value>(&text).is_ok_and(|status| status["connected"] == true)
    }

    pub fn wait_until_connected(&self) {
        wait_until(&format!("{} is connected to etcd", self.name), || self.is_connected());
    }

    /// Creates a key pair as the default user. Fails unless etcd has acknowledged it.
    #[track_caller]
    pub fn create_key(&self, label: &str) {
        self.run(&["key", "create", label]);
    }

    pub fn has_key(&self, label: &str) -> bool {
        self.run(&["key", "list"]).split_whitespace().any(|word| word == label)
    }

    #[track_caller]
    pub fn wait_for_key(&self, label: &str) {
        let what = format!("{} has the key {label}", self.name);
        poll_slowly(&what, || self.has_key(label).then_some(()).ok_or_else(String::new));
    }

    /// Enrols a remote client with an enrolment string from this host. Returns the client's configuration file.
    pub fn enroll_client(&self, name: &str) -> PathBuf {
        let line = self.run_for_json(&["serve", "enroll", name]);
        let config = self.directory().join(name).join("config.toml");
        cli::run_for_json(&config, &["enroll", line["line"].as_str().expect("a line")]);
        config
    }

    /// Returns the host's daemon, whether a setup command or [`ManagedHost::start`] has started it.
    pub fn daemon(&self) -> Option<Process> {
        processes::find_daemons(&self.config).pop()
    }

    /// Returns the etcd that the host's daemon runs.
    pub fn etcd_process(&self) -> Option<Process> {
        self.daemon()?.find_etcd_child()
    }

    /// Builds an `etcdctl` command for the host's own etcd.
    pub fn etcdctl(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("etcdctl");
        command.current_dir(self.directory().join("token.etcd/work"));
        command.args(["--endpoints=unix://client:0", "--command-timeout=30s"]).args(arguments);
        command
    }

    /// Starts `strongroom serve`, and waits until it accepts connections. It may not have reached etcd yet.
    pub fn start(&self) {
        self.spawn_daemon(&[]);
        let socket = self.directory().join("socket");
        wait_until(&format!("{} serves", self.name), || UnixStream::connect(&socket).is_ok());
    }

    /// Starts `strongroom serve` with these environment variables, and does not wait for it.
    pub fn spawn_daemon(&self, environment: &[(String, String)]) {
        // A killed daemon leaves a status file that says that it is connected.
        let _ = std::fs::remove_file(self.directory().join("token.sync"));
        let log = File::options().create(true).append(true).open(self.directory().join("serve.log"));
        let mut command = self.command(&["serve"]);
        command.envs(environment.iter().cloned()).stdin(Stdio::null()).stdout(Stdio::null());
        let mut daemon = command.stderr(log.expect("open the log")).spawn().expect("start the daemon");
        std::thread::spawn(move || daemon.wait());
    }

    /// Stops the daemon with SIGTERM, and waits until it and its etcd have exited.
    pub fn stop(&self) {
        self.end_daemon(libc::SIGTERM);
    }

    /// Kills the daemon, if it runs, with SIGKILL. Waits until its etcd has died with it.
    pub fn kill(&self) {
        self.end_daemon(libc::SIGKILL);
    }

    fn end_daemon(&self, signal: i32) {
        for daemon in processes::find_daemons(&self.config) {
            let etcd = daemon.find_etcd_child();
            daemon.signal(signal);
            daemon.wait_for_exit();
            etcd.inspect(Process::wait_for_exit);
        }
    }

    /// Kills the host's etcd with SIGKILL, once it runs. The daemon then restarts it.
    pub fn kill_etcd(&self) {
        let etcd = poll_until_some(&format!("{} runs etcd", self.name), || self.etcd_process());
        etcd.signal(libc::SIGKILL);
        etcd.wait_for_exit();
    }

    /// Kills the host and deletes its files. It is then a new host with the same name and address.
    pub fn wipe(&self) {
        self.kill();
        for entry in std::fs::read_dir(self.directory()).expect("list the directory").flatten() {
            let path = entry.path();
            std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)).expect("delete a file");
        }
        self.write_initial_config();
    }

    /// Returns everything that the host's daemons have logged.
    pub fn log(&self) -> String {
        let paths =
            std::fs::read_dir(self.directory()).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut logs: Vec<PathBuf> = paths.filter(|path| path.extension() == Some("log".as_ref())).collect();
        logs.sort_by_key(|path| path.metadata().and_then(|file| file.modified()).ok());
        logs.iter().filter_map(|path| std::fs::read_to_string(path).ok()).collect()
    }
}

impl Drop for ManagedHost {
    fn drop(&mut self) {
        for daemon in processes::find_daemons(&self.config) {
            let etcd = daemon.find_etcd_child();
            for process in std::iter::once(daemon).chain(etcd) {
                process.signal(libc::SIGKILL);
                process.wait_for_exit();
            }
        }
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            eprintln!("--- the log of {} at {}:\n{tail}", self.name, self.address);
        }
    }
}

/// Extracts the argument for `cluster join` from the standard output of `cluster invite`.
pub fn invitation_line(output: &str) -> String {
    output.split_whitespace().last().expect("a line").to_owned()
}

/// Like [`poll_until_some`], for a condition that costs a process to check. The error describes the state, and the last
/// one is part of the panic message.
#[track_caller]
pub fn poll_slowly<T>(what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let since = std::time::Instant::now();
    loop {
        match poll() {
            Ok(found) => return found,
            Err(state) => {
                assert!(since.elapsed() < 2 * crate::wait::WAIT_TIMEOUT, "timed out: {what}\n{state}")
            }
        }
        std::thread::sleep(std::time::Duration::from_millis(150));
    }
}
