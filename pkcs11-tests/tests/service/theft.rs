//! After the theft of an officer's password or client: what the thief has prepared ends with the remedy, the remedy
//! outlives a restore, and the audit log shows the attempts.

use cryptoki_sys::*;
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{self, RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::{RW, SO_PIN, call, cheap_config};
use serde_json::Value;

fn create_officer(at: &Machine, name: &str) {
    at.command(&["user", "create", name, "--role", "CO"]).user_password(SO_PIN).expect_success();
}

/// Returns the audit log's refusals for this reason.
fn refusals(at: &Machine, reason: &str) -> Vec<Value> {
    let mut entries = at.audit_events("access-refused");
    entries.retain(|entry| entry["details"]["reason"] == reason);
    entries
}

/// Threat model, "Remote administration": an invitation that the thief has made
#[test]
fn enrolment_line_ends_with_its_officers_logins_or_client() {
    let token = AdministeredToken::start();
    let (local, socket) = (&token.local, token.host.socket().display().to_string());
    create_officer(local, "carol");
    let invite = |at: &Machine, name: &str| {
        let invite = ["serve", "enroll", name, "--users", "so", "--hosts", &token.host.address];
        at.run_for_json(&invite)["line"].as_str().expect("a line").to_owned()
    };
    let enrol =
        |name: &str, line: &str| cli::strongroom(&local.path(name).join("config.toml"), &["enroll", line]);
    let state = |name: &str| {
        let clients = local.run_for_json(&words("serve clients"))["clients"].take();
        clients.as_array().expect("rows").iter().find(|row| row["name"] == name).expect("the client")["state"]
            .clone()
    };
    for (name, remedy) in [
        ("logged-out", vec![format!("serve logout so --socket {socket}")]),
        ("locked", vec!["user lock so --user carol".into(), "user unlock so --user carol".into()]),
        ("revoked", vec!["serve revoke desk".into()]),
    ] {
        let line = invite(&token.desk, name);
        assert_eq!(state(name), "invited");
        assert_contains(
            &combined_output(&local.command(&words("doctor --quick")).run()),
            &format!("{name} (invited; so)"),
        );
        remedy.iter().for_each(|line| drop(local.run(&words(line))));
        assert_eq!(state(name), "cancelled");
        enrol(name, &line).expect_failure();
        assert!(refusals(local, "invalid-invitation").iter().any(|entry| entry["details"]["name"] == name));
    }
    let line = invite(local, "honest");
    enrol("honest", &line).expect_success();
    // The first three attempts are audited.
    for entries in [4, 5, 6, 6] {
        enrol("again", &line).expect_failure();
        assert_eq!(refusals(local, "invalid-invitation").len(), entries);
    }
    assert_contains(
        &combined_output(&local.command(&words("doctor --quick")).run()),
        "can administer the token: honest (so)",
    );
}

/// Threat model, "Remote administration": guesses and refusals
#[test]
fn refusals_that_suggest_a_stolen_secret_are_audited_within_a_bound() {
    let token = AdministeredToken::start();
    let (local, web) = (&token.local, token.enroll("web", &["user"]));
    let module = load_client_module(&web.config);
    let (session, pin) = (module.session(RW).expect("a session"), [b"so:", SO_PIN].concat());
    for _ in 0..50 {
        assert_ne!(
            call!(module, C_Login, session, CKU_SO, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG),
            CKR_OK
        );
    }
    let logins = refusals(local, "not-named");
    assert_eq!((logins.len(), &logins[0]["user"]["name"]), (4, &"so".into()), "{logins:?}");

    Approvers::with_two_of_three_quorum(local);
    std::fs::write(token.desk.path("passphrase"), "a passphrase for a backup").unwrap();
    token
        .desk
        .run_expecting_failure(&words("backup create --passphrase-file passphrase --out stolen.backup"));
    token.desk.run_expecting_failure(&words("user create thief"));
    let acts = refusals(local, "not-approved");
    assert_eq!(
        Vec::from_iter(acts.iter().map(|entry| &entry["details"]["asked"])),
        ["backup-create", "user-create"]
    );
    assert_eq!((&acts[0]["actor"]["name"], &acts[0]["process"]["client"]), (&"so".into(), &"desk".into()));

    token.host.run_serve_command(&["drain"]);
    token.host.run_serve_command(&["drain", "--undo"]);
    let drains = local.audit_events("drain");
    assert_eq!(Vec::from_iter(drains.iter().map(|entry| &entry["details"]["draining"])), ["true", "false"]);
}

#[test]
fn lock_and_withdrawn_trust_outlive_pruning_and_a_restore() {
    for scope in ["", " --only-user web"] {
        let (_directory, config) = cheap_config();
        let local = Machine::at(&config);
        let run = |line: &str| local.run(&words(line));
        let run_all = |lines: &[&str]| lines.iter().for_each(|line| drop(run(line)));
        std::fs::write(local.path("passphrase"), "a passphrase for a backup").unwrap();
        run_all(&["init", "user create web", "user create pardoned"]);
        run(
            "key generate-symmetric aes --label wrapper --key-length-bytes 32 --attributes wrap=true --user web",
        );
        let info = || local.run_for_json(&words("key info wrapper --user web"));
        let trust =
            format!("key set-attribute {} --name trusted --value", info()["id"].as_str().expect("an ID"));
        run(&format!("{trust} true"));
        assert_eq!(info()["trusted"], true);
        run("backup create --passphrase-file passphrase --out old.backup");

        run(&format!("{trust} false"));
        run_all(&[
            "key delete wrapper --yes --user web",
            "user lock web",
            "user lock pardoned",
            "user unlock pardoned",
        ]);
        local.command(&words("user set-password web")).user_password(b"a new password").expect_success();
        run_all(&["audit export --out all.jsonl", "audit prune --before 2999-01-01 --exported all.jsonl"]);
        assert_eq!(local.audit_events("locked"), [] as [Value; 0]);
        run(&format!("backup restore old.backup --passphrase-file passphrase --force{scope}"));

        assert_contains(&local.run_expecting_failure(&words("key list --user web")), "is locked");
        run_all(&["key list --user pardoned", "user unlock web"]);
        assert_eq!(info()["trusted"], false, "{scope}");
    }
}

#[test]
fn pin_that_names_an_officer_resets_no_other_users_password() {
    let token = AdministeredToken::start();
    create_officer(&token.local, "carol");
    let module = load_client_module(&token.local.config);
    let session = module.session(RW).expect("a session");
    assert_eq!(
        call!(module, C_Login, session, CKU_SO, SO_PIN.as_ptr().cast_mut(), SO_PIN.len() as CK_ULONG),
        CKR_OK
    );
    let mut pin = *b"carol:a new password";
    assert_eq!(call!(module, C_InitPIN, session, pin.as_mut_ptr(), pin.len() as CK_ULONG), CKR_PIN_INVALID);
    token.local.run(&words("key list"));
}

#[test]
fn line_break_in_an_argument_does_not_split_a_message() {
    let token = AdministeredToken::start();
    let name = "x\nforged line";
    let label = format!("--label={name}");
    for (at, arguments) in [
        (&token.local, &["key", "create", name][..]),
        (&token.local, &["key", "suspend", name]),
        (&token.local, &["key", "delete", name, "--yes"]),
        (&token.local, &["key", "info", name]),
        (&token.local, &["key", "generate-symmetric", "aes", &label, "--key-length-bytes", "32"]),
        (&token.desk, &["serve", "enroll", name]),
        (&token.desk, &["serve", "revoke", name]),
        (&token.desk, &["user", "lock", name]),
    ] {
        let output = combined_output(&at.command(arguments).run());
        assert!(
            output.contains("x\\nforged line") && !output.contains("x\nforged"),
            "{arguments:?}: {output}"
        );
    }
}
