//! What honest people can do about a lost or stolen key file, an invented quorum and a hostile officer, and how an
//! operator sees that it is needed.

use super::{Office, TWO, words};
use pkcs11_tests::approvers::{Approvers, PASSPHRASE};
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::officer::Machine;
use pkcs11_tests::{PIN, SO_PIN};

impl Office {
    /// Runs a command that must succeed, and returns its standard output and error.
    #[track_caller]
    fn run_with_notices(&self, arguments: &[&str]) -> String {
        let done = self.local.command(arguments).run();
        assert!(done.status.success(), "{}", combined_output(&done));
        combined_output(&done)
    }

    fn doctor(&self) -> String {
        combined_output(&self.local.command(&words("doctor --quick")).run())
    }

    fn label(&self) -> String {
        self.local.run_for_json(&["status"])["label"].as_str().expect("a label").to_owned()
    }

    fn replace(&self, name: &str, by: &Approvers) -> String {
        self.run_with_notices(&["approver", "replace", name, "--public-key", by.public_key("new")])
    }
}

/// Threat model, "Two-person control": an officer's password before the approval policy is set
#[test]
fn officer_on_the_host_undoes_an_invented_quorum_and_the_locks_under_it() {
    let (office, invented) = (Office::with_root(), Approvers::generate(&["x", "y"]));
    let password = std::str::from_utf8(SO_PIN).expect("text");
    office
        .local
        .command(&words("user create mallory --role CO"))
        .env("STRONGROOM_PASSWORD", password)
        .expect_success();
    invented.register(&office.local);
    invented.set_quorum(&office.local, 2, &["x", "y"]);
    assert_contains(&office.doctor(), "no spare approver, so one lost key file blocks every officer's act");
    office.local.run(&words("user lock user --user mallory"));
    office.local.run(&words("user lock so --user mallory"));
    assert_contains(&office.local.run_expecting_failure(&words("user unlock user")), "emergency unlock");

    let label = office.label();
    let [unlock, off] = ["unlock", "quorum-off"].map(|remedy| ["emergency", remedy, "--confirm", &label]);
    office.local.run_expecting_failure(&off);
    assert_contains(&office.local.command(&unlock).officer_password(PIN).expect_failure(), "is wrong");
    assert_contains(&office.local.run_expecting_failure(&unlock[..2]), "--confirm");
    office.local.run(&unlock);
    assert_contains(&office.local.run_expecting_failure(&unlock), "not a locked officer");
    office.assert_needs_approval(&words("user unlock user"));
    assert_contains(
        &office.local.run_expecting_failure(&words("emergency quorum-off --confirm yes")),
        "is not",
    );
    assert_eq!(office.local.audit_events("emergency").len(), 1);

    office.local.run(&off);
    office.local.run(&words("user unlock user"));
    office.assert_signs_only_while_open(TWO, "root");
    assert_contains(&office.local.run_expecting_failure(&off), "no officers' quorum");
    let entries = office.local.audit_events("emergency");
    assert_eq!(
        Vec::from_iter(entries.iter().map(|entry| &entry["details"]["act"])),
        ["unlock", "quorum-off"]
    );
    assert_eq!(entries[1]["actor"]["name"], "so");
    assert_contains(&office.doctor(), "bypassed approval 2 times");
    office.local.run(&words("audit verify"));
}

/// Threat model, "Two-person control": the token file, the seal key and an officer's password
#[test]
fn key_whose_files_are_lost_is_destroyed_only_on_the_tokens_file() {
    let office = Office::with_root();
    office.local.run(&words("key create plain"));
    office.local.run(&words("key set-attribute root --name destroyable --value false"));
    assert_contains(
        &office.local.run_expecting_failure(&words("key delete root --yes")),
        "emergency destroy-key",
    );
    let [root, plain] =
        ["root", "plain"].map(|label| office.info(label)["id"].as_str().expect("an ID").to_owned());
    let destroy = ["emergency", "destroy-key", &root, "--confirm", &root];

    let host = Host::start(&office.local.config);
    for config in [&enroll(&[&host], "desk", &["--users", "so"]), &host.service().client] {
        assert_contains(&Machine::at(config).run_expecting_failure(&destroy), "needs the token's file");
    }
    office.local.run_expecting_failure(&[&destroy[..], &["--user", "user"]].concat());
    office.local.run_expecting_failure(&["emergency", "destroy-key", &root, "--confirm", &plain]);
    let other =
        office.local.run_expecting_failure(&["emergency", "destroy-key", &plain, "--confirm", &plain]);
    assert_contains(&other, "no closed key");
    office.assert_needs_approval(&words("user delete user --destroy-objects"));

    office.local.run(&destroy);
    assert_eq!(office.local.audit_events("destroy")[0]["objects"][0], root);
    office.local.run(&words("user delete user --destroy-objects"));
    office.local.run(&["verify"]);
}

