//! Out-of-band changes to etcd and to token files: records are compacted, rolled back or deleted, or etcd runs out of
//! space.

use super::partitions::assert_keys_on_all_hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::formats::copy_files;
use pkcs11_tests::keys::bytes;
use pkcs11_tests::wait::poll_until_some;

/// Replaces host C's token files with an old copy. Checks that C recovers its later writes from the other hosts, and
/// that destroyed keys stay destroyed.
pub fn check_token_file_rollback(hosts: &mut TestCluster) {
    let user = hosts.user(C);
    for label in ["old-kept", "old-destroyed", "old-changed"] {
        hosts.generate_pair(user, label);
    }
    hosts.assert_all_converged();
    let (directory, copy) =
        (hosts.file(C).parent().expect("the parent directory").to_owned(), hosts.directory().join("old"));
    hosts.stop_agent(C);
    hosts.without_module(|| copy_files(&directory, &copy));
    let data = |hosts: &TestCluster, host, words: &[&str]| {
        let output = hosts.strongroom(host, words, "");
        serde_json::from_str::<serde_json::Value>(output.lines().next().expect("a line")).expect("JSON")["data"].take()
    };
    let copied = data(hosts, C, &["--json", "verify"])["entries"].as_u64().expect("a count");
    hosts.start_agent(C);
    let user = hosts.user(C);
    hosts.generate_pair(user, "younger-than-the-copy");
    let of = |session, label: &str| hosts.find(session, label)[0];
    assert_eq!(hosts.destroy(user, of(user, "old-destroyed")), CKR_OK);
    assert_eq!(hosts.set_attributes(user, of(user, "old-changed"), &[bytes(CKA_ID, b"changed")]), CKR_OK);
    hosts.assert_all_converged();
    poll_until_some("c reports entries that the copy lacks", || {
        let status = data(hosts, A, &["--json", "cluster", "status"]);
        let row = status["members"].as_array()?.iter().find(|row| row["name"] == "c")?;
        (row["audit_entries"].as_u64()? > copied).then_some(())
    });
    hosts.stop_agent(C);
    hosts.without_module(|| {
        std::fs::remove_dir_all(&directory).expect("remove the directory");
        copy_files(&copy, &directory);
    });
    // While host C still has the old file, it modifies two keys. One was destroyed after the copy was taken, and the
    // other had the same attribute changed.
    let user = hosts.user(C);
    for label in ["old-destroyed", "old-changed"] {
        assert_eq!(
            hosts.set_attributes(user, hosts.find(user, label)[0], &[bytes(CKA_ID, b"by the copy")]),
            CKR_OK
        );
    }
    // `cluster status` reports that this host was rolled back, and does not report the other hosts as diverged.
    let output = hosts.strongroom(C, &["cluster", "status"], "");
    assert!(output.contains("this host's file is an older copy") && !output.contains("differs"), "{output}");
    hosts.start_agent(C);
    assert!(
        hosts.log(C).contains("but the log does not contain it: its file was rolled back"),
        "{}",
        hosts.log(C)
    );
    assert_keys_on_all_hosts(hosts, &["old-kept", "old-changed", "younger-than-the-copy"]);
    for host in [A, B, C] {
        let user = hosts.user(host);
        poll_until_some("it stays destroyed", || hosts.find(user, "old-destroyed").is_empty().then_some(()));
    }
}

fn partition_all(hosts: &TestCluster) {
    hosts.proxies.iter().for_each(|proxy| proxy.cut());
    [A, B, C].iter().for_each(|host| drop(hosts.wait_until_disconnected(*host)));
}

fn heal_all(hosts: &TestCluster) {
    [A, B, C].iter().for_each(|host| hosts.heal(*host));
}

/// Returns the etcd key that stores the private key with this label. The label is looked up on host A.
fn etcd_key_of(hosts: &TestCluster, label: &str) -> String {
    let key = hosts.find(hosts.user(A), label)[0];
    format!("{}r/{}", hosts.etcd_prefix(), hosts.unique_id(key))
}

