//! The slots that the equivalence test compares. Each has its own token and services, and starts a new application
//! process for each sequence.

use super::step::{Outcome, Step};
use pkcs11_tests::cli::{RunCommand, combined_output, run_for_json};
use pkcs11_tests::managed::{ManagedHost, form_cluster, host_name, poll_slowly, wait_until_converged};
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::role;
use pkcs11_tests::service::Service;
use pkcs11_tests::{ALLOW_SWITCHES, PIN, allow, create_crypto_user};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

/// How long to wait for the outcome of a step. It must exceed the time that the client waits for its service.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

enum Services {
    None,
    Socket(Option<Service>),
    Hosts([Host; 2]),
    Managed(Box<[ManagedHost; 3]>),
}

pub struct Target {
    pub name: String,
    services: Services,
    token_config: PathBuf,
    program_config: PathBuf,
    _directory: tempfile::TempDir,
}

impl Target {
    /// Creates a token and its services. `name` selects how the application reaches the token: `local` (in-process),
    /// `socket` (one service), `hosts` (two TLS hosts) or `managed` (a cluster of three). `other-defaults` is an
    /// in-process slot that deliberately behaves differently, to test the comparison.
    pub fn new(name: &str) -> Target {
        // Prefer a directory in memory: on a disk, `fsync` would take half of the test's time.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let directory = directory.expect("a temporary folder");
        let mut config = directory.path().join("config.toml");
        let defaults = if name == "other-defaults" { "defaults = \"softhsm2\"\n" } else { "" };
        let kdf = "[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
        std::fs::write(
            &config,
            format!("[[slot]]\npath = \"token.db\"\nmax_failures = 100\n{defaults}{kdf}"),
        )
        .expect("a configuration");
        allow(&config, &ALLOW_SWITCHES);
        run_for_json(&config, &["cluster", "activate"]);
        create_crypto_user(&config, "user", PIN);
        let (program_config, services) = match name {
            "local" | "other-defaults" => (config.clone(), Services::None),
            "socket" => {
                let service = Service::start(&config);
                (service.client.clone(), Services::Socket(Some(service)))
            }
            "hosts" => {
                let hosts = [Host::start(&config), Host::start(&config)];
                (enroll(&hosts.each_ref(), "client", &[]), Services::Hosts(hosts))
            }
            "managed" => {
                let hosts = Box::new([0, 1, 2].map(|index| ManagedHost::new(&host_name(index))));
                let text = std::fs::read_to_string(&config).expect("the configuration");
                for host in hosts.iter() {
                    std::fs::write(&host.config, format!("[service]\nsocket = \"socket\"\n{text}"))
                        .expect("a file");
                }
                form_cluster(&hosts[..]);
                wait_until_converged(&hosts.each_ref());
                config = hosts[0].config.clone();
                (hosts[0].enroll_client("client"), Services::Managed(hosts))
            }
            _ => panic!("unknown target {name}: use local, socket, hosts or managed"),
        };
        Target {
            name: name.to_owned(),
            services,
            token_config: config,
            program_config,
            _directory: directory,
        }
    }

    pub fn is_cluster(&self) -> bool {
        matches!(self.services, Services::Managed(_))
    }

    pub fn is_remote(&self) -> bool {
        !matches!(self.services, Services::None)
    }

    /// Starts all of this slot's services, and a new application process, which first resets the token to its initial
    /// state.
    pub fn start_program(&mut self) -> ProgramProcess {
        self.start_services();
        let (test_end, child_end) = UnixStream::pair().expect("a socket pair");
        test_end.set_read_timeout(Some(STEP_TIMEOUT)).expect("a timeout");
        let child = role::command("program_under_test")
            .env("EQUIVALENCE_TOKEN_CONFIG", &self.token_config)
            .env("EQUIVALENCE_PROGRAM_CONFIG", &self.program_config)
            .stdin(OwnedFd::from(child_end))
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .expect("a program");
        let mut program = ProgramProcess { child, socket: BufReader::new(test_end) };
        if let Services::Managed(hosts) = &self.services {
            // The reset must reach all hosts.
            program.send(&Step("idle".to_owned()));
            assert_eq!(program.receive().code(), "CKR_OK");
            wait_until_converged(&hosts.each_ref());
        }
        program
    }

