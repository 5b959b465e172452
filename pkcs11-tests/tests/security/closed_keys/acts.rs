//! The acts of owners and officers that need the approvers of a closed key.

use super::{Office, TWO, words};
use pkcs11_tests::approvers::{json_data, request};
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::officer::Machine;
use serde_json::json;

/// Threat model, "Two-person control": Changing, sharing, rotating and destroying a closed key need its approvers.
/// Threat model, "Two-person control": the owner's password
#[test]
fn the_owners_acts_need_the_keys_approvers() {
    let office = Office::with_root();
    office.add_user("ca");
    office.local.run(&words("key suspend root --user user"));
    for (act, line) in [
        ("key-change", "key resume root --user user"),
        ("key-share", "key share root ca --user user"),
        ("key-change", "key set-attribute root --name id --value 0x01 --user user"),
        ("key-change", "key set-attribute root --name sign --value false --user user"),
        ("key-transfer", "key transfer root --to ca --user user"),
        ("key-delete", "key delete root --yes --user ca"),
    ] {
        office.approvers.assert_covered(&office.local, act, &words(line));
    }
    office.local.run(&words("audit verify"));
    assert_eq!(office.local.audit_events("destroy").len(), 1);
}

#[test]
fn restricting_a_key_needs_nobody_but_lifting_the_restriction_does() {
    let office = Office::new();
    office.add_user("ca");
    office.local.run(&words("key create root --approvers alice,bob --needs 2 --share-with ca"));
    for (restricting, lifting) in [
        ("key unshare root ca", "key set-attribute root --name strongroom-shared-with --value ca"),
        ("key set-validity root --until 2090-01-01", "key set-validity root --until none"),
        ("key set-validity root --until 2080-01-01", "key set-validity root --until 2080-01-02"),
        ("key set-validity root --from 2070-01-01", "key set-validity root --from 2069-12-31"),
        (
            "key set-attribute root --name strongroom-audit-use --value true",
            "key set-attribute root --name strongroom-audit-use --value false",
        ),
        ("key suspend root --only", "key resume root --only"),
    ] {
        office.local.run(&words(restricting));
        office.assert_needs_approval(&words(lifting));
    }
    office.local.run(&words("key set-attribute root --name destroyable --value false"));
    let refusal = office.local.run_expecting_failure(&words("quorum request key delete root"));
    assert_contains(&refusal, "CKA_DESTROYABLE of the key is false");
}

#[test]
fn an_approval_counts_only_for_its_key_its_arguments_and_the_keys_approvers() {
    let office = Office::with_root();
    office.create("other", "P-256");
    let rename = |key: &str, label: &str| format!("key set-attribute {key} --name label --value {label}");
    let id = request(&office.local, &words(&rename("root", "new")));
    office.approvers.approve_command(&office.local, &id, &["dave"]).expect_failure();
    office.approvers.approve(&office.local, &id, TWO);
    office.assert_needs_approval(&words(&rename("other", "new")));
    office.assert_needs_approval(&words(&rename("root", "newer")));
    office.assert_needs_approval(&words("key delete root --yes"));
    office.local.run(&words(&rename("root", "new")));
}

#[test]
fn new_versions_need_approval_and_are_closed_too() {
    let office = Office::with_root();
    let rotated = office.approvers.assert_covered(&office.local, "key-rotate", &words("key rotate root"));
    assert_contains(&rotated, "approval request key rotate root --finish");
    office.assert_signs_only_while_open(&["bob", "carol"], "root.next");
    office.assert_needs_approval(&words("key rotate root --retire-now"));
    office.local.run(&words("key export root.next --out next.pem"));
    office.openssl("genpkey -algorithm ed25519 -out issuer.pem");
    office.openssl("x509 -new -subj /CN=root -key issuer.pem -force_pubkey next.pem -out next.crt");
    office.local.run(&words("certificate import next.crt"));
    assert_eq!(office.info("root.next")["state"], "waits");
    office.approvers.assert_covered(&office.local, "key-rotate", &words("key rotate root --finish"));
    office.assert_verifies("root");
    let opened = office.while_open(TWO, "root", &["--version"]).run();
    assert!(opened.status.success() && !combined_output(&opened).contains("WARNING"), "{opened:?}");
    office.while_open(TWO, "root.v1", &["--version"]).expect_success();
    assert_eq!(office.info("root")["approvers"], office.info("root.v1")["approvers"]);
    office.assert_needs_approval(&words("key delete root.v1 --yes"));
    office.local.run(&words("key set-validity root --until 2090-01-01"));

    office.create("mac", "generic-secret-384");
    office.approvers.run_approved(&office.local, TWO, &words("key rotate mac --retire-now"));
    office.approvers.run_approved(&office.local, TWO, &words("key delete mac --only --yes"));
    office.approvers.assert_covered(&office.local, "key-rotate", &words("key rotate mac.v1"));
    assert_eq!(office.info("mac")["size"], 384);
    office.assert_signs_only_while_open(TWO, "mac");
}

