//! Tests of the hosts' side of the directory: signed member lists, published addresses, and joining under a name that
//! is in use.

use crate::support::served::ServedCluster;
use crate::support::{A, B, C, PendingJoin, TestCluster, approval_code};
use pkcs11_tests::cli::{RunCommand, combined_output, run_for_json, strongroom};
use pkcs11_tests::managed::ManagedHost;
use pkcs11_tests::network::Host;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

fn run(hosts: &TestCluster, host: usize, args: &[&str]) -> Value {
    let output = hosts.strongroom(host, &[args, &["--json"]].concat(), "");
    serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
}

/// Waits until the member list has this number and all members' signatures, and `is_expected` holds for it.
fn wait_for_list(hosts: &TestCluster, number: u64, is_expected: impl Fn(&Value) -> bool) -> Value {
    poll_until_some("the members have signed", || {
        let list = run(hosts, A, &["cluster", "status"])["member_list"].take();
        (list["number"] == number && list["not_signed_by"] == json!([]) && is_expected(&list)).then_some(list)
    })
}

fn can_follow(list: &Value) -> bool {
    list["clients_can_follow"] == true && list["line"].is_null()
}

fn trust_line(hosts: &TestCluster) -> String {
    run(hosts, A, &["serve", "host-key"])["line"].as_str().expect("a line").to_owned()
}

#[test]
fn reverted_host_replaces_the_address_that_it_has_forgotten() {
    let mut hosts = TestCluster::with_first_host(&[]);
    let serve_at = |hosts: &TestCluster, address: &str| {
        // An address's version is the time in seconds, unless several are published within one.
        let second = || std::time::UNIX_EPOCH.elapsed().expect("the time").as_secs();
        let before = second();
        wait_until("the next second begins", || second() > before);
        let options = format!("background = false\n[service]\nadvertise = \"{address}\"");
        let service = Host::start(&hosts.single_host_config(A, &options));
        wait_until("the address is published", || trust_line(hosts).contains(address));
        service
    };
    let (directory, snapshot) = (hosts.directory().join("host-0"), hosts.directory().join("snapshot"));
    drop(serve_at(&hosts, "first.example:7"));
    hosts.stop_agent(A);
    std::process::Command::new("cp").arg("-a").args([&directory, &snapshot]).expect_success();
    drop(serve_at(&hosts, "later.example:7"));
    hosts.start_agent(A);
    wait_until("etcd has the later address", || hosts.status(A)["pending"] == 0);
    hosts.stop_agent(A);
    std::fs::remove_dir_all(&directory)
        .and_then(|()| std::fs::rename(&snapshot, &directory))
        .expect("revert");
    let _service = serve_at(&hosts, "first.example:7");
    hosts.start_agent(A);
    wait_until("the present address is back", || trust_line(&hosts).contains("first.example:7"));
}

#[test]
fn hosts_publish_their_addresses_and_a_leaving_host_signs() {
    let mut cluster = ServedCluster::new(2, "");
    let addresses = format!("{},{}", cluster.services[A].address, cluster.services[B].address);
    wait_for_list(&cluster.hosts, 2, can_follow);
    wait_until("both addresses are published", || trust_line(&cluster.hosts).contains(&addresses));
    // The members' names do not resolve, and their ports differ.
    let invitation = run(&cluster.hosts, A, &["serve", "enroll", "web1"]);
    assert!(invitation["line"].as_str().expect("a line").contains(&addresses), "{invitation}");

    // A second service on B's token file takes over the address only when the first one has ended, also without etcd.
    let config =
        cluster.hosts.single_host_config(B, "background = false\n[service]\nadvertise = \"b.example:7\"");
    let _second = Host::start(&config);
    let line_at_b =
        || run_for_json(&cluster.hosts.config, &["serve", "host-key", "--slot", "1"])["line"].to_string();
    cluster.hosts.partition(B);
    assert!(line_at_b().contains(&cluster.services[B].address));
    cluster.services[B].kill();
    wait_until("the second service publishes", || line_at_b().contains("b.example:7"));
    cluster.hosts.heal(B);
    wait_until("the address is replicated", || trust_line(&cluster.hosts).contains("b.example:7"));

    // Clients that trust two hosts need the signatures of both.
    let hosts = &mut cluster.hosts;
    let key_of_b = |hosts: &TestCluster| run(hosts, B, &["serve", "host-key"])["fingerprint"].take();
    let member_key = key_of_b(hosts);
    hosts.strongroom(A, &["cluster", "remove", "b"], "");
    hosts.wait_for_agent_failure(B);
    wait_for_list(hosts, 3, can_follow);
    assert_ne!(key_of_b(hosts), member_key);
    assert!(!trust_line(hosts).contains("b.example"));

    // The removed host can still hand over its data, and no directory record counts as an object.
    let backup = hosts.directory().join("b.backup").to_str().expect("text").to_owned();
    let passphrase = vec![("STRONGROOM_BACKUP_PASSPHRASE".to_owned(), "correct horse battery".to_owned())];
    hosts.environments = [passphrase.clone(), passphrase, Vec::new()];
    hosts.strongroom(B, &["backup", "create", "--out", &backup], "");
    let merged = run(hosts, A, &["backup", "restore", &backup, "--merge"]);
    assert_eq!(merged["objects"], 0, "{merged}");
    wait_for_list(hosts, 3, can_follow);
}

