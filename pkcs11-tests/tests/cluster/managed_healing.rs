//! Tests of the time between a fault of a managed cluster and the end of its healing.

use crate::support::managed_cluster::{attach_disk, fill_disk, free_disk, leader_first};
use crate::support::managed_network::run_in_namespaces;
use crate::support::virtual_machines::healing::attach_freezable_disk;
use crate::support::virtual_machines::{
    ETCD_DATABASE, STALENESS_BOUND, VirtualMachines, etcd_row, set_service_option, tests_in_namespaces,
};
use crate::support::{A, B, C};
use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::cli::{self, RunCommand, assert_contains, words};
use pkcs11_tests::formats::earlier_release;
use pkcs11_tests::keys::bytes;
use pkcs11_tests::managed::{ManagedHost, form_cluster, start_cluster, wait_until_converged};
use pkcs11_tests::network::{self, RecordingProxy, load_client_module, load_module_copy};
use pkcs11_tests::wait::wait_until;
use serde_json::Value;
use std::time::{Duration, Instant};

const ROTATE: &[&str] = &["cluster", "rotate"];

tests_in_namespaces! {
    clients_avoid_reverted_hosts: 3,
    last_host_serves_and_names_one_command_after_its_witness_has_died: 3,
    host_that_is_reverted_on_a_full_disk_heals_once_it_has_space: 3,
    epoch_that_begins_twice_is_replaced_without_the_removed_host: 4,
    revert_revives_no_request: 3,
    voter_with_an_older_database_is_replaced: 3,
}

fn clients_avoid_reverted_hosts(cluster: &mut VirtualMachines) {
    cluster.revert_under_client(&[A], B);
    cluster.revert_under_client(&[B, C], A);
}

fn last_host_serves_and_names_one_command_after_its_witness_has_died(cluster: &mut VirtualMachines) {
    let client = cluster.enroll_client(A);
    let key = cluster.create_key(A);
    let images = cluster.copy_disks_together(&[A]);
    cluster.hosts[C].kill();
    cluster.start_reverted(A, &images[0]);
    // The service samples its state, and so would log no refusal that the witness's death ends at once.
    wait_until("the host refuses clients", || {
        cluster.hosts[A].log().contains("the host refuses remote clients")
    });
    cluster.hosts[B].kill();
    wait_until("the host has noticed, and no longer refuses clients", || {
        let log = cluster.hosts[A].log();
        log.rfind("this host is stale") > log.rfind("the host refuses remote clients")
    });
    cluster.assert_client_signs(&client, &key);
    let status = cluster.hosts[A].run(&["cluster", "status"]);
    let remedy = "cluster recover --remove hsm-b,hsm-c";
    assert!(status.contains(remedy) && !status.contains("cluster remove"), "{status}");
    cluster.members = vec![A];
    cluster.hosts[A].run(&words(remedy));
    wait_until("the host is fresh", || cluster.is_fresh(A));
    let nothing = tempfile::tempdir().expect("a directory");
    let reconcile = ["audit", "reconcile", &key, nothing.path().to_str().expect("text")];
    assert_contains(&cluster.hosts[A].run_expecting_failure(&reconcile), "since a snapshot were lost");
}

fn host_that_is_reverted_on_a_full_disk_heals_once_it_has_space(cluster: &mut VirtualMachines) {
    let client = cluster.enroll_client(A);
    let withdrawn = cluster.create_key(A);
    let images = cluster.copy_disks_together(&[A]);
    cluster.withdraw_key(B, &withdrawn);
    let new = cluster.create_key(B);
    cluster.hosts[C].kill();
    cluster.hosts[A].restore_disk(&images[0]);
    fill_disk(&cluster.hosts[A]);
    cluster.hosts[A].start();
    cluster.hosts[B].wait_for_status("it names the full disk", |status| {
        status["problems"].to_string().contains("the disk of hsm-a") && status["stale_reason"].is_string()
    });
    cluster.assert_client_is_current(&client, &withdrawn, &new);
    cluster.hosts[C].start();
    free_disk(&cluster.hosts[A]);
    cluster.wait_until_healed();
}

/// The reverted hosts give the second secret to the host that only the witness knows to be removed.
fn epoch_that_begins_twice_is_replaced_without_the_removed_host(cluster: &mut VirtualMachines) {
    let removed = cluster.members.pop().expect("a fourth host");
    cluster.hosts[removed].kill();
    cluster.begin_epoch_twice(C, [&["cluster", "remove", "hsm-d"], ROTATE]);
    assert!(
        cluster.member_hosts().any(|host| host.log().contains("epoch 3 replaces the one that began twice"))
    );
}

