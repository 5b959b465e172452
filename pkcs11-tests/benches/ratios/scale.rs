//! Measures how signing throughput scales with threads and with processes.

use crate::subject::BenchmarkedModule;
use crate::task::{KeyPairType, Task};
use cryptoki_sys::CKO_PRIVATE_KEY;
use pkcs11_tests::keys::KeyPairHandles as Keys;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const SIGN_TASK: Task = Task::Sign(KeyPairType::P256);
const MEASURE_DURATION: Duration = Duration::from_millis(700);
const ROUNDS: usize = 5;
/// Label of the key that all processes use.
pub const SHARED_KEY_LABEL: &str = "for all processes";

/// Measures P-256 signatures per second on `threads` threads, which share one key and have a session each.
fn signing_rate(subject: &BenchmarkedModule, key: Keys, threads: usize) -> f64 {
    let (stop, total) = (AtomicBool::new(false), AtomicU64::new(0));
    let start = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let mut sign = subject.operation(subject.new_session(), SIGN_TASK, key).expect("signing");
                let mut count = 0;
                while !stop.load(Ordering::Relaxed) {
                    assert!(sign());
                    count += 1;
                }
                total.fetch_add(count, Ordering::Relaxed);
            });
        }
        std::thread::sleep(MEASURE_DURATION);
        stop.store(true, Ordering::Relaxed);
    });
    total.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64()
}

pub fn threads(subjects: &[BenchmarkedModule], missed_targets: &mut Vec<String>) {
    let processors = std::thread::available_parallelism().map_or(0, |n| n.get());
    println!("\nP-256 sign a second by 1, 2 and 8 threads on {processors} processors:");
    for (number, subject) in subjects.iter().enumerate() {
        let Some(key) = subject.key(SIGN_TASK, false) else { continue };
        let mut best = [0f64; 3];
        for _ in 0..ROUNDS {
            for (best, threads) in best.iter_mut().zip([1, 2, 8]) {
                *best = best.max(signing_rate(subject, key, threads));
            }
        }
        let [one, two, eight] = best;
        println!(
            "  {:<14}{one:>9.0}{two:>9.0}{eight:>9.0}   x{:.2}  x{:.2}",
            subject.name,
            two / one,
            eight / one
        );
        if number == 0 && two / one < 1.9 {
            missed_targets.push(format!("2 threads: x{:.2}, promised x1.90", two / one));
        }
        if number == 0 && eight / two < 0.97 {
            missed_targets.push(format!("8 threads: {:.2} of 2, promised not below", eight / two));
        }
    }
}

/// The main function of a benchmark worker process. It signs with a key on the shared token, and prints its signatures
/// per second. The environment variable `THREADS` sets the number of threads.
pub fn run_signing_worker(path: &str) {
    let threads = std::env::var("THREADS").map_or(1, |threads| threads.parse().expect("a number"));
    let subject = BenchmarkedModule::load_with_existing_token("strongroom", path);
    let private = subject.find_by_label(SHARED_KEY_LABEL, CKO_PRIVATE_KEY)[0];
    println!("{:.0}", signing_rate(&subject, Keys { public: 0, private }, threads));
}

/// Measures our module in 1, 2 and 4 processes on one token.
pub fn measure_process_scaling(ours: &BenchmarkedModule, path: &str, missed_targets: &mut Vec<String>) {
    let key = ours.generate_signing_key(None, SHARED_KEY_LABEL);
    let rate = |count: usize| -> f64 {
        let start = |_| {
            let this = std::env::current_exe().expect("path of the current executable");
            Command::new(this).args(["--worker", path]).stdout(Stdio::piped()).spawn().expect("a process")
        };
        let workers: Vec<_> = (0..count).map(start).collect();
        let rates = workers.into_iter().map(|child| {
            let output = child.wait_with_output().expect("wait for the worker");
            String::from_utf8_lossy(&output.stdout).trim().parse::<f64>().expect("a rate")
        });
        rates.sum()
    };
    let best = |count| (0..ROUNDS).map(|_| rate(count)).fold(0.0, f64::max);
    let threads = (0..ROUNDS).map(|_| signing_rate(ours, key, 2)).fold(0.0, f64::max);
    let [one, two, four] = [1, 2, 4].map(best);
    println!(
        "\nP-256 sign a second by 1, 2 and 4 processes on one store: {one:.0} {two:.0} {four:.0}; 2 threads {threads:.0}"
    );
    if two / threads < 0.95 {
        missed_targets.push(format!("2 processes: {:.2} of 2 threads", two / threads));
    }
}
