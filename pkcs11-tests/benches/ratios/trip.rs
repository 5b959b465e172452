//! Measures the CPU time of a round trip to a service, in both processes together, and compares it with a plain socket
//! echo.

use crate::scale::SHARED_KEY_LABEL;
use crate::service::start_service;
use crate::subject::BenchmarkedModule;
use crate::task::{KeyPairType, Task};
use cryptoki_sys::CKO_PRIVATE_KEY;
use pkcs11_tests::keys::KeyPairHandles as Keys;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

const ROUNDS: usize = 15;
const CALLS_PER_PASS: usize = 4000;
/// The calls to measure. Each row has a name, a task, the request and response sizes in bytes, and the maximum overhead
/// as a multiple of a plain socket echo (infinity for no target). Signing itself is slower in the service, because the
/// CPU does other work between calls.
const MEASURED_CALLS: [(&str, Task, [usize; 2], f64); 2] = [
    ("C_GenerateRandom", Task::Random(32), [82, 60], 1.4),
    ("P-256 sign", Task::Sign(KeyPairType::P256), [280, 128], f64::INFINITY),
];

/// A child process that runs a batch of calls on request, and reports when it is done.
struct Worker {
    child: Child,
    commands: ChildStdin,
    replies: BufReader<ChildStdout>,
}

/// The main loop of a [`Worker`]: reads the index of a task, and calls it `CALLS_PER_PASS` times.
pub fn run_call_worker(path: &str) {
    let subject = BenchmarkedModule::load_with_existing_token("strongroom", path);
    let private = subject.find_by_label(SHARED_KEY_LABEL, CKO_PRIVATE_KEY)[0];
    let operation = |(_, task, ..): &(_, Task, _, _)| {
        subject.operation(subject.new_session(), *task, Keys { public: 0, private }).expect("an operation")
    };
    let mut work: Vec<_> = MEASURED_CALLS.iter().map(operation).collect();
    println!("ready");
    for line in std::io::stdin().lines() {
        let number: usize = line.expect("a line").parse().expect("a number");
        assert!((0..CALLS_PER_PASS).all(|_| work[number]()));
        println!("done");
    }
}

/// The main function of the echo process, whose standard input is a socket. It answers each request with a response
/// until the socket closes. `lengths` holds the two sizes in bytes, separated by a space.
pub fn run_echo_process(lengths: &str) {
    let mut stream =
        UnixStream::from(std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned().expect("a socket"));
    let (request, response) = lengths.split_once(' ').expect("two lengths");
    let [mut request, response] =
        [request, response].map(|length| vec![7; length.parse().expect("a length")]);
    while stream.read_exact(&mut request).is_ok() && stream.write_all(&response).is_ok() {}
}

/// Returns the CPU time that a process has used so far.
fn process_cpu_time(process: u32) -> Duration {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both calls write only to the variables that they are given.
    let failed = unsafe {
        libc::clock_getcpuclockid(process as i32, &mut clock) != 0
            || libc::clock_gettime(clock, &mut time) != 0
    };
    assert!(!failed, "cannot read the CPU time of process {process}");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Worker {
    fn start(module: &Path, config: Option<&Path>) -> Worker {
        let mut command = Command::new(std::env::current_exe().expect("path of the current executable"));
        command.arg("--trips").arg(module).envs(config.map(|config| ("STRONGROOM_CONFIG", config)));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a worker");
        let (commands, replies) = (child.stdin.take().expect("stdin"), child.stdout.take().expect("stdout"));
        let mut worker = Worker { child, commands, replies: BufReader::new(replies) };
        worker.wait_for_reply();
        worker
    }

    fn wait_for_reply(&mut self) {
        assert_ne!(
            self.replies.read_line(&mut String::new()).expect("the worker's reply"),
            0,
            "the worker ended"
        );
    }

    /// Runs one batch, and returns the CPU seconds per call, including the service's.
    fn run_batch(&mut self, work: usize, service: Option<u32>) -> f64 {
        let all = [Some(self.child.id()), service];
        let now = || all.iter().flatten().map(|process| process_cpu_time(*process)).sum::<Duration>();
        let before = now();
        writeln!(self.commands, "{work}").expect("a word");
        self.wait_for_reply();
        (now() - before).as_secs_f64() / CALLS_PER_PASS as f64
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Measures the CPU seconds of one request and response between two processes that do nothing else.
fn measure_echo_cpu_seconds([request, response]: [usize; 2]) -> f64 {
    let (mut near, far) = UnixStream::pair().expect("a pair");
    let mut other = Command::new(std::env::current_exe().expect("path of the current executable"));
    let other = other.args(["--echo", &format!("{request} {response}")]).stdin(OwnedFd::from(far)).spawn();
    let mut other = other.expect("an echo");
    let (request, mut response) = (vec![7; request], vec![0; response]);
    let mut trip = || {
        near.write_all(&request).expect("there");
        near.read_exact(&mut response).expect("back");
    };
    trip();
    let now = || process_cpu_time(std::process::id()) + process_cpu_time(other.id());
    let before = now();
    (0..CALLS_PER_PASS).for_each(|_| trip());
    let spent = now() - before;
    drop(near);
    other.wait().expect("wait for the echo process");
    spent.as_secs_f64() / CALLS_PER_PASS as f64
}

pub fn measure_round_trips(ours: &BenchmarkedModule, path: &str, missed_targets: &mut Vec<String>) {
    ours.generate_signing_key(None, SHARED_KEY_LABEL);
    let (module, directory) = (Path::new(path), tempfile::tempdir().expect("temporary directory"));
    let (server, config) = start_service(module, directory.path());
    let (mut here, mut there) = (Worker::start(module, None), Worker::start(module, Some(&config)));
    println!("\nMicroseconds of processor time for a call there, here, and for a bare echo:");
    for (number, (name, _, lengths, promised)) in MEASURED_CALLS.into_iter().enumerate() {
        let mut rounds: Vec<[f64; 4]> = (0..ROUNDS)
            .map(|_| {
                let all = [
                    there.run_batch(number, Some(server.id())),
                    here.run_batch(number, None),
                    measure_echo_cpu_seconds(lengths),
                ];
                let [there, here, bare] = all.map(|seconds| seconds * 1e6);
                [(there - here) / bare, there, here, bare]
            })
            .collect();
        rounds.sort_by(|one, other| one[0].total_cmp(&other[0]));
        let [ratio, there, here, bare] = rounds[ROUNDS / 2];
        println!("  {name:<18}{there:>7.1}{here:>7.1}{bare:>7.1}   the way there costs {ratio:.2} echoes");
        if ratio > promised {
            missed_targets.push(format!(
                "service: {name} costs {ratio:.2} echoes more than here, promised {promised:.2}"
            ));
        }
    }
}