/// Threat model, "Two-person control": a key file that was removed or replaced
#[test]
fn revoked_key_file_stays_revoked_and_no_junk_key_prevents_that() {
    let (office, new) = (Office::with_root(), Approvers::generate(&["new"]));
    std::fs::write(office.local.path("passphrase"), "a passphrase for a backup").unwrap();
    office.local.run(&words("key create junk --approvers carol,dave --needs 2"));
    office.local.run(&words("backup create --passphrase-file passphrase --out old.backup"));
    assert_contains(&office.replace("carol", &new), "still accepts the former key");
    office.local.run(&words("audit export --out all.jsonl"));
    office.local.run(&words("audit prune --before 2999-01-01 --exported all.jsonl"));
    office.local.run(&words("backup restore old.backup --passphrase-file passphrase --force"));

    let stolen = office.approvers.public_key("carol");
    for line in [["add", "old"], ["replace", "carol"], ["replace", "dave"]] {
        let refusal =
            office.local.run_expecting_failure(&["approver", line[0], line[1], "--public-key", stolen]);
        assert_contains(&refusal, "can never be registered again");
    }
    office.while_open(&["alice", "carol"], "root", &["--version"]).expect_failure();
    office.assert_signs_only_while_open(TWO, "root");
    let report = office.doctor();
    for finding in
        ["a former approver still holds a share", "no spare approver", "a removed key file still counts"]
    {
        assert_contains(&report, finding);
    }
    for key in ["root", "junk"] {
        office.set_approvers(if key == "root" { TWO } else { &["carol", "dave"] }, key, "alice,bob,dave");
    }
    assert_contains(&office.doctor(), "2 keys, each with a spare approver");
}

#[test]
fn officer_who_removes_every_approver_neither_blocks_a_key_nor_revives_a_stolen_file() {
    let office = Office::with_root();
    assert_contains(&office.run_with_notices(&words("approver remove carol")), "needs all of its remaining");
    assert_contains(&office.local.run(&words("key info root")), "no longer an approver");
    assert_contains(
        &office.local.run_expecting_failure(&words("quorum request key rotate root")),
        "key set-approvers",
    );
    for name in ["bob", "alice"] {
        assert_contains(
            &office.run_with_notices(&["approver", "remove", name]),
            "still accepts the former key",
        );
        office.while_open(&["alice", "carol"], "root", &["--version"]).expect_failure();
        office.assert_signs_only_while_open(TWO, "root");
    }
    office.assert_needs_approval(&words("user delete user --destroy-objects"));
    Approvers::generate(&["erin"]).register(&office.local);
    office.set_approvers(TWO, "root", "dave,erin");
    office.while_open(TWO, "root", &["--version"]).expect_failure();
    office.local.run(&words("audit verify"));
}

/// Carol has lost her file, which the token cannot know, so it takes alice for spare.
#[test]
fn officer_on_the_host_readmits_an_approver_whom_a_key_needs() {
    let office = Office::with_root();
    office.create("other", "P-256");
    office.local.run(&words("approver remove alice"));
    office.while_open(TWO, "root", &["--version"]).expect_failure();
    let id = office.info("root")["id"].as_str().expect("an ID").to_owned();
    office.local.run(&["emergency", "readmit", &id, "--confirm", &id]);
    office.while_open(TWO, "other", &["--version"]).expect_failure();
    office.set_approvers(TWO, "root", "bob,carol,dave");
    office.local.run(&words("approver remove carol"));
    office.while_open(&["bob", "carol"], "root", &["--version"]).expect_failure();
    office.assert_signs_only_while_open(&["bob", "dave"], "root");
}

#[test]
fn backup_of_the_officers_own_copy_revives_no_stolen_file() {
    let office = Office::with_root();
    let (run, id) = (|line: &str| office.local.run(&words(line)), office.info("root")["id"].take());
    std::fs::write(office.local.path("passphrase"), "a passphrase for a backup").unwrap();
    run("backup create --passphrase-file passphrase --out old.backup");
    run("approver remove carol");
    run("approver remove alice");

    // In the copy, carol's stolen key is the one that was removed last.
    let copy = Machine::at(&office.local.path("copy.toml"));
    std::fs::write(&copy.config, "[[slot]]\nid = 0\npath = \"copy.db\"\n").unwrap();
    copy.run(&words("backup restore old.backup --passphrase-file passphrase"));
    for name in ["dave", "alice", "bob", "carol"] {
        copy.run(&["approver", "remove", name]);
    }
    copy.run(&words("backup create --passphrase-file passphrase --out copy.backup"));
    run(&format!(
        "backup restore copy.backup --passphrase-file passphrase --force --only-key {}",
        id.as_str().unwrap()
    ));
    office.while_open(&["bob", "carol"], "root", &["--version"]).expect_failure();
    office.assert_signs_only_while_open(TWO, "root");
}

