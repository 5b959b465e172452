//! Tests removing a host from a cluster of three.
//!
//! The removed host cannot decrypt anything written later, and its writes are rejected, but it keeps serving its
//! existing keys. The other hosts re-encrypt all records under a new cluster key. A member that was offline during two
//! key rotations, a deletion and an etcd compaction must catch up.

use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::cli::assert_contains;
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::Value;

/// Captures all keys and values under an etcd prefix, as an attacker might.
fn capture_values(hosts: &TestCluster, prefix: &str) -> Vec<(String, Vec<u8>)> {
    let keys = hosts.etcd.keys(prefix);
    keys.into_iter().map(|key| (key.clone(), hosts.etcd.get(&key))).collect()
}

/// Waits until a host's audit log shows that all epochs (cluster key generations) numbered below `before` have ended.
fn wait_for_earlier_epochs_to_end(hosts: &TestCluster, host: usize, before: u64) {
    let ended = format!("\"{}\"", before - 1);
    poll_until_some("the earlier epochs are closed", || {
        let log = hosts.strongroom(host, &["audit", "list", "--json"], "");
        log.lines().any(|line| line.contains("epoch-ended") && line.contains(&ended)).then_some(())
    });
    let status = hosts.status(host);
    assert_eq!((status["epoch"].as_u64(), status["to_seal_anew"].as_u64()), (Some(before), Some(0)));
}

#[test]
fn removed_host_is_locked_out_and_others_reencrypt() {
    let mut hosts = TestCluster::new();
    let user = hosts.user(A);
    for label in ["before", "doomed"] {
        hosts.generate_pair(user, label);
    }
    let by_b = hosts.user(B);
    hosts.generate_pair(by_b, "by-b");
    let notes: Vec<String> = (0..30).map(|number| format!("note-{number}")).collect();
    let user = hosts.user(A);
    for note in &notes {
        let public =
            [yes(CKA_TOKEN), no(CKA_PRIVATE), number(CKA_CLASS, CKO_DATA), bytes(CKA_LABEL, note.as_bytes())];
        hosts.create(user, &public);
    }
    let session_c = hosts.user(C);
    poll_until_some("C has it all", || hosts.find(session_c, "by-b").first().copied());
    hosts.assert_all_converged();
    let everything = capture_values(&hosts, &hosts.etcd_prefix());
    hosts.kill_agent(C);
    remove_host_b(&mut hosts);
    check_removed_host_serves_existing_keys(&mut hosts);
    wait_for_earlier_epochs_to_end(&hosts, A, 2);
    check_replays_by_removed_host_are_rejected(&hosts, &everything);
    destroy_rotate_and_compact(&hosts);
    check_offline_member_catches_up(&mut hosts);
    check_concurrent_cluster_key_rotations(&mut hosts);
}

#[test]
fn values_of_a_removed_host_count_as_refused_only_after_the_reencryption() {
    let mut hosts = TestCluster::with_first_host(&[]);
    hosts.join(B, "b");
    hosts.start_agent(B);
    hosts.strongroom(B, &["key", "create", "by-b"], "");
    poll_until_some("A has the key", || {
        hosts.strongroom(A, &["key", "list"], "").contains("by-b").then_some(())
    });
    let before = capture_values(&hosts, &format!("{}r/", hosts.etcd_prefix()));
    let id_of_b = hosts.status(B)["peer"].as_str().expect("an id").replace('-', "");
    let signer = |value: &[u8]| value[..16].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (key, value) = before.iter().find(|(_, value)| signer(value) == id_of_b).expect("a value of B");

    // A new agent meets each of B's values when it overwrites it.
    hosts.kill_agent(A);
    hosts.strongroom(A, &["cluster", "remove", "b"], "");
    hosts.start_agent(A);
    wait_for_earlier_epochs_to_end(&hosts, A, 2);
    assert_eq!(hosts.status(A)["refused"], 0);

    hosts.etcd.put(key, value);
    poll_until_some("A refuses the replay", || (hosts.status(A)["refused"] != 0).then_some(()));
}

