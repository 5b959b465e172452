//! Tests of operating a cluster with a managed etcd: replacing and removing hosts, and recovering from lost ones.

use pkcs11_tests::cli::{self, RunCommand, assert_contains, combined_output};
use pkcs11_tests::managed::{ManagedHost, invitation_line, poll_slowly, start_cluster, wait_until_converged};
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::{Value, json};
use std::path::Path;

/// Waits until the host reports this number of tolerated failures and of live voters.
#[track_caller]
fn wait_for_tolerance(host: &ManagedHost, failures: u64, voters: u64) -> Value {
    host.wait_for_status(&format!("{voters} voters tolerate {failures} failures"), |status| {
        let etcd = &status["managed_etcd"];
        etcd["tolerated_failures"] == failures && etcd["live_voters"] == voters
    })
}

/// Waits until all members have signed the member list, and have re-encrypted all records.
#[track_caller]
fn wait_until_settled(hosts: &[&ManagedHost]) {
    wait_until_converged(hosts);
    for host in hosts {
        let status = host.wait_for_status("the members have signed and re-encrypted", |status| {
            let mut members = status["members"].as_array().into_iter().flatten();
            status["member_list"]["not_signed_by"] == json!([])
                && members.all(|member| member["to_seal_anew"] == 0 && member["pending"] == 0)
        });
        let mut members = status["members"].as_array().expect("members").iter();
        assert!(members.all(|member| member["refused"] == 0), "a false alarm: {status:#}");
    }
}

#[track_caller]
fn assert_signs(client: &Path, key: &str) {
    cli::run_for_json(client, &["crypto", "sign", key, "--data", "text"]);
}

/// Waits until a removed host has learned of its removal, and has given up its etcd.
#[track_caller]
fn wait_until_retired(host: &ManagedHost) {
    let data = host.directory().join("token.etcd/work/data");
    wait_until(&format!("{} deletes its etcd", host.name), || {
        !data.exists() && host.etcd_process().is_none()
    });
    poll_slowly(&format!("{} gives its removal as the reason", host.name), || {
        let refused = host.run_expecting_failure(&["key", "create", "too-late"]);
        if refused.contains("removed") { Ok(()) } else { Err(refused) }
    });
}

#[test]
fn dead_host_is_replaced_under_its_name_and_live_hosts_are_removed() {
    let [a, b, c] = start_cluster();
    c.create_key("by-c");
    wait_for_tolerance(&a, 1, 3);
    wait_until_settled(&[&a, &b, &c]);
    let client = a.enroll_client("web1");
    assert_contains(&a.run(&["cluster", "status"]), "tolerates 1 failure now");
    assert_contains(&a.run_expecting_failure(&["cluster", "recover"]), "etcd has a quorum");
    let replace = ["cluster", "invite", "hsm-c", "--replace"];
    assert_contains(&a.run_expecting_failure(&replace), "hsm-c still responds");
    assert_contains(&c.run_expecting_failure(&replace), "cannot replace itself");

    c.wipe();
    wait_for_tolerance(&a, 0, 2);
    let check = a.command(&["cluster", "status", "--check"]).run();
    assert_contains(&combined_output(&check), "hsm-c does not respond");
    assert!(!check.status.success());
    assert_contains(&combined_output(&a.command(&["doctor", "--quick"]).run()), "tolerates no failure now");
    assert_signs(&client, "by-c");

    c.join_command(&invitation_line(&a.run(&replace))).expect_success();
    let status = wait_for_tolerance(&a, 1, 3);
    assert_eq!(status["managed_etcd"]["voters"], 3);
    wait_until_settled(&[&a, &b, &c]);
    assert_signs(&client, "by-c");

    let mut hosts = vec![&a, &b, &c];
    let leader = poll_slowly("etcd has a leader", || {
        let status = a.status();
        let mut rows = status["managed_etcd"]["hosts"].as_array().into_iter().flatten();
        rows.position(|row| row["state"] == "leader").ok_or(format!("{status:#}"))
    });
    let leader = hosts.remove(leader);
    let removed = hosts[0].run_for_json(&["cluster", "remove", &leader.name]);
    assert_eq!((&removed["etcd_replaced"], &removed["tolerated_failures"]), (&json!(false), &json!(0)));
    assert_eq!(removed["line"], Value::Null, "clients follow");
    hosts[1].create_key("by-two");
    wait_until_retired(leader);
    wait_until_settled(&hosts);
    assert_contains(&hosts[0].run(&["cluster", "status"]), "two hosts tolerate none");
    assert_signs(&client, "by-two");

    // One of two voters is no majority.
    let removed = hosts[0].run_for_json(&["cluster", "remove", &hosts[1].name]);
    assert_eq!((&removed["etcd_replaced"], &removed["line"]), (&json!(true), &Value::Null));
    hosts[0].create_key("by-one");
    wait_until_retired(hosts[1]);
    wait_until_settled(&hosts[..1]);
    ["by-c", "by-two", "by-one"].iter().for_each(|key| assert_signs(&client, key));
}

