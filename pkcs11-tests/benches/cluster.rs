//! The cluster benchmark (`ci/bench cluster`). Runs three hosts and three etcd members on this machine. The baseline is
//! a bare etcd client, built from `src/replication/engine.rs`, whose runs alternate with Strongroom's. Prints the
//! ratios, and exits with 1 if a performance target is missed.
//!
//! Usage: `cluster MODULE.so [RECORDS]`. The `strongroom` executable must be in the same directory as the module.

#[path = "cluster/bare.rs"]
mod bare;
#[path = "cluster/hosts.rs"]
mod hosts;
#[path = "cluster/promises.rs"]
mod promises;
#[path = "cluster/work.rs"]
mod work;

use hosts::Hosts;
use promises::{Promises, load};

fn main() {
    let mut arguments = std::env::args().skip(1).filter(|argument| !argument.starts_with("--"));
    let module = arguments.next().expect("usage: cluster MODULE.so [RECORDS]");
    let records: usize = arguments.next().map_or(100_000, |number| number.parse().expect("a number"));
    // For profiling: `ONLY=stream`, for example, runs only that benchmark and its prerequisites.
    let only = std::env::var("ONLY").unwrap_or_default();
    let wanted = |name: &str| only.is_empty() || only.split(',').any(|one| one == name);
    let mut promises = Promises::default();
    println!("Three hosts, three members of etcd, one machine; load before: {}", load());
    let mut hosts = Hosts::new(module.as_ref());
    if wanted("latency") {
        work::latency(&mut hosts, &mut promises);
    }
    if wanted("stream") || wanted("catch-up") || wanted("join") {
        work::stream(&mut hosts, records, &mut promises);
    }
    if wanted("catch-up") {
        work::catch_up(&mut hosts, records, &mut promises);
    }
    if wanted("join") {
        work::join(&mut hosts, records, &mut promises);
    }
    if wanted("signing") {
        work::signing(&mut hosts, records.min(10_000), &mut promises);
    }
    println!("\nload after: {}; {} promises broken", load(), promises.broken);
    drop(hosts);
    std::process::exit(i32::from(promises.broken > 0));
}
