//! `backup` and `verify` on a client: the files are the client's, and the token is the host's.

mod streaming;

use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Writes `recovery.key` on this machine, and returns its public key.
fn generate_recovery_key(machine: &Machine) -> String {
    let generated = machine.run_for_json(&["backup", "recovery-key", "generate", "--out", "recovery.key"]);
    text(&generated["public_key"]).to_owned()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn count_files(directory: &Path) -> usize {
    fs::read_dir(directory).map_or(0, Iterator::count)
}

/// Returns the line about backups of `strongroom status` on the host.
fn backup_status(token: &AdministeredToken) -> String {
    text(&token.local.run_for_json(&["status"])["backups"]).to_owned()
}

/// Returns the line about backups of `strongroom doctor` on the host.
fn backup_finding(token: &AdministeredToken) -> String {
    let report = combined_output(&token.local.command(&["doctor"]).run());
    let line = report.lines().find(|line| line.starts_with("slot 0: backups")).expect("a finding");
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn backup_arrives_on_the_client_and_restores() {
    // The label is the only part of a file name that a host chooses.
    let token = AdministeredToken::start_with(&["--label", "../up/\\C:x"]);
    let desk = &token.desk;
    token.local.run(&["key", "create", "orders", "--type", "AES-256"]);
    let recipient = generate_recovery_key(desk);
    fs::write(desk.path("passphrase"), "many long words").expect("a file");

    let created = desk.run_for_json(&[
        "backup",
        "create",
        "--recipient",
        &recipient,
        "--passphrase-file",
        "passphrase",
    ]);
    let name = text(&created["file"]);
    assert!(name.starts_with("token.._up__C_x-2") && name.ends_with("Z.strongroom-backup"), "{name}");
    let file = fs::metadata(desk.path(name)).expect("the backup");
    assert_eq!((Some(file.len()), file.permissions().mode() & 0o777), (created["bytes"].as_u64(), 0o600));
    assert!(!token.local.path("backups").exists());

    let entries = token.local.audit_events("backup");
    let [entry] = &entries[..] else { panic!("{entries:?}") };
    assert_eq!((text(&entry["actor"]["name"]), text(&entry["details"]["destination"])), ("so", "client"));
    assert_contains(&entry.to_string(), "desk");
    assert_contains(text(&entry["details"]["recipients"]), text(&created["recipients"][0]));

    let on_host = token.local.run_for_json(&["backup", "create", "--recipient", &recipient]);
    let fields = |data: &Value| data.as_object().expect("an object").keys().cloned().collect::<Vec<_>>();
    assert_eq!((fields(&created), &created["records"]), (fields(&on_host), &on_host["records"]));

    // Neither a drain nor a refusal is a change that a restore would discard.
    desk.run(&["serve", "drain"]);
    desk.run(&["serve", "drain", "--undo"]);
    desk.run_expecting_failure(&["verify", "--user", "user"]);
    let verified = token.local.run_for_json(&[
        "backup",
        "verify",
        &format!("desk/{name}"),
        "--recovery-key",
        "desk/recovery.key",
    ]);
    assert_eq!(verified["over_the_present_token"], "would be accepted");

    for secret in [["--recovery-key", "recovery.key"], ["--passphrase-file", "passphrase"]] {
        assert_eq!(desk.run_for_json(&[&["backup", "verify", name], &secret[..]].concat())["secret_keys"], 1);
    }
    let (_directory, config) = cheap_config();
    let new_host = Machine::at(&config);
    fs::copy(desk.path(name), new_host.path(name)).expect("a copy");
    fs::copy(desk.path("recovery.key"), new_host.path("recovery.key")).expect("a copy");
    new_host.run(&["backup", "restore", name, "--recovery-key", "recovery.key"]);
    new_host.run(&["verify"]);
    assert_contains(&new_host.run(&["key", "list"]), "orders");
}

#[test]
fn paths_are_the_clients_and_never_reach_the_host() {
    let token = AdministeredToken::start();
    let recipient = generate_recovery_key(&token.desk);
    let create = ["backup", "create", "--recipient", &recipient];
    let with = |option, path| [&create[..], &[option, path]].concat();
    token.desk.run(&with("--out", "monday-file"));
    for _ in 0..2 {
        token.desk.run(&with("--folder", "weekly-folder/a"));
    }
    assert_eq!(count_files(&token.desk.path("weekly-folder/a")), 2);

    let before = fs::read(token.desk.path("monday-file")).expect("the backup");
    assert_contains(&token.desk.run_expecting_failure(&with("--out", "monday-file")), "already exists");
    assert_contains(&token.desk.run_expecting_failure(&with("--out", "none/file")), "does not exist");
    assert_eq!(fs::read(token.desk.path("monday-file")).expect("the backup"), before);
    assert_contains(&token.desk.run_expecting_failure(&["backup", "create", "--scheduled"]), "on a host");

    assert_eq!(token.local.audit_events("backup").len(), 3);
    let log = token.local.run(&["audit", "export"]);
    for path in ["monday-file", "weekly-folder"] {
        assert!(!log.contains(path) && !token.local.path(path).exists(), "{path}");
    }
}

#[test]
fn host_counts_a_backup_that_a_client_has_stored() {
    let mut token = AdministeredToken::start();
    let recipient = generate_recovery_key(&token.desk);
    let create = ["backup", "create", "--recipient", &recipient, "--folder", "safe"];

    // As in earlier releases, the host does not count a file of its own outside its backup directory.
    token.local.run(&["backup", "create", "--recipient", &recipient, "--out", "usb"]);
    // A client that cannot store the backup keeps no part of it, and the host does not count it.
    let command = token.desk.command(&create);
    let mut limited = Command::new("sh");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 1; exec \"$@\"", "sh"]).arg(command.get_program());
    limited.args(command.get_args()).current_dir(token.desk.path("")).officer_password(pkcs11_tests::SO_PIN);
    assert_contains(&limited.expect_failure(), "File too large");
    assert_eq!(count_files(&token.desk.path("safe")), 0);
    assert_contains(&backup_status(&token), "none in");
    assert_contains(&backup_finding(&token), "look none in");

    let last = format!("last backup {}, stored on a client", text(&token.desk.run_for_json(&create)["made"]));
    token.host.kill();
    assert_eq!(backup_status(&token), format!("not scheduled; {last}"));
    assert_eq!(backup_finding(&token), format!("slot 0: backups ok not scheduled, {last}"));

    // A backup by hand does not hide that the timer is missing.
    token.local.run(&["backup", "schedule", "--recipient", &recipient]);
    assert_contains(&backup_finding(&token), "look none in");
    let made = token.local.run_for_json(&["backup", "create", "--scheduled"])["made"].take();
    assert_eq!(backup_status(&token), format!("every 24 hours; last backup {}", text(&made)));
}

