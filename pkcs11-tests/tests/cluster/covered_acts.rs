//! Tests the officers' quorum for the acts on a cluster's members, and how a command finds the host with its request.

use crate::support::{A, B, C, PendingJoin, TestCluster};
use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::cli::{RunCommand, assert_contains, words};
use pkcs11_tests::managed::{ManagedHost, start_cluster, wait_until_converged};
use pkcs11_tests::officer::Machine;
use serde_json::Value;

#[test]
fn managed_cluster_changes_only_with_approval() {
    let hosts: [ManagedHost; 3] = start_cluster();
    let addresses = Vec::from_iter(hosts.iter().map(|host| &*host.address)).join(",");
    let invited =
        hosts[A].run_for_json(&["serve", "enroll", "desk", "--users", "so,user", "--hosts", &addresses]);
    let desk = Machine::enroll(
        &hosts[A].directory().join("desk/config.toml"),
        invited["line"].as_str().expect("a line"),
    );
    desk.run(&words(
        "key generate-symmetric aes --label wrapper --key-length-bytes 32 --attributes wrap=true",
    ));
    let key = desk.run_for_json(&words("key info wrapper --user user"))["id"].take();
    wait_until_converged(&hosts.each_ref());
    let approvers = Approvers::with_two_of_three_quorum(&desk);
    wait_until_converged(&hosts.each_ref());
    let approve_at = |host: usize, line: &str| {
        approvers.approve(&desk, &request(&hosts[host].config, &words(line)), &["alice", "bob"]);
    };

    // The client prefers the first host, and finds the requests at the last.
    let trust = format!("key set-attribute {} --name trusted --value true", key.as_str().expect("an ID"));
    for line in ["user create web", &trust] {
        approve_at(C, line);
        assert_contains(&hosts[B].run_expecting_failure(&words(line)), "this host has no request");
        desk.run(&words(line));
    }
    assert_eq!(Machine::at(&hosts[C].config).audit_events("approval-used").len(), 2);

    approvers.assert_covered(&desk, "member-invite", &words("cluster invite new"));
    let replace = format!("cluster invite {} --replace", hosts[C].name);
    assert_contains(&desk.run_expecting_failure(&words(&replace)), "approval request cluster remove");
    let remove = format!("cluster remove {}", hosts[A].name);
    assert_contains(&desk.run_expecting_failure(&words(&remove)), "needs approval");
    approve_at(C, &remove);
    desk.run(&words(&remove));

    // Recovery is for a host that is stale.
    let status = hosts[B].status();
    let mut rows = status["managed_etcd"]["hosts"].as_array().expect("hosts").iter();
    let voter = &rows.find(|row| row["role"] == "voter").expect("a voter")["name"];
    let (lost, survivor) =
        if *voter == hosts[B].name { (&hosts[B], &hosts[C]) } else { (&hosts[C], &hosts[B]) };
    lost.kill();
    survivor.wait_for_status("etcd has no quorum", |status| status["managed_etcd"]["has_quorum"] == false);
    let recover = ["cluster", "recover", "--remove", &lost.name];
    let id = request(&survivor.config, &recover);
    assert_eq!(approvers.approve(&survivor.config, &id, &["alice"])["act"], "cluster-recover");
    assert_contains(&survivor.run_expecting_failure(&recover), "waits for");
    approvers.approve(&survivor.config, &id, &["bob"]);
    survivor.run(&recover);
    survivor.create_key("after-the-recovery");
}

#[test]
fn host_joins_an_external_etcd_only_with_approval() {
    let hosts = TestCluster::with_first_host(&[]);
    let at = |arguments: &[&str]| hosts.command(A, arguments);
    let approvers = Approvers::with_two_of_three_quorum(&at);
    let code = |output: String| {
        serde_json::from_str::<Value>(&output).expect("JSON")["data"]["code"]
            .as_str()
            .expect("a code")
            .to_owned()
    };

    let joining = PendingJoin::new(&hosts, hosts.command(B, &["cluster", "join", "--name", "b"]));
    let approve = ["cluster", "approve", &joining.fingerprint, "--json"];
    let approved = code(approvers.assert_covered(&at, "member-approve", &approve));
    let (has_joined, output) = joining.enter_code(&approved);
    assert!(has_joined, "{output}");

    // The host asks to join, so it ends when it is approved as a clone.
    let cloning = PendingJoin::new(&hosts, hosts.command(C, &["cluster", "join", "--name", "c"]));
    let approve = ["cluster", "approve", &cloning.fingerprint, "--as-clone", "--json"];
    let approved = code(approvers.assert_covered(&at, "clone-approve", &approve));
    assert_contains(&cloning.enter_code(&approved).1, "approved a clone");

    let recovery_key = hosts.directory().join("recovery.key").display().to_string();
    let generated = at(&["backup", "recovery-key", "generate", "--out", &recovery_key]).expect_success();
    let (recipient, file) = (generated.lines().next().expect("a key"), format!("{recovery_key}.backup"));
    approvers.run_approved(
        &at,
        &["alice", "bob"],
        &["backup", "create", "--recipient", recipient, "--out", &file],
    );
    let merge = ["backup", "restore", &file, "--recovery-key", &recovery_key, "--merge"];
    approvers.assert_covered(&at, "backup-restore", &merge);
    approvers.assert_covered(&at, "member-remove", &words("cluster remove b"));
}

#[test]
fn merge_neither_retires_nor_destroys_a_closed_key_without_its_approvers() {
    let hosts: [ManagedHost; 2] = start_cluster();
    let (first, approvers) = (Machine::at(&hosts[A].config), Approvers::three());
    approvers.register(&first);
    wait_until_converged(&hosts.each_ref());
    first.run(&words("key create root --type P-256 --approvers alice,bob,carol --needs 2"));
    let active_version = || first.run_for_json(&words("key info root --user user"))["id"].take();
    let root = active_version();
    let generated = first.run(&words("backup recovery-key generate --out recovery.key"));
    let recipient = generated.lines().next().expect("a key");
    // A stale host makes backups only for the schedule.
    first.run(&["backup", "schedule", "--recipient", recipient, "--every", "24h"]);
    let back_up = |at: &Machine, name: &str| {
        at.run(&[
            "backup",
            "create",
            "--recipient",
            recipient,
            "--out",
            &first.path(name).display().to_string(),
        ]);
    };

    back_up(&first, "first.backup");
    let (_directory, config) = pkcs11_tests::cheap_config();
    let clone = Machine::at(&config);
    let [file, key] = ["first.backup", "recovery.key"].map(|name| first.path(name).display().to_string());
    clone.run(&["backup", "restore", &file, "--recovery-key", &key, "--new-cluster"]);
    approvers.run_approved(&clone, &["alice", "bob"], &words("key rotate root --retire-now"));
    back_up(&clone, "clone.backup");
    for options in ["--merge", "--merge --with-unknown"] {
        first.run(&words(&format!("backup restore clone.backup --recovery-key recovery.key {options}")));
        assert_eq!(active_version(), root, "{options}");
    }

    wait_until_converged(&hosts.each_ref());
    hosts[B].stop();
    hosts[A].run(&["cluster", "remove", &hosts[B].name]);
    let id = root.as_str().expect("an ID");
    // The removed host stores the deletion, but may report that it cannot replicate it.
    hosts[B].command(&["emergency", "destroy-key", id, "--confirm", id]).run();
    back_up(&Machine::at(&hosts[B].config), "removed.backup");
    let merge = words("backup restore removed.backup --recovery-key recovery.key --merge");
    approvers.assert_covered(&first, "backup-restore", &merge);
}
