//! Tests what an auditor may do with the command, on the host and through a service, and that PKCS#11 knows no auditor.

use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::{Module, RW, cheap_config};
use serde_json::Value;
use std::process::Command;

const PASSWORD: &str = "audrey-1234";

fn create_auditor(machine: &Machine) {
    let mut command = machine.command(&["user", "create", "audrey", "--role", "auditor"]);
    command.env("STRONGROOM_NEW_PASSWORD", PASSWORD).expect_success();
}

/// Builds a command that has this password, and no officer's.
fn with_password(machine: &Machine, arguments: &str, password: &str) -> Command {
    let mut command = machine.command(&arguments.split(' ').collect::<Vec<_>>());
    command.env_remove("STRONGROOM_OFFICER_PASSWORD").env("STRONGROOM_PASSWORD", password);
    command.env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase");
    command
}

fn as_auditor(machine: &Machine, arguments: &str) -> Command {
    with_password(machine, &format!("--user audrey {arguments}"), PASSWORD)
}

fn account(machine: &Machine) -> Value {
    let users = machine.run_for_json(&["user", "list"])["users"].take();
    users.as_array().unwrap().iter().find(|user| user["username"] == "audrey").expect("the auditor").clone()
}

#[test]
fn an_auditor_reads_and_verifies_and_changes_only_their_password() {
    let token = AdministeredToken::start();
    create_auditor(&token.desk);
    assert_eq!(account(&token.local)["role"], "AUD");
    assert_eq!(token.local.run_for_json(&["status"])["auditors"], 1);
    token.local.run(&["key", "create", "web", "--type", "P-256"]);
    let laptop = token.enroll("laptop", &["audrey"]);

    for machine in [&token.local, &laptop] {
        assert_contains(&as_auditor(machine, "audit list").expect_success(), "user-created");
        let export = as_auditor(machine, "audit export").expect_success();
        assert_contains(&export, r#""role":"AUD""#);
        std::fs::write(machine.path("log.jsonl"), export).unwrap();
        for arguments in ["audit verify", "audit key", "verify", "user list", "reset list", "serve clients"] {
            as_auditor(machine, arguments).expect_success();
        }
        for arguments in [
            "audit prune --before now --exported log.jsonl",
            "user create eve",
            "user unlock audrey",
            "user set-password user",
            "backup create --out copy",
            "serve enroll other --hosts 127.0.0.1:9",
            "serve revoke desk",
            "key create own --type P-256",
            "key delete web --yes",
            "crypto sign web --data-path log.jsonl",
        ] {
            assert_contains(&as_auditor(machine, arguments).expect_failure(), "auditor");
        }
    }

    // The only auditor needs no name, at a client that names nobody else or with --role.
    with_password(&laptop, "audit list", PASSWORD).expect_success();
    with_password(&token.local, "--role auditor audit list", PASSWORD).expect_success();
    assert_contains(&token.local.run_expecting_failure(&["--user", "user", "audit", "list"]), "auditor");
    as_auditor(&token.enroll("anybody", &[]), "audit list").expect_failure();

    as_auditor(&laptop, "user change-password").env("STRONGROOM_NEW_PASSWORD", "her-own").expect_success();
    assert_eq!(account(&token.local)["password"], "own");
    with_password(&laptop, "audit list", "her-own").expect_success();
    token.desk.run(&["user", "lock", "audrey"]);
    assert_contains(&with_password(&laptop, "audit list", "her-own").expect_failure(), "locked");
}

#[test]
fn an_auditor_cannot_log_in_through_pkcs11() {
    let (_directory, config) = cheap_config();
    let host = Machine::at(&config);
    host.run(&["init"]);
    create_auditor(&host);
    let module = Module::load();
    module.initialize(&config).unwrap();
    let (session, pin) = (module.session(RW).unwrap(), format!("audrey:{PASSWORD}"));
    for user_type in [CKU_USER, CKU_SO] {
        assert_eq!(module.login(session, user_type, pin.as_bytes()), Err(CKR_PIN_INCORRECT));
    }
    assert_eq!(module.set_pin(session, pin.as_bytes(), b"another"), Err(CKR_PIN_INCORRECT));
    as_auditor(&host, "audit list").expect_success();
}
