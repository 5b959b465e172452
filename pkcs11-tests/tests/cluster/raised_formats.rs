//! Two-person control begins only when every member can enforce it, and then keeps older builds out of the cluster.

use crate::support::{A, B, C, PendingJoin, TestCluster};
use pkcs11_tests::PIN;
use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::cli::{KillOnDrop, RunCommand, assert_contains};
use pkcs11_tests::formats::with_older_build;
use pkcs11_tests::wait::wait_until;
use rusqlite::{Connection, OpenFlags};
use std::path::Path;
use std::process::{Command, Stdio};

const CREATE_ROOT: &str = "key create root --approvers alice,bob,carol --needs 2";

fn token_format(path: &Path) -> u32 {
    let file = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY).expect("a token file");
    file.pragma_query_value(None, "user_version", |row| row.get(0)).expect("a version")
}

fn command(hosts: &TestCluster, host: usize, line: &str) -> Command {
    let mut command = hosts.command(host, &line.split(' ').collect::<Vec<_>>());
    command.user_password(PIN).current_dir(hosts.directory());
    command
}

/// Returns a cluster of A and B with three approvers. B's agent has never run.
fn start_cluster() -> (TestCluster, Approvers) {
    let (mut hosts, people) = (TestCluster::with_first_host(&[]), Approvers::three());
    people.register(&|arguments: &[&str]| hosts.command(A, arguments));
    hosts.join(B, "b");
    (hosts, people)
}

fn create_root_once_levels_are_known(hosts: &TestCluster) {
    wait_until("A has seen B's level", || command(hosts, A, CREATE_ROOT).run().status.success());
    hosts.assert_converged(&[A, B]);
}

/// Asserts that the officer cannot approve this request, and that its host does not become a member.
fn assert_refused_as_too_old(hosts: &TestCluster, joining: PendingJoin) {
    for option in ["", " --as-clone"] {
        let approve = format!("cluster approve {}{option}", joining.fingerprint);
        assert_contains(&command(hosts, A, &approve).expect_failure(), "too old for this token");
    }
    assert_eq!(hosts.etcd.keys(&format!("{}m/", hosts.etcd_prefix())).len(), 2);
    hosts.etcd.put(&format!("strongroom/welcome/{}", joining.fingerprint), b"ends the waiting command");
    assert!(!joining.enter_code("").0);
}

#[test]
fn marker_raises_every_member_and_a_merge_from_a_clone_weakens_nothing() {
    let (mut hosts, people) = start_cluster();
    let generated = command(&hosts, A, "backup recovery-key generate --out recovery").expect_success();
    let recipient = generated.lines().next().expect("the public key");
    assert_contains(
        &command(&hosts, A, CREATE_ROOT).expect_failure(),
        "have not reported their version to this host: b",
    );
    assert_eq!(token_format(&hosts.file(A)), 4);
    hosts.start_agent(B);
    create_root_once_levels_are_known(&hosts);
    assert_eq!([A, B].map(|host| token_format(&hosts.file(host))), [5, 5]);

    // A host of an older build publishes no level with its request.
    let joining = PendingJoin::new(&hosts, command(&hosts, C, "cluster join --name c"));
    hosts.etcd.etcdctl(&["del", "--prefix", "strongroom/join-level/"]);
    assert_refused_as_too_old(&hosts, joining);
    hosts.join(C, "c");
    assert_eq!(token_format(&hosts.file(C)), 5);
    assert!(hosts.etcd.keys("strongroom/join").is_empty());

    // A copy of the token makes more changes to its approvers, and the key's approvers delete the key there.
    let back_up = |file: &str| format!("backup create --recipient {recipient} --out {file}");
    command(&hosts, A, &back_up("backup")).expect_success();
    let config = hosts.directory().join("copy.toml");
    let slot = std::fs::read_to_string(hosts.single_host_config(C, "")).expect("a configuration");
    let slot = slot
        .replace("host-2/", "copy/")
        .replace("[slot.cluster]", "[slot.cluster]\nprefix = \"strongroom/copy/\"");
    std::fs::write(&config, slot).expect("a configuration");
    let at_copy = |arguments: &[&str]| {
        let mut command = pkcs11_tests::cli::strongroom(&config, arguments);
        command.current_dir(hosts.directory());
        command
    };
    at_copy(&["cluster", "clone", "--from-backup", "backup", "--recovery-key", "recovery"]).expect_success();
    assert_eq!(token_format(&hosts.directory().join("copy/token.db")), 5);
    let (_agent, delete) = (start_agent(at_copy(&["agent"])), ["key", "delete", "root", "--yes"]);
    people.approve(&at_copy, &request(&at_copy, &delete), &["alice", "bob"]);
    wait_until("the clone is in sync, and deletes the key", || at_copy(&delete).run().status.success());
    at_copy(&["approver", "remove", "carol"]).expect_success();
    at_copy(&back_up("of-copy").split(' ').collect::<Vec<_>>()).expect_success();

    let state = || ["approver list", "key info root"].map(|line| command(&hosts, A, line).expect_success());
    let before = state();
    command(&hosts, A, "backup restore of-copy --recovery-key recovery --merge --with-unknown")
        .expect_success();
    assert_eq!(state(), before);
}

#[test]
#[ignore = "needs TEST_OLDER_BUILD"]
fn older_build_delays_two_person_control_and_cannot_join_afterwards() {
    let (mut hosts, _people) = start_cluster();
    let agent = start_agent(with_older_build(&command(&hosts, B, "agent")));
    wait_until("A has seen B's level", || {
        command(&hosts, A, CREATE_ROOT)
            .expect_failure()
            .contains("too old for two-person control, and would ignore it: b")
    });
    drop(agent);
    hosts.start_agent(B);
    create_root_once_levels_are_known(&hosts);
    assert_contains(&with_older_build(&command(&hosts, B, "key list")).expect_failure(), "newer");

    let join = || PendingJoin::new(&hosts, with_older_build(&command(&hosts, C, "cluster join --name c")));
    assert_refused_as_too_old(&hosts, join());
    // The level is not authenticated, but a wrong one gains nothing: the older build cannot read the response.
    let joining = join();
    hosts.etcd.put(&format!("strongroom/join-level/{}", joining.fingerprint), &2u32.to_le_bytes());
    let code = hosts.approve(&joining.fingerprint).expect("a code");
    assert!(!joining.enter_code(&code).0 && !hosts.file(C).exists());
}

fn start_agent(mut command: Command) -> KillOnDrop {
    KillOnDrop(command.stderr(Stdio::null()).spawn().expect("an agent"))
}
