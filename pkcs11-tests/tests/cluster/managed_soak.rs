//! The cluster stress test on a managed etcd: daemons and etcd processes are killed, restarted and frozen at random, and
//! the network is partitioned and slowed. `ci/soak` runs it for minutes.

use crate::support::managed_cluster::ManagedCluster;
use crate::support::managed_network::run_in_namespaces;
use crate::support::storm::run_storm;
use pkcs11_tests::managed::Process;
use pkcs11_tests::seeded_rng::SeededRng;
use std::time::Duration;

#[test]
fn a_storm() {
    run_in_namespaces("role_storm");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_storm() {
    run_storm(&mut ManagedCluster::start(), inject_random_fault);
}

/// Injects one random fault, waits for a while, and repairs it. It does not wait for the cluster to recover, so faults
/// overlap.
fn inject_random_fault(cluster: &mut ManagedCluster, rng: &mut SeededRng) {
    let index = rng.next_below(3);
    let (host, other) = (&cluster.hosts[index], (index + 1 + rng.next_below(2)) % 3);
    let fault_duration = Duration::from_millis(100 + rng.next_below(3000) as u64);
    let (daemon, etcd) = (host.daemon(), host.etcd_process());
    assert!(daemon.is_some(), "the daemon of {} has exited by itself", host.name);
    let signal =
        |process: &Option<Process>, signal| process.iter().for_each(|process| process.signal(signal));
    let kind = rng.next_below(9);
    match kind {
        0 => host.kill(),
        1 => host.stop(),
        2 => signal(&etcd, libc::SIGKILL),
        3 => signal(&etcd, libc::SIGSTOP),
        4 => [&daemon, &etcd].iter().for_each(|process| signal(process, libc::SIGSTOP)),
        5 => cluster.network.isolate(index),
        6 => cluster.network.cut(index, other),
        7 => cluster.network.block_direction(index, other),
        _ => cluster.network.add_latency(Duration::from_millis(100)),
    }
    std::thread::sleep(fault_duration);
    cluster.network.heal();
    [&daemon, &etcd].iter().for_each(|process| signal(process, libc::SIGCONT));
    if host.daemon().is_none() {
        assert!(kind < 2, "the daemon of {} has exited by itself", host.name);
        host.start();
    }
}
