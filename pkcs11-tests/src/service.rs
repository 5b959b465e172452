//! `strongroom serve` for a test's token. With the variable `THROUGH_SERVICE`, the suites that need no files of the token
//! reach it in this way (`ci/suites service`).

use crate::module_path;
use crate::network::{self, Host};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Tells if the tests' token is at a service.
pub fn wanted() -> bool {
    std::env::var_os("THROUGH_SERVICE").is_some()
}

/// The command beside the module.
pub fn command() -> PathBuf {
    module_path().with_file_name("strongroom")
}

/// Starts a program without capabilities, so that root is subject to the same checks as any other account.
pub fn unprivileged(program: impl AsRef<std::ffi::OsStr>) -> Command {
    // SAFETY: only reads the user's id.
    let is_root = unsafe { libc::geteuid() } == 0;
    let mut command = Command::new("setpriv");
    command.args(if is_root { &["--bounding-set=-all", "--inh-caps=-all"][..] } else { &[] });
    command.arg("--").arg(program);
    command
}

/// Whether an [`unprivileged`] process of this account can open the memory of this one.
pub fn is_memory_readable(process: u32) -> bool {
    let mut shell = unprivileged("sh");
    shell.args(["-c", &format!("exec 3</proc/{process}/mem")]).stderr(Stdio::null());
    shell.status().expect("setpriv").success()
}

/// Tells if the tests are a client of two hosts (`THROUGH_SERVICE=tls`).
pub fn is_over_tls() -> bool {
    std::env::var_os("THROUGH_SERVICE").is_some_and(|way| way == "tls")
}

/// Starts a service with this configuration, which ends with this process. Returns a configuration of a slot there.
pub fn start(config: &Path) -> PathBuf {
    start_for_good(config, &socket(config), &[]);
    client(config, &socket(config))
}

/// Starts two services for other machines, which end with this process. Returns the configuration of a client.
pub fn start_hosts(config: &Path) -> PathBuf {
    let hosts =
        [(); 2].map(|()| Host { config: config.to_owned(), address: network::address(), service: None });
    for Host { address, .. } in &hosts {
        let socket = config.with_file_name(address);
        start_for_good(config, &socket, &["--listen", address]);
        client(config, &socket);
        wait_for_port(address);
    }
    network::enroll(&hosts.each_ref(), "tests", &[])
}

fn start_for_good(config: &Path, socket: &Path, more: &[&str]) {
    // The shell's input ends with this process, whatever ends that.
    let mut shell = Command::new("sh");
    shell.args(["-c", r#""$@" & read -r _; kill $!"#, "sh"]).arg(command()).arg("--config").arg(config);
    shell.args(["serve", "--socket"]).arg(socket).args(more).stdin(Stdio::piped()).stderr(Stdio::null());
    std::mem::forget(shell.spawn().expect("a service"));
}

fn wait_for_port(address: &str) {
    network::soon("the service listens", || std::net::TcpStream::connect(address).is_ok());
}

/// Where the service with this configuration listens.
pub fn socket(config: &Path) -> PathBuf {
    config.with_file_name("socket")
}

/// A configuration of a slot at the service with this one, which is waited for.
fn client(config: &Path, socket: &Path) -> PathBuf {
    let client = config.with_file_name("client.toml");
    let start = Instant::now();
    while UnixStream::connect(socket).is_err() {
        assert!(start.elapsed() < Duration::from_secs(30), "the service does not answer");
        std::thread::sleep(Duration::from_millis(5));
    }
    std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display()))
        .expect("configuration");
    client
}

/// A service that a test may kill. It ends with this value.
pub struct Service {
    child: Child,
    /// The configuration of a slot there.
    pub client: PathBuf,
}

impl Service {
    pub fn start(config: &Path) -> Service {
        Service::start_with(config, &[])
    }

    /// With these environment variables.
    pub fn start_with(config: &Path, environment: &[(String, String)]) -> Service {
        let mut command = Command::new(command());
        command.envs(environment.iter().cloned());
        Service::start_by(command, config, &socket(config), &[])
    }

    /// With a socket of its own, and an address for other machines.
    pub fn listening(
        config: &Path,
        (socket, address): (&Path, &str),
        environment: &[(String, String)],
    ) -> Service {
        let mut command = Command::new(command());
        command.envs(environment.iter().cloned());
        let service = Service::start_by(command, config, socket, &["--listen", address]);
        wait_for_port(address);
        service
    }

    /// As in a container: the service sees no processes but its own. Needs root.
    pub fn start_apart(config: &Path) -> Service {
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc", "--kill-child"]).arg(command());
        Service::start_by(unshare, config, &socket(config), &[])
    }

    /// `command` is `strongroom`, perhaps behind a program that starts it. Standard error is discarded.
    pub fn start_by(mut command: Command, config: &Path, socket: &Path, more: &[&str]) -> Service {
        command.arg("--config").arg(config).args(["serve", "--socket"]).arg(socket).args(more);
        let child = command.stderr(Stdio::null()).spawn().expect("a service");
        Service { child, client: client(config, socket) }
    }
}

impl Service {
    pub fn process(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, number: i32) {
        // SAFETY: a signal to a child of ours that was not waited for.
        assert_eq!(unsafe { libc::kill(self.child.id() as i32, number) }, 0);
    }

    /// Waits until the service has ended by itself.
    pub fn wait(mut self) {
        self.child.wait().expect("its end");
    }

    /// Stops the service as it is, and waits until none of its threads runs.
    pub fn hang(&self) {
        self.signal(libc::SIGSTOP);
        let tasks = format!("/proc/{}/task", self.child.id());
        let is_stopped = |task: std::io::Result<std::fs::DirEntry>| {
            let state = task.and_then(|task| std::fs::read_to_string(task.path().join("stat")));
            state.is_ok_and(|state| state.contains(") T "))
        };
        while !std::fs::read_dir(&tasks).expect("its threads").all(is_stopped) {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    /// How much memory the service has now, in bytes.
    pub fn resident(&self) -> usize {
        self.pages(1) * 4096
    }

    /// A field of the kernel's table of the service's memory.
    fn pages(&self, field: usize) -> usize {
        let pages = std::fs::read_to_string(format!("/proc/{}/statm", self.child.id())).expect("statm");
        pages.split(' ').nth(field).and_then(|pages| pages.parse().ok()).expect("a number")
    }

    /// From now on, the service may take this much more memory.
    pub fn leave_memory(&self, bytes: u64) {
        let process = self.child.id();
        let used = self.pages(0) as u64 * 4096;
        let most = libc::rlimit { rlim_cur: used + bytes, rlim_max: libc::RLIM_INFINITY };
        // SAFETY: a limit for a child of ours that was not waited for.
        let set = unsafe { libc::prlimit(process as i32, libc::RLIMIT_AS, &most, std::ptr::null_mut()) };
        assert_eq!(set, 0);
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if self.child.try_wait().expect("its state").is_none() {
            self.child.kill().expect("kill");
            self.child.wait().expect("its end");
        }
    }
}
