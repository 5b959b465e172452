//! Two-person control raises the formats of the token file and of backups, and no restore weakens it.

mod older_build;

use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::cli::{CliFixture, RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::formats::backup_format;
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const CREATE_ROOT: &str = "key create root --approvers alice,bob,carol --needs 2";

fn token_format(path: &Path) -> u32 {
    let file = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY).expect("a token file");
    file.pragma_query_value(None, "user_version", |row| row.get(0)).expect("a version")
}

/// A token with the registered approvers alice, bob and carol, the ordinary key `plain`, and a recovery key.
struct Host {
    cli: CliFixture,
    people: Approvers,
    recipient: String,
}

impl Host {
    fn new() -> Host {
        let (cli, people) = (CliFixture::new(), Approvers::three());
        people.register(&cli);
        cli.checked_output(&words("key create plain"));
        let generated = cli.checked_output(&words("backup recovery-key generate --out recovery"));
        let recipient = generated.lines().next().expect("the public key").to_owned();
        Host { cli, people, recipient }
    }

    fn command(&self, line: &str) -> Command {
        self.cli.command(&words(line))
    }

    fn json(&self, line: &str) -> Value {
        self.cli.json(&words(line))
    }

    fn run_approved(&self, people: &[&str], line: &str) {
        self.people.run_approved(&self.cli, people, &words(line));
    }

    fn backup_line(&self, file: &str) -> String {
        format!("backup create --recipient {} --out {file}", self.recipient)
    }

    /// Creates a backup, and returns its format.
    fn back_up(&self, file: &str) -> u32 {
        self.json(&self.backup_line(file));
        backup_format(&self.cli.path(file))
    }

    fn format(&self) -> u32 {
        token_format(&self.cli.path("token.db"))
    }

    fn key_id(&self, label: &str) -> Option<String> {
        let key =
            self.cli.keys().into_iter().find(|key| key["label"] == label && key["class"] == "private")?;
        Some(key["id"].as_str().expect("an id").to_owned())
    }

    /// Returns what `approver list` and `quorum show` say. `options` may select another configuration.
    fn rules(&self, options: &str) -> [Value; 2] {
        ["approver list", "quorum show"].map(|line| self.json(format!("{line} {options}").trim_end()))
    }

    /// Restores into an empty slot, and returns the option that selects it.
    fn restore_elsewhere(&self, name: &str, line: &str) -> String {
        self.cli.write(&format!("{name}.toml"), format!("[[slot]]\npath = \"{name}.db\"\n"));
        let option = format!("--config {name}.toml");
        self.json(&format!("{line} {option}"));
        option
    }
}

fn restore(file: &str, options: &str) -> String {
    format!("backup restore {file} --recovery-key recovery {options}").trim_end().to_owned()
}

#[test]
fn closed_key_raises_the_formats_and_no_restore_weakens_it() {
    let host = Host::new();
    host.command("key create root --approvers alice,bob --needs 3").expect_failure();
    assert_eq!((host.format(), host.back_up("before")), (4, 1), "approvers alone raise nothing");
    host.json(CREATE_ROOT);
    assert_eq!((host.format(), host.back_up("first")), (5, 2));
    let root = host.key_id("root").expect("the key");

    // A restore that leaves the key as it is needs nobody.
    host.json(&restore("first", ""));
    host.json(&restore("first", "--only-user user --force"));
    host.json(&restore("first", &format!("--only-key {root} --force")));

    // One that would drop or replace it needs its approvers.
    host.run_approved(&["alice", "bob"], "key set-attribute root --name id --value 0x01");
    let by_id = format!("--only-key {root} --force");
    let scopes = ["--force", "--only-user user --force", &by_id];
    for line in scopes.map(|scope| restore("first", scope)).into_iter().chain([restore("before", scopes[1])])
    {
        assert_contains(&host.command(&line).expect_failure(), "approval request backup restore");
    }

    // Not even they get the former approvers back.
    let change = words("key set-approvers root --approvers alice,bob --needs 2 --yes");
    host.people.command(&host.cli, &["alice", "bob"], &change).expect_success();
    for line in scopes.map(|scope| restore("first", scope)) {
        for line in [format!("quorum request {line}"), line] {
            assert_contains(&host.command(&line).expect_failure(), "never brings earlier ones back");
        }
    }

    let drop_root = restore("before", "--force");
    let id = request(&host.cli, &words(&drop_root));
    let shown = host.people.approve_command(&host.cli, &id, &["alice"]).run();
    assert_contains(&combined_output(&shown), &format!("closed key destroyed: {root}"));
    host.command(&drop_root).expect_failure();
    assert!(host.key_id("root").is_some());
    host.people.approve(&host.cli, &id, &["bob"]);
    host.json(&drop_root);
    assert_eq!((host.key_id("root"), host.format(), host.back_up("last")), (None, 5, 2));

    // A token that never had the key is raised when it gets it, and the key stays closed.
    let other = host.restore_elsewhere("other", &restore("before", ""));
    assert_eq!(token_format(&host.cli.path("other.db")), 4);
    host.json(&restore("first", &format!("--only-key {root} {other}")));
    assert_eq!(token_format(&host.cli.path("other.db")), 5);
    let sign = format!("crypto sign root --data-path recovery --out signature {other}");
    assert_contains(&host.command(&sign).expect_failure(), "key open");
}

