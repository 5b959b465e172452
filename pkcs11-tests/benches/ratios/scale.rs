//! Measures how signing throughput scales with threads and with processes.

use crate::subject::BenchmarkedModule;
use crate::task::{KeyPairType, Task};
use crate::timing::Settings;
use crate::worker::{self, Worker};
use pkcs11_tests::keys::KeyPairHandles as Keys;
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::statistics::{format_number, interleave};
use pkcs11_tests::targets::PerformanceTargets;
use pkcs11_tests::targets::Target::AtLeast;
use std::sync::{Barrier, OnceLock};
use std::time::{Duration, Instant};

const SIGN_TASK: Task = Task::Sign(KeyPairType::P256);

/// Measures P-256 signatures per second on `threads` threads, which share one key and have a session each. The clock
/// starts when all of them are ready.
pub fn signing_rate(module: &BenchmarkedModule, key: Keys, threads: usize, time: Duration) -> f64 {
    let (ready, start) = (Barrier::new(threads), OnceLock::new());
    let work = || {
        let session = module.new_session();
        let mut sign = module.operation(session, SIGN_TASK, key).expect("signing");
        ready.wait();
        let (start, mut count) = (*start.get_or_init(Instant::now), 0u32);
        while start.elapsed() < time {
            assert!(sign());
            count += 1;
        }
        let elapsed = start.elapsed();
        module.close_session(session);
        (count, elapsed)
    };
    let (counts, times): (Vec<u32>, Vec<Duration>) = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().expect("join the signing thread")).unzip()
    });
    f64::from(counts.iter().sum::<u32>()) / times.iter().max().expect("a thread").as_secs_f64()
}

pub fn measure_thread_scaling(
    modules: &[BenchmarkedModule],
    settings: &Settings,
    targets: &mut PerformanceTargets,
) {
    let mut table = MarkdownTable::new(["Module", "1 thread", "2 threads", "8 threads", "Ratio of 2 to 1"]);
    for (index, module) in modules.iter().enumerate() {
        let Some(key) = module.key(SIGN_TASK, false) else { continue };
        let [one, two, eight] = interleave(settings.rounds, |turn| {
            signing_rate(module, key, [1, 2, 8][turn], settings.wall_clock_pass)
        });
        let rates = [&one, &two, &eight].map(|rates| format_number(rates.median()));
        table.add_row(&module.name, rates.into_iter().chain([two.ratio_to(&one).to_string()]));
        if index == 0 {
            targets.check("Signing rate of 2 threads, relative to 1", two.ratio_to(&one), AtLeast(1.9));
            targets.check("Signing rate of 8 threads, relative to 2", eight.ratio_to(&two), AtLeast(0.97));
        }
    }
    let processors = std::thread::available_parallelism().map_or(0, |count| count.get());
    table.print(&format!("P-256 signatures per second, on {processors} processors:"));
}

/// Measures our module in 1, 2 and 4 processes on one token.
pub fn measure_process_scaling(
    ours: &BenchmarkedModule,
    settings: &Settings,
    targets: &mut PerformanceTargets,
) {
    const SETUPS: [(&str, usize, usize); 4] = [
        ("1 process", 1, 1),
        ("2 processes", 2, 1),
        ("4 processes", 4, 1),
        ("1 process with 2 threads", 1, 2),
    ];
    worker::create_signing_key(ours);
    let mut workers = [(); 4].map(|()| Worker::start(&ours.path, &ours.config()));
    let rates: [_; 4] = interleave(settings.rounds, |setup| {
        let (_, processes, threads) = SETUPS[setup];
        Worker::signing_rate(&mut workers[..processes], threads, settings.wall_clock_pass)
    });
    let mut table = MarkdownTable::new(["Signers", "Signatures per second", "Ratio to 1 process"]);
    for ((name, ..), rate) in SETUPS.iter().zip(&rates) {
        table.add_row(name, [format_number(rate.median()), rate.ratio_to(&rates[0]).to_string()]);
    }
    table.print("P-256 signatures by several processes on one token:");
    targets.check(
        "Signing rate of 2 processes, relative to 2 threads",
        rates[1].ratio_to(&rates[3]),
        AtLeast(0.95),
    );
}
