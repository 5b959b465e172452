//! Tests the officers' quorum in a cluster, where the approvers are replicated and the requests are not.

use crate::support::served::ServedCluster;
use crate::support::{A, B, C};
use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::network::enroll;
use pkcs11_tests::officer::Machine;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::Value;

#[test]
fn request_belongs_to_one_host_and_is_found_from_a_client() {
    let mut cluster = ServedCluster::new(3, "");
    let [a, b, c] = [A, B, C].map(|host| Machine::at(&cluster.services[host].config));
    let desk = Machine::at(&enroll(&cluster.services.iter().collect::<Vec<_>>(), "desk", &["--users", "so"]));
    let people = Approvers::three();
    let [recovery, backup] =
        ["recovery", "backup"].map(|name| cluster.hosts.directory().join(name).display().to_string());
    let generated = c.command(&["backup", "recovery-key", "generate", "--out", &recovery]).expect_success();
    let recipient = generated.lines().next().expect("a line");
    c.run_for_json(&["backup", "schedule", "--recipient", recipient, "--every", "31d"]);
    people.register(&c);
    let wait_for_all = |arguments: &[&str], like: &Machine| {
        let expected = like.run_for_json(arguments);
        wait_until("all hosts agree", || {
            [&a, &b, &c].iter().all(|host| host.run_for_json(arguments) == expected)
        });
    };
    wait_for_all(&["approver", "list"], &c);
    wait_for_all(&["serve", "clients"], &a);

    // The client prefers a, and must find the request at b, once b has heard of every member's version.
    let set = ["--json", "quorum", "set", "2", "--approvers", "alice,bob,carol"];
    let requested = poll_until_some("b knows the versions", || {
        let output = b.command(&set).run();
        output.status.success().then(|| serde_json::from_slice::<Value>(&output.stdout).expect("JSON"))
    });
    let id = requested["data"]["id"].as_str().expect("an ID");
    assert_contains(&people.approve_command(&a, id, &["alice"]).expect_failure(), "There is no request");
    assert_eq!(people.approve(&desk, id, &people.names())["host"], "b");
    assert_eq!(desk.run_for_json(&set[1..])["done"], true);
    wait_for_all(&["quorum", "show"], &b);

    let create = ["user", "create", "web"];
    people.approve(&desk, &request(&c, &create), &["alice", "bob"]);
    assert_contains(&a.run_expecting_failure(&create), "no request for it");

    // Host c does not wait for etcd, but spends nothing while it cannot know the present approvers.
    let remove = ["approver", "remove", "carol"];
    people.approve(&c, &request(&c, &remove), &["alice", "bob"]);
    cluster.hosts.partition(C);
    c.run_expecting_failure(&remove);
    wait_until("c is stale", || {
        cluster.services[C].run_serve_command(&["status"]).to_string().contains("\"stale\"")
    });
    assert_contains(&c.run_expecting_failure(&create), "out of sync");
    let address = &cluster.services[C].address;
    let back_up = ["backup", "create", "--member", address, "--recipient", recipient, "--out", &backup];
    assert_contains(&desk.run_expecting_failure(&back_up), "out of sync");
    cluster.hosts.heal(C);
    wait_until("c carries out its request", || c.command(&create).run().status.success());
    assert_eq!(c.run_for_json(&["quorum", "show"])["approvers"].as_array().map(Vec::len), Some(3));

    cluster.services[B].kill();
    let listed = combined_output(&desk.command(&["quorum", "list"]).run());
    assert_contains(&listed, "are left out");
    assert_contains(&listed, "approver-remove");
}
