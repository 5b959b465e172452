//! `ci/bench hosts`: measures the speed-up from a second host, the overhead of TLS and of the latency histogram, the rate of
//! an open key, the failover time when a host dies, and how a host copes with a burst of new clients.
//!
//! Usage: `hosts [--quick]`. `ONLY=histogram`, `ONLY=opening` and `ONLY=tls` select one measurement.
//! `STRONGROOM_MODULE` names the module; the `strongroom` command must be in the same directory. The two sides of a
//! ratio are interleaved, as [`pkcs11_tests::statistics`] describes.

mod crowd;
mod site;

use crowd::WorkerGroup;
use pkcs11_tests::Module;
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::metrics_endpoint::send_request;
use pkcs11_tests::network::{Host, address, load_client_module};
use pkcs11_tests::statistics::{MIN_ROUNDS, interleave};
use pkcs11_tests::targets::Target::{AtLeast, AtMost};
use pkcs11_tests::targets::{PerformanceTargets, percentile_ms, process_cpu_time};
use site::{Deployment, EC, RSA, Signer, find_private_key};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const SIGNING_THREAD_COUNT: usize = 16;
const BURST_CLIENT_COUNT: usize = 1000;
/// The number of client processes in the failover measurement.
const FAILOVER_CLIENT_COUNT: usize = 20;
/// Many short turns resolve a small difference better than a few long ones.
const TURNS_PER_ROUND: u32 = 20;

/// The number and duration of the measurements.
#[derive(Clone, Copy)]
struct RunSettings {
    rounds: usize,
    /// How long each of two compared setups runs in one round.
    time: Duration,
    /// How many times a host is killed, and how many times one is paused with SIGSTOP.
    failures: usize,
}

fn measure_second_host(site: &Deployment, settings: RunSettings, targets: &mut PerformanceTargets) {
    println!(
        "\nRSA-4096 signatures by {SIGNING_THREAD_COUNT} threads. Each host is limited to one processor:"
    );
    let processors = site::allowed_cpus();
    assert!(processors.len() > 1, "two hosts need two processors");
    let hosts = [0, 1].map(|index| site.start_pinned_host(processors[index]));
    let signers = [&[&hosts[0]][..], &[&hosts[0], &hosts[1]]]
        .map(|hosts| Signer::new(load_client_module(&site.enroll_client(hosts)), RSA));
    let rate = |signer: &Signer| signer.measure_signing_rate(SIGNING_THREAD_COUNT, settings.time);
    // Warm-up, so that connection setup is not measured.
    for signer in &signers {
        signer.count(SIGNING_THREAD_COUNT, settings.time);
    }
    let [one, two] = interleave(settings.rounds, |index| rate(&signers[index]));
    println!("  {:.0} per second with one host, and {:.0} with two", one.median(), two.median());
    println!("  the hosts served {} and {} calls", hosts[0].calls(), hosts[1].calls());
    targets.check("Signing rate of two hosts, relative to one", two.ratio_to(&one), AtLeast(1.8));
}

fn measure_tls_overhead(site: &Deployment, settings: RunSettings, targets: &mut PerformanceTargets) {
    println!("\nP-256 signatures by one thread, over the Unix socket and over TLS on loopback:");
    let host = Host::start(&site.config);
    let signers = [host.service().client.clone(), site.enroll_client(&[&host])]
        .map(|config| Signer::new(load_client_module(&config), EC));
    let [socket, tls] =
        interleave(settings.rounds, |index| signers[index].measure_signing_rate(1, settings.time));
    println!("  {:.0} per second over the socket, and {:.0} over TLS", socket.median(), tls.median());
    targets.check("Signing rate over TLS, relative to the socket", tls.ratio_to(&socket), AtLeast(0.8));

    let both = [std::process::id(), host.service().pid()];
    let used = || both.into_iter().map(|pid| process_cpu_time(pid).expect("a process")).sum::<Duration>();
    let cost = |signer: &Signer| {
        let before = used();
        let count = signer.count(1, settings.time);
        (used() - before).as_secs_f64() * 1e6 / count as f64
    };
    let [socket, tls] = interleave(settings.rounds, |index| cost(&signers[index]));
    println!(
        "  CPU time of the program and the service: {:.0} µs and {:.0} µs",
        socket.median(),
        tls.median()
    );
    targets.check(
        "CPU time of a signature over TLS, relative to the socket",
        tls.ratio_to(&socket),
        AtMost(1.25),
    );
}

