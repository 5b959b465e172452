//! Tests of what operators do to virtual machines: reverts to snapshots, clones and new addresses. Each event of
//! [`VirtualMachines`] makes its own checks. The suite `managed_model` runs the same events in random order.

use crate::support::managed_cluster::{fill_disk, free_disk, leader_first};
use crate::support::virtual_machines::NetworkStart::{Early, Late};
use crate::support::virtual_machines::{
    CloneAddress, ETCD_DATABASE, VirtualMachines, etcd_row, set_service_option, tests_in_namespaces,
};
use crate::support::{A, B, C};
use pkcs11_tests::cli::{RunCommand, combined_output};
use pkcs11_tests::managed::{ManagedHost, poll_slowly};
use pkcs11_tests::wait::wait_until;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};
use strongroom_managed::etcd::found_offline;
use strongroom_managed::layout::EtcdLayout;
use strongroom_model::Id;

/// How long a test watches for a false alarm. The slowest alarm, that of a clone, takes about 10 seconds.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(13);

tests_in_namespaces! {
    first_host_reverted_to_before_the_joins_leads_no_second_cluster: 1,
    reverted_follower_and_reverted_majority_vote_again: 3,
    reverted_voter_of_two_hosts_leaves_no_diverged_learner: 2,
    snapshots_may_predate_an_epoch_a_generation_and_a_removal: 3,
    single_host_with_damaged_etcd_data_names_the_command_that_loses_nothing: 1,
    founder_that_is_killed_before_its_etcd_starts_fills_it_afterwards: 2,
    lost_majority_is_replaced_although_the_sound_member_has_exited_once: 3,
    voter_whose_contents_differ_is_replaced: 3,
    running_clone_is_critical_until_it_stops: 3,
    one_command_reunites_hosts_that_have_all_moved: 3,
    reconnect_waits_for_hosts_that_publish_their_addresses_late: 2,
    status_shows_a_cut_link_and_a_wrong_published_address: 3,
    restarts_and_a_full_disk_replace_no_member_and_raise_no_alarm: 3,
}

fn first_host_reverted_to_before_the_joins_leads_no_second_cluster(cluster: &mut VirtualMachines) {
    let alone = cluster.take_snapshot(A);
    cluster.join(B);
    let with_learner = cluster.take_snapshot(A);
    cluster.join(C);
    cluster.revert(&[&alone], Late);
    cluster.revert(&[&with_learner], Late);
}

fn reverted_follower_and_reverted_majority_vote_again(cluster: &mut VirtualMachines) {
    let [_, follower, _] = leader_first(&cluster.hosts);
    let mut expected = read_etcd_identities(cluster);
    let snapshot = cluster.take_snapshot(follower);
    cluster.revert(&[&snapshot], Early);
    let identities = read_etcd_identities(cluster);
    assert_ne!(identities[follower].member, expected[follower].member, "it has forgotten its votes");
    expected[follower].member = identities[follower].member;
    assert_eq!(identities, expected, "a sound majority keeps its members and its generation");

    let snapshots = [A, B].map(|host| cluster.take_snapshot(host));
    cluster.revert(&snapshots.each_ref(), Late);
}

/// The voter would write other entries at positions of etcd's log that the learner has. A third host makes that learner vote.
fn reverted_voter_of_two_hosts_leaves_no_diverged_learner(cluster: &mut VirtualMachines) {
    let snapshot = cluster.take_snapshot(A);
    (0..3).for_each(|_| drop(cluster.create_key(A)));
    cluster.revert(&[&snapshot], Early);
    (0..12).for_each(|_| drop(cluster.create_key(A)));
    cluster.join(C);
    let key = cluster.create_key(B);
    cluster.withdraw_key(A, &key);
}

fn snapshots_may_predate_an_epoch_a_generation_and_a_removal(cluster: &mut VirtualMachines) {
    let [a, b, c] = [A, B, C].map(|host| cluster.take_snapshot(host));
    cluster.run(A, &["cluster", "rotate"]);
    cluster.revert(&[&c], Early);
    cluster.run(B, &["cluster", "recover", "--force"]);
    cluster.revert(&[&a], Late);
    cluster.remove(C);
    assert_eq!(cluster.hosts[A].status()["managed_etcd"]["voters"], 2, "no voter is demoted");
    cluster.revert(&[&b], Early);

    // A revert does not bring the removed host back.
    let (removed, identities) = (&cluster.hosts[C], read_etcd_identities(cluster));
    removed.restore_disk(&c.image);
    removed.start();
    wait_until("the removed host deletes its etcd", || {
        !removed.directory().join("token.etcd/work/data").exists()
    });
    let key = cluster.create_key(A);
    cluster.wait_until_healed();
    assert!(!cluster.is_fresh(C) && !cluster.hosts[C].has_key(&key));
    assert_eq!(read_etcd_identities(cluster), identities);
}

