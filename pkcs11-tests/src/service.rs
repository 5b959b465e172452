//! Runs `strongroom serve` for a test's token. If the environment variable `THROUGH_SERVICE` is set, the suites that do
//! not need the token's files access it through the service (`ci/black-box service`).

use crate::network::{self, Host};
use crate::tool_path;
use std::io::Read;
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Returns whether the tests should access their token through a service.
pub fn is_requested() -> bool {
    std::env::var_os("THROUGH_SERVICE").is_some()
}

/// Builds a command that runs `program` without Linux capabilities, so that root is subject to the same permission
/// checks as any other account.
pub fn unprivileged_command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    // SAFETY: only reads the user's id.
    let is_root = unsafe { libc::geteuid() } == 0;
    let mut command = Command::new("setpriv");
    command.args(if is_root { &["--bounding-set=-all", "--inh-caps=-all"][..] } else { &[] });
    command.arg("--").arg(program);
    command
}

/// Returns whether an unprivileged process of the same OS account can open `/proc/PID/mem` for the given process.
pub fn is_memory_readable(process: u32) -> bool {
    let mut shell = unprivileged_command("sh");
    shell.args(["-c", &format!("exec 3</proc/{process}/mem")]).stderr(Stdio::null());
    shell.status().expect("setpriv").success()
}

/// Returns whether the tests run as a TLS client of two hosts (`THROUGH_SERVICE=tls`).
pub fn is_over_tls() -> bool {
    std::env::var_os("THROUGH_SERVICE").is_some_and(|way| way == "tls")
}

/// Starts a service that runs until this process exits. Returns a client configuration for it.
pub fn start(config: &Path) -> PathBuf {
    start_until_exit(config, &socket(config), &[]);
    client(config, &socket(config))
}

/// Starts two services that accept remote clients and run until this process exits. Returns an enrolled client's
/// configuration.
pub fn start_hosts(config: &Path) -> PathBuf {
    let hosts =
        [(); 2].map(|()| Host { config: config.to_owned(), address: network::address(), service: None });
    for Host { address, .. } in &hosts {
        let socket = config.with_file_name(address);
        start_until_exit(config, &socket, &["--listen", address]);
        client(config, &socket);
        wait_for_port(address);
    }
    network::enroll(&hosts.each_ref(), "tests", &[])
}

fn start_until_exit(config: &Path, socket: &Path, extra_arguments: &[&str]) {
    // The shell's stdin closes when this process exits for any reason, and the shell then kills the service.
    let mut shell = Command::new("sh");
    shell.args(["-c", r#""$@" & read -r _; kill $!"#, "sh"]).arg(tool_path()).arg("--config").arg(config);
    shell
        .args(["serve", "--socket"])
        .arg(socket)
        .args(extra_arguments)
        .stdin(Stdio::piped())
        .stderr(Stdio::null());
    std::mem::forget(shell.spawn().expect("a service"));
}

/// Waits until the service has closed an empty connection. Its port accepts connections before it has opened its tokens.
fn wait_for_port(address: &str) {
    let probe = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.shutdown(Shutdown::Write)?;
        stream.read(&mut [0])
    };
    crate::wait::wait_until("the service responds", || probe().is_ok());
}

/// Returns the path of the Unix socket on which the service with this configuration listens.
pub fn socket(config: &Path) -> PathBuf {
    config.with_file_name("socket")
}

/// Waits until the service accepts connections, then writes a client configuration for it and returns its path.
fn client(config: &Path, socket: &Path) -> PathBuf {
    let client = config.with_file_name("client.toml");
    let start = Instant::now();
    while UnixStream::connect(socket).is_err() {
        assert!(start.elapsed() < Duration::from_secs(30), "the service does not accept connections");
        std::thread::sleep(Duration::from_millis(5));
    }
    std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display()))
        .expect("configuration");
    client
}

/// A service process that a test may kill. It is killed on drop.
pub struct Service {
    child: Child,
    /// The client configuration for this service.
    pub client: PathBuf,
}

impl Service {
    pub fn start(config: &Path) -> Service {
        Service::start_with(config, &[])
    }

    /// Starts the service with these environment variables.
    pub fn start_with(config: &Path, environment: &[(String, String)]) -> Service {
        let mut command = crate::cli::program();
        command.envs(environment.iter().cloned());
        Service::start_with_command(command, config, &socket(config), &[])
    }

    /// Starts the service on the given socket, and on a network address for remote clients.
    pub fn start_listening(
        config: &Path,
        (socket, address): (&Path, &str),
        environment: &[(String, String)],
    ) -> Service {
        let mut command = crate::cli::program();
        command.envs(environment.iter().cloned());
        let service = Service::start_with_command(command, config, socket, &["--listen", address]);
        wait_for_port(address);
        service
    }

    /// Starts the service in a new PID namespace, as in a container. Needs root.
    pub fn start_in_pid_namespace(config: &Path) -> Service {
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc", "--kill-child"]).arg(tool_path());
        Service::start_with_command(unshare, config, &socket(config), &[])
    }

    /// Starts the service with `command`, which is `strongroom` or a wrapper that runs it. Standard error is discarded.
    pub fn start_with_command(
        mut command: Command,
        config: &Path,
        socket: &Path,
        extra_arguments: &[&str],
    ) -> Service {
        command.arg("--config").arg(config).args(["serve", "--socket"]).arg(socket).args(extra_arguments);
        let child = command.stderr(Stdio::null()).spawn().expect("a service");
        Service { child, client: client(config, socket) }
    }
}

impl Service {
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, number: i32) {
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(self.child.id() as i32, number) }, 0);
    }

    /// Waits until the service exits without being killed.
    pub fn wait(mut self) {
        self.child.wait().expect("wait for the service");
    }

    /// Freezes the service with SIGSTOP, and waits until all its threads have stopped.
    pub fn freeze(&self) {
        self.signal(libc::SIGSTOP);
        let tasks = format!("/proc/{}/task", self.child.id());
        let is_stopped = |task: std::io::Result<std::fs::DirEntry>| {
            let state = task.and_then(|task| std::fs::read_to_string(task.path().join("stat")));
            state.is_ok_and(|state| state.contains(") T "))
        };
        while !std::fs::read_dir(&tasks).expect("list the service's threads").all(is_stopped) {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    /// Returns the service's resident memory, in bytes.
    pub fn resident_bytes(&self) -> usize {
        self.pages(1) * 4096
    }

    /// Returns a field of the service's `/proc/PID/statm`, in pages.
    fn pages(&self, field: usize) -> usize {
        let pages = std::fs::read_to_string(format!("/proc/{}/statm", self.child.id())).expect("statm");
        pages.split(' ').nth(field).and_then(|pages| pages.parse().ok()).expect("a number")
    }

    /// Limits the service's address space to its current size plus `bytes`.
    pub fn limit_memory_growth(&self, bytes: u64) {
        let process = self.child.id();
        let used = self.pages(0) as u64 * 4096;
        let limit = libc::rlimit { rlim_cur: used + bytes, rlim_max: libc::RLIM_INFINITY };
        // SAFETY: sets a limit on our own child, which has not been reaped.
        let set = unsafe { libc::prlimit(process as i32, libc::RLIMIT_AS, &limit, std::ptr::null_mut()) };
        assert_eq!(set, 0);
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if self.child.try_wait().expect("the service's exit status").is_none() {
            self.child.kill().expect("kill");
            self.child.wait().expect("wait for the service");
        }
    }
}