#[test]
fn approvers_who_are_present_hand_a_key_to_others() {
    let office = Office::with_root();
    office.approvers.run_approved(&office.local, TWO, &words("key rotate root"));
    let alone = words("key set-approvers root --approvers carol,dave --needs 2 --yes");
    assert_contains(&office.local.run_expecting_failure(&alone), "must be present");
    office.approvers.command(&office.local, &["carol", "dave"], &alone).expect_failure();

    assert_eq!(office.set_approvers(TWO, "root", "dave,carol")["unchanged_versions"], json!(["root.next"]));
    office.while_open(TWO, "root", &["--version"]).expect_failure();
    office.assert_signs_only_while_open(&["carol", "dave"], "root");
    office.assert_verifies("root");

    // An act on both versions needs the approvers of each.
    let delete = words("key delete root --yes");
    let id = request(&office.local, &delete);
    office.approvers.approve(&office.local, &id, &["carol", "dave"]);
    office.assert_needs_approval(&delete);
    office.approvers.approve(&office.local, &id, &["alice"]);
    office.local.run(&delete);
}

#[test]
fn approvers_hand_a_key_to_others_through_a_service() {
    let office = Office::with_root();
    let host = Host::start(&office.local.config);
    let client = Machine::at(&enroll(&[&host], "desk", &[]));
    let change = words("key set-approvers root --approvers bob,dave --needs 2");
    office.approvers.assert_covered(&client, "key-set-approvers", &change);
    let back = words("--json key set-approvers root --approvers alice,carol --needs 2 --yes");
    json_data(
        office
            .approvers
            .command(&client, &["bob", "dave"], &back)
            .args(office.approvers.accepting_everybody()),
    );
    office.approvers.open_key(&client, &["alice", "carol"], &["root"]);
    client.run(&[
        "crypto",
        "sign",
        "root",
        "--data",
        "text",
        "--out",
        office.local.path("signature").to_str().unwrap(),
    ]);
    office.assert_verifies("root");
}

/// Threat model, "Two-person control": an officer's password
#[test]
fn one_officer_cannot_destroy_a_closed_key() {
    let office = Office::with_policy("destroys");
    let id = office.create("root", "P-256")["private"]["id"].take();
    std::fs::write(office.local.path("password"), "another password").unwrap();
    let delete = words("user delete user --destroy-objects");
    office.assert_needs_approval(&delete);
    let asked = office.local.run(&[&["quorum", "request"], &delete[..]].concat());
    assert_contains(&asked, &format!("closed key destroyed {}", id.as_str().unwrap()));
    let reset = words("user set-password user --new-password-file password --destroy-objects --user so");
    assert_contains(&office.local.run_expecting_failure(&reset), "`user set-password` needs approval");
    office.approvers.assert_covered(&office.local, "user-set-password", &reset);
}