fn single_host_with_damaged_etcd_data_names_the_command_that_loses_nothing(cluster: &mut VirtualMachines) {
    let host = &cluster.hosts[A];
    host.kill();
    let database = host.directory().join(ETCD_DATABASE);
    let database = std::fs::File::options().write(true).open(database).expect("etcd's database");
    database.write_all_at(&[0xff; 1 << 17], 0).expect("damage the database");
    host.start();
    poll_slowly("the status names the command", || {
        let text = host.run(&["cluster", "status"]);
        if text.contains("cluster recover`: it fills a new etcd") { Ok(()) } else { Err(text) }
    });
    cluster.run(A, &["cluster", "recover"]);
}

fn founder_that_is_killed_before_its_etcd_starts_fills_it_afterwards(cluster: &mut VirtualMachines) {
    let founder = &cluster.hosts[A];
    let state = read_state_file(founder);
    let member = Id::parse(state["host"].as_str().expect("the host").as_bytes()).expect("an ID");
    founder.kill();
    // A founder first stores this state.
    found_offline(&EtcdLayout::of_token(&founder.token_file()), member).expect("found a generation");
    founder.start();
    cluster.wait_until_healed();
    assert_ne!(read_etcd_identities(cluster)[B].generation, state["generation"]);
}

fn lost_majority_is_replaced_although_the_sound_member_has_exited_once(cluster: &mut VirtualMachines) {
    for host in &cluster.hosts[..C] {
        host.kill();
        std::fs::remove_dir_all(host.directory().join("token.etcd/work/data")).expect("delete etcd's data");
    }
    cluster.hosts[C].kill_etcd();
    cluster.hosts[..C].iter().for_each(ManagedHost::start);
    cluster.wait_until_healed();
}

/// etcd's database has no checksums, so the voter runs normally with the altered value.
fn voter_whose_contents_differ_is_replaced(cluster: &mut VirtualMachines) {
    const VALUE: &str = "a value that only this test writes";
    let (mut expected, host) = (read_etcd_identities(cluster), &cluster.hosts[C]);
    host.etcdctl(&["put", "marker", VALUE]).expect_success();
    host.stop();
    let path = host.directory().join(ETCD_DATABASE);
    let mut database = std::fs::read(&path).expect("etcd's database");
    for start in 0..database.len() {
        if database[start..].starts_with(VALUE.as_bytes()) {
            database[start] = b'A';
        }
    }
    std::fs::write(&path, database).expect("alter the database");
    host.start();
    wait_until("the host finds the difference", || host.log().contains("other contents than the majority"));
    cluster.wait_until_healed();
    let identities = read_etcd_identities(cluster);
    assert_ne!(identities[C].member, expected[C].member);
    expected[C].member = identities[C].member;
    assert_eq!(identities, expected, "the other voters keep their members");
}

fn running_clone_is_critical_until_it_stops(cluster: &mut VirtualMachines) {
    cluster.run_clone(C, CloneAddress::Original);
    cluster.run_clone(B, CloneAddress::Own);
}

fn one_command_reunites_hosts_that_have_all_moved(cluster: &mut VirtualMachines) {
    let (identities, old_address) = (read_etcd_identities(cluster), cluster.hosts[B].address.clone());
    cluster.renumber(&[A, B, C]);
    let (a, b) = (&cluster.hosts[A], &cluster.hosts[B]);
    // One address refuses the connection, and the other does not respond.
    for mistyped in [&with_wrong_port(b), &old_address] {
        let output = a.command(&["cluster", "reconnect", mistyped]).run();
        assert_eq!(output.status.code(), Some(1), "{mistyped}: {}", combined_output(&output));
    }
    a.wait_for_status("it still dials the old address, and says why that fails", |status| {
        let row = etcd_row(status, b);
        row["address"] == old_address && row["dial_error"].is_string() && row["responds"] == false
    });
    cluster.reconnect(A);
    // The new addresses have been stored.
    cluster.reset(&[A, B, C]);
    wait_until_checks_pass(cluster);
    assert_eq!(read_etcd_identities(cluster), identities);
}

