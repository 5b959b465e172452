//! Child processes that load a module, and run one measurement for each request on their standard input.

use crate::scale::signing_rate;
use crate::subject::BenchmarkedModule;
use crate::trip;
use cryptoki_sys::CKO_PRIVATE_KEY;
use pkcs11_tests::keys::KeyPairHandles as Keys;
use pkcs11_tests::targets::process_cpu_time;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

/// The label of the token key with which workers sign.
const KEY_LABEL: &str = "for all processes";

/// A worker process, which is killed on drop.
pub struct Worker {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
}

/// Creates the workers' key on the module's token, unless it exists.
pub fn create_signing_key(module: &BenchmarkedModule) {
    if module.find_by_label(KEY_LABEL, CKO_PRIVATE_KEY).is_empty() {
        module.generate_signing_key(None, KEY_LABEL);
    }
}

/// Builds a command that runs this program in another role. See [`run_if_requested`].
pub fn command(role: &str, argument: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("path of the current executable"));
    command.arg(role).arg(argument);
    command
}

/// Plays the role that the arguments name, if any. Returns whether it did.
pub fn run_if_requested() -> bool {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [role, module] if role == "--worker" => serve_requests(module.as_ref()),
        [role, lengths] if role == "--echo" => trip::run_echo_process(lengths),
        _ => return false,
    }
    true
}

fn serve_requests(path: &Path) {
    let module = BenchmarkedModule::load_with_existing_token(path);
    let key = Keys { public: 0, private: module.find_by_label(KEY_LABEL, CKO_PRIVATE_KEY)[0] };
    println!("0");
    for line in std::io::stdin().lines().map(|line| line.expect("a request")) {
        let words: Vec<&str> = line.split(' ').collect();
        let [first, second] = [words[1], words[2]].map(|word| word.parse::<usize>().expect("a number"));
        if words[0] == "sign" {
            println!("{}", signing_rate(&module, key, first, Duration::from_millis(second as u64)));
        } else {
            let mut call =
                module.operation(module.session, trip::CALLS[first].task, key).expect("an operation");
            // Building the operation has made one call.
            assert!((1..second).all(|_| call()));
            println!("0");
        }
    }
}

impl Worker {
    /// Starts a worker for a Strongroom library with this configuration.
    pub fn start(module: &Path, config: &Path) -> Worker {
        Worker::start_with_variable(module, "STRONGROOM_CONFIG", config)
    }

    /// Starts a worker for any module, and waits until it has logged in.
    pub fn start_with_variable(module: &Path, name: &str, value: impl AsRef<OsStr>) -> Worker {
        let mut command = command("--worker", module);
        command.env(name, value).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("a worker");
        let (requests, replies) = (child.stdin.take().expect("stdin"), child.stdout.take().expect("stdout"));
        let mut worker = Worker { child, requests, replies: BufReader::new(replies) };
        worker.read_reply();
        worker
    }

    fn read_reply(&mut self) -> f64 {
        let mut line = String::new();
        self.replies.read_line(&mut line).expect("the worker's reply");
        line.trim().parse().expect("the worker ended without a reply")
    }

    /// Lets all workers sign at once, each on `threads` threads. Returns their total signatures per second.
    pub fn signing_rate(workers: &mut [Worker], threads: usize, time: Duration) -> f64 {
        for worker in &mut *workers {
            writeln!(worker.requests, "sign {threads} {}", time.as_millis()).expect("a request");
        }
        workers.iter_mut().map(Worker::read_reply).sum()
    }

    /// Repeats the call with this index in [`trip::CALLS`]. Returns the CPU time for each call, in microseconds, of the
    /// worker and of its service together.
    pub fn cpu_micros_per_call(&mut self, call: usize, count: usize, service: Option<u32>) -> f64 {
        let processes = [Some(self.child.id()), service].into_iter().flatten();
        let now = || processes.clone().map(|pid| process_cpu_time(pid).expect("a process")).sum::<Duration>();
        let before = now();
        writeln!(self.requests, "call {call} {count}").expect("a request");
        self.read_reply();
        (now() - before).as_secs_f64() * 1e6 / count as f64
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
