//! A host with many unsent changes and a slow link to etcd.

use crate::support::{C, TestCluster};
use pkcs11_tests::wait::wait_at_most;
use std::time::Duration;

/// To compare digests, a host reads the old version of each unsent record from etcd. That must leave it time to send them.
#[test]
fn long_outbox_is_sent_over_a_slow_link() {
    let mut hosts = TestCluster::new();
    // C's changes do not wait for etcd.
    hosts.stop_agent(C);
    let user = hosts.user(C);
    (0..1500).for_each(|number| hosts.generate_pair(user, &format!("unsent-{number}")));
    assert!(hosts.status(C)["pending"].as_u64() >= Some(3000));
    hosts.proxies[C].add_latency(Duration::from_millis(100));
    hosts.start_agent(C);
    wait_at_most(Duration::from_secs(120), "the outbox is empty", || hosts.status(C)["pending"] == 0);
}