fn reconnect_waits_for_hosts_that_publish_their_addresses_late(cluster: &mut VirtualMachines) {
    // A service publishes its address only when it holds this lock.
    let locks = [A, B].map(|host| {
        cluster.hosts[host].kill();
        let lock =
            File::open(cluster.hosts[host].directory().join("token.address-lock")).expect("the lock file");
        lock.lock().expect("take the lock");
        lock
    });
    cluster.renumber(&[A, B]);
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(2));
        drop(locks);
    });
    cluster.reconnect(A);
}

fn status_shows_a_cut_link_and_a_wrong_published_address(cluster: &mut VirtualMachines) {
    let [leader, one, other] = leader_first(&cluster.hosts);
    cluster.network.cut(one, other);
    for host in [one, other, leader] {
        cluster.hosts[host].wait_for_status("no failure is tolerated", |status| {
            status["managed_etcd"]["tolerated_failures"] == 0
        });
    }
    cluster.network.heal();
    cluster.wait_until_healed();

    let (host, wrong) = (&cluster.hosts[one], with_wrong_port(&cluster.hosts[one]));
    let publish = |address: &str| {
        host.stop();
        set_service_option(host, "advertise", address);
        host.start();
    };
    publish(&wrong);
    cluster.hosts[leader].wait_for_status("it warns of the address, although the host responds", |status| {
        let (row, (code, line)) = (etcd_row(status, host), cluster.run_check(leader));
        row["responds"] == true && row["dial_error"].is_string() && code == 1 && line.contains(&wrong)
    });
    publish(&host.address);
    wait_until_checks_pass(cluster);
}

fn restarts_and_a_full_disk_replace_no_member_and_raise_no_alarm(cluster: &mut VirtualMachines) {
    let identities = read_etcd_identities(cluster);
    cluster.member_hosts().for_each(ManagedHost::stop);
    cluster.member_hosts().for_each(ManagedHost::start);
    cluster.wait_until_healed();
    cluster.reset(&[A, B, C]);
    cluster.reset(&[B]);

    // The host first runs without being able to store its progress, and then starts from what it has stored.
    fill_disk(&cluster.hosts[C]);
    cluster.create_key(A);
    assert_no_alarm_for_a_while(cluster);
    cluster.hosts[C].kill();
    cluster.hosts[C].start();
    assert_no_alarm_for_a_while(cluster);
    free_disk(&cluster.hosts[C]);
    cluster.wait_until_healed();
    wait_until_checks_pass(cluster);
    assert_eq!(read_etcd_identities(cluster), identities);
}

#[derive(Debug, PartialEq)]
struct EtcdIdentity {
    generation: Value,
    member: u64,
}

fn read_state_file(host: &ManagedHost) -> Value {
    let text = std::fs::read(host.directory().join("token.etcd/state.json")).expect("the state file");
    serde_json::from_slice(&text).expect("JSON")
}

fn read_etcd_identities(cluster: &VirtualMachines) -> Vec<EtcdIdentity> {
    let read = |host: &ManagedHost| {
        let mut state = read_state_file(host);
        let member = state["etcd_member"].as_u64().expect("a member of etcd");
        EtcdIdentity { generation: state["generation"].take(), member }
    };
    cluster.member_hosts().map(read).collect()
}

/// Asserts that the first host reports no clone and no rejected value.
fn assert_no_alarm_for_a_while(cluster: &VirtualMachines) {
    let since = Instant::now();
    while since.elapsed() < OBSERVATION_PERIOD {
        let status = cluster.hosts[A].status();
        let has_clone = cluster.member_hosts().any(|host| !etcd_row(&status, host)["copies"][0].is_null());
        let has_rejected =
            status["members"].as_array().expect("members").iter().any(|row| row["refused"] != 0);
        assert!(!has_clone && !has_rejected, "a false alarm: {status:#}");
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn wait_until_checks_pass(cluster: &VirtualMachines) {
    for &host in &cluster.members {
        poll_slowly(&format!("the check of {} passes", cluster.hosts[host].name), || {
            match cluster.run_check(host) {
                (0, _) => Ok(()),
                (_, line) => Err(line),
            }
        });
    }
}

fn with_wrong_port(host: &ManagedHost) -> String {
    host.address.replace(":9466", ":9646")
}