/// Threat model, "Two-person control": A restore lifts no approval policy or second factor, and brings back no approver.
/// Threat model, "Two-person control": a backup and its passphrase or recovery key
#[test]
fn restores_keep_the_quorum_and_bring_back_no_approver() {
    let (host, both) = (Host::new(), ["alice", "bob"]);
    host.back_up("before");
    host.people.set_quorum(&host.cli, 2, &host.people.names());
    assert_eq!(host.format(), 5);
    host.run_approved(&both, &host.backup_line("three"));
    let of_three = host.rules("");
    host.people.set_quorum(&host.cli, 2, &both);
    host.run_approved(&both, "approver remove carol");
    let of_two = host.rules("");
    assert_ne!(of_two, of_three);

    // Neither requests nor changes of the approvers are lost by a restore, so the first needs no --force.
    for (file, options) in [("three", ""), ("before", "--force")] {
        host.run_approved(&both, &restore(file, options));
        assert_eq!((host.rules(""), host.format()), (of_two.clone(), 5), "{file}");
    }
    host.json("audit verify");
    assert_eq!(host.json("verify")["faults"], json!([]));

    // Every kind of restore on a new host takes the backup's quorum along, and counts it as no object.
    let plain = format!("--only-key {}", host.key_id("plain").expect("the key"));
    for (name, scope) in [("whole", ""), ("user", "--only-user user"), ("key", &plain)] {
        let other = host.restore_elsewhere(name, &restore("three", scope));
        assert_eq!(host.rules(&other), of_three, "{name}");
        assert_eq!(token_format(&host.cli.path(&format!("{name}.db"))), 5, "{name}");
    }
    assert_eq!(host.json("backup verify three --recovery-key recovery")["other_objects"], 0);

    // A token that was rolled back to the time before the quorum gets it back, but never with a removed approver.
    let rolled_back = host.restore_elsewhere("rolled-back", &restore("before", ""));
    host.json(&restore("three", &format!("--force {rolled_back}")));
    assert_eq!(host.rules(&rolled_back), of_three);
    let without_carol = host.restore_elsewhere("without-carol", &restore("before", ""));
    host.json(&format!("approver remove carol {without_carol}"));
    let add = format!("approver add carol --public-key {} {without_carol}", host.people.public_key("carol"));
    assert_contains(&host.command(&add).expect_failure(), "can never be registered again");
    let restore_quorum = restore("three", &format!("--force {without_carol}"));
    assert_contains(&host.command(&restore_quorum).expect_failure(), "the approver carol");
}

#[test]
fn reinitialised_token_has_the_first_formats_again() {
    let host = Host::new();
    host.people.set_quorum(&host.cli, 2, &host.people.names());
    host.people.approve(&host.cli, &request(&host.cli, &words("init --label new")), &["alice", "bob"]);
    let mut initialise = Command::new("pkcs11-tool");
    initialise
        .arg("--module")
        .arg(pkcs11_tests::module_path())
        .env("STRONGROOM_CONFIG", host.cli.path("strongroom.toml"));
    initialise.args(words("--init-token --label new --so-pin correct-horse")).expect_success();
    assert_eq!((host.format(), host.back_up("backup")), (4, 1));
    assert_eq!(host.json("approver list")["approvers"], json!([]));
}