fn revert_revives_no_request(cluster: &mut VirtualMachines) {
    let at = |arguments: &[&str]| cluster.hosts[A].command(arguments);
    let approvers = Approvers::with_two_of_three_quorum(&at);
    let people = &approvers.names()[..2];
    let [spent, cancelled] = ["user create first", "user create mole --role CO"].map(words);
    approvers.approve(&at, &request(&at, &spent), people);
    let unsigned = request(&at, &cancelled);
    let images = cluster.copy_disks_together(&[A]);
    at(&spent).expect_success();
    at(&["approval", "cancel", &unsigned]).expect_success();
    approvers.run_approved(&at, people, &words("user delete first"));

    cluster.start_reverted(A, &images[0]);
    approvers.approve_command(&at, &unsigned, people).expect_failure();
    cluster.wait_until_healed();
    for act in [spent, cancelled] {
        assert_contains(&cluster.hosts[A].run_expecting_failure(&act), "has no request");
    }
}

/// The voter is at the current position of the log, and the others have compacted its revision.
fn voter_with_an_older_database_is_replaced(cluster: &mut VirtualMachines) {
    let path = cluster.hosts[C].directory().join(ETCD_DATABASE);
    cluster.hosts[C].stop();
    let mut older = std::fs::read(&path).expect("etcd's database");
    cluster.hosts[C].start();
    let keys = [A, C].map(|host| cluster.create_key(host));
    let put = || cluster.hosts[A].etcdctl(&["put", "filler", "x", "-w=json"]).expect_success();
    let responses = Vec::from_iter((0..40).map(|_| put()));
    let last: Value = serde_json::from_str(&responses[39]).expect("JSON");
    cluster.hosts[A].etcdctl(&["compact", &last["header"]["revision"].to_string()]).expect_success();
    cluster.wait_until_healed();

    cluster.hosts[C].stop();
    let newer = std::fs::read(&path).expect("etcd's database");
    let index =
        find_log_positions(&newer).into_iter().map(|at| &newer[at..at + 8]).max().expect("a position");
    find_log_positions(&older).into_iter().for_each(|at| older[at..at + 8].copy_from_slice(index));
    std::fs::write(&path, older).expect("replace the database");
    cluster.hosts[C].start();
    cluster.suspend_key(A, &keys[0]);
    cluster.suspend_key(C, &keys[1]);
    std::thread::sleep(STALENESS_BOUND);
    cluster.assert_stale_or_refusing(C, &keys[0]);
    wait_until("the host finds the difference", || {
        cluster.hosts[C].log().contains("other contents than the majority")
    });
    cluster.wait_until_healed();
}

/// Returns the offsets of the big-endian numbers that say up to which entry a database has applied the log.
fn find_log_positions(database: &[u8]) -> Vec<usize> {
    const KEY: &[u8] = b"consistent_index";
    (KEY.len()..database.len()).filter(|end| database[..*end].ends_with(KEY)).collect()
}

