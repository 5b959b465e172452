//! A fixture for CLI tests: a token in a temporary directory, with helpers that run `strongroom`, `openssl` and
//! `pkcs11-tool` there.

use crate::cli::{self, RunCommand};
use crate::module_path;
use serde_json::Value as Json;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

pub struct CliFixture {
    directory: tempfile::TempDir,
}

/// Asserts that a command succeeded, and returns its standard output.
fn stdout_of_success(what: &str, ran: Output) -> Vec<u8> {
    let output = [&ran.stdout[..], &ran.stderr].concat();
    assert!(ran.status.success(), "{what}: {}", String::from_utf8_lossy(&output));
    ran.stdout
}

impl Default for CliFixture {
    fn default() -> CliFixture {
        CliFixture::new()
    }
}

impl CliFixture {
    /// Creates a token with an officer, the default user `user`, and the users alice and bob.
    pub fn new() -> CliFixture {
        let vault = CliFixture { directory: tempfile::tempdir().expect("temporary directory") };
        vault.configure("");
        vault.checked_output(&["cluster", "activate"]);
        for name in ["user", "alice", "bob"] {
            vault.checked_output(&["user", "create", name]);
        }
        vault
    }

    /// Rewrites the default configuration, with this extra line in the slot's table.
    pub fn configure(&self, line: &str) {
        let slot = format!("[[slot]]\npath = \"token.db\"\n{line}\n");
        self.write("strongroom.toml", slot + "[slot.kdf]\nmemory_kib = 8192\npasses = 1\n");
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Builds a `strongroom` command that runs in the fixture's directory. Environment variables supply the officer's
    /// password, the user's password, and the password of encrypted key files.
    pub fn command<S: AsRef<OsStr>>(&self, arguments: &[S]) -> Command {
        let mut command = cli::program();
        command
            .args(arguments)
            .current_dir(self.directory())
            .env("HOME", self.directory())
            .env("STRONGROOM_CONFIG", "strongroom.toml")
            .env("STRONGROOM_OFFICER_PASSWORD", "correct-horse")
            .env("STRONGROOM_PASSWORD", "battery-staple")
            .env("STRONGROOM_KEY_PASSWORD", "secret")
            .stdin(Stdio::null());
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).run()
    }

    pub fn checked_output(&self, arguments: &[&str]) -> String {
        let text = stdout_of_success(&arguments.join(" "), self.run(arguments));
        String::from_utf8(text).expect("text").trim_end().to_owned()
    }

    /// Runs a bash script in this directory, and returns its standard output. Every command in it must succeed.
    pub fn run_shell(&self, commands: &str) -> String {
        let own = self.command::<&str>(&[]);
        let tool = Path::new(own.get_program()).parent().expect("the executable's directory").to_owned();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut shell = Command::new("bash");
        shell.args(["-euo", "pipefail", "-c", commands]).current_dir(self.directory()).stdin(Stdio::null());
        shell.envs(own.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.env("PATH", format!("{}:{path}", tool.display()));
        String::from_utf8_lossy(&stdout_of_success(commands, shell.output().expect("bash"))).into_owned()
    }

    /// Runs a command that must fail with this exit code, and returns its standard output and error.
    pub fn expect_failure(&self, code: i32, arguments: &[&str]) -> String {
        let ran = self.run(arguments);
        let output = cli::combined_output(&ran);
        assert_eq!(ran.status.code(), Some(code), "{arguments:?}: {output}");
        output
    }

    /// Runs a command with `--json`, and returns the `data` field of its output.
    pub fn json(&self, arguments: &[&str]) -> Json {
        let response: Json =
            serde_json::from_str(&self.checked_output(&[arguments, &["--json"]].concat())).expect("JSON");
        response["data"].clone()
    }

    /// Returns the JSON rows that `strongroom key list` prints.
    pub fn keys(&self) -> Vec<Json> {
        self.json(&["key", "list"])["keys"].as_array().expect("keys").clone()
    }

    /// The entries of the audit log for this event.
    pub fn audit_events(&self, event: &str) -> Vec<Json> {
        let log = self.checked_output(&["audit", "export"]);
        let lines = log.lines().map(|line| serde_json::from_str::<Json>(line).expect("a line of the log"));
        lines.filter(|line| line["event"] == event).collect()
    }

    /// Runs `openssl` in this directory, with space-separated arguments.
    pub fn openssl(&self, arguments: &str) -> Vec<u8> {
        self.ran("openssl", &arguments.split(' ').collect::<Vec<_>>())
    }

    /// Runs an external program in the fixture's directory, asserts that it succeeds, and returns its standard output.
    pub fn ran(&self, program: &str, arguments: &[&str]) -> Vec<u8> {
        let mut command = Command::new(program);
        let ran = command.args(arguments).current_dir(self.directory()).stdin(Stdio::null()).output();
        let ran = ran.unwrap_or_else(|error| panic!("{program} must be installed: {error}"));
        stdout_of_success(&format!("{program} {}", arguments.join(" ")), ran)
    }

    /// Runs `pkcs11-tool` in this directory as the default user.
    pub fn pkcs11_tool(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("pkcs11-tool");
        command.arg("--module").arg(module_path().canonicalize().expect("the module"));
        command.args(["--login", "--pin", "battery-staple"]).args(arguments).current_dir(self.directory());
        let ran = command.env("STRONGROOM_CONFIG", "strongroom.toml").output();
        String::from_utf8_lossy(&stdout_of_success(&arguments.join(" "), ran.expect("pkcs11-tool")))
            .into_owned()
    }

    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), bytes).expect("file");
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).expect("file")
    }

    /// Signs with the private key `label`, and checks that openssl verifies the signature with the PEM file `public`.
    pub fn assert_signature_verifies(&self, label: &str, mechanism: &str, public: &str) {
        self.write("message", "to be signed");
        let sign = ["crypto", "sign", "-m", mechanism, "--key-label", label, "--data-path", "message"];
        let format = if mechanism.starts_with("ecdsa") { "der" } else { "raw" };
        self.checked_output(&[&sign[..], &["--out", "signature", "--signature-format", format]].concat());
        match mechanism {
            "eddsa" => self.openssl(&format!(
                "pkeyutl -verify -pubin -inkey {public} -rawin -in message -sigfile signature"
            )),
            _ => self.openssl(&format!("dgst -sha256 -verify {public} -signature signature message")),
        };
    }
}