pub fn check_manual_etcd_changes(hosts: &mut TestCluster) {
    check_compaction_during_partition(hosts);
    check_replayed_and_reordered_values(hosts);
    check_deletion_during_partition(hosts);
    check_deletion_of_whole_token_from_etcd(hosts);
    check_etcd_snapshot_restore(hosts);
}

/// Compacts etcd's history past the last revision that the partitioned host C has read. C must still catch up.
fn check_compaction_during_partition(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.generate_pair(user, "compacted-destroyed");
    let there = hosts.user(C);
    poll_until_some("C has it", || hosts.find(there, "compacted-destroyed").first().copied());
    hosts.partition(C);
    hosts.generate_pair(user, "compacted-made");
    assert_eq!(hosts.destroy(user, hosts.find(user, "compacted-destroyed")[0]), CKR_OK);
    hosts.etcd.compact();
    hosts.heal(C);
    poll_until_some("C hears of it", || hosts.find(there, "compacted-destroyed").is_empty().then_some(()));
    assert_keys_on_all_hosts(hosts, &["compacted-made"]);
}

fn check_replayed_and_reordered_values(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.generate_pair(user, "replayed");
    hosts.generate_pair(user, "dead");
    let (replayed, dead) = (etcd_key_of(hosts, "replayed"), etcd_key_of(hosts, "dead"));
    let mut values = vec![(dead.clone(), hosts.etcd.get(&dead))];
    for round in 0..3 {
        values.push((replayed.clone(), hosts.etcd.get(&replayed)));
        let key = hosts.find(user, "replayed")[0];
        assert_eq!(hosts.set_attributes(user, key, &[bytes(CKA_ID, &[round])]), CKR_OK);
    }
    assert_eq!(hosts.destroy(user, hosts.find(user, "dead")[0]), CKR_OK);
    for (etcd_key, value) in values.iter().rev() {
        hosts.etcd.put(etcd_key, value);
        poll_until_some("the newest is back", || (hosts.etcd.get(etcd_key) != *value).then_some(()));
    }
    hosts.assert_all_converged();
    for host in [A, B, C] {
        let user = hosts.user(host);
        assert!(hosts.find(user, "dead").is_empty(), "{host}");
        assert_eq!(hosts.read_key_id(user, hosts.find(user, "replayed")[0]), [2], "{host}");
    }
}

/// Deletes records from etcd while all hosts are partitioned. After reconnecting, the hosts must notice the missing
/// records and write them again.
fn check_deletion_during_partition(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.generate_pair(user, "deleted");
    hosts.generate_pair(user, "the-newest");
    let (deleted, members) = (etcd_key_of(hosts, "deleted"), format!("{}m/", hosts.etcd_prefix()));
    let member = hosts.etcd.keys(&members)[0].clone();
    hosts.assert_all_converged();
    partition_all(hosts);
    hosts.etcd.etcdctl(&["del", &deleted]);
    hosts.etcd.etcdctl(&["del", &member]);
    heal_all(hosts);
    poll_until_some("it is back", || hosts.etcd.keys(&deleted).first().cloned());
    poll_until_some("the member is back", || hosts.etcd.keys(&member).first().cloned());
}