#[test]
fn failed_write_during_reencryption_keeps_the_epoch_open() {
    let mut hosts = TestCluster::with_first_host(&[]);
    hosts.strongroom(A, &["key", "create", "key"], "");
    hosts.assert_converged(&[A]);
    hosts.kill_agent(A);
    hosts.strongroom(A, &["cluster", "rotate"], "");

    // The expression overflows for any 16-byte id, so only the write that queues etcd's old values fails.
    let fault = format!("CREATE INDEX fault ON outbox (abs({} - length(id)))", i64::MIN + 16);
    let file = rusqlite::Connection::open(hosts.file(A)).expect("the token file");
    file.execute_batch(&fault).expect("an empty outbox");
    hosts.spawn_agent(A);
    wait_until("the write fails", || hosts.log(A).contains("integer overflow"));
    file.execute_batch("DROP INDEX fault").expect("drop the index");
    drop(file);

    wait_until("the epoch ends", || hosts.log(A).contains("earlier epochs are closed"));
    assert_contains(&hosts.strongroom(A, &["cluster", "verify"], ""), " 0 differ");
}

#[test]
fn host_that_missed_a_removal_is_stale_in_a_new_etcd() {
    miss_a_removal(
        |_| {},
        |hosts| {
            // A linearizable read waits until the member that provides the snapshot has applied the removal.
            hosts.etcd.wait_for_member(0);
            hosts.etcd.save_snapshot("removed");
            hosts.etcd.restore_snapshot_with("removed", &["--initial-cluster-token", "another"]);
        },
    );
}

#[test]
fn host_that_missed_a_removal_is_stale_in_a_restored_etcd() {
    let reuse_revisions = |hosts: &mut TestCluster| {
        hosts.etcd.save_snapshot("early");
        hosts.etcd.put_repeatedly("unrelated", 200);
        hosts.start_agent(C);
        hosts.strongroom(C, &["key", "create", "late"], "");
        hosts.assert_all_converged();
        hosts.kill_agent(C);
        hosts.etcd.restore_snapshot("early");
        for host in [A, B] {
            wait_until("the host notices the restore", || hosts.log(host).contains("etcd was rolled back"));
        }
    };
    miss_a_removal(reuse_revisions, |_| {});
}

/// C is away while B deletes a key and is removed.
fn miss_a_removal(before_deletion: fn(&mut TestCluster), after_removal: fn(&mut TestCluster)) {
    let mut hosts = TestCluster::with_first_host(&[]);
    for (host, name) in [(B, "b"), (C, "c")] {
        hosts.join(host, name);
        hosts.start_agent(host);
    }
    let has_key = |hosts: &TestCluster, host| hosts.strongroom(host, &["key", "list"], "").contains("doomed");
    let doubt = |hosts: &TestCluster, host| {
        let status = poll_until_some("the agent has a status", || hosts.replicator_status(host));
        status["doubt"].as_str().map(str::to_owned)
    };
    hosts.strongroom(B, &["key", "create", "doomed", "--type", "AES-256"], "");
    wait_until("all have the key", || has_key(&hosts, A) && has_key(&hosts, C));
    hosts.assert_all_converged();
    hosts.kill_agent(C);
    before_deletion(&mut hosts);
    hosts.strongroom(B, &["key", "delete", "doomed", "--yes"], "");
    wait_until("A has the deletion", || !has_key(&hosts, A));

    // Without its agent, A does not sign B's records again.
    hosts.kill_agent(A);
    hosts.kill_agent(B);
    hosts.strongroom(A, &["cluster", "remove", "b"], "");
    after_removal(&mut hosts);
    hosts.start_agent(C);
    assert_contains(&doubt(&hosts, C).expect("C should be stale"), "missed changes of a removed host");

    hosts.start_agent(A);
    wait_until("neither host is in doubt", || doubt(&hosts, A).is_none() && doubt(&hosts, C).is_none());
    assert!(!has_key(&hosts, C));
}

