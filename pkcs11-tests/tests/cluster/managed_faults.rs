//! Fault injection tests for a cluster with a managed etcd. Daemons and etcd processes are killed or frozen, the network
//! is partitioned or slow, and disks are full, while applications create keys. The cluster must recover without an
//! operator, and no acknowledged key may be lost.

use crate::support::concurrent_writers::{AcknowledgedKeys, with_concurrent_writers};
use crate::support::managed_cluster::{ManagedCluster, fill_disk, free_disk, leader_first};
use crate::support::managed_network::run_in_namespaces;
use crate::support::{A, B, C, ThreeHosts};
use cryptoki_sys::*;
use pkcs11_tests::steps::select_faults;
use pkcs11_tests::wait::wait_until;
use std::time::{Duration, Instant};

/// Injects a fault and repairs it. The array is the host whose etcd leads, followed by the other two.
type Fault = fn(&ManagedCluster, [usize; 3], &AcknowledgedKeys<'_>);

const FAULTS: [(&str, Fault); 12] = [
    ("the leader's daemon dies", kill_leading_daemon),
    ("each etcd dies", kill_each_etcd),
    ("the leader is isolated", isolate_leader),
    ("a slow network", delay_packets),
    ("the leader's disk is full", fill_leading_disk),
    ("all daemons die at once", kill_all_daemons),
    ("the leader only sends", block_packets_to_leader),
    ("one link is cut", cut_one_link),
    ("an etcd loses its data", delete_etcd_data),
    ("the leader's etcd freezes", freeze_leading_etcd),
    ("the majority dies", kill_majority),
    ("each daemon restarts", restart_each_daemon),
];

/// Runs every third fault, or those that `STEPS` selects, on one cluster. `FAULT` selects faults by name instead.
#[test]
fn a_managed_cluster_survives() {
    run_in_namespaces("role_faults");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_faults() {
    let faults = match std::env::var("FAULT") {
        Ok(wanted) => {
            FAULTS.into_iter().filter(|(name, _)| wanted.split('|').any(|part| name.contains(part))).collect()
        }
        Err(_) => select_faults(FAULTS),
    };
    let mut cluster = ManagedCluster::start();
    for (name, fault) in faults {
        let (begun, hosts) = (Instant::now(), leader_first(&cluster.hosts));
        // An application on a full disk gets other errors than those that the writers accept.
        let writers = if name.contains("disk") { &hosts[1..] } else { &hosts[..] };
        with_concurrent_writers(&mut cluster, name, writers, |cluster, acknowledged| {
            acknowledged.wait_for_new_write(writers);
            fault(cluster, hosts, acknowledged);
            acknowledged.wait_for_new_write(writers);
        });
        println!("{name}: {:?}", begun.elapsed());
    }
}

/// Asserts that these hosts receive every key acknowledged so far. The caller keeps the third host away, so that it
/// cannot send its keys again.
fn assert_keys_survive(cluster: &ManagedCluster, hosts: [usize; 2], acknowledged: &AcknowledgedKeys<'_>) {
    for label in acknowledged.labels() {
        for session in hosts.map(|host| cluster.user_session(host)) {
            wait_until(&format!("the key {label} arrives"), || {
                cluster.programs.find(session, &label).len() == 1
            });
        }
    }
}

/// Asserts that a host without a quorum acknowledges no key, and still signs.
fn assert_read_only(cluster: &ManagedCluster, host: usize, acknowledged: &AcknowledgedKeys<'_>) {
    let (programs, session) = (&cluster.programs, cluster.user_session(host));
    let created = programs.try_generate_pair(session, "without a quorum");
    assert!(matches!(created, Err(CKR_PENDING | CKR_TOKEN_WRITE_PROTECTED)), "{created:x?}");
    let key = acknowledged.labels().iter().find_map(|label| programs.find(session, label).pop());
    assert_eq!(programs.sign(session, key.expect("a key")), CKR_OK);
}

fn kill_leading_daemon(
    cluster: &ManagedCluster,
    [leader, one, other]: [usize; 3],
    keys: &AcknowledgedKeys<'_>,
) {
    cluster.hosts[leader].kill();
    keys.wait_for_new_write(&[one, other]);
    assert_keys_survive(cluster, [one, other], keys);
    cluster.hosts[leader].start();
}

fn kill_each_etcd(cluster: &ManagedCluster, hosts: [usize; 3], keys: &AcknowledgedKeys<'_>) {
    cluster.hosts[hosts[0]].kill_etcd();
    keys.wait_for_new_write(&hosts);
    cluster.hosts.iter().for_each(|host| host.kill_etcd());
}

fn kill_all_daemons(cluster: &ManagedCluster, _: [usize; 3], _: &AcknowledgedKeys<'_>) {
    let daemons = cluster.hosts.each_ref().map(|host| host.daemon().expect("a daemon"));
    daemons.iter().for_each(|daemon| daemon.signal(libc::SIGKILL));
    daemons.iter().for_each(|daemon| daemon.wait_for_exit());
    cluster.hosts.iter().for_each(|host| host.start());
}

/// Kills two hosts, and starts only the one that was not the leader. It and the survivor must have every key.
fn kill_majority(cluster: &ManagedCluster, [leader, one, survivor]: [usize; 3], keys: &AcknowledgedKeys<'_>) {
    [leader, one].iter().for_each(|host| cluster.hosts[*host].kill());
    assert_read_only(cluster, survivor, keys);
    cluster.hosts[one].start();
    keys.wait_for_new_write(&[one, survivor]);
    assert_keys_survive(cluster, [one, survivor], keys);
    cluster.hosts[leader].start();
}

fn restart_each_daemon(cluster: &ManagedCluster, hosts: [usize; 3], keys: &AcknowledgedKeys<'_>) {
    for host in hosts {
        cluster.hosts[host].stop();
        cluster.hosts[host].start();
        keys.wait_for_new_write(&hosts);
    }
}

fn freeze_leading_etcd(
    cluster: &ManagedCluster,
    [leader, one, other]: [usize; 3],
    keys: &AcknowledgedKeys<'_>,
) {
    let etcd = cluster.hosts[leader].etcd_process().expect("a running etcd");
    etcd.signal(libc::SIGSTOP);
    // The frozen etcd's own host continues through another voter.
    keys.wait_for_new_write(&[leader, one, other]);
    etcd.signal(libc::SIGCONT);
}

fn delete_etcd_data(cluster: &ManagedCluster, [leader, ..]: [usize; 3], _: &AcknowledgedKeys<'_>) {
    let host = &cluster.hosts[leader];
    host.kill();
    std::fs::remove_dir_all(host.directory().join("token.etcd/work/data")).expect("delete etcd's data");
    host.start();
}

fn isolate_leader(cluster: &ManagedCluster, [leader, one, other]: [usize; 3], keys: &AcknowledgedKeys<'_>) {
    cluster.network.isolate(leader);
    assert_read_only(cluster, leader, keys);
    keys.wait_for_new_write(&[one, other]);
    assert_keys_survive(cluster, [one, other], keys);
    cluster.network.heal();
}

fn block_packets_to_leader(
    cluster: &ManagedCluster,
    [leader, one, other]: [usize; 3],
    keys: &AcknowledgedKeys<'_>,
) {
    [one, other].iter().for_each(|host| cluster.network.block_direction(*host, leader));
    assert_read_only(cluster, leader, keys);
    keys.wait_for_new_write(&[one, other]);
    assert_keys_survive(cluster, [one, other], keys);
    cluster.network.heal();
}

/// Cuts the link between the leader and one follower. Both still reach the third host, so all three can write.
fn cut_one_link(cluster: &ManagedCluster, [leader, one, _]: [usize; 3], keys: &AcknowledgedKeys<'_>) {
    cluster.network.cut(leader, one);
    keys.wait_for_new_write(&[A, B, C]);
    cluster.network.heal();
}

/// Sets a round-trip time of 200 ms. A restarted host must then also establish its connections over that network.
fn delay_packets(cluster: &ManagedCluster, hosts: [usize; 3], keys: &AcknowledgedKeys<'_>) {
    cluster.network.add_latency(Duration::from_millis(100));
    keys.wait_for_new_write(&hosts);
    cluster.hosts[hosts[1]].kill();
    cluster.hosts[hosts[1]].start();
    keys.wait_for_new_write(&hosts);
    cluster.network.heal();
}

/// Fills the leader's disk. Its etcd has reserved space, so it is also killed, and must then start on the full disk. The
/// daemon must keep running, and recover once there is room.
fn fill_leading_disk(
    cluster: &ManagedCluster,
    [leader, one, other]: [usize; 3],
    keys: &AcknowledgedKeys<'_>,
) {
    let daemon = cluster.hosts[leader].daemon().expect("a daemon");
    fill_disk(&cluster.hosts[leader]);
    keys.wait_for_new_write(&[one, other]);
    cluster.hosts[leader].kill_etcd();
    keys.wait_for_new_write(&[one, other]);
    assert_keys_survive(cluster, [one, other], keys);
    free_disk(&cluster.hosts[leader]);
    assert!(!daemon.has_exited(), "the daemon should survive a full disk");
}
