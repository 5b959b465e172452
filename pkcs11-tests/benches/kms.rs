//! `ci/bench kms`: measures the CPU cost of `strongroom kms serve`, and its latency at AWS KMS's maximum request rate.
//! Exits with 1 if a performance target is missed.
//!
//! Usage: `kms [--quick]`. `STRONGROOM_MODULE` names the module; the `strongroom` command must be in the same
//! directory. Background load on the machine can only add latency, so the 99th percentile is taken from the best
//! ten-second window.

#[path = "../tests/keystore/mod.rs"]
mod keystore;
#[path = "kms/load.rs"]
mod load;
#[path = "kms/neighbours.rs"]
mod neighbours;
#[allow(dead_code)]
#[path = "cluster/promises.rs"]
mod promises;

use keystore::KeyStore;
use load::Load;
use neighbours::Neighbours;
use pkcs11_tests::kms::{Proxy, Request};
use promises::{Promises, costs_of, share};
use std::time::{Duration, Instant};

/// The maximum requests per second that KMS sends to a key store, unless AWS raises the quota.
const RATE: u32 = 1800;
/// The request timeout of KMS.
const PATIENCE_MS: f64 = 250.0;

fn processor(proxy: &Proxy) -> Duration {
    costs_of(proxy.process()).expect("the service runs").processor
}

/// Measures the service's CPU time per request, in microseconds.
fn cost(proxy: &Proxy, request: &Request, times: u32) -> f64 {
    let ask = |times: u32| {
        let one = || {
            let mut kms = proxy.connect();
            (0..times / 2).for_each(|_| assert_eq!(kms.ask(request).status, 200));
        };
        std::thread::scope(|scope| drop([scope.spawn(one), scope.spawn(one)]));
    };
    ask(times / 10);
    let before = processor(proxy);
    ask(times);
    (processor(proxy) - before).as_secs_f64() * 1e6 / f64::from(times)
}

fn main() {
    assert!(
        std::env::var_os("STRONGROOM_MODULE").is_some(),
        "the debug build is no measure: use ci/bench kms"
    );
    let quick = std::env::args().any(|argument| argument == "--quick");
    let (times, rounds, keys) = if quick { (4_000, 1, 500) } else { (40_000, 6, 10_000) };
    let mut promises = Promises::default();
    println!("KMS and its key store on one machine; load before: {}", promises::load());
    let house = KeyStore::new();
    let neighbours = Neighbours::new(&house.vault, keys);
    let proxy = house.serve();
    let encryption = house.pay.encrypt("orders", &[7; 32], Some(b"project=nile"));
    let encrypted = proxy.connect().ask(&encryption).fine();
    let decryption = house.pay.decrypt("orders", &encrypted, Some(b"project=nile"));

    println!("\nProcessor time, with {keys} keys on the token, TLS and two connections that stay:");
    promises.at_most("an encryption of 32 bytes, µs", cost(&proxy, &encryption, times), 100.0);
    promises.at_most("its decryption, µs", cost(&proxy, &decryption, times), 100.0);

    println!("\n{RATE} requests a second for {rounds} × 10 s, while keys are made and a backup runs:");
    let (before, begun) = (processor(&proxy), Instant::now());
    let load = Load { proxy: &proxy, requests: &[encryption, decryption], rate: RATE };
    let (mut quietest, mut longest) = (f64::INFINITY, 0.0_f64);
    neighbours.beside(|| {
        for _ in 0..rounds {
            let mut answers = load.run(Duration::from_secs(10));
            let [half, most, all] = [50, 99, 100].map(|of_hundred| share(&mut answers.service, of_hundred));
            let echo = share(&mut answers.echo, 99);
            println!("  half after {half:.2} ms, 99 of 100 after {most:.2} ms (a bare echo: {echo:.2} ms)");
            quietest = quietest.min(most);
            longest = longest.max(all);
        }
    });
    let used = (processor(&proxy) - before).as_secs_f64() / begun.elapsed().as_secs_f64();
    promises.at_most("share of a core", used, 0.5);
    promises.at_most("99 of 100 after ms, the best time", quietest, 5.0);
    promises.at_most("all after ms", longest, PATIENCE_MS);

    println!("\nload after: {}; {} promises broken", promises::load(), promises.broken);
    drop(proxy);
    std::process::exit(i32::from(promises.broken > 0));
}