/// Compares a host that times its calls with one that does not. The Unix socket and P-256 give the shortest signature,
/// of which the histogram takes the largest share.
fn measure_histogram_overhead(site: &Deployment, settings: RunSettings, targets: &mut PerformanceTargets) {
    println!(
        "\nP-256 signatures by one thread over the Unix socket, without and with the latency histogram:"
    );
    let metrics = address();
    // Each start replaces the client's configuration, so load it at once.
    let connect = |host: Host| (Signer::new(load_client_module(&host.service().client), EC), host);
    let subjects = [connect(Host::start(&site.config)), connect(site.start_monitored_host(&metrics))];
    let (turns, time) = (settings.rounds * TURNS_PER_ROUND as usize, settings.time / TURNS_PER_ROUND);
    let [plain, timed] = interleave(turns, |index| 1e6 / subjects[index].0.measure_signing_rate(1, time));
    let page = send_request(&metrics, "GET /metrics", &[]).1;
    let series = "strongroom_service_call_duration_seconds_count{operation=\"sign\"} ";
    let counted = page.lines().find_map(|line| line.strip_prefix(series)).filter(|count| *count != "0");
    let counted = counted.expect("the monitored host has timed the signatures");
    println!(
        "  {:.2} µs and {:.2} µs; the histogram has {counted} signatures",
        plain.median(),
        timed.median()
    );
    targets.check(
        "Time of a signature with the histogram, relative to without",
        timed.ratio_to(&plain),
        AtMost(1.02),
    );
}

/// Compares a closed key that is open with an ordinary key of the same token, where a signature is shortest.
fn measure_open_key(settings: RunSettings, targets: &mut PerformanceTargets) {
    println!("\nP-256 signatures by one thread over the Unix socket, with an ordinary key and an open one:");
    // A closed key raises the token's format, so the other measurements do not share this token.
    let (site, approvers) = (Deployment::new(), Approvers::three());
    approvers.register(&site.config);
    let create = ["key", "create", "root", "--type", EC.0, "--approvers", "alice,bob,carol", "--needs", "2"];
    run_for_json(&site.config, &create);
    let host = Host::start(&site.config);
    let client = &host.service().client;
    approvers.open_key(client, &["alice", "bob"], &["root", "--for", "1h"]);
    let mut signer = Signer::new(load_client_module(client), EC);
    let (turns, time) = (settings.rounds * TURNS_PER_ROUND as usize, settings.time / TURNS_PER_ROUND);
    // One connection serves both keys, so that the placement of threads favours neither.
    let keys = [signer.key, find_private_key(&signer.module, signer.session, "root")];
    let [ordinary, open] = interleave(turns, |index| {
        signer.key = keys[index];
        signer.measure_signing_rate(1, time)
    });
    println!("  {:.0} per second and {:.0}", ordinary.median(), open.median());
    targets.check(
        "Signing rate of an open key, relative to an ordinary one",
        open.ratio_to(&ordinary),
        AtLeast(0.95),
    );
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
    println!("\nThe first signature after a host fails (failures of each kind: {}):", settings.failures);
    for (signal, is_silent) in [("SIGKILL", false), ("SIGSTOP", true)] {
        let mut times: Vec<_> =
            (0..settings.failures).flat_map(|_| failover_latencies(site, is_silent)).collect();
        let [median, p99, max] = [50, 99, 100].map(|percentile| percentile_ms(&mut times, percentile));
        println!("  {signal}, {} programs: median {median:.0} ms, maximum {max:.0} ms", times.len());
        targets.check(&format!("Failover after {signal}, 99th percentile, s"), p99 / 1e3, AtMost(2.0));
    }
}

fn measure_connection_burst(site: &Deployment, targets: &mut PerformanceTargets) {
    println!(
        "\n{BURST_CLIENT_COUNT} processes connect at once, log in with a low-cost password hash, and sign:"
    );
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
    let took = begun.elapsed().as_secs_f64();
    let logins = host.connections().iter().filter(|row| row["users"] != "").count();
    println!("  {served} signed, and the host reports {logins} logins");
    let all = AtLeast(BURST_CLIENT_COUNT as f64);
    targets.check("Processes that were served in the burst", served.min(logins) as f64, all);
    targets.check("Duration of the burst, s", took, AtMost(10.0));
}

fn main() -> ExitCode {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "do not benchmark the debug build: use ci/bench hosts"
    );
    let settings = match std::env::args().any(|argument| argument == "--quick") {
        true => RunSettings { rounds: MIN_ROUNDS, time: Duration::from_millis(200), failures: 1 },
        false => RunSettings { rounds: 21, time: Duration::from_millis(600), failures: 15 },
    };
    let mut targets = PerformanceTargets::goals();
    let only = std::env::var("ONLY").unwrap_or_default();
    if only == "opening" {
        measure_open_key(settings, &mut targets);
        return targets.finish();
    }
    let site = Deployment::new();
    if only == "tls" {
        measure_tls_overhead(&site, settings, &mut targets);
        return targets.finish();
    }
    measure_histogram_overhead(&site, settings, &mut targets);
    if only == "histogram" {
        return targets.finish();
    }
    measure_open_key(settings, &mut targets);
    measure_second_host(&site, settings, &mut targets);
    measure_tls_overhead(&site, settings, &mut targets);
    measure_failover(&site, settings, &mut targets);
    measure_connection_burst(&site, &mut targets);
    targets.finish()
}
