//! `ci/bench kms`: measures the CPU cost of `strongroom kms serve`, and its latency at AWS KMS's maximum request rate.
//!
//! Usage: `kms [--quick]`. `STRONGROOM_MODULE` names the module; the `strongroom` command must be in the same
//! directory. Each measurement is repeated, and judged as [`pkcs11_tests::statistics`] describes.

mod load;
mod neighbours;

use load::Load;
use neighbours::BackgroundLoad;
use pkcs11_tests::kms::key_store::KeyStore;
use pkcs11_tests::kms::{Proxy, Request};
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples};
use pkcs11_tests::targets::Target::AtMost;
use pkcs11_tests::targets::{PerformanceTargets, percentile_ms, process_cpu_time};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The maximum requests per second that KMS sends to a key store, unless AWS raises the quota.
const MAX_REQUESTS_PER_SECOND: u32 = 1800;
/// The request timeout of KMS.
const KMS_TIMEOUT_MS: f64 = 250.0;

fn cpu_time(proxy: &Proxy) -> Duration {
    process_cpu_time(proxy.pid()).expect("the service runs")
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

fn main() -> ExitCode {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "do not benchmark the debug build: use ci/bench kms"
    );
    let quick = std::env::args().any(|argument| argument == "--quick");
    let (requests, seconds, keys) = if quick { (400, 1, 500) } else { (4_000, 6, 10_000) };
    let mut targets = PerformanceTargets::goals();
    let key_store = KeyStore::new();
    let neighbours = BackgroundLoad::new(&key_store.vault, keys);
    let proxy = key_store.serve();
    let encryption = key_store.pay.encrypt("orders", &[7; 32], Some(b"project=nile"));
    let encrypted = proxy.connect().request(&encryption).expect_ok();
    let decryption = key_store.pay.decrypt("orders", &encrypted, Some(b"project=nile"));

    for (name, request) in [("encrypt", &encryption), ("decrypt", &decryption)] {
        let times: Samples =
            (0..MIN_ROUNDS).map(|_| cpu_micros_per_request(&proxy, request, requests)).collect();
        targets.check(&format!("CPU time to {name} 32 bytes, µs"), times.estimate(), AtMost(100.0));
    }

    println!(
        "{MAX_REQUESTS_PER_SECOND} requests per second with {keys} keys, during key generation and backups:"
    );
    let load = Load { proxy: &proxy, requests: &[encryption, decryption], rate: MAX_REQUESTS_PER_SECOND };
    let (mut cpu_shares, mut p99s, mut longest) = (Samples::default(), Samples::default(), 0.0_f64);
    neighbours.run_during(|| {
        for _ in 0..MIN_ROUNDS {
            let (before, start) = (cpu_time(&proxy), Instant::now());
            let mut latencies = load.run(Duration::from_secs(seconds));
            cpu_shares.0.push((cpu_time(&proxy) - before).as_secs_f64() / start.elapsed().as_secs_f64());
            let [median, p99, max] =
                [50, 99, 100].map(|percentile| percentile_ms(&mut latencies.service, percentile));
            let echo = percentile_ms(&mut latencies.echo, 99);
            println!(
                "  median {median:.2} ms, 99th percentile {p99:.2} ms (of a plain TCP echo: {echo:.2} ms)"
            );
            p99s.0.push(p99);
            longest = longest.max(max);
        }
    });
    targets.check("CPU use, in cores", cpu_shares.estimate(), AtMost(0.5));
    targets.check("Latency, 99th percentile, ms", p99s.estimate(), AtMost(5.0));
    targets.check("Latency, maximum, ms", longest, AtMost(KMS_TIMEOUT_MS));
    targets.finish()
}
