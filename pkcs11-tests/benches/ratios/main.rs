//! `ci/bench`: compares our module with other PKCS#11 modules and with the raw primitives, interleaved in one run.
//!
//! Usage: `ratios [--quick] [--objects NUMBER] [--out FOLDER] NAME=MODULE.so …`, where the first module is ours. Each
//! figure is the median of several short passes that alternate between the subjects. Passes are measured in thread CPU
//! time, because wall-clock times on shared machines are noisy; rely on the ratios. To add a benchmark, add a row to
//! `BENCHMARKS`.

mod calls;
mod objects;
mod openssl;
mod operation;
mod people;
mod raw;
mod report;
mod rustcrypto;
mod scale;
mod service;
mod subject;
mod task;
mod trip;

use cryptoki_sys::{CKM_AES_KEY_WRAP, CKM_AES_KEY_WRAP_KWP, CKM_HKDF_DERIVE, CKM_SP800_108_COUNTER_KDF};
use report::{Report, ResultRow};
use std::path::{Path, PathBuf};
use std::time::Duration;
use subject::BenchmarkedModule;
use task::{KeyPairType::*, Task, Task::*};

const PASS_DURATION: Duration = Duration::from_millis(150);

/// The benchmarks. Each row has a name, a task, and Strongroom's minimum throughput as a fraction of the raw
/// primitive's (0 for no target).
const BENCHMARKS: &[(&str, Task, f64)] = &[
    ("RSA-2048 sign", Sign(Rsa(2048)), 0.96),
    ("RSA-3072 sign", Sign(Rsa(3072)), 0.96),
    ("RSA-4096 sign", Sign(Rsa(4096)), 0.96),
    ("P-256 sign", Sign(P256), 0.96),
    ("P-384 sign", Sign(P384), 0.96),
    ("Ed25519 sign", Sign(Ed25519), 0.96),
    ("ML-DSA-65 sign", Sign(MlDsa65), 0.96),
    ("RSA-2048 verify", Verify(Rsa(2048)), 0.96),
    ("RSA-3072 verify", Verify(Rsa(3072)), 0.96),
    ("RSA-4096 verify", Verify(Rsa(4096)), 0.96),
    ("P-256 verify", Verify(P256), 0.96),
    ("P-384 verify", Verify(P384), 0.96),
    ("Ed25519 verify", Verify(Ed25519), 0.96),
    ("ML-DSA-65 verify", Verify(MlDsa65), 0.96),
    ("ECDH P-256", Agree, 0.96),
    ("X25519", X25519, 0.9),
    ("RSA-2048 OAEP decrypt", DecryptOaep, 0.96),
    ("ML-KEM-768 decapsulate", Decapsulate, 0.85),
    ("AES-256-GCM 64 B", Encrypt(64), 0.45),
    ("AES-256-GCM 1 KiB", Encrypt(1 << 10), 0.78),
    ("AES-256-GCM 16 KiB", Encrypt(16 << 10), 0.97),
    ("AES-256-GCM 1 MiB", Encrypt(1 << 20), 0.99),
    ("AES key wrap", WrapKey(CKM_AES_KEY_WRAP), 0.6),
    ("AES key unwrap", UnwrapKey(CKM_AES_KEY_WRAP), 0.3),
    ("AES key wrap, padded", WrapKey(CKM_AES_KEY_WRAP_KWP), 0.6),
    ("AES key unwrap, padded", UnwrapKey(CKM_AES_KEY_WRAP_KWP), 0.3),
    ("HKDF to an AES key", Derive(CKM_HKDF_DERIVE), 0.2),
    ("SP 800-108 to an AES key", Derive(CKM_SP800_108_COUNTER_KDF), 0.1),
    ("SHA-256 64 B", Digest(64), 0.5),
    ("SHA-256 1 KiB", Digest(1 << 10), 0.0),
    ("HMAC-SHA-256 1 KiB", Hmac(1 << 10), 0.78),
    ("random 32 B", Random(32), 0.8),
    ("open, close a session", Session, 0.0),
    ("C_GetSessionInfo", SessionInfo, 0.0),
];