    /// Executes a `restart`, `stop` or `start` step on the hosts that it selects (`host=0`, `1` or `both`). Any stopped
    /// host is started first, so a single `stop` never leaves both hosts down. A slot behind a Unix socket has only one
    /// service, which is always restarted immediately.
    pub fn apply_restart_step(&mut self, step: &Step) {
        if !matches!(step.function(), "restart" | "stop" | "start") {
            return;
        }
        self.start_services();
        let services = match &mut self.services {
            _ if step.function() == "start" => return,
            Services::None => return,
            Services::Managed(hosts) => {
                let stopped = if step.get("host") == "both" {
                    &hosts[..]
                } else {
                    &hosts[step.numeric_argument("host")..][..1]
                };
                stopped.iter().for_each(if step.get("signal") == "TERM" {
                    ManagedHost::stop
                } else {
                    ManagedHost::kill
                });
                let stays_down = stopped.len() == 1 && step.function() == "stop";
                return if stays_down { wait_for_quorum(&hosts[..]) } else { self.start_services() };
            }
            Services::Socket(service) => vec![service],
            Services::Hosts(hosts) if step.get("host") == "both" => {
                hosts.iter_mut().map(|host| &mut host.service).collect()
            }
            Services::Hosts(hosts) => vec![&mut hosts[step.numeric_argument("host")].service],
        };
        let are_all_down = services.len() == 2 || step.function() == "restart";
        for service in services.into_iter().filter_map(Option::take) {
            service.signal(if step.get("signal") == "TERM" { libc::SIGTERM } else { libc::SIGKILL });
            service.wait();
        }
        if are_all_down || matches!(self.services, Services::Socket(_)) {
            self.start_services();
        }
    }

    /// Waits until each running host of a cluster has the others' changes, such as a count of wrong PINs. Another
    /// process may use another host, and would otherwise meet the documented difference `replication`.
    pub fn wait_for_replication(&self) {
        if let Services::Managed(hosts) = &self.services {
            // The first round sends what each host has queued, and the second takes each host past those changes.
            wait_for_quorum(&hosts[..]);
            wait_for_quorum(&hosts[..]);
        }
    }

    fn start_services(&mut self) {
        match &mut self.services {
            Services::None => {}
            Services::Managed(hosts) => {
                if hosts.iter().any(|host| host.daemon().is_none()) {
                    hosts.iter().filter(|host| host.daemon().is_none()).for_each(ManagedHost::start);
                    wait_until_converged(&hosts.each_ref());
                    wait_for_quorum(&hosts[..]);
                }
            }
            Services::Socket(service) => {
                service.get_or_insert_with(|| Service::start(&self.token_config));
            }
            Services::Hosts(hosts) => {
                hosts.iter_mut().filter(|host| host.service.is_none()).for_each(|host| host.restart(&[]));
            }
        }
    }

    /// Whether there are two hosts, and both have answered calls on connections that are still open.
    pub fn uses_both_hosts(&self) -> bool {
        let is_used = |host: &Host| host.service.is_some() && host.calls() > 0;
        matches!(&self.services, Services::Hosts(hosts) if hosts.iter().all(is_used))
    }
}

/// Waits until each running host can make a change. During an election, the program's changes would rightly fail.
fn wait_for_quorum(hosts: &[ManagedHost]) {
    for host in hosts.iter().filter(|host| host.daemon().is_some()) {
        poll_slowly("the host has a quorum", || {
            let output = host.command(&["serve", "renew", "client", "--for", "90d"]).run();
            output.status.success().then_some(()).ok_or_else(|| combined_output(&output))
        });
    }
}

/// A child process that runs the program under test. Dropping this kills the process and any child that it forked.
pub struct ProgramProcess {
    child: Child,
    socket: BufReader<UnixStream>,
}

impl ProgramProcess {
    pub fn send(&mut self, step: &Step) {
        // If the program has crashed, `receive` reports it.
        let _ = self.socket.get_mut().write_all(format!("{step}\n").as_bytes());
    }

    pub fn receive(&mut self) -> Outcome {
        let mut line = String::new();
        Outcome(match self.socket.read_line(&mut line) {
            Ok(0) => "CRASH of the program".to_owned(),
            Ok(_) => line.trim_end().to_owned(),
            Err(error) => format!("CRASH or hang of the program: {error}"),
        })
    }
}

impl Drop for ProgramProcess {
    fn drop(&mut self) {
        // SAFETY: signals the process group of our own child, which has not been waited for.
        unsafe { libc::kill(-(self.child.id() as i32), libc::SIGKILL) };
        let _ = self.child.wait();
    }
}
