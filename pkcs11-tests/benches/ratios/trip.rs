//! Measures the CPU time of a round trip to a service, in both processes together, and compares it with a plain socket
//! echo.

use crate::subject::BenchmarkedModule;
use crate::task::{KeyPairType, Task};
use crate::timing::Settings;
use crate::worker::{self, Worker};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{format_number, interleave};
use pkcs11_tests::targets::{PerformanceTargets, Target, process_cpu_time};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

pub const CALLS_PER_PASS: usize = 1500;

pub struct Call {
    pub name: &'static str,
    pub task: Task,
    /// The sizes of the request and the response, in bytes.
    lengths: [usize; 2],
    /// The service's overhead, as a multiple of a plain socket echo.
    target: Option<Target>,
}

pub const CALLS: [Call; 2] = [
    Call {
        name: "C_GenerateRandom",
        task: Task::Random(32),
        lengths: [82, 60],
        target: Some(Target::AtMost(1.4)),
    },
    // Signing has no target. It is itself slower in the service, because the CPU does other work between calls.
    Call { name: "P-256 sign", task: Task::Sign(KeyPairType::P256), lengths: [280, 128], target: None },
];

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

/// Measures the CPU microseconds of one request and response between two processes that do nothing else.
fn measure_echo_cpu_micros([request, response]: [usize; 2]) -> f64 {
    let (mut near, far) = UnixStream::pair().expect("a pair");
    let echo = worker::command("--echo", format!("{request} {response}")).stdin(OwnedFd::from(far)).spawn();
    let mut echo = echo.expect("an echo process");
    let (request, mut response) = (vec![7; request], vec![0; response]);
    let mut trip = || {
        near.write_all(&request).expect("a request");
        near.read_exact(&mut response).expect("a response");
    };
    trip();
    let now = || [std::process::id(), echo.id()].into_iter().filter_map(process_cpu_time).sum::<Duration>();
    let before = now();
    (0..CALLS_PER_PASS).for_each(|_| trip());
    let spent = now() - before;
    drop(near);
    echo.wait().expect("wait for the echo process");
    spent.as_secs_f64() * 1e6 / CALLS_PER_PASS as f64
}

pub fn measure_round_trips(ours: &BenchmarkedModule, settings: &Settings, targets: &mut PerformanceTargets) {
    worker::create_signing_key(ours);
    let service = ours.start_service();
    let [mut local, mut remote] =
        [&ours.config(), &service.client].map(|config| Worker::start(&ours.path, config));
    let mut table =
        MarkdownTable::new(["Call", "In the program", "At the service", "Echo", "Overhead in echoes"]);
    for (index, call) in CALLS.iter().enumerate() {
        let times = interleave(settings.rounds, |subject| match subject {
            0 => local.cpu_micros_per_call(index, CALLS_PER_PASS, None),
            1 => remote.cpu_micros_per_call(index, CALLS_PER_PASS, Some(service.pid())),
            _ => measure_echo_cpu_micros(call.lengths),
        });
        let [local, remote, echo] = &times;
        let overhead = remote.combine(local, |remote, local| remote - local).ratio_to(echo);
        table.add_row(
            call.name,
            times.iter().map(|time| format_number(time.median())).chain([overhead.to_string()]),
        );
        if let Some(target) = call.target {
            targets.check(
                &format!("Overhead of {} at the service, in socket echoes", call.name),
                overhead,
                target,
            );
        }
    }
    table.print("CPU time of a call in the program and the service together, in µs:");
}
