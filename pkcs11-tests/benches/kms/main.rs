//! `ci/bench kms`: measures the CPU cost of `strongroom kms serve`, and its latency at AWS KMS's maximum request rate.
//! Exits with 1 if a performance target is missed.
//!
//! Usage: `kms [--quick]`. `STRONGROOM_MODULE` names the module; the `strongroom` command must be in the same
//! directory. Background load on the machine can only add latency, so the 99th percentile is taken from the best
//! ten-second window.

mod load;
mod neighbours;

use load::Load;
use neighbours::BackgroundLoad;
use pkcs11_tests::kms::key_store::KeyStore;
use pkcs11_tests::kms::{Proxy, Request};
use pkcs11_tests::targets::{PerformanceTargets, percentile_ms, resource_usage_of};
use std::time::{Duration, Instant};

/// The maximum requests per second that KMS sends to a key store, unless AWS raises the quota.
const MAX_REQUESTS_PER_SECOND: u32 = 1800;
/// The request timeout of KMS.
const KMS_TIMEOUT_MS: f64 = 250.0;

fn cpu_time(proxy: &Proxy) -> Duration {
    resource_usage_of(proxy.pid()).expect("the service runs").cpu_time
}

/// Measures the service's CPU time per request, in microseconds.
fn cpu_micros_per_request(proxy: &Proxy, request: &Request, times: u32) -> f64 {
    let ask = |times: u32| {
        let one = || {
            let mut kms = proxy.connect();
            (0..times / 2).for_each(|_| assert_eq!(kms.request(request).status, 200));
        };
        std::thread::scope(|scope| drop([scope.spawn(one), scope.spawn(one)]));
    };
    ask(times / 10);
    let before = cpu_time(proxy);
    ask(times);
    (cpu_time(proxy) - before).as_secs_f64() * 1e6 / f64::from(times)
}

fn main() {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "do not benchmark the debug build: use ci/bench kms"
    );
    let quick = std::env::args().any(|argument| argument == "--quick");
    let (times, rounds, keys) = if quick { (4_000, 1, 500) } else { (40_000, 6, 10_000) };
    let mut targets = PerformanceTargets::default();
    println!("KMS and its key store on one machine; load before: {}", pkcs11_tests::targets::load_average());
    let key_store = KeyStore::new();
    let neighbours = BackgroundLoad::new(&key_store.vault, keys);
    let proxy = key_store.serve();
    let encryption = key_store.pay.encrypt("orders", &[7; 32], Some(b"project=nile"));
    let encrypted = proxy.connect().request(&encryption).expect_ok();
    let decryption = key_store.pay.decrypt("orders", &encrypted, Some(b"project=nile"));

    println!("\nProcessor time, with {keys} keys on the token, TLS and two connections that stay:");
    targets.check_at_most(
        "an encryption of 32 bytes, µs",
        cpu_micros_per_request(&proxy, &encryption, times),
        100.0,
    );
    targets.check_at_most("its decryption, µs", cpu_micros_per_request(&proxy, &decryption, times), 100.0);

    println!(
        "\n{MAX_REQUESTS_PER_SECOND} requests a second for {rounds} × 10 s, while keys are made and a backup runs:"
    );
    let (before, begun) = (cpu_time(&proxy), Instant::now());
    let load = Load { proxy: &proxy, requests: &[encryption, decryption], rate: MAX_REQUESTS_PER_SECOND };
    let (mut quietest, mut longest) = (f64::INFINITY, 0.0_f64);
    neighbours.run_during(|| {
        for _ in 0..rounds {
            let mut latencies = load.run(Duration::from_secs(10));
            let [half, most, all] =
                [50, 99, 100].map(|of_hundred| percentile_ms(&mut latencies.service, of_hundred));
            let echo = percentile_ms(&mut latencies.echo, 99);
            println!("  half after {half:.2} ms, 99 of 100 after {most:.2} ms (a bare echo: {echo:.2} ms)");
            quietest = quietest.min(most);
            longest = longest.max(all);
        }
    });
    let used = (cpu_time(&proxy) - before).as_secs_f64() / begun.elapsed().as_secs_f64();
    targets.check_at_most("share of a core", used, 0.5);
    targets.check_at_most("99 of 100 after ms, the best time", quietest, 5.0);
    targets.check_at_most("all after ms", longest, KMS_TIMEOUT_MS);

    println!("\nload after: {}; {} promises broken", pkcs11_tests::targets::load_average(), targets.missed);
    drop(proxy);
    std::process::exit(i32::from(targets.missed > 0));
}
