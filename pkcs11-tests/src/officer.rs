//! A fixture for remote administration: a token on a TLS host, and an officer's machine behind a [`Relay`].

use crate::cheap_config;
use crate::cli::{self, RunCommand};
use crate::network::{Host, create_enrolment_string};
use crate::relay::Relay;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The most round trips that an administrative command may take, from the TCP handshake on.
pub const MAX_ROUND_TRIPS: u64 = 10;

/// A token of its own with a cheap password cost. The officer `so` has the password [`SO_PIN`](crate::SO_PIN), and the
/// crypto user `user` has [`PIN`](crate::PIN).
pub struct AdministeredToken {
    pub host: Host,
    /// All enrolled clients reach the host only through this relay, which counts round trips and can cut connections.
    pub relay: Relay,
    /// The TLS client `desk`, enrolled with `--users so`.
    pub desk: Machine,
    /// A shell on the host, where commands open the token's file.
    pub local: Machine,
    _directory: tempfile::TempDir,
}

impl AdministeredToken {
    pub fn start() -> AdministeredToken {
        AdministeredToken::start_with(&[])
    }

    /// Like [`AdministeredToken::start`], with more options for `strongroom init`.
    pub fn start_with(init_options: &[&str]) -> AdministeredToken {
        let (directory, config) = cheap_config();
        let local = Machine::at(&config);
        local.run(&[&["init"], init_options].concat());
        let host = Host::start(&config);
        let relay = Relay::tcp(&host.address);
        let desk = enroll(&local, &relay, "desk", &["so"]);
        AdministeredToken { host, relay, desk, local, _directory: directory }
    }

    /// Enrols another TLS client, whose `--users` names these accounts. With none, anybody may log in from it.
    pub fn enroll(&self, name: &str, users: &[&str]) -> Machine {
        enroll(&self.local, &self.relay, name, users)
    }

    /// Returns a client of the host's Unix socket, which runs under the service's own account.
    pub fn socket_client(&self) -> Machine {
        Machine::at(&self.host.service().client)
    }
}

fn enroll(local: &Machine, relay: &Relay, name: &str, users: &[&str]) -> Machine {
    let users = users.join(",");
    let options = if users.is_empty() { vec![] } else { vec!["--users", &users] };
    let line = create_enrolment_string(&local.config, name, &[&relay.address], &options);
    Machine::enroll(&local.path(name).join("config.toml"), &line)
}

/// A place where commands are typed: a configuration file, and its directory as the working directory.
pub struct Machine {
    pub config: PathBuf,
}

impl Machine {
    pub fn at(config: &Path) -> Machine {
        Machine { config: config.to_owned() }
    }

    /// Enrols a new client with this line. Its `[service]` socket is the file `socket` in its working directory, so that
    /// `serve logout` and `serve drain` never find a real service at the default path.
    pub fn enroll(config: &Path, line: &str) -> Machine {
        cli::run_for_json(config, &["enroll", line]);
        let slots = std::fs::read_to_string(config).expect("the configuration");
        std::fs::write(config, format!("service.socket = \"socket\"\n{slots}")).expect("set the socket");
        Machine::at(config)
    }

    /// Returns the path of a file in the working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.config.with_file_name(name)
    }

    /// Builds a `strongroom` command with the default passwords in its environment, and no input.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = cli::strongroom(&self.config, arguments);
        command.current_dir(self.config.parent().expect("a directory")).stdin(Stdio::null());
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

    /// Returns the audit log's entries for this event, as `audit export` writes them.
    #[track_caller]
    pub fn audit_events(&self, event: &str) -> Vec<Value> {
        let log = self.run(&["audit", "export"]);
        let entries = log.lines().map(|line| serde_json::from_str::<Value>(line).expect("an audit entry"));
        entries.filter(|entry| entry["event"] == event).collect()
    }
}
