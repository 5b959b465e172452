//! Tests whom a client's `--users` names as accounts change, and what the audit log says about a remote officer's acts.

use super::{RawClient, failure_message, read_log};
use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::{PIN, SO_PIN};
use std::collections::BTreeSet;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::UnlockUser;
use strongroom_protocol::admin::requests::{self, Effect};

/// Runs `user list` as an officer who was created with the password [`PIN`].
fn lists_users(machine: &Machine, officer: &str) -> bool {
    machine.command(&["user", "list", "--user", officer]).officer_password(PIN).run().status.success()
}

#[test]
fn client_names_a_person_and_not_a_name() {
    let token = AdministeredToken::start();
    let create_officer = |name| token.local.run(&["user", "create", name, "--role", "CO"]);
    create_officer("ann");
    let (laptop, web) = (token.enroll("laptop", &["ann"]), token.enroll("web", &["user"]));
    assert!(lists_users(&laptop, "ann"));

    token.local.run(&["user", "rename", "ann", "anna"]);
    create_officer("ann");
    assert_eq!([lists_users(&laptop, "anna"), lists_users(&laptop, "ann")], [true, false]);

    token.local.run(&["user", "delete", "anna"]);
    create_officer("anna");
    assert_eq!([lists_users(&laptop, "anna"), lists_users(&laptop, "ann")], [false, false]);

    // A role changes only with a new account. The open connection still has the old name in its allowlist.
    let connected = RawClient::connect(&web);
    token.local.run(&["user", "delete", "user"]);
    create_officer("user");
    let _ = connected.0.login(Role::Officer, "user", PIN);
    assert!(connected.send(UnlockUser { user: "so".into() }).is_err());
    assert!(!lists_users(&web, "user"));
    assert!(lists_users(&token.socket_client(), "user"), "the service's own account needs no entry");
}

#[test]
fn locked_officer_is_refused_on_an_open_connection() {
    let token = AdministeredToken::start();
    token.local.run(&["user", "create", "ann", "--role", "CO"]);
    let ann = RawClient::log_in(&token.enroll("laptop", &["ann"]), Role::Officer, "ann", PIN);
    let unlock = || ann.send(UnlockUser { user: "ann".into() });
    assert!(unlock().is_ok());
    token.desk.run(&["user", "lock", "ann"]);
    assert_contains(&failure_message(unlock()), "needs a login");
    token.desk.run(&["user", "unlock", "ann"]);
    assert_contains(&failure_message(unlock()), "needs a login");
}

/// The changes that need a cluster, several officers or a restore, and so are not made below.
const CHANGES_TESTED_ELSEWHERE: &[&str] = &[
    "approver add",
    "approver remove",
    "approver replace",
    "cluster invite",
    "cluster recover",
    "cluster remove",
    "cluster rotate",
    "key close",
    "key open",
    "quorum approve",
    "quorum cancel",
    "quorum request",
    "quorum set",
    "reset approve",
    "reset cancel",
    "reset request",
    "user former-password",
    "user second-factor disable",
    "user second-factor enable",
];

/// After a restart, the request's id in the log is the only proof that a change was made.
///
/// Threat model, "Remote administration": an officer's client and password
#[test]
fn each_change_is_recorded_with_officer_machine_and_request() {
    let token = AdministeredToken::start();
    std::fs::write(token.desk.path("secret"), SO_PIN).expect("a file");
    std::fs::write(token.desk.path("passphrase"), "a passphrase of some length").expect("a file");
    token.enroll("web2", &["user"]);
    token.desk.run(&["audit", "export", "--out", "export.jsonl"]);
    let lines = [
        "audit prune --before 2999-01-01T00:00:00Z --exported export.jsonl",
        "user create web",
        "user lock web",
        "user unlock web",
        "user set-password web",
        "user rename web www",
        "serve logout www",
        "serve enroll web1 --for 1d",
        "serve renew web2 --for 2d",
        "serve revoke web2",
        "user delete www",
        "user change-password --user so --new-password-file secret",
        "serve drain",
        "serve drain --undo",
    ];
    for kind in requests::all().filter(|kind| kind.effect == Effect::Changes) {
        let is_made = lines.iter().any(|line| line.starts_with(kind.command));
        assert!(
            is_made || CHANGES_TESTED_ELSEWHERE.contains(&kind.command),
            "{} is not tested",
            kind.command
        );
    }
    let mut ids = BTreeSet::new();
    for line in lines {
        token.desk.run(&line.split(' ').collect::<Vec<_>>());
        let known = ids.len();
        for entry in read_log(&token.local) {
            let Some(id) = entry["details"]["request"].as_str() else { continue };
            assert!(entry["actor"]["name"] == "so" && entry["process"]["client"] == "desk", "{entry}");
            ids.insert(id.to_owned());
        }
        assert_eq!(ids.len(), known + 1, "{line}");
    }
    token.desk.run(&["backup", "create", "--out", "backup", "--passphrase-file", "passphrase"]);
    let backup = token.local.audit_events("backup").pop().expect("an entry");
    assert!(backup["actor"]["name"] == "so" && backup["process"]["client"] == "desk", "{backup}");
}