#[test]
fn officers_quorum_destroys_no_key_without_its_approvers() {
    let office = Office::with_root();
    office.add_user("ca");
    let quorum = ["carol", "dave"];
    office.approvers.set_quorum(&office.local, 2, &quorum);
    office.local.run(&words("key create issuing --approvers alice,bob --needs 2 --user ca"));
    let delete = words("user delete ca --destroy-objects");
    let id = request(&office.local, &delete);
    office.approvers.approve(&office.local, &id, &quorum);
    office.assert_needs_approval(&delete);
    office.approvers.approve(&office.local, &id, TWO);
    office.local.run(&delete);

    office.approvers.run_approved(&office.local, TWO, &words("key rotate root --retire-now"));
    office.approvers.run_approved(&office.local, TWO, &words("key delete root.v1 --yes"));
    let delete = words("user delete user --destroy-objects");
    let id = request(&office.local, &delete);
    office.approvers.approve(&office.local, &id, &quorum);
    office.assert_needs_approval(&delete);
    office.approvers.approve(&office.local, &id, &["alice"]);
    office.local.run(&delete);
}

#[test]
fn owner_cannot_extend_a_retired_version_by_shortening_the_active_one() {
    let office = Office::with_root();
    let run_approved = |line: &str| office.approvers.run_approved(&office.local, TWO, &words(line));
    run_approved("key rotate root");
    run_approved("key rotate root --finish");
    run_approved("key set-validity root.v1 --until 2085-01-01");
    office.local.run(&words("key set-validity root --until 2020-01-01"));
    run_approved("key set-validity root --only --until 2090-01-01");
    office.assert_needs_approval(&words("key set-validity root --until 2089-12-31"));
}

#[test]
fn owner_cannot_take_the_usages_of_a_retiring_version_by_its_start_date() {
    let office = Office::with_root();
    let run_approved = |line: &str| office.approvers.run_approved(&office.local, TWO, &words(line));
    run_approved("key rotate root");
    office.local.run(&words("key set-validity root --from 2090-01-01"));
    run_approved("key rotate root --finish");
    run_approved("key set-validity root.v1 --from 2020-01-01 --until 2095-01-01");
    office.assert_signs_only_while_open(TWO, "root.v1");
}

#[test]
fn owner_cannot_remove_the_end_date_through_an_approved_rotation() {
    let office = Office::with_root();
    office.approvers.run_approved(&office.local, TWO, &words("key rotate root"));
    let rotations = ["key rotate root --finish", "key rotate root --retire-now"];
    for line in rotations {
        office.approvers.approve(&office.local, &request(&office.local, &words(line)), TWO);
    }
    office.local.run(&words("key set-validity root --until 2020-01-01"));
    for line in rotations {
        office.assert_needs_approval(&words(line));
    }
}

#[test]
fn restoring_another_user_changes_the_active_version_only_with_approval() {
    let office = Office::with_root();
    office.add_user("ca");
    let run_approved = |line: &str| office.approvers.run_approved(&office.local, TWO, &words(line));
    let generated = office.local.run(&words("backup recovery-key generate --out recovery.key"));
    let recipient = generated.lines().next().expect("a key");
    office.local.run(&["backup", "create", "--recipient", recipient, "--out", "first"]);
    run_approved("key rotate root --retire-now --user user");
    run_approved("key transfer root --to ca --user user");
    office.local.run(&["backup", "create", "--recipient", recipient, "--out", "second"]);
    run_approved("backup restore first --recovery-key recovery.key --force");
    office.assert_needs_approval(&words(
        "backup restore second --recovery-key recovery.key --only-user ca --force",
    ));
}

#[test]
fn closing_a_key_ends_its_opening_in_another_process() {
    let office = Office::with_root();
    let host = Host::start(&office.local.config);
    let client = enroll(&[&host], "desk", &[]);
    let script = r#"sign() { rm -f signature; "$0" crypto sign root --data text --out signature; }
        sign && "$0" --config "$1" key close root || exit 1
        while sign; do [ $SECONDS -lt 60 ] || exit 1; done"#;
    let tool = pkcs11_tests::tool_path().canonicalize().expect("the command");
    let open = ["key", "open", "root", "--", "bash", "-c", script];
    office.approvers.command(&office.local, TWO, &open).arg(tool).arg(&client).expect_success();
}

#[test]
fn key_info_shows_that_uses_are_audited() {
    let office = Office::with_root();
    office.local.run(&words("key set-attribute root --name strongroom-audit-use --value true"));
    assert_eq!(office.info("root")["audit_use"], true);
}