/// Takes a cluster of a voter and a learner down to one of them.
fn shrink_two_hosts_to_one(keeps_voter: bool, is_other_alive: bool) {
    let [voter, learner] = start_cluster();
    let (survivor, other) = if keeps_voter { (&voter, &learner) } else { (&learner, &voter) };
    wait_until_settled(&[&voter, &learner]);
    let client = survivor.enroll_client("web1");
    other.create_key("by-other");
    if !is_other_alive {
        survivor.wait_for_key("by-other");
        other.kill();
    }

    let removed = survivor.run_for_json(&["cluster", "remove", &other.name]);
    assert_eq!(
        (&removed["etcd_replaced"], &removed["tolerated_failures"]),
        (&json!(!keeps_voter), &json!(0))
    );
    survivor.create_key("afterwards");
    assert_signs(&client, "by-other");
    // Without the other host's signature, clients cannot follow the member list.
    assert_eq!(removed["line"].is_null(), is_other_alive, "{removed:#}");
    if let Some(line) = removed["line"].as_str() {
        cli::run_for_json(&client, &["enroll", "--trust", line]);
        other.start();
    }
    wait_until_retired(other);
    assert_signs(&client, "afterwards");
    wait_until_settled(&[survivor]);
    assert_contains(&survivor.run(&["cluster", "remove", &other.name]), "it has one host");
}

#[test]
fn voter_removes_the_live_learner() {
    shrink_two_hosts_to_one(true, true);
}

#[test]
fn voter_removes_the_dead_learner() {
    shrink_two_hosts_to_one(true, false);
}

#[test]
fn learner_removes_the_live_voter() {
    shrink_two_hosts_to_one(false, true);
}

#[test]
fn learner_removes_the_dead_voter() {
    shrink_two_hosts_to_one(false, false);
}

#[test]
fn cluster_recovers_from_a_lost_majority_and_the_lost_hosts_stay_out() {
    let [a, b, c] = start_cluster();
    b.create_key("before");
    wait_for_tolerance(&a, 1, 3);
    wait_until_settled(&[&a, &b, &c]);
    let client = a.enroll_client("web1");
    b.kill();
    c.kill();

    let status = poll_slowly("etcd has lost its quorum", || {
        let text = a.run(&["cluster", "status"]);
        if text.contains("etcd has no quorum") { Ok(text) } else { Err(text) }
    });
    assert_contains(&status, "cluster recover --remove hsm-b,hsm-c`");
    assert_signs(&client, "before");
    std::thread::scope(|scope| {
        for (names, expected) in [("hsm-b", "--remove hsm-b,hsm-c`"), ("hsm-a,hsm-b,hsm-c", "hsm-a responds")]
        {
            let a = &a;
            scope.spawn(move || {
                assert_contains(
                    &a.run_expecting_failure(&["cluster", "recover", "--remove", names]),
                    expected,
                );
            });
        }
    });
    assert_eq!(a.run_for_json(&["cluster", "list"])["members"].as_array().map(Vec::len), Some(3));

    // A removal takes effect at once, but must not replace etcd: the other two might only be partitioned.
    let incomplete = a.run_expecting_failure(&["cluster", "remove", "hsm-b"]);
    assert_contains(&incomplete, "in effect on this host");
    assert_contains(&incomplete, "cluster recover --remove hsm-c`");

    let recovered = a.run_for_json(&["cluster", "recover", "--remove", "hsm-b,hsm-c"]);
    assert_eq!((&recovered["removed"], &recovered["generation"]), (&json!(["hsm-c"]), &json!(2)));
    assert_eq!((&recovered["members"], &recovered["epoch"]), (&json!(["hsm-a"]), &json!(2)));
    a.create_key("after");
    assert_signs(&client, "after");
    cli::run_for_json(&client, &["enroll", "--trust", recovered["line"].as_str().expect("a line")]);

    // Together, the two are a majority of the old etcd.
    b.start();
    c.start();
    wait_until_retired(&b);
    wait_until_retired(&c);
    assert!(b.has_key("before") && !b.has_key("after"));
    wait_until_settled(&[&a]);
    ["before", "after"].iter().for_each(|key| assert_signs(&client, key));
}

#[test]
fn live_voter_is_removed_while_another_is_down() {
    let [a, b, c] = start_cluster();
    wait_for_tolerance(&a, 1, 3);
    c.kill();
    wait_for_tolerance(&b, 0, 2);
    b.run(&["key", "create", "by-b", "--durability", "local"]);
    a.wait_for_key("by-b");
    assert_eq!(a.run_for_json(&["cluster", "remove", "hsm-b"])["etcd_replaced"], true);
    a.create_key("by-a");
    c.start();
    ["by-a", "by-b"].iter().for_each(|key| c.wait_for_key(key));
    wait_until_settled(&[&a, &c]);
}

