//! Cluster stress test: applications on three hosts generate, modify, use and destroy keys, while hosts, agents and
//! etcd members are partitioned, slowed, frozen and killed at random. `ci/soak` runs it for minutes. `SOAK_SECONDS`
//! sets the duration, and `SOAK_SEED` the random seed.

mod remote_clients;

use crate::support::TestCluster;
use crate::support::storm::run_storm;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::seeded_rng::SeededRng;
use std::time::Duration;

/// Injects one random fault, waits for a while, and repairs it. No other thread may start or stop replication agents or
/// etcd members meanwhile.
fn inject_random_fault(hosts: &mut TestCluster, rng: &mut SeededRng) {
    let (host, member) = (rng.next_below(3), rng.next_below(3));
    let fault_duration = Duration::from_millis(100 + rng.next_below(1500) as u64);
    match rng.next_below(8) {
        0 => hosts.proxies[host].cut(),
        1 => hosts.proxies[host].hold(Direction::Request),
        2 => hosts.proxies[host].hold(Direction::Response),
        3 => hosts.proxies[host].add_latency(Duration::from_millis(200)),
        4 => hosts.kill_agent(host),
        5 => hosts.etcd.kill_member(member),
        6 => hosts.etcd.freeze_member(member),
        _ => hosts.etcd.compact(),
    }
    std::thread::sleep(fault_duration);
    hosts.proxies[host].heal();
    if hosts.is_agent_dead(host) {
        hosts.spawn_agent(host);
    }
    hosts.etcd.revive_member(member);
}

#[test]
fn a_storm() {
    run_storm(&mut TestCluster::new(), inject_random_fault);
}