#[test]
fn list_shows_the_hosts_folder_or_one_of_the_client() {
    let mut token = AdministeredToken::start();
    let recipient = generate_recovery_key(&token.desk);
    let create = ["backup", "create", "--recipient", &recipient];
    assert_eq!(token.desk.run(&["backup", "list"]), token.local.run(&["backup", "list"]));
    token.local.run(&create);
    assert_contains(&token.desk.run(&["backup", "list"]), "good");
    assert_eq!(token.desk.run(&["backup", "list"]), token.local.run(&["backup", "list"]));

    let safe = token.desk.path("safe");
    let file = |name: &str| safe.join(format!("{name}.strongroom-backup"));
    fs::create_dir(&safe).expect("a directory");
    token.desk.command(&create).arg("--out").arg(file("own")).expect_success();
    let own = fs::read(file("own")).expect("the backup");
    fs::write(file("cut"), &own[..own.len() - 1]).expect("a file");
    fs::write(file("text"), "text").expect("a file");
    let (_directory, config) = cheap_config();
    Machine::at(&config).run(&["init"]);
    Machine::at(&config).command(&create).arg("--out").arg(file("foreign")).expect_success();

    let list = ["backup", "list", "--folder", safe.to_str().expect("text")];
    let states = |machine: &Machine| {
        let listed = machine.run_for_json(&list);
        let mut rows = listed["backups"].as_array().expect("rows").clone();
        rows.sort_by_key(|row| row["file"].to_string());
        rows.iter().map(|row| text(&row["state"]).to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(states(&token.desk), ["damaged", "of another token", "good", "no backup"]);
    assert_eq!(token.desk.run(&list), token.local.run(&list));
    // The host has a folder of this name, and the client does not.
    assert_contains(
        &token.desk.run_expecting_failure(&["backup", "list", "--folder", "backups"]),
        "no directory",
    );

    token.host.kill();
    assert_eq!(states(&token.desk), ["damaged", "intact", "intact", "no backup"]);
    token.desk.run(&["backup", "verify", "safe/own.strongroom-backup", "--recovery-key", "recovery.key"]);
}

#[test]
fn officers_and_auditors_verify_the_hosts_token() {
    let token = AdministeredToken::start();
    token.local.run(&["user", "create", "ada", "--role", "auditor"]);
    let review = token.enroll("review", &["ada", "user"]);
    for (machine, user) in [(&token.desk, "so"), (&review, "ada")] {
        let report = machine.run_for_json(&["verify", "--user", user]);
        assert_eq!(report["records"], token.local.run_for_json(&["verify"])["records"]);
        assert_eq!(report["faults"], Value::Array(Vec::new()));
    }
    review.run_expecting_failure(&["verify", "--user", "user"]);
    review.run(&["backup", "list", "--user", "ada"]);
    let recipient = generate_recovery_key(&review);
    review.run_expecting_failure(&["backup", "create", "--recipient", &recipient, "--user", "ada"]);

    let file = rusqlite::Connection::open(token.local.path("token.db")).expect("the token's file");
    file.execute("UPDATE audit SET body = zeroblob(length(body)) WHERE sequence = 2", []).expect("damage");
    let faults = |machine: &Machine| {
        let output = machine.command(&["verify"]).run();
        assert_eq!(output.status.code(), Some(1));
        combined_output(&output)
            .lines()
            .filter(|line| line.contains("FAULT"))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let found = faults(&token.desk);
    assert!(!found.is_empty());
    assert_eq!(found, faults(&token.local));
    let create = ["backup", "create", "--recipient", &recipient, "--folder", "safe"];
    assert_contains(&token.desk.run_expecting_failure(&create), "verify` to find out");
    assert_eq!(count_files(&token.desk.path("safe")), 0);
}
