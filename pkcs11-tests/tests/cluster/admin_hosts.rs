//! Tests the commands that manage a cluster's hosts on an officer's machine, with the managed and an external etcd.

use crate::support::served::ServedCluster;
use crate::support::{A, B, C};
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::managed::{ManagedHost, poll_slowly, start_cluster, wait_until_converged};
use pkcs11_tests::network::enroll;
use pkcs11_tests::officer::Machine;
use serde_json::{Value, json};

/// Enrols a client for the officer that prefers the first of these hosts.
fn enroll_officer(hosts: &[ManagedHost], name: &str) -> Machine {
    let addresses = Vec::from_iter(hosts.iter().map(|host| &*host.address)).join(",");
    let invited = hosts[0].run_for_json(&["serve", "enroll", name, "--users", "so", "--hosts", &addresses]);
    Machine::enroll(
        &hosts[0].directory().join(name).join("config.toml"),
        invited["line"].as_str().expect("a line"),
    )
}

/// Polls `cluster status --check` until it has this exit code and begins with this word.
fn wait_for_check(machine: &Machine, code: i32, word: &str) {
    poll_slowly(word, || {
        let output = machine.command(&["cluster", "status", "--check"]).run();
        let is_expected = output.status.code() == Some(code) && output.stdout.starts_with(word.as_bytes());
        is_expected.then_some(()).ok_or_else(|| combined_output(&output))
    });
}

fn field_names(value: &Value) -> Vec<&String> {
    value.as_object().expect("an object").keys().collect()
}

#[test]
fn officer_runs_a_managed_cluster_from_a_client() {
    let hosts: [ManagedHost; 3] = start_cluster();
    let [desk, laptop] = ["desk", "laptop"].map(|name| enroll_officer(&hosts, name));
    wait_until_converged(&hosts.each_ref());
    reports_equal_those_on_the_host(&hosts[A], &desk);
    drain_needs_a_named_host(&hosts[A], &desk);
    removed_host_sees_no_password(&hosts[A], &laptop);
    cluster_recovers_without_a_quorum(&hosts[B..], &laptop);
    hosts.iter().for_each(ManagedHost::kill);
    wait_for_check(&laptop, 3, "UNKNOWN - ");
}

fn reports_equal_those_on_the_host(host: &ManagedHost, desk: &Machine) {
    wait_for_check(desk, 0, "OK - 3 of 3");
    assert_eq!(desk.run(&["cluster", "list"]), host.run(&["cluster", "list"]));
    let status = desk.run_for_json(&["cluster", "status", "--member", &host.name]);
    assert_eq!(field_names(&status), field_names(&host.status()));
    assert_eq!(status["managed_etcd"]["has_quorum"], true);
    assert_eq!(desk.run_for_json(&["cluster", "verify"])["findings"], json!([]));
    let wrong_password =
        desk.command(&["cluster", "status", "--check"]).officer_password(b"not the password").run();
    assert_eq!(wrong_password.status.code(), Some(3));
}

fn drain_needs_a_named_host(host: &ManagedHost, desk: &Machine) {
    let is_draining = || host.run_for_json(&["serve", "status"])["draining"] == true;
    assert_eq!(desk.command(&["serve", "drain"]).run().status.code(), Some(2));
    assert!(!is_draining());
    assert_contains(&desk.run(&["serve", "drain", "--member", &host.name]), "is drained");
    assert!(is_draining());
    desk.run(&["serve", "drain", "--undo", "--member", &host.name]);
    assert!(!is_draining());
}

/// `laptop` prefers `host`, and has not logged in anywhere yet. A host audits each client's first login.
fn removed_host_sees_no_password(host: &ManagedHost, laptop: &Machine) {
    let name = &*host.name;
    let members = host.run_for_json(&["cluster", "list"])["members"].take();
    let own =
        members.as_array().expect("rows").iter().find(|member| member["name"] == name).expect("the host");
    for member in [name, own["peer"].as_str().expect("an id")] {
        let refusal = laptop.run_expecting_failure(&["cluster", "remove", member, "--member", &host.address]);
        assert_contains(&refusal, "cannot remove itself");
    }
    assert_contains(
        &laptop.run_expecting_failure(&["cluster", "invite", name, "--replace"]),
        "still responds",
    );
    let removed = laptop.run_for_json(&["cluster", "remove", name]);
    assert_eq!((&removed["peer"], removed["members"].as_array().map(Vec::len)), (&own["peer"], Some(2)));

    let logins = Machine::at(&host.config).audit_events("login");
    let has_login = |client: &str| logins.iter().any(|entry| entry["process"]["client"] == client);
    assert_eq!((has_login("desk"), has_login("laptop")), (true, false));
}

fn cluster_recovers_without_a_quorum(hosts: &[ManagedHost], laptop: &Machine) {
    let status = hosts[0].status();
    let mut rows = status["managed_etcd"]["hosts"].as_array().expect("hosts").iter();
    let voter = rows.find(|row| row["role"] == "voter").expect("a voter")["name"].as_str().expect("a name");
    let survivor = hosts.iter().find(|host| host.name != voter).expect("a host");
    let recover = ["cluster", "recover", "--remove", voter, "--member", &survivor.name];
    assert_contains(&laptop.run_expecting_failure(&recover), "answers this client");
    hosts.iter().find(|host| host.name == voter).expect("the host").kill();
    wait_for_check(laptop, 2, "CRITICAL - ");
    assert_contains(&laptop.run_expecting_failure(&recover[..4]), "name it with --member");
    assert_eq!(laptop.run_for_json(&recover)["removed"], json!([voter]));
    survivor.create_key("after-the-recovery");
    let entries = Machine::at(&survivor.config).audit_events("cluster-recovered");
    assert_eq!(entries[0]["process"]["client"], "laptop");
}

#[test]
fn officer_runs_a_cluster_with_an_external_etcd_from_a_client() {
    let mut cluster = ServedCluster::new(1, "");
    // This member never replicates, so it neither publishes its version nor confirms a change.
    cluster.hosts.join(C, "c");
    let enroll = |name| Machine::at(&enroll(&[&cluster.services[A]], name, &["--users", "so,user"]));
    let (desk, laptop) = (enroll("desk"), enroll("laptop"));
    let printed = |machine: &Machine, arguments: &[&str]| {
        let output = machine.command(arguments).run();
        assert!(output.status.success(), "{arguments:?}: {}", combined_output(&output));
        combined_output(&output)
    };

    desk.run(&["key", "create", "site"]);
    assert_contains(&printed(&desk, &["key", "suspend", "site"]), "has not seen yet: c.");
    // The report waits for c, so the service has long noticed the revocation when it sends it.
    let revoked = printed(&desk, &["serve", "revoke", "desk"]);
    for expected in ["Not yet confirmed by: c.", "desk is this machine", "has not seen yet: c."] {
        assert_contains(&revoked, expected);
    }
    assert_contains(&desk.run_expecting_failure(&["serve", "clients"]), "revoked");

    wait_for_check(&laptop, 1, "WARNING - ");
    assert_contains(&laptop.run_expecting_failure(&["cluster", "invite", "d"]), "takes no invitations");
    assert_contains(&laptop.run_expecting_failure(&["cluster", "remove", "a"]), "cannot remove itself");
    let removed = laptop.run_for_json(&["cluster", "remove", "c"]);
    assert_eq!(removed["members"], json!(["a"]));
    assert!(laptop.run_for_json(&["cluster", "rotate"])["epoch"].as_u64() > removed["epoch"].as_u64());
}
