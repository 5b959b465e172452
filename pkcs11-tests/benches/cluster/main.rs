//! The cluster benchmark (`ci/bench cluster`). Runs three hosts and three etcd members on this machine. The baseline is
//! a bare etcd client, built from `src/replication/etcd_client.rs`, whose runs alternate with Strongroom's. Prints the
//! ratios. Only with `--against` does a missed target fail it. A cluster with a managed etcd is compared with one that
//! has an external etcd.
//!
//! Usage: `cluster MODULE.so [RECORDS]`, or `cluster MODULE.so --against EARLIER.so` to compare two builds instead. The
//! `strongroom` executable must be in the same directory as its module.

mod bare;
mod hosts;
mod managed;
mod work;

use hosts::Hosts;
use pkcs11_tests::etcd::Etcd;
use pkcs11_tests::targets::PerformanceTargets;
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).filter(|argument| !argument.starts_with("--"));
    let module = arguments.next().expect("usage: cluster MODULE.so [RECORDS]");
    // For profiling: `ONLY=stream`, for example, runs only that benchmark and its prerequisites.
    let only = std::env::var("ONLY").unwrap_or_default();
    let is_selected = |name: &str| only.is_empty() || only.split(',').any(|one| one == name);
    println!("Three hosts and three etcd members run on this machine.");
    // SAFETY: this process has no other thread yet.
    unsafe { std::env::set_var("STRONGROOM_MODULE", &module) };
    if std::env::args().any(|argument| argument == "--against") {
        let earlier = arguments.next().expect("the earlier build's module");
        let mut targets = PerformanceTargets::against_earlier_build();
        managed::compare_builds([module.as_ref(), earlier.as_ref()], &mut targets);
        return targets.finish();
    }
    let mut targets = PerformanceTargets::goals();
    let records: usize = arguments.next().map_or(100_000, |number| number.parse().expect("a number"));
    if is_selected("managed") {
        managed::measure_setup_and_latency(module.as_ref(), &mut targets);
    }
    let mut hosts = Hosts::new(module.as_ref(), Etcd::start);
    if is_selected("latency") {
        work::measure_latency(&mut hosts, &mut targets);
    }
    if is_selected("stream") || is_selected("catch-up") || is_selected("join") {
        work::measure_send_throughput(&mut hosts, records, &mut targets);
    }
    if is_selected("catch-up") {
        work::measure_catch_up(&mut hosts, records, &mut targets);
    }
    if is_selected("join") {
        work::measure_join(&mut hosts, records, &mut targets);
    }
    if is_selected("signing") {
        work::measure_signing_under_replication(&mut hosts, records.min(10_000), &mut targets);
    }
    targets.finish()
}
