//! Runs the `strongroom` command, and checks its results.

mod fixture;

pub use fixture::CliFixture;

use crate::{PIN, SO_PIN, tool_path};
use serde_json::Value;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Output};

/// Builds a `strongroom` command without arguments. It may be run in any working directory.
pub fn program() -> Command {
    Command::new(tool_path().canonicalize().expect("the strongroom command: build it first"))
}

/// Builds a `strongroom` command with this configuration, and no passwords.
pub fn command(config: &Path, arguments: &[impl AsRef<OsStr>]) -> Command {
    let mut command = program();
    command.args(arguments).arg("--config").arg(config);
    command
}

/// Like [`command`], with the passwords [`SO_PIN`] and [`PIN`], and a data directory beside the configuration.
pub fn strongroom(config: &Path, arguments: &[impl AsRef<OsStr>]) -> Command {
    let mut command = command(config, arguments);
    command.env("XDG_DATA_HOME", config.with_extension("data")).user_password(PIN).officer_password(SO_PIN);
    command
}

/// Runs a [`strongroom`] command that must succeed, and returns the `data` field of its JSON output.
pub fn run_for_json(config: &Path, arguments: &[&str]) -> Value {
    let output = strongroom(config, arguments).arg("--json").expect_success();
    serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
}

/// Runs a [`strongroom`] command that must fail, and returns its output.
pub fn run_expecting_failure(config: &Path, arguments: &[&str]) -> String {
    strongroom(config, arguments).expect_failure()
}

/// An extension trait for `Command`: passes passwords to `strongroom` through the environment, and runs it.
pub trait RunCommand {
    fn user_password(&mut self, password: &[u8]) -> &mut Self;

    fn officer_password(&mut self, password: &[u8]) -> &mut Self;

    /// Runs the command, whatever its exit code.
    fn run(&mut self) -> Output;

    /// Asserts that the command succeeds, and returns its standard output.
    fn expect_success(&mut self) -> String;

    /// Asserts that the command fails, and returns its standard output and error.
    fn expect_failure(&mut self) -> String;
}

impl RunCommand for Command {
    fn user_password(&mut self, password: &[u8]) -> &mut Self {
        self.env("STRONGROOM_PASSWORD", OsStr::from_bytes(password))
    }

    fn officer_password(&mut self, password: &[u8]) -> &mut Self {
        self.env("STRONGROOM_OFFICER_PASSWORD", OsStr::from_bytes(password))
    }

    #[track_caller]
    fn run(&mut self) -> Output {
        self.output().unwrap_or_else(|error| panic!("{self:?}: {error}"))
    }

    #[track_caller]
    fn expect_success(&mut self) -> String {
        let output = self.run();
        assert!(output.status.success(), "{self:?}: {}", combined_output(&output));
        String::from_utf8(output.stdout).expect("text")
    }

    #[track_caller]
    fn expect_failure(&mut self) -> String {
        let output = self.run();
        assert!(!output.status.success(), "{self:?}: {}", combined_output(&output));
        combined_output(&output)
    }
}

/// Returns a process's standard output, followed by its standard error.
pub fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Asserts that a process succeeded, and returns its standard output.
#[track_caller]
pub fn stdout_of_success(output: &Output) -> String {
    assert!(output.status.success(), "{}", combined_output(output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[track_caller]
pub fn assert_contains(text: &str, wanted: &str) {
    assert!(text.contains(wanted), "no {wanted:?} in: {text}");
}

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub struct KillOnDrop(pub std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the commands that a help text lists under any heading, or mentions as specialised.
pub fn list_subcommands(help: &str) -> Vec<&str> {
    let lists =
        help.split_once("\nUsage:").expect("a help text").1.split("\nOptions:").next().unwrap_or_default();
    let rows = lists.lines().filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    let specialised = help.lines().filter_map(|line| line.strip_prefix("For scripts and special set-ups: "));
    let names = rows.chain(specialised.flat_map(|names| names.split(", ")));
    names.filter(|name| name.starts_with(char::is_lowercase) && *name != "help").collect()
}
