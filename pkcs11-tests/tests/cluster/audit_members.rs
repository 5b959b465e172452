//! Tests of `strongroom audit … --all-members`: every member's log from one client. The steps share one cluster.

use crate::support::served::ServedCluster;
use crate::support::{A, B, C};
use pkcs11_tests::cli::{RunCommand, assert_contains, run_for_json};
use pkcs11_tests::network::{create_enrolment_string, enroll};
use pkcs11_tests::officer::{MAX_ROUND_TRIPS, Machine};
use pkcs11_tests::relay::Relay;
use pkcs11_tests::wait::wait_until;
use serde_json::{Value, json};
use std::fs;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Runs a command with `--all-members --json`, and returns its exit code and its lines.
fn ask_all(desk: &Machine, arguments: &[&str]) -> (i32, Vec<Value>) {
    let output = desk.command(&[&["audit"], arguments, &["--all-members", "--json"]].concat()).run();
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    (output.status.code().expect("an exit code"), lines.map(|line| line.expect("JSON")).collect())
}

fn column(rows: &Value, name: &str) -> Value {
    rows.as_array().expect("rows").iter().map(|row| row[name].clone()).collect()
}

#[test]
fn one_client_lists_exports_and_verifies_every_members_log() {
    let mut cluster = ServedCluster::new(3, "");
    let desk = Machine::at(&enroll(&cluster.services.iter().collect::<Vec<_>>(), "desk", &["--users", "so"]));
    wait_until("all members know the client", || ask_all(&desk, &["verify"]).0 == 0);
    lists_are_merged_by_time(&desk);
    each_member_gets_its_own_export(&desk);
    each_member_takes_at_most_ten_round_trips(&cluster);
    wrong_password_is_sent_once(&desk);
    cluster.services[B].kill();
    unreachable_member_is_named(&desk);
}

fn lists_are_merged_by_time(desk: &Machine) {
    // Each export adds a checkpoint to one member's log.
    let order = [C, A, B, C, B, A].map(|host| NAMES[host]);
    for member in order {
        desk.run(&["audit", "export", "--member", member]);
    }
    let (code, lines) = ask_all(desk, &["list", "--event", "checkpoint", "--last", "5"]);
    assert_eq!((code, column(&lines.into(), "member")), (0, json!(order[1..])));
    let text = desk.run(&["audit", "list", "--all-members", "--event", "checkpoint", "--last", "6"]);
    assert_eq!(text.lines().map(|line| &line[..1]).collect::<Vec<_>>(), order);

    let (_, lines) = ask_all(desk, &["list"]);
    assert!(lines.is_sorted_by_key(|line| line["entry"]["time"].as_str().expect("a time")));
    for member in NAMES {
        let own = lines.iter().filter(|line| line["member"] == member);
        let numbers: Vec<_> = own.map(|line| line["entry"]["sequence"].as_u64().expect("a number")).collect();
        assert!(
            numbers.len() > 2 && numbers.into_iter().zip(1..).all(|(number, expected)| number == expected)
        );
    }
}

fn each_member_gets_its_own_export(desk: &Machine) {
    let (code, lines) = ask_all(desk, &["export", "--out", "logs"]);
    let rows = &lines[0]["data"]["members"];
    assert_eq!((code, column(rows, "file")), (0, json!(["logs/a.jsonl", "logs/b.jsonl", "logs/c.jsonl"])));
    for row in rows.as_array().expect("rows") {
        let verified = desk.run_for_json(&["audit", "verify", row["file"].as_str().expect("a path")]);
        assert_eq!((&verified["entries"], &verified["last"]), (&row["entries"], &row["last"]));
    }
    let (code, lines) = ask_all(desk, &["verify", "--against", "logs"]);
    assert_eq!((code, column(&lines[0]["data"]["members"], "member")), (0, json!(NAMES)));

    // All members sign with one key, but no member's log continues another one's export.
    fs::copy(desk.path("logs/a.jsonl"), desk.path("logs/b.jsonl")).expect("a copy");
    let (code, lines) = ask_all(desk, &["verify", "--against", "logs"]);
    assert_eq!((code, column(&lines[0]["shown"]["failed"], "member")), (1, json!(["b"])));
    assert_contains(&lines[0]["data"].to_string(), "missing from this log");
    let prune = ["audit", "prune", "--before", "2999-01-01", "--exported", "logs/a.jsonl", "--member"];
    assert_contains(&desk.run_expecting_failure(&[&prune[..], &["b"]].concat()), "not in this audit log");
    desk.run(&[&prune[..], &["a"]].concat());
}

fn each_member_takes_at_most_ten_round_trips(cluster: &ServedCluster) {
    let relays = [A, B, C].map(|host| Relay::tcp(&cluster.services[host].address));
    let (host, addresses) = (&cluster.services[A].config, relays.each_ref().map(|relay| &*relay.address));
    let line = create_enrolment_string(host, "far", &addresses, &["--users", "so"]);
    let far = Machine::at(&host.with_file_name("far").join("config.toml"));
    run_for_json(&far.config, &["enroll", &line]);
    wait_until("all members know the client", || ask_all(&far, &["verify"]).0 == 0);
    for arguments in [&["list"][..], &["export", "--out", "logs"], &["verify", "--against", "logs"]] {
        let before = relays.each_ref().map(|relay| relay.traffic());
        assert_eq!(ask_all(&far, arguments).0, 0, "{arguments:?}");
        let counts = [A, B, C].map(|host| (relays[host].traffic() - before[host]).round_trips);
        println!("{arguments:?}: {counts:?} round trips");
        // Fewer than the handshakes and a request would mean that the command bypassed the relay.
        assert!(
            counts.iter().all(|count| (4..=MAX_ROUND_TRIPS).contains(count)),
            "{arguments:?}: {counts:?}"
        );
    }
}

fn wrong_password_is_sent_once(desk: &Machine) {
    let refused =
        desk.command(&["audit", "verify", "--all-members"]).officer_password(b"mistyped").expect_failure();
    assert_contains(&refused, "is wrong");
    let (_, lines) = ask_all(desk, &["list", "--event", "login-failed"]);
    assert_eq!(column(&lines.into(), "member"), json!(["a"]));
}

fn unreachable_member_is_named(desk: &Machine) {
    for arguments in [&["verify"][..], &["export", "--out", "later"], &["list", "--last", "4"]] {
        let (code, mut lines) = ask_all(desk, arguments);
        let shown = lines.pop().expect("the failure")["shown"].take();
        let failed = ["member", "state"].map(|name| column(&shown["failed"], name));
        assert_eq!((code, failed), (1, [json!(["b"]), json!(["unreachable"])]), "{arguments:?}");
        match arguments[0] {
            "list" => assert_eq!(lines.len(), 4),
            _ => assert_eq!(column(&shown["members"], "member"), json!(["a", "c"])),
        }
    }
    assert_eq!(fs::read_dir(desk.path("later")).expect("the exports").count(), 2);
    assert_contains(&desk.run_expecting_failure(&["audit", "verify", "--all-members"]), "these members: b.");
}