fn remove_host_b(hosts: &mut TestCluster) {
    let refused = hosts.run_expecting_failure(A, &["cluster", "remove", "nobody"]);
    assert!(refused.contains("No member is called nobody"), "{refused}");
    let refused = hosts.run_expecting_failure(B, &["cluster", "remove", "b"]);
    assert!(refused.contains("another member"), "{refused}");
    // Host B, which is about to be removed, sets a backup schedule with a recovery key that it generated. `cluster
    // remove` must list that recipient.
    let file = hosts.directory().join("recovery").display().to_string();
    let made = hosts.strongroom(B, &["backup", "recovery-key", "generate", "--out", &file], "");
    let key = made.split_whitespace().find(|word| word.starts_with("strongroom-recovery-")).expect("a key");
    hosts.strongroom(B, &["backup", "schedule", "--recipient", key], "");
    poll_until_some("A has the schedule", || {
        hosts.strongroom(A, &["backup", "schedule", "show"], "").contains(key).then_some(())
    });
    let output = hosts.strongroom(A, &["cluster", "remove", "b", "--json"], "");
    let output: Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!(output["data"]["epoch"], 2);
    assert_eq!(
        output["data"]["members"],
        serde_json::json!(["a", "c"]),
        "only the remaining members should get the new secrets"
    );
    assert_eq!(
        output["data"]["backup_recipients"],
        serde_json::json!([key]),
        "the output should list the backup recipients"
    );
    // Kill the replication agent several times while it re-encrypts the records under the new cluster key.
    for _ in 0..3 {
        hosts.kill_agent(A);
        hosts.start_agent(A);
    }
    let user = hosts.user(A);
    poll_until_some("the agent is back", || hosts.try_generate_pair(user, "after").ok());
    let list = hosts.strongroom(A, &["cluster", "list"], "");
    assert!(!list.contains(" b "), "{list}");
}

fn check_removed_host_serves_existing_keys(hosts: &mut TestCluster) {
    let log = hosts.wait_for_agent_failure(B);
    assert!(log.contains("removed from"), "{log}");
    let user = hosts.user(B);
    let key = hosts.find(user, "before")[0];
    assert_eq!(hosts.sign(user, key), CKR_OK);
    assert!(hosts.find(user, "after").is_empty());
    assert_eq!(hosts.try_generate_pair(user, "more").err(), Some(CKR_TOKEN_WRITE_PROTECTED));
    let output = hosts.run_expecting_failure(B, &["user", "create", "carl", "--role", "CU"]);
    assert!(output.contains("removed from the cluster"), "{output}");
    for words in [&["cluster", "rotate"][..], &["cluster", "remove", "a"], &["agent"]] {
        let output = hosts.run_expecting_failure(B, words);
        assert!(output.contains("removed"), "{words:?}: {output}");
    }
    assert!(hosts.strongroom(B, &["verify"], "").contains(" 0 faults"));
}

/// Checks that the cluster rejects old etcd values that the removed host writes back. That host still has its etcd
/// client certificate, and copies of the values from its time as a member.
fn check_replays_by_removed_host_are_rejected(hosts: &TestCluster, everything: &[(String, Vec<u8>)]) {
    let (mut own, mut others) = (0, 0);
    let now = capture_values(hosts, &hosts.etcd_prefix());
    for (key, value) in everything.iter().filter(|(key, _)| !key.contains("/m/")) {
        let there = &now.iter().find(|(name, _)| name == key).expect("the key should still be in etcd").1;
        assert_ne!(there, value, "{key} should have been re-encrypted");
        *if value[..16] == everything[0].1[..16] { &mut own } else { &mut others } += 1;
    }
    assert!(own > 0 && others > 0);
    // Act as the removed host: write back some old etcd values, including its own membership record, and overwrite the
    // new cluster key's record with garbage.
    let mut attacked: Vec<(String, Vec<u8>)> =
        everything.iter().filter(|(key, _)| key.contains("/r/")).step_by(12).cloned().collect();
    let member = everything.iter().filter(|(key, _)| key.contains("/m/"));
    let gone = member.filter(|(key, value)| hosts.etcd.get(key) != *value);
    attacked.extend(gone.cloned());
    let epoch = hosts.etcd.keys(&format!("{}e/", hosts.etcd_prefix()))[0].clone();
    attacked.push((epoch, everything[0].1.clone()));
    assert!(attacked.len() > 4, "{}", attacked.len());
    for (key, value) in &attacked {
        hosts.etcd.put(key, value);
    }
    for (key, value) in &attacked {
        poll_until_some("it is written over", || (hosts.etcd.get(key) != *value).then_some(()));
    }
    let list = hosts.strongroom(A, &["cluster", "list"], "");
    assert!(!list.contains(" b "), "{list}");
    let user = hosts.user(A);
    let key = hosts.find(user, "by-b")[0];
    assert_eq!(hosts.sign(user, key), CKR_OK, "keys created by the removed host should remain usable");
}

