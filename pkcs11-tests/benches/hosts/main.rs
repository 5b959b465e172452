//! `ci/bench hosts`: measures the speed-up from a second host, the overhead of TLS, the failover time when a host dies,
//! and how a host copes with a burst of new clients. Exits with 1 if a performance target is missed.
//!
//! Usage: `hosts [--quick]`. `STRONGROOM_MODULE` names the module; the `strongroom` command must be in the same
//! directory. The two sides of a ratio alternate, and the median of these rounds is reported, because the machine's
//! background load varies.

mod crowd;
mod site;

use crowd::WorkerGroup;
use pkcs11_tests::Module;
use pkcs11_tests::network::{Host, load_client_module};
use pkcs11_tests::targets::{PerformanceTargets, milliseconds, percentile_ms, resource_usage_of};
use site::{Deployment, EC, RSA, Signer};
use std::time::{Duration, Instant};

const SIGNING_THREAD_COUNT: usize = 16;
const BURST_CLIENT_COUNT: usize = 1000;
/// The number of client processes in the failover measurement.
const FAILOVER_CLIENT_COUNT: usize = 20;

/// The number and duration of the measurements.
#[derive(Clone, Copy)]
struct RunSettings {
    rounds: usize,
    /// How long each of two compared setups runs in one round.
    time: Duration,
    /// How many times a host is killed, and how many times one is paused with SIGSTOP.
    failures: usize,
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Runs rounds of two alternating measurements. Returns the median of each, and the median ratio of the second to the
/// first.
fn compare_medians(rounds: usize, mut round: impl FnMut() -> [f64; 2]) -> [f64; 3] {
    let all: Vec<[f64; 3]> = (0..rounds).map(|_| round()).map(|[one, two]| [one, two, two / one]).collect();
    [0, 1, 2].map(|column| median(all.iter().map(|row| row[column]).collect()))
}

fn measure_second_host(site: &Deployment, settings: RunSettings, targets: &mut PerformanceTargets) {
    println!("\nRSA-4096 signatures of {SIGNING_THREAD_COUNT} threads.");
    println!("Two services on one token's file stand for two hosts, each held to one processor by taskset.");
    let processors = site::allowed_cpus();
    assert!(processors.len() > 1, "two hosts need two processors");
    let hosts = [0, 1].map(|index| site.start_pinned_host(processors[index]));
    let signers = [&[&hosts[0]][..], &[&hosts[0], &hosts[1]]]
        .map(|hosts| Signer::new(load_client_module(&site.enroll_client(hosts)), RSA));
    let rate = |signer: &Signer| signer.measure_signing_rate(SIGNING_THREAD_COUNT, settings.time);
    // Warm-up, so that connection setup is not measured.
    for signer in &signers {
        signer.count(SIGNING_THREAD_COUNT, settings.time / 2);
    }
    let [one, two, ratio] = compare_medians(settings.rounds, || signers.each_ref().map(rate));
    println!("  a second: {one:.0} at one host, {two:.0} at two");
    println!("  calls that they answered in all: {} and {}", hosts[0].calls(), hosts[1].calls());
    targets.check_at_least("two hosts, times one", ratio, 1.8);
}

fn tls(site: &Deployment, settings: RunSettings, targets: &mut PerformanceTargets) {
    println!(
        "\nP-256 signatures of one thread at one service, over its Unix socket and over TLS on loopback:"
    );
    let host = Host::start(&site.config);
    let signers = [host.service().client.clone(), site.enroll_client(&[&host])]
        .map(|config| Signer::new(load_client_module(&config), EC));
    let [socket, tls, ratio] = compare_medians(settings.rounds, || {
        signers.each_ref().map(|one| one.measure_signing_rate(1, settings.time))
    });
    println!("  a second: {socket:.0} over the socket, {tls:.0} over TLS");
    targets.check_at_least("TLS, of the socket's rate", ratio, 0.7);

    let both = [std::process::id(), host.service().pid()];
    let used = || {
        both.map(|process| resource_usage_of(process).expect("resource usage of the process").cpu_time)
            .iter()
            .sum::<Duration>()
    };
    let cost = |signer: &Signer| {
        let before = used();
        let count = signer.count(1, settings.time);
        (used() - before).as_secs_f64() * 1e6 / count as f64
    };
    let [socket, tls, ratio] = compare_medians(settings.rounds, || signers.each_ref().map(cost));
    println!(
        "  processor time of program and service for each: {socket:.0} µs over the socket, {tls:.0} µs over TLS"
    );
    targets.check_at_most("TLS, times the socket's processor time", ratio, 1.3);
}

/// Kills a host, or pauses it with SIGSTOP if `is_silent`. Returns the latency of the next signature for each client
/// process that was using that host.
fn failover_latencies(site: &Deployment, is_silent: bool) -> Vec<Duration> {
    let mut hosts = [(); 2].map(|()| Host::start(&site.config));
    let client = site.enroll_client(&hosts.each_ref());
    // Each client process chooses a host at random, and keeps using that host as long as it has only one thread.
    let programs = (0..FAILOVER_CLIENT_COUNT).map(|_| {
        let before = hosts.each_ref().map(Host::calls);
        let program = WorkerGroup::spawn(1, || {
            let signer = Signer::in_own_process(&client);
            (0..20).for_each(|_| signer.sign(signer.session));
            move || signer.sign(signer.session)
        });
        let [first, second] = [0, 1].map(|index| hosts[index].calls() - before[index]);
        (usize::from(second > first), program)
    });
    let mut programs: Vec<(usize, WorkerGroup)> = programs.collect();
    let dying = programs[0].0;
    programs.retain(|(host, _)| *host == dying);
    if is_silent {
        hosts[dying].service().freeze()
    } else {
        hosts[dying].kill()
    }
    programs.iter_mut().for_each(|(_, program)| program.release());
    programs
        .iter_mut()
        .map(|(_, program)| program.wait_for_durations().pop().expect("a signature failed"))
        .collect()
}

fn measure_failover(site: &Deployment, settings: RunSettings, targets: &mut PerformanceTargets) {
    println!(
        "\nA program's first signature after its host died, in {} deaths of each kind:",
        settings.failures
    );
    for (death, is_silent) in [("kill -9", false), ("SIGSTOP", true)] {
        let mut times: Vec<_> =
            (0..settings.failures).flat_map(|_| failover_latencies(site, is_silent)).collect();
        let [half, most, all] = [50, 99, 100].map(|of_hundred| percentile_ms(&mut times, of_hundred));
        println!("  {death}, {} programs: half after {half:.0} ms, all after {all:.0} ms", times.len());
        targets.check_at_most(&format!("{death}: 99 of 100 after seconds"), most / 1e3, 2.0);
    }
}

fn measure_connection_burst(site: &Deployment, targets: &mut PerformanceTargets) {
    println!("\n{BURST_CLIENT_COUNT} processes with one client's certificate come to one host at once.");
    println!("Each makes a TLS connection, logs in with a password that costs little to check, and signs:");
    let host = Host::start(&site.config);
    let client = site.enroll_client(&[&host]);
    // The library is loaded before forking, so that the processes share its pages. `C_Initialize` is not called yet.
    let _library = Module::load();
    let mut crowd = WorkerGroup::spawn(BURST_CLIENT_COUNT, || {
        || {
            let signer = Signer::in_own_process(&client);
            signer.sign(signer.session);
            // Keeps the connection open until all clients are served.
            std::mem::forget(signer);
        }
    });
    let begun = Instant::now();
    crowd.release();
    let served = crowd.wait_for_durations().len();
    let took = milliseconds(begun.elapsed()) / 1e3;
    let logins = host.connections().iter().filter(|row| row["users"] != "").count();
    println!("  the host has {logins} programs that are logged in");
    targets.check_at_least("served", served.min(logins) as f64, BURST_CLIENT_COUNT as f64);
    targets.check_at_most("all after seconds", took, 10.0);
}

fn main() {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "do not benchmark the debug build: use ci/bench hosts"
    );
    let settings = match std::env::args().any(|argument| argument == "--quick") {
        true => RunSettings { rounds: 1, time: Duration::from_secs(1), failures: 1 },
        false => RunSettings { rounds: 5, time: Duration::from_secs(2), failures: 15 },
    };
    let mut targets = PerformanceTargets::default();
    println!(
        "Hosts and their clients on one machine; load before: {}",
        pkcs11_tests::targets::load_average()
    );
    let site = Deployment::new();
    measure_second_host(&site, settings, &mut targets);
    tls(&site, settings, &mut targets);
    measure_failover(&site, settings, &mut targets);
    measure_connection_burst(&site, &mut targets);
    println!("\nload after: {}; {} promises broken", pkcs11_tests::targets::load_average(), targets.missed);
    drop(site);
    std::process::exit(i32::from(targets.missed > 0));
}