/// Deletes all of the token's data from etcd while all hosts are partitioned. The hosts must then refuse to use the
/// empty etcd, until an operator runs `cluster resync`.
fn check_deletion_of_whole_token_from_etcd(hosts: &mut TestCluster) {
    hosts.assert_all_converged();
    let prefix = hosts.etcd_prefix();
    partition_all(hosts);
    hosts.etcd.etcdctl(&["del", "--prefix", &prefix]);
    hosts.proxies.iter().for_each(|proxy| proxy.heal());
    for host in [A, B, C] {
        hosts.wait_until_disconnected_with(host, "wrong cluster");
    }
    let user = hosts.user(A);
    assert_eq!(hosts.try_generate_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
    assert!(hosts.etcd.keys(&prefix).is_empty());
    // Ignore the result: the hosts reconnect either immediately or at their agents' next retry.
    hosts.try_strongroom(A, &["cluster", "resync"], "");
    [A, B, C].iter().for_each(|host| hosts.wait_until_connected(*host));
}

/// Restores etcd from an old snapshot, and then writes to it until its revision is higher than before. The hosts must
/// still detect the rollback, and write the lost records again.
fn check_etcd_snapshot_restore(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.generate_pair(user, "destroyed-after-the-snapshot");
    hosts.etcd.save_snapshot("snapshot");
    hosts.generate_pair(user, "made-after-the-snapshot");
    assert_eq!(hosts.destroy(user, hosts.find(user, "destroyed-after-the-snapshot")[0]), CKR_OK);
    hosts.assert_all_converged();
    let made = etcd_key_of(hosts, "made-after-the-snapshot");
    partition_all(hosts);
    let before = hosts.etcd.revision();
    hosts.etcd.restore_snapshot("snapshot");
    assert!(hosts.etcd.keys(&made).is_empty(), "the restored snapshot should lack the newer key");
    while hosts.etcd.revision() <= before + 3 {
        hosts.etcd.put("elsewhere", b"going on");
    }
    heal_all(hosts);
    poll_until_some("it is there again", || hosts.etcd.keys(&made).first().cloned());
    assert_keys_on_all_hosts(hosts, &["made-after-the-snapshot"]);
    for host in [A, B, C] {
        let user = hosts.user(host);
        assert!(hosts.find(user, "destroyed-after-the-snapshot").is_empty(), "{host}");
    }
}

/// Fills etcd with tens of thousands of junk keys that no host wrote, and then exhausts its storage quota. Checks that
/// the hosts report both problems and recover.
pub fn check_junk_keys_and_exhausted_quota(hosts: &mut TestCluster) {
    let prefix = hosts.etcd_prefix();
    let junk = format!("{prefix}r/x");
    for thousands in 0..2 {
        let names = (0..10_000).map(|number| format!("{junk}{thousands}-{number}"));
        hosts.etcd.put_many(names);
    }
    hosts.etcd.put_many((0..2_000).map(|number| format!("strongroom/join/{number}")));
    let user = hosts.user(A);
    hosts.generate_pair(user, "among-foreign-keys");
    assert_keys_on_all_hosts(hosts, &["among-foreign-keys"]);
    let output = hosts.replicator_status(B).expect("a keeper")["last_error"].to_string();
    assert!(output.contains("refused: not a Strongroom key name"), "{output}");
    let list = hosts.strongroom(A, &["cluster", "list", "--json"], "");
    assert!(list.contains("\"c\"") && list.len() < 10_000, "{list}");
    // Restart a replication agent, which then has to read all the junk keys in etcd.
    hosts.kill_agent(B);
    hosts.start_agent(B);
    hosts.etcd.exhaust_quota("filler/");
    let user = hosts.user(A);
    let made = hosts.try_generate_pair(user, "no-room-in-etcd");
    assert!(matches!(made, Err(CKR_PENDING | CKR_TOKEN_WRITE_PROTECTED)), "{made:x?}");
    hosts.wait_until_disconnected_with(A, "space exceeded");
    assert_eq!(hosts.try_generate_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
    let alone = hosts.user(C);
    hosts.generate_pair(alone, "local-without-room");
    for words in [
        &["del", "--prefix", "filler/"][..],
        &["del", "--prefix", &junk],
        &["del", "--prefix", "strongroom/join/"],
    ] {
        hosts.etcd.etcdctl(words);
    }
    hosts.etcd.compact();
    hosts.etcd.defragment();
    hosts.etcd.etcdctl(&["alarm", "disarm"]);
    [A, B, C].iter().for_each(|host| hosts.wait_until_connected(*host));
    assert_keys_on_all_hosts(hosts, &["local-without-room"]);
}