#[test]
fn destroyed_key_is_not_restored_with_earlier_approvers() {
    let office = Office::with_root();
    let id = office.info("root")["id"].as_str().expect("an ID").to_owned();
    std::fs::write(office.local.path("passphrase"), "a passphrase for a backup").unwrap();
    let back_up = |file: &str| {
        office.local.run(&["backup", "create", "--passphrase-file", "passphrase", "--out", file])
    };
    back_up("old.backup");
    office.set_approvers(TWO, "root", "carol,dave");
    back_up("new.backup");
    office.approvers.run_approved(&office.local, &["carol", "dave"], &words("key delete root --yes"));

    let restore = |file: &str, scope: &str| {
        format!("backup restore {file} --passphrase-file passphrase --force{scope}")
    };
    let only_key = format!(" --only-key {id}");
    for scope in ["", " --only-user user", &only_key] {
        let refusal = office.local.run_expecting_failure(&words(&restore("old.backup", scope)));
        assert_contains(&refusal, "never brings earlier");
    }
    office.local.run(&words(&restore("new.backup", &only_key)));
    office.assert_signs_only_while_open(&["carol", "dave"], "root");
}

#[test]
fn approver_changes_the_passphrase_and_keeps_the_key() {
    let office = Office::with_root();
    let file = office.approvers.key_file("alice");
    let before = std::fs::read_to_string(&file).unwrap();
    let change = |old: &str, new: &str| {
        let mut command = office.local.command(&["approver", "change-passphrase", &file]);
        command.env("STRONGROOM_APPROVER_PASSPHRASE", old).env("STRONGROOM_APPROVER_NEW_PASSPHRASE", new);
        command
    };
    let other = "another long passphrase";
    assert_contains(&change(other, other).expect_failure(), "is wrong");
    assert_contains(&change(PASSPHRASE, "short").expect_failure(), "at least 12 bytes");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), before);

    assert_contains(&change(PASSPHRASE, other).expect_success(), office.approvers.public_key("alice"));
    assert_contains(&office.while_open(TWO, "root", &["--version"]).expect_failure(), "is wrong");
    assert_contains(&std::fs::read_to_string(&file).unwrap(), "m=8 t=1 ");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).unwrap()) & 0o777, 0o600);
    change(other, PASSPHRASE).expect_success();
    office.assert_signs_only_while_open(TWO, "root");
}

#[test]
fn commands_that_risk_a_lockout_say_so() {
    let office = Office::new();
    let enable = office
        .approvers
        .command(&office.local, &["dave"], &words("user second-factor enable --user so"))
        .run();
    for notice in ["releases before 0.4.0 cannot open", "so is the only officer"] {
        assert_contains(&combined_output(&enable), notice);
    }
    let create = words("key create data --type AES-256 --approvers alice,bob --needs 2");
    assert_contains(&office.run_with_notices(&create), "Warning: the key needs all its approvers");
    office.local.run(&words("kms create-store aws --region eu-central-1"));
    assert_contains(
        &office.local.run_expecting_failure(&words("kms add-key aws one --key data")),
        "it is a closed key",
    );
}

#[test]
fn earlier_backup_on_an_empty_host_recovers_a_key_from_a_lost_second_factor() {
    let mut office = Office::with_policy("destroys");
    office.create("root", "P-256");
    let [backup, passphrase] =
        ["backup", "passphrase"].map(|name| office.local.path(name).display().to_string());
    std::fs::write(&passphrase, "a passphrase for a backup").unwrap();
    std::fs::write(office.local.path("password"), PIN).unwrap();
    office.local.run(&words("user change-password --new-password-file password"));
    office.local.run(&["backup", "create", "--passphrase-file", &passphrase, "--out", &backup]);
    office.approvers.command(&office.local, &["dave"], &words("user second-factor enable")).expect_success();

    let restore = ["backup", "restore", &backup, "--passphrase-file", &passphrase];
    office.approvers.run_approved(&office.local, TWO, &[&restore[..], &["--force"]].concat());
    let refusal = office.while_open(TWO, "root", &["--version"]).expect_failure();
    assert_contains(&refusal, "on a host without a token");

    let (_directory, empty) = pkcs11_tests::cheap_config();
    office.local = Machine::at(&empty);
    office.local.run(&restore);
    office.assert_signs_only_while_open(TWO, "root");
}

#[test]
fn restore_of_a_clones_newer_version_needs_the_keys_approvers() {
    let office = Office::with_root();
    std::fs::write(office.local.path("passphrase"), "a passphrase for a backup").unwrap();
    office.local.run(&words("backup create --passphrase-file passphrase --out old.backup"));
    let copy = Machine::at(&office.local.path("copy.toml"));
    std::fs::write(&copy.config, "[[slot]]\nid = 0\npath = \"copy.db\"\n").unwrap();
    copy.run(&words("backup restore old.backup --passphrase-file passphrase"));
    office.approvers.run_approved(&copy, TWO, &words("key rotate root --retire-now"));
    copy.run(&words("backup create --passphrase-file passphrase --out copy.backup"));
    let second = copy.run_for_json(&words("key info root --user user"))["id"].take();
    let id = second.as_str().expect("an ID");
    let restore = format!("backup restore copy.backup --passphrase-file passphrase --only-key {id}");
    office.approvers.assert_covered(&office.local, "backup-restore", &words(&restore));
    assert_eq!(office.info("root")["id"], second);
}