/// Destroys a key, rotates the cluster key, and waits until etcd's history has been compacted.
fn destroy_rotate_and_compact(hosts: &TestCluster) {
    if !hosts.etcd.lets_hosts_compact() {
        hosts.etcd.etcdctl(&["user", "grant-role", pkcs11_tests::etcd::USER, "root"]);
    }
    let revision = hosts.status(A)["revision"].as_u64().expect("a revision");
    assert!(hosts.etcd.has_revision("strongroom/", revision));
    let user = hosts.user(A);
    let doomed = hosts.find(user, "doomed")[0];
    assert_eq!(hosts.destroy(user, doomed), CKR_OK);
    hosts.strongroom(A, &["cluster", "rotate"], "");
    wait_for_earlier_epochs_to_end(hosts, A, 3);
    poll_until_some("the agent compacts etcd's history", || {
        (!hosts.etcd.has_revision("strongroom/", revision)).then_some(())
    });
}

/// Checks that host C catches up after being offline during a key deletion and an etcd compaction.
fn check_offline_member_catches_up(hosts: &mut TestCluster) {
    let session_c = hosts.user(C);
    hosts.generate_pair(session_c, "made-away");
    let doomed = hosts.find(session_c, "doomed")[0];
    assert_eq!(hosts.set_attributes(session_c, doomed, &[bytes(CKA_ID, b"changed")]), CKR_OK);
    let output = hosts.status(C);
    assert_eq!(output["epoch"], 1);
    hosts.start_agent(C);
    hosts.assert_converged(&[A, C]);
    wait_for_earlier_epochs_to_end(hosts, C, 3);
    for host in [A, C] {
        let user = hosts.user(host);
        for label in ["made-away", "after", "before"] {
            let key = poll_until_some(label, || hosts.find(user, label).first().copied());
            assert_eq!(hosts.sign(user, key), CKR_OK);
        }
        assert!(hosts.find(user, "doomed").is_empty(), "the destroyed key reappeared");
    }
}

fn check_concurrent_cluster_key_rotations(hosts: &mut TestCluster) {
    let begin = |host: usize| {
        let output = hosts.strongroom(host, &["cluster", "rotate", "--json"], "");
        let output: Value = serde_json::from_str(&output).expect("JSON");
        output["data"]["epoch"].as_u64().expect("a number")
    };
    let mut epochs = std::thread::scope(|scope| {
        let officers = [A, C].map(|host| scope.spawn(move || begin(host)));
        officers.map(|officer| officer.join().expect("an officer"))
    });
    epochs.sort_unstable();
    assert_eq!(epochs, [4, 5]);
    let user = hosts.user(A);
    hosts.generate_pair(user, "in-the-last");
    let there = hosts.user(C);
    let key = poll_until_some("C follows", || hosts.find(there, "in-the-last").first().copied());
    assert_eq!(hosts.sign(there, key), CKR_OK);
    wait_for_earlier_epochs_to_end(hosts, A, 5);
    wait_for_earlier_epochs_to_end(hosts, C, 5);
    hosts.assert_converged(&[A, C]);
}