#[test]
#[ignore = "needs root"]
fn as_root_a_hung_disk_is_a_failed_host() {
    run_in_namespaces("role_hung_disks");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_hung_disks() {
    let mut cluster = VirtualMachines::start_with(3, attach_freezable_disk);
    cluster.freeze_disk(leader_first(&cluster.hosts)[0], true);
    cluster.freeze_disk(leader_first(&cluster.hosts)[1], false);
    cluster.verify();
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn older_builds_heal_with_this_one_and_their_clients_avoid_it_meanwhile() {
    run_in_namespaces("role_mixed_releases");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_mixed_releases() {
    let mut cluster = VirtualMachines::start_with(3, |host| {
        attach_disk(host);
        let commit =
            [("hsm-b", "45dcdc83"), ("hsm-c", "656116e")].into_iter().find(|(name, _)| *name == host.name);
        host.program = commit.map(|(_, commit)| earlier_release(commit).join("strongroom"));
    });
    cluster.revert_under_client(&[A], B);
    cluster.run(A, ROTATE);
    cluster.verify();
}

#[test]
fn clients_avoid_a_host_that_is_reverted_to_before_its_cluster() {
    revert_to_before_the_cluster(&[], DialledBy::Everybody);
}

#[test]
fn clients_avoid_a_standalone_host_that_calls_itself_fresh() {
    revert_to_before_the_cluster(&[], DialledBy::Clients);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn older_builds_avoid_a_host_that_is_reverted_to_before_its_cluster() {
    revert_to_before_the_cluster(&["45dcdc83", "656116e"], DialledBy::Everybody);
}

/// Who reaches the reverted host. It learns of the revert only from members.
#[derive(Clone, Copy, PartialEq)]
enum DialledBy {
    Everybody,
    Clients,
}

fn revert_to_before_the_cluster(earlier_commits: &[&str], dialled_by: DialledBy) {
    let hosts = ["hsm-a", "hsm-b", "hsm-c"].map(ManagedHost::new);
    let [a, b, _] = &hosts;
    set_service_option(a, "listen", &a.address);
    a.run(&["init"]);
    a.create_key("gone");
    a.start();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let client = directory.path().join("config.toml");
    let invitation = a.run_for_json(&["client", "invite", "web"]);
    cli::run_for_json(&client, &["client", "join", invitation["line"].as_str().expect("a line")]);
    a.stop();
    let image = a.copy_disk();
    let config = std::fs::read(&a.config).expect("the configuration");
    form_cluster(&hosts);
    a.run(&words("key delete gone --yes --with-public"));
    b.wait_for_status("three voters have signed the member list", |status| {
        status["managed_etcd"]["live_voters"] == 3 && status["member_list"]["not_signed_by"][0].is_null()
    });
    wait_until_converged(&hosts.each_ref());
    cli::run_for_json(&client, &["client", "update"]);
    let program = load_client_module(&client);
    let session = program.user();
    let earlier_programs = Vec::from_iter(earlier_commits.iter().map(|commit| {
        let program = load_module_copy(&earlier_release(commit).join("libstrongroom.so"), &client);
        let session = program.user();
        (program, session)
    }));
    let assert_programs_are_current = |exempt_commits: &[&str]| {
        let gone = [bytes(cryptoki_sys::CKA_LABEL, b"gone")];
        let since = Instant::now();
        while since.elapsed() < 2 * STALENESS_BOUND {
            cli::strongroom(&client, &words("crypto sign gone --data text")).expect_failure();
            assert_eq!(program.find(session, &gone), Ok(Vec::new()));
            for ((program, session), commit) in earlier_programs
                .iter()
                .zip(earlier_commits)
                .filter(|(_, commit)| !exempt_commits.contains(commit))
            {
                assert_eq!(program.find(*session, &gone), Ok(Vec::new()), "{commit}");
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    };

    a.restore_disk(&image);
    std::fs::write(&a.config, config).expect("write the configuration");
    if dialled_by == DialledBy::Clients {
        let hidden = network::address();
        set_service_option(a, "listen", &hidden);
        RecordingProxy::for_clients_only(&a.address, &hidden);
    }
    a.start();
    let has_noticed = || a.run(&["host", "status"]).contains("dialled as a member");
    wait_until("the host notices the members", || dialled_by == DialledBy::Clients || has_noticed());
    assert_programs_are_current(&[]);
    // Now the members are stale, and 0.4.0 does not compare their member lists.
    hosts[C].kill();
    assert_programs_are_current(&["656116e"]);
    assert_contains(&cli::strongroom(&client, &["client", "status"]).expect_failure(), "cluster create");
    if dialled_by == DialledBy::Clients {
        assert!(!has_noticed());
        return;
    }
    hosts[C].start();
    a.stop();
    a.create();
    wait_until_converged(&hosts.each_ref());
    assert!(!a.has_key("gone"));
}

#[test]
fn etcd_without_a_quorum_is_not_down_and_stops_when_its_host_leaves() {
    let hosts: [ManagedHost; 3] = start_cluster();
    let a = &hosts[A];
    a.wait_for_status("three hosts vote", |status| status["managed_etcd"]["live_voters"] == 3);
    hosts.iter().for_each(ManagedHost::kill);
    a.start();
    a.wait_for_status("its etcd waits for a leader", |status| etcd_row(status, a)["state"] == "no leader");
    hosts[B].start();
    a.wait_until_connected();

    let back_up = |line: &str| {
        let mut command = a.command(&words(line));
        cli::combined_output(
            &command
                .current_dir(a.directory())
                .env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase")
                .run(),
        )
    };
    assert_contains(&back_up("backup create --out backup"), "encrypted for");
    assert_contains(&back_up("backup restore backup --new-cluster --force"), "has left its cluster");
    wait_until("the host stops its etcd", || a.etcd_process().is_none());
}
