//! Fault injection tests for a cluster. Hosts, agents and etcd members are killed, partitioned, out of disk space,
//! slow, rolled back, misconfigured or malicious. After each fault the hosts must converge, with all acknowledged
//! changes present and no destroyed record resurrected.

#[path = "cluster_faults/among_writers.rs"]
mod among_writers;
#[path = "cluster_faults/conflicts.rs"]
mod conflicts;
#[path = "cluster_faults/engine.rs"]
mod engine;
#[path = "cluster/hosts.rs"]
#[allow(dead_code)]
mod hosts;
#[path = "cluster_faults/members.rs"]
mod members;
#[path = "cluster_faults/partitions.rs"]
mod partitions;
#[path = "cluster_faults/power.rs"]
mod power;
#[path = "cluster_faults/refused.rs"]
mod refused;
#[path = "cluster_faults/strikes.rs"]
mod strikes;
#[path = "cluster_faults/writers.rs"]
mod writers;

use hosts::{A, Hosts};
use std::time::Instant;

/// A fault's name, and the function that causes it.
type Fault = (&'static str, fn(&mut Hosts));

/// Runs all faults on one cluster, so each starts from the state that the earlier ones left. The environment variable
/// `FAULT` selects the faults whose names contain it; `|` separates alternatives.
#[test]
fn a_cluster_survives() {
    let begun = Instant::now();
    let mut hosts = Hosts::with(&["--quota-backend-bytes", "25165824", "--max-txn-ops", "20000"]);
    println!("a cluster of three: {:?}", begun.elapsed());
    let user = hosts.user(A);
    hosts.pair(user, "constant");
    // The first fault disconnects a host, which must have the key by then.
    hosts.all_the_same();
    let faults: [Fault; 20] = [
        ("bad input", refused::bad_input),
        ("one-way partitions", partitions::one_way),
        ("flapping", partitions::flapping),
        ("a line that breaks for a moment", partitions::a_moment),
        ("members of etcd cut off from each other", members::cut_off),
        ("members of etcd that flap", members::flapping),
        ("slow etcd", partitions::slow),
        ("conflicts", conflicts::made_apart),
        ("a wrong clock", conflicts::a_wrong_clock),
        ("20 processes, and one that forks", writers::many_and_forking),
        ("the writer dies at every step", strikes::the_writer),
        ("members of etcd die at each word of a write", members::die_at_each_word),
        ("the agent dies around a send", strikes::around_a_send),
        ("the agent dies at every step", strikes::the_agent),
        ("a peer's disk is full", strikes::a_full_disk),
        ("members of etcd whose disks are full", members::full_disks),
        ("a host loses power", power::lost),
        ("an old copy of a file", engine::an_old_file),
        ("what an operator does", engine::an_operator),
        ("etcd full of foreign keys, and full", engine::full),
    ];
    let wanted = std::env::var("FAULT").unwrap_or_default();
    let wanted = |name: &str| wanted.split('|').any(|part| name.contains(part));
    for (name, fault) in faults.into_iter().filter(|(name, _)| wanted(name)) {
        let begun = Instant::now();
        fault(&mut hosts);
        hosts.all_the_same();
        println!("{name}: {:?}", begun.elapsed());
    }
}