/// The target for a call's maximum overhead over the raw primitive on 64 bytes, in microseconds.
const MAX_OVERHEAD_MICROS: f64 = 1.0;

/// A closure that performs one benchmarked operation, and returns whether it succeeded. Boxed, so that closures for
/// different libraries have the same type.
pub type Operation<'a> = Box<dyn FnMut() -> bool + 'a>;

/// Returns this thread's CPU time, which excludes the machine's other jobs.
fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Repeats the operation for `length` of CPU time, and returns the operations per second.
fn run_pass(operation: &mut Operation<'_>, length: Duration) -> f64 {
    let (start, mut count, mut batch) = (thread_cpu_time(), 0u64, 1u64);
    loop {
        for _ in 0..batch {
            assert!(operation(), "an operation failed that had succeeded before");
        }
        count += batch;
        let spent = thread_cpu_time() - start;
        if spent >= length {
            return count as f64 / spent.as_secs_f64();
        }
        if spent < length / 10 {
            batch *= 2;
        }
    }
}

/// Times the compared implementations in turn, several times. Returns each one's median operations per second, or
/// `None` for one that does not support the task.
fn median_rates(subjects: &mut [Option<Operation<'_>>], quick: bool) -> Vec<Option<f64>> {
    let (passes, length) = if quick { (3, PASS_DURATION / 5) } else { (7, PASS_DURATION) };
    let mut rates = vec![Vec::new(); subjects.len()];
    for _ in 0..passes {
        for (subject, rates) in subjects.iter_mut().zip(&mut rates) {
            rates.extend(subject.as_mut().map(|operation| run_pass(operation, length)));
        }
    }
    let median = |mut rates: Vec<f64>| {
        rates.sort_by(f64::total_cmp);
        rates.get(rates.len() / 2).copied()
    };
    rates.into_iter().map(median).collect()
}

/// Runs the rows of `BENCHMARKS` whose name contains `only`. Our module is also measured with a token key.
fn run_benchmarks(
    subjects: &[BenchmarkedModule],
    quick: bool,
    only: &str,
    missed_targets: &mut Vec<String>,
) -> Report {
    let openssl = openssl::Openssl::load();
    let names = ["aws-lc", "openssl", "rustcrypto"].into_iter();
    let names = names.chain(subjects.iter().map(|subject| &subject.name[..])).map(str::to_owned).collect();
    let mut report = Report { subjects: names, lines: Vec::new() };
    report.print_header();
    for (name, task, promise) in BENCHMARKS.iter().filter(|(name, ..)| name.contains(only)) {
        let mut racing = vec![raw::operation(*task), openssl.operation(*task), rustcrypto::operation(*task)];
        for subject in subjects {
            let key = subject.key(*task, false);
            racing.push(key.and_then(|key| subject.operation(subject.session, *task, key)));
        }
        let (ours, needs_key) =
            (&subjects[0], !matches!(task, Digest(..) | Random(_) | Session | SessionInfo));
        let stored = needs_key.then(|| ours.key(*task, true)).flatten();
        racing.push(stored.and_then(|key| ours.operation(ours.session, *task, key)));
        let mut rates = median_rates(&mut racing, quick);
        let line = ResultRow { name, target_ratio: *promise, token_key_rate: rates.pop().flatten(), rates };
        let of_raw =
            [line.ratio_to(0), line.token_key_rate.zip(line.rates[0]).map(|(stored, raw)| stored / raw)];
        if let Some(over) = of_raw.into_iter().flatten().reduce(f64::min).filter(|over| over < promise) {
            missed_targets.push(format!("{name}: {over:.2} of raw, promised {promise:.2}"));
        }
        if let Some((ours, best)) =
            line.our_rate().zip(line.best_peer_rate()).filter(|(ours, best)| ours < best)
        {
            missed_targets.push(format!("{name}: {:.2} of the best peer", ours / best));
        }
        report.add(line);
    }
    report
}

/// The command-line arguments.
#[derive(Default)]
struct Arguments {
    quick: bool,
    /// The number of keys to create for the benchmark of a token with many objects (`--objects`).
    objects: Option<usize>,
    out: Option<PathBuf>,
    /// The name and path of each module.
    modules: Vec<(String, String)>,
}

impl Arguments {
    fn read() -> Arguments {
        let (mut read, mut all) = (Arguments::default(), std::env::args().skip(1));
        while let Some(argument) = all.next() {
            match (&argument[..], argument.split_once('=')) {
                // Passed by `cargo bench`.
                ("--bench", _) => {}
                ("--quick", _) => read.quick = true,
                ("--objects", _) => read.objects = all.next().and_then(|number| number.parse().ok()),
                ("--out", _) => read.out = all.next().map(PathBuf::from),
                ("--calls", _) => std::process::exit(i32::from(!calls::print_call_overheads())),
                ("--worker", _) => {
                    scale::run_signing_worker(&all.next().expect("a module"));
                    std::process::exit(0);
                }
                ("--trips", _) => {
                    trip::run_call_worker(&all.next().expect("a module"));
                    std::process::exit(0);
                }
                ("--echo", _) => {
                    trip::run_echo_process(&all.next().expect("two lengths"));
                    std::process::exit(0);
                }
                (_, Some((name, path))) => read.modules.push((name.to_owned(), path.to_owned())),
                _ => panic!("usage: ratios [--quick] [--objects NUMBER] [--out FOLDER] NAME=MODULE.so …"),
            }
        }
        read
    }
}

fn main() {
    let Arguments { quick, objects, out, modules } = Arguments::read();
    let path = &modules.first().expect("a module").1;
    let tool = Path::new(path).with_file_name("strongroom");
    let mut subjects: Vec<BenchmarkedModule> =
        modules.iter().map(|(name, path)| BenchmarkedModule::load(name, path)).collect();
    let mut missed_targets = Vec::new();
    // For profiling: `ONLY="GCM 1 KiB"` runs only the rows that contain the text, and `ONLY=threads` and the like run
    // one of the sections below.
    let only = std::env::var("ONLY").unwrap_or_default();
    let is_selected = |part: &str| part.contains(&only) && !quick;
    let report = run_benchmarks(&subjects, quick, &only, &mut missed_targets);
    if let Some(directory) = out {
        std::fs::write(directory.join("speed.json"), report.json()).expect("speed.json");
        std::fs::write(directory.join("speed.svg"), report.svg_chart()).expect("speed.svg");
    }
    if is_selected("calls") {
        calls::measure_call_overhead(path, &mut missed_targets);
    }
    if is_selected("threads") {
        scale::threads(&subjects, &mut missed_targets);
    }
    if is_selected("processes") {
        scale::measure_process_scaling(&subjects[0], path, &mut missed_targets);
    }
    if is_selected("service") {
        service::measure_service(&subjects[0], path, &mut missed_targets);
    }
    if is_selected("trips") {
        trip::measure_round_trips(&subjects[0], path, &mut missed_targets);
    }
    if is_selected("logins") {
        people::measure_logins(&mut subjects, &mut missed_targets);
    }
    if is_selected("sharing") {
        people::measure_shared_key_signing(&mut subjects[0], &tool, &mut missed_targets);
        subjects[0].restart(true);
    }
    if is_selected("listing") {
        people::measure_user_listing(&tool, &mut missed_targets);
    }
    if is_selected("durable") {
        objects::measure_durable_writes(&subjects[0], &mut missed_targets);
    }
    if is_selected("objects") {
        objects::measure_object_scaling(&mut subjects, objects.unwrap_or(10_000), &mut missed_targets);
    }
    println!();
    for promise in &missed_targets {
        println!("BROKEN PROMISE: {promise}");
    }
    println!("{} promises broken", missed_targets.len());
    std::process::exit(i32::from(!missed_targets.is_empty()));
}
