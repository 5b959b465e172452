//! One officer against a closed key in a cluster: the model of `model_based::two_person::hostile_officer`, and the
//! approvers' and the honest officer's side of hosts and invitations.

use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::managed::{ManagedHost, invitation_line, wait_until_converged};
use pkcs11_tests::model_based::two_person::hostile_officer::{HostileOfficer, Move};
use pkcs11_tests::officer::Machine;
use pkcs11_tests::seeded_rng::env_setting;
use pkcs11_tests::wait::wait_until;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

/// The results show that the moves do what they say, without which the random sequences would prove nothing.
///
/// Threat model, "Two-person control": an officer's password, and a machine of their own
/// Threat model, "Two-person control": an officer's password, and a shell on a host that is behind
#[test]
fn one_officer_gains_nothing_and_blocks_nothing_for_good() {
    use Move::*;
    let (moves, expected): (Vec<_>, Vec<_>) = [
        (StopHost, true),
        (CreateKey, true),
        (DeleteOwner, false),
        (StartHost, true),
        (InviteHost, true),
        (InviteClient, true),
        (LogOutMallory, true),
        (JoinHost, false),
        (EnrollClient, false),
        (InviteHost, true),
        (JoinHost, true),
        (OpenKey, true),
        (RotateKey, true),
        (OpenKey, true),
        (DrainHosts, true),
        (RotateKey, false),
        (InventQuorum, true),
        (RemoveApprover("alice"), true),
        (RemoveApprover("bob"), true),
        (OpenAlone, false),
        (DeleteOwner, false),
        (Lock("user"), true),
        (Lock("so"), true),
        (RevokeOwnersClient, true),
    ]
    .into_iter()
    .unzip();
    let results = HostileOfficer::start().play(&moves).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(Vec::from_iter(moves.iter().zip(results)), Vec::from_iter(moves.iter().zip(expected)));
}

/// `PROMISES` is the number of sequences, and `PROMISES_SEED` the first seed. Each has a cluster of its own.
#[test]
fn random_moves_of_one_officer_break_neither_property() {
    let first = env_setting("PROMISES_SEED", 1);
    let play = |seed| {
        HostileOfficer::start().play(&Move::sequence(seed)).err().map(|log| format!("Seed {seed}: {log}"))
    };
    let failures: Vec<_> = (first..first + env_setting("PROMISES", 1)).filter_map(play).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Threat model, "Two-person control": Only hosts that an approver accepts get their share.
/// Threat model, "Remote administration": an invitation that the thief has made
#[test]
fn new_host_is_listed_while_invited_and_gets_shares_only_when_accepted() {
    let [a, b, late] = ["hsm-a", "hsm-b", "late"].map(ManagedHost::new);
    a.run(&words("init --reset-policy destroys"));
    let mut create = a.create_command();
    create
        .env("STRONGROOM_APPROVER_PASSPHRASE", "not for the service")
        .env("STRONGROOM_BACKUP_PASSPHRASE", "nor this");
    // SAFETY: `umask` is async-signal-safe, and affects only the child.
    unsafe { create.pre_exec(|| Ok(_ = libc::umask(0))) }.expect_success();
    let environment = std::fs::read(format!("/proc/{}/environ", a.daemon().expect("a service").pid))
        .expect("its variables");
    assert!(!String::from_utf8_lossy(&environment).contains("PASSPHRASE"));
    for file in ["token.sync", "token.sync-time"] {
        assert_eq!(
            a.directory().join(file).metadata().expect(file).permissions().mode() & 0o022,
            0,
            "{file}"
        );
    }
    let approvers = Approvers::three();
    approvers.register(&a.config);
    a.run(&words("key create root --approvers alice,bob,carol --needs 2"));
    b.join(&a);
    b.wait_until_connected();
    a.run(&words("key create younger --approvers alice,bob,carol --needs 2"));
    let enrol = |name: &str, users: &str| {
        let invited = a.run_for_json(&["serve", "enroll", name, "--users", users]);
        Machine::enroll(
            &a.directory().join(name).join("config.toml"),
            invited["line"].as_str().expect("a line"),
        )
    };
    let (desk, ca) = (enrol("desk", "so"), enrol("ca", "user"));
    wait_until_converged(&[&a, &b]);

    let line = invitation_line(&desk.run(&words("cluster invite late --for 24h --member hsm-a")));
    wait_until("the other host lists the invitation", || b.run(&words("cluster list")).contains("late"));
    let listed = b.run_for_json(&words("cluster list"));
    assert_eq!(
        (&listed["invitations"][0]["by"], &listed["invitations"][0]["at"]),
        (&"so".into(), &"hsm-a".into())
    );
    let report = combined_output(&b.command(&words("doctor --quick")).run());
    ["receives the PINs of all active users", "late (by so)"]
        .iter()
        .for_each(|text| assert_contains(&report, text));
    a.run(&words("serve revoke desk"));
    assert_contains(&late.join_command(&line).expect_failure(), "their client was revoked");
    assert_eq!(Machine::at(&a.config).audit_events("access-refused")[0]["details"]["name"], "late");
    assert_eq!(b.run_for_json(&words("cluster list")).get("invitations"), None);

    let open = |people: &[&str], line: &str| {
        approvers.command(&ca, people, &words(&format!("--json key open {line}")))
    };
    let hosts_of = |people: &[&str], line: &str| {
        pkcs11_tests::approvers::json_data(&mut open(people, line))["hosts"].take()
    };
    let two = ["alice", "bob"];
    assert_eq!(hosts_of(&two, "younger").as_array().map(Vec::len), Some(2));
    assert_eq!(hosts_of(&two, "root"), json!(["hsm-a"]));
    let fingerprint =
        b.run_for_json(&words("serve host-key"))["fingerprint"].as_str().expect("a fingerprint").to_owned();
    assert_contains(&open(&two, "root --member hsm-b").expect_failure(), &fingerprint);
    assert_contains(&open(&two, "root --accept-host hsm-b").expect_failure(), "an officer chooses names");
    assert_eq!(Machine::at(&b.config).audit_events("key-opened").len(), 1);

    hosts_of(&two, &format!("root --accept-host {fingerprint}"));
    assert_eq!(hosts_of(&two, "root").as_array().map(Vec::len), Some(2));
    assert_eq!(hosts_of(&["alice", "carol"], "root"), json!(["hsm-a"]));
    let openings = ca.run_for_json(&words("key info root"))["openings"].take();
    let mut hosts = Vec::from_iter(
        openings.as_array().expect("openings").iter().map(|opening| opening["host"].to_string()),
    );
    hosts.sort();
    assert_eq!(hosts, ["\"hsm-a\"", "\"hsm-b\""]);
}
