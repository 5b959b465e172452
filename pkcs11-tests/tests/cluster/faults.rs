//! Fault injection tests for a cluster. Hosts, agents and etcd members are killed, partitioned, out of disk space,
//! slow, rolled back, misconfigured or malicious. After each fault the hosts must converge, with all acknowledged
//! changes present and no destroyed record resurrected.

mod conflicts;
mod crashes;
mod invalid_input;
mod members;
mod out_of_band;
mod partitions;
mod power;
mod writers;

use crate::support::{A, TestCluster};
use std::time::Instant;

/// The name of a fault scenario, and the function that runs it.
type FaultScenario = (&'static str, fn(&mut TestCluster));

/// Runs all faults on one cluster, so each starts from the state that the earlier ones left. The environment variable
/// `FAULT` selects the faults whose names contain it; `|` separates alternatives.
#[test]
fn a_cluster_survives() {
    let begun = Instant::now();
    let mut hosts =
        TestCluster::with_etcd_options(&["--quota-backend-bytes", "25165824", "--max-txn-ops", "20000"]);
    println!("a cluster of three: {:?}", begun.elapsed());
    let user = hosts.user(A);
    hosts.generate_pair(user, "constant");
    // Wait for the key to replicate, because an early scenario disconnects a host and expects it to have the key.
    hosts.assert_all_converged();
    let faults: [FaultScenario; 21] = [
        ("bad input", invalid_input::check_invalid_input_is_rejected),
        ("a line that breaks at each step of a full resync", partitions::check_interrupted_resync),
        ("one-way partitions", partitions::check_one_way_partition),
        ("flapping", partitions::check_flapping_connection),
        ("a line that breaks for a moment", partitions::check_brief_disconnect),
        ("members of etcd cut off from each other", members::check_etcd_quorum_loss),
        ("members of etcd that flap", members::check_flapping_etcd_links),
        ("slow etcd", partitions::check_high_latency),
        ("conflicts", conflicts::check_conflicts_during_partition),
        ("a wrong clock", conflicts::check_clock_skew),
        ("20 processes, and one that forks", writers::check_parallel_and_forking_writers),
        ("the writer dies at every step", crashes::check_writer_crash_at_each_file_operation),
        ("members of etcd die at each word of a write", members::kill_etcd_member_at_each_message),
        ("the agent dies around a send", crashes::check_agent_crash_during_etcd_request),
        ("the agent dies at every step", crashes::check_agent_crash_at_each_file_operation),
        ("a peer's disk is full", crashes::check_agent_recovers_from_full_disk),
        ("members of etcd whose disks are full", members::check_full_etcd_disks),
        ("a host loses power", power::check_power_failure),
        ("an old copy of a file", out_of_band::check_token_file_rollback),
        ("what an operator does", out_of_band::check_manual_etcd_changes),
        ("etcd full of foreign keys, and full", out_of_band::check_junk_keys_and_exhausted_quota),
    ];
    let wanted = std::env::var("FAULT").unwrap_or_default();
    let wanted = |name: &str| wanted.split('|').any(|part| name.contains(part));
    for (name, fault) in faults.into_iter().filter(|(name, _)| wanted(name)) {
        let begun = Instant::now();
        fault(&mut hosts);
        hosts.assert_all_converged();
        println!("{name}: {:?}", begun.elapsed());
    }
}
