//! Helper subprocesses for tests. A helper is the test binary itself, running one ignored test that reads request lines
//! and responds to each with one word.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

/// Returns the libtest arguments that run only the `#[ignore]`d test `name`, which serves as a subprocess's main
/// function. The name is relative to the running top-level module, unless it starts with `crate::`.
pub fn arguments(name: &str) -> [String; 5] {
    let path = match (name.strip_prefix("crate::"), crate::isolation::running_module()) {
        (None, Some(module)) => format!("{module}::{name}"),
        (absolute, _) => absolute.unwrap_or(name).to_owned(),
    };
    ["--exact", &path, "--ignored", "--nocapture", "--test-threads=1"].map(str::to_owned)
}

/// Builds a command that runs the ignored test `name` in a subprocess. See [`arguments`].
pub fn command(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("path of the current executable"));
    command.args(arguments(name));
    command
}

/// A helper subprocess. It is killed on drop if it is still running.
pub struct Role {
    child: Child,
    responses: BufReader<ChildStdout>,
}

/// The main loop of a helper subprocess. Prints `ready`, then passes each line of stdin to `handler` and prints the
/// result, until stdin closes.
pub fn serve_requests(mut handler: impl FnMut(&str, &str) -> String) {
    println!("ready");
    for line in std::io::stdin().lines() {
        let line = line.expect("line");
        let (word, rest) = line.split_once(' ').expect("two words");
        println!("{}", handler(word, rest));
    }
}

impl Role {
    /// Starts a helper subprocess that runs the `#[ignore]`d test `name`. That test must call [`serve_requests`].
    pub fn start(config: &Path, name: &str) -> Role {
        Role::start_with(config, name, &[])
    }

    /// Like [`Role::start`], with these environment variables.
    pub fn start_with(config: &Path, name: &str, environment: &[(String, String)]) -> Role {
        let mut child = command(name)
            .env("STRONGROOM_CONFIG", config)
            .envs(environment.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a process");
        let responses = BufReader::new(child.stdout.take().expect("stdout"));
        let mut role = Role { child, responses };
        while role.read_response() != "ready" {}
        role
    }

    /// Sends a request without waiting for the response.
    pub fn send(&mut self, request_line: &str) {
        let input = self.child.stdin.as_mut().expect("stdin");
        writeln!(input, "{request_line}").expect("ask");
    }

    /// Reads the next response.
    pub fn read_response(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.responses.read_line(&mut line).expect("read the response"), 0, "the process ended");
        line.trim().rsplit(' ').next().unwrap_or_default().to_owned()
    }

    pub fn request(&mut self, request_line: &str) -> String {
        self.send(request_line);
        self.read_response()
    }

    /// Sends a request and parses the response as a number.
    pub fn request_number(&mut self, request_line: &str) -> u64 {
        self.request(request_line).parse().expect("a number")
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Kills the subprocess with SIGKILL.
    pub fn kill(self) {
        drop(self);
    }

    /// Closes the subprocess's stdin, and asserts that it exits successfully.
    pub fn finish(mut self) {
        drop(self.child.stdin.take());
        std::io::copy(&mut self.responses, &mut std::io::sink()).expect("read the remaining output");
        assert!(self.child.wait().expect("wait for the child process").success());
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        // Kills the subprocess instead of letting it exit, because it would otherwise report a broken pipe when it
        // prints its last lines.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