#[test]
fn remaining_hosts_follow_a_forced_recovery() {
    let [a, b] = start_cluster();
    a.create_key("before");
    let recovered = b.run_for_json(&["cluster", "recover", "--force"]);
    assert_eq!((&recovered["removed"], &recovered["generation"]), (&json!([]), &json!(2)));
    assert!(b.has_key("before"));
    a.wait_for_status("it uses the new etcd", |status| {
        status["managed_etcd"]["generation"] == 2 && status["connected"] == true
    });
    a.create_key("after");
    b.wait_for_key("after");
    wait_until_settled(&[&a, &b]);
}

#[test]
fn cluster_is_created_from_a_backup_after_a_total_loss() {
    let [a] = start_cluster();
    a.create_key("before");
    let safe = tempfile::tempdir().expect("a temporary directory");
    let (client, backup) = (safe.path().join("web1/config.toml"), safe.path().join("backup"));
    let line = a.run_for_json(&["serve", "enroll", "web1"])["line"].take();
    cli::run_for_json(&client, &["enroll", line.as_str().expect("a line")]);
    let run_with_backup = |host: &ManagedHost, arguments: &[&str]| {
        let mut command = host.command(&[arguments, &[backup.to_str().expect("a path")]].concat());
        command.env("STRONGROOM_BACKUP_PASSPHRASE", "correct horse battery").expect_success()
    };
    run_with_backup(&a, &["backup", "create", "--out"]);

    // The commands for an external etcd name their counterparts.
    for (command, advice) in [
        (&["cluster", "init"][..], "cluster create"),
        (&["cluster", "join", "--name", "hsm-b"], "cluster join LINE"),
        (&["cluster", "approve", "0000"], "cluster invite NAME"),
        (&["cluster", "clone", "--from-slot", "0"], "--new-cluster"),
    ] {
        let refused = a.run_expecting_failure(command);
        assert!(refused.contains("managed etcd") && refused.contains(advice), "{refused}");
    }
    a.kill();
    assert_contains(&a.run(&["cluster", "status"]), "start this host's service");
    assert_contains(&a.run_expecting_failure(&["cluster", "recover"]), "start this host's service");

    let [new, second] = ["new-a", "new-b"].map(ManagedHost::new);
    run_with_backup(&new, &["backup", "restore", "--new-cluster", "--with-clients"]);
    new.create();
    second.join(&new);
    wait_until_settled(&[&new, &second]);
    second.create_key("after");
    let line = new.status()["member_list"]["line"].take();
    cli::run_for_json(&client, &["enroll", "--trust", line.as_str().expect("a line")]);
    new.wait_for_key("after");
    ["before", "after"].iter().for_each(|key| assert_signs(&client, key));
}

#[test]
fn resync_ends_although_a_later_request_has_replaced_its_own() {
    let [host] = start_cluster();
    let read_request = || std::fs::read_to_string(host.directory().join("token.sync-request")).ok();
    wait_until("the first resync is complete", || read_request().is_none());
    let daemon = host.daemon().unwrap();
    daemon.signal(libc::SIGSTOP);
    let commands = [(); 2].map(|()| {
        let (before, command) = (read_request(), host.command(&["cluster", "resync"]).spawn().unwrap());
        wait_until("the command has made its request", || read_request() != before);
        command
    });
    daemon.signal(libc::SIGCONT);
    for mut command in commands {
        assert!(poll_until_some("the command ends", || command.try_wait().unwrap()).success());
    }
}

#[test]
fn password_change_succeeds_although_a_reencrypted_key_loses_a_conflict() {
    let [a, b, c] = start_cluster();
    a.run(&cli::words("key create site --type AES-256"));
    wait_for_tolerance(&a, 1, 3);
    wait_until_settled(&[&a, &b, &c]);
    let list_keys = |host: &ManagedHost| host.command(&["key", "list"]).user_password(b"new-password").run();
    let daemon = c.daemon().unwrap();
    daemon.signal(libc::SIGSTOP);
    // Two changes outrank the one with which hsm-c re-encrypts the key.
    for id in ["0x01", "0x02"] {
        a.run(&["key", "set-attribute", "site", "--name", "id", "--value", id]);
    }
    let mut command = c.command(&["user", "change-password"]);
    let mut change = command.env("STRONGROOM_NEW_PASSWORD", "new-password").spawn().unwrap();
    wait_until("hsm-c has stored the password", || list_keys(&c).status.success());
    daemon.signal(libc::SIGCONT);
    assert!(change.wait().unwrap().success());
    wait_until_converged(&[&a, &b, &c]);
    assert_contains(&c.log(), "lost a conflict");
    assert_contains(&cli::stdout_of_success(&list_keys(&a)), "site");
}