#[test]
fn join_waits_until_the_records_of_a_removed_host_are_signed_again() {
    let mut hosts = TestCluster::with_first_host(&[]);
    hosts.join(B, "b");
    // B removes the founder, which has signed all records. B has no agent yet that could re-encrypt them.
    hosts.kill_agent(A);
    hosts.strongroom(B, &["cluster", "remove", "a"], "");
    let joining = PendingJoin::new(&hosts, hosts.command(C, &["cluster", "join", "--name", "c"]));
    let approved = run(&hosts, B, &["cluster", "approve", &joining.fingerprint]);
    std::thread::scope(|scope| {
        let entered = scope.spawn(|| joining.enter_code(approved["code"].as_str().expect("a code")));
        wait_until("the new host has read etcd once", || {
            let status = hosts.try_strongroom(C, &["cluster", "status", "--json"], "");
            let status: Value = serde_json::from_slice(&status.stdout).unwrap_or_default();
            let mut rows = status["data"]["members"].as_array().into_iter().flatten();
            entered.is_finished() || rows.any(|row| row["here"] == true && row["revision"] != 0)
        });
        hosts.start_agent(B);
        let (joined, output) = entered.join().expect("the join");
        assert!(joined && output.contains("Waiting for the members"), "{output}");
    });
    assert!(hosts.strongroom(C, &["user", "list"], "").contains("user"));
}

#[test]
fn failed_join_and_replacement_under_the_same_name() {
    let mut hosts = TestCluster::with_first_host(&[]);
    let ask_to_join = |hosts: &TestCluster, host| {
        PendingJoin::new(hosts, hosts.command(host, &["cluster", "join", "--name", "b"]))
    };
    let members = |hosts: &TestCluster| run(hosts, A, &["cluster", "list"])["members"].take();
    wait_for_list(&hosts, 1, can_follow);

    // The third wrong code is the last one, and the error names the member that stays behind.
    let failed = ask_to_join(&hosts, B);
    let code = hosts.approve(&failed.fingerprint).expect("a code");
    let (joined, output) = failed.enter_code(&format!("0\n1\n2\n{code}"));
    let listed = members(&hosts);
    let dead = listed.as_array().expect("rows").iter().find(|row| row["name"] == "b").expect("b");
    let dead = dead["peer"].as_str().expect("an id");
    assert!(!joined && output.contains(&format!("cluster remove {dead}")), "{output}");

    // A name that is in use is accepted with a warning, and a typing error gets another try.
    let second = ask_to_join(&hosts, B);
    let approved = hosts.try_strongroom(A, &["cluster", "approve", &second.fingerprint, "--json"], "");
    assert!(String::from_utf8_lossy(&approved.stderr).contains(&format!("cluster remove {dead}")));
    let (joined, output) = second.enter_code(&format!("0\n{}", approval_code(&approved).expect("a code")));
    assert!(joined, "{output}");
    let listed = hosts.try_strongroom(A, &["cluster", "list"], "");
    assert!(String::from_utf8_lossy(&listed.stderr).contains(&format!("b {dead} (never heard of)")));
    let config = hosts.single_host_config(A, "[service]\nlisten = \"0.0.0.0:7\"");
    let invitation = run_for_json(&config, &["serve", "enroll", "web1"]);
    assert!(invitation["line"].as_str().expect("a line").contains("a:7,b:7/"), "{invitation}");

    // Neither of the two has ever replicated, so clients were not led to a list that they could not leave.
    let third = ask_to_join(&hosts, C);
    let approved = run(&hosts, A, &["cluster", "approve", &third.fingerprint, "--replace"]);
    assert_eq!(approved["replaced"].as_array().expect("ids").len(), 2);
    let (joined, output) = third.enter_code(approved["code"].as_str().expect("a code"));
    assert!(joined, "{output}");
    hosts.start_agent(C);
    assert_eq!(members(&hosts).as_array().expect("rows").len(), 2);
    wait_for_list(&hosts, 6, can_follow);

    // One dead host of two breaks the chain.
    hosts.kill_agent(C);
    hosts.strongroom(A, &["cluster", "remove", "b"], "");
    let list = wait_for_list(&hosts, 7, |_| true);
    assert_eq!((&list["broken_after"], &list["line"]), (&json!(6), &json!(trust_line(&hosts))));
    let text = hosts.strongroom(A, &["cluster", "status"], "");
    assert!(text.contains(&format!("\nstrongroom enroll --trust {}", trust_line(&hosts))), "{text}");
}

#[test]
fn client_avoids_a_host_from_before_a_join_that_no_member_reaches() {
    let [a, b, reverted] = ["hsm-a", "hsm-b", "hsm-a"].map(ManagedHost::new);
    let redirect = |config: &Path| {
        let text = std::fs::read_to_string(config).expect("a configuration");
        std::fs::write(config, text.replace(&a.address, &reverted.address)).expect("a configuration");
    };
    a.create();
    let client = a.enroll_client("web");
    a.stop();
    Command::new("cp").arg("-aT").args([a.directory(), reverted.directory()]).expect_success();
    redirect(&reverted.config);
    for host in [&a, &reverted] {
        host.start();
        host.wait_until_connected();
    }
    b.join(&a);
    b.create_key("new");
    reverted.create_key("old");
    wait_until("the client has the new list", || {
        strongroom(&client, &["enroll", "--update", "--all"]).run();
        std::fs::read_to_string(client.with_file_name("client-0.pem"))
            .expect("the identity")
            .contains(&b.address)
    });
    redirect(&client);

    wait_until("the client uses the other host", || {
        run_for_json(&client, &["key", "list"]).to_string().contains("\"new\"")
    });
    wait_until("the status names the cause", || {
        combined_output(&strongroom(&client, &["serve", "status"]).run()).contains("older member list")
    });
}
