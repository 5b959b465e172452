//! What the command says about rights that return, or that outlive a deletion. The token's own tests try every combination.

use super::Sandbox;
use pkcs11_tests::cli::assert_contains;
use serde_json::json;

const RESTORE: &str = "backup restore b --recovery-key r.key";
const REPLICATE: &str = "STRONGROOM_DESTINATION_PIN=user-1234 strongroom key replicate web --to-slot 1";

/// Returns a token with the crypto users `user` and bob, and the key `web`. After `set_up`, it was backed up to `b`, and cloned to
/// slot 1.
fn back_up_after(set_up: &str) -> Sandbox {
    let sandbox = Sandbox::empty();
    sandbox.output(&format!(
        r#"printf '[[slot]]\nid = %s\npath = "token.%s"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n' 0 db 1 clone >config.toml
        strongroom init; strongroom user create bob; strongroom key create web; echo data >f
        {set_up}"#
    ));
    sandbox.output(&format!(
        "strongroom backup recovery-key generate --out r.key | sed -n 1p >recipient
        strongroom backup create --recipient $(cat recipient) --out b; strongroom --slot 1 {RESTORE} --new-cluster"
    ));
    sandbox
}

fn find_id(sandbox: &Sandbox, key: &str) -> String {
    sandbox.json(&format!("key info {key}"))["id"].as_str().expect("an ID").to_owned()
}

fn signs(sandbox: &Sandbox, options: &str) -> bool {
    sandbox.run(&format!("strongroom crypto sign web f --out /dev/null {options}")).succeeded
}

#[test]
fn a_dry_run_and_the_rollback_name_a_returning_officer_user_and_owner() {
    let sandbox = back_up_after("strongroom user create mal --role CO");
    let id = find_id(&sandbox, "web");
    sandbox.output(
        "strongroom key transfer web --to bob; strongroom user delete mal; strongroom user create carol",
    );
    sandbox.output("strongroom user delete user");
    assert_contains(&sandbox.run(&format!("strongroom {RESTORE}")).stderr, "--dry-run");

    let preview = sandbox.output(&format!("strongroom {RESTORE} --dry-run"));
    for line in [
        "officer mal",
        "crypto user user",
        &format!("user's ownership of {id}"),
        "backup: carol",
        "needs --force",
    ] {
        assert_contains(&preview, line);
    }
    let preview = sandbox.json(&format!("{RESTORE} --dry-run"));
    assert!(!sandbox.output("strongroom user list").contains("mal"));

    let restored = sandbox.json(&format!("{RESTORE} --force"));
    assert_eq!(restored["regained"], preview["regained"]);
    let owner = json!({ "right": "owner", "id": id, "user": "user", "attribute": null });
    assert!(restored["regained"].as_array().expect("a list").contains(&owner), "{restored}");
    let log = sandbox.output("strongroom audit list --event restore --json --user so");
    assert_contains(&log, &format!("owner {id} user"));
}

#[test]
fn a_usage_stays_off_after_a_rollback() {
    let sandbox = back_up_after("");
    sandbox.output(&format!(
        "strongroom key set-attribute web --name sign --value false; strongroom {RESTORE} --force"
    ));
    assert!(!signs(&sandbox, "") && signs(&sandbox, "--slot 1"));
    sandbox.output(REPLICATE);
    assert!(!signs(&sandbox, "--slot 1"));
}

#[test]
fn a_suspension_reaches_a_clone_after_a_drill() {
    let sandbox = back_up_after("");
    sandbox.output(
        "strongroom --slot 1 key suspend web; strongroom --slot 1 key resume web; strongroom key suspend web",
    );
    assert_contains(&sandbox.output(REPLICATE), "web has new restrictions there now");
    assert!(!signs(&sandbox, "--slot 1"));
}

#[test]
fn the_trust_in_a_deleted_key_can_be_ended_as_the_deletion_says() {
    let sandbox = back_up_after("strongroom key create partner");
    let id = find_id(&sandbox, "partner --class public");
    sandbox.output(&format!("strongroom key set-attribute {id} --name trusted --value true"));
    let deleted = sandbox.run(&format!("strongroom key delete {id} --class public --yes")).stderr;
    let command = format!("strongroom key set-attribute {id} --name trusted --value false");
    assert_contains(&deleted, &command);
    sandbox.output(&command);
}

#[test]
fn each_id_that_a_deletion_prints_restores_a_key_and_a_taken_name_is_reported() {
    let sandbox = back_up_after("strongroom key rotate web --retire-now");
    let deleted = sandbox.run("strongroom key delete web --with-public --yes").stderr;
    let ids = deleted.split_once("takes: ").expect("the IDs").1.split_once('.').expect("a sentence").0;
    let [private, public] = ids.split(", ").collect::<Vec<_>>()[..] else { panic!("{deleted}") };
    sandbox.output(&format!("strongroom key create web; strongroom {RESTORE} --only-key {public}"));
    let restored = sandbox.output(&format!("strongroom {RESTORE} --only-key {private}"));
    assert_contains(&restored, "Restored 2 objects");
    assert_contains(&restored, "that name now finds both");
}

#[test]
fn only_ends_with_its_command_in_interactive_mode() {
    let sandbox =
        back_up_after("strongroom key create k --type AES-256; strongroom key rotate k --retire-now");
    sandbox.output(
        r"printf 'key set-attribute web --name sign --value false --only\nkey suspend k\n' | strongroom interactive --no-history",
    );
    assert_eq!(sandbox.json("key info k.v1")["state"], sandbox.json("key info k")["state"]);
    assert_contains(&sandbox.output("strongroom key info k.v1"), "suspended");
}

#[test]
fn a_dry_run_says_in_json_that_a_closed_key_needs_approval() {
    let sandbox = back_up_after("");
    assert_eq!(sandbox.json(&format!("{RESTORE} --dry-run"))["needs_approval"], false);
    sandbox.output(
        r#"export STRONGROOM_APPROVER_PASSPHRASE='a long passphrase'
        for name in ann ben; do
            strongroom approver add $name --public-key "$(strongroom approver keygen $name.key --memory-kib 8 --passes 1 | sed -n 1p)"
        done
        strongroom key create root --approvers ann,ben --needs 2"#,
    );
    let preview = sandbox.json(&format!("{RESTORE} --dry-run"));
    assert_eq!(preview["needs_approval"], true);
    assert_eq!(preview["affected_closed_keys"], json!([find_id(&sandbox, "root")]));
    assert_contains(&sandbox.output(&format!("strongroom {RESTORE} --dry-run")), "approval request");
}

#[test]
fn a_replication_says_if_the_clone_keeps_using_its_own_version() {
    let sandbox = back_up_after("");
    let rotate = |slot| sandbox.output(&format!("strongroom --slot {slot} key rotate web --retire-now"));
    rotate(1);
    rotate(1);
    let theirs = find_id(&sandbox, "web --slot 1");
    rotate(0);
    assert_contains(&sandbox.run(REPLICATE).stderr, &format!("keeps using its own version, {theirs}"));
    rotate(0);
    rotate(0);
    let replicated = sandbox.run(REPLICATE);
    assert!(replicated.succeeded && !replicated.stderr.contains("Warning"), "{}", replicated.text());
    assert_eq!(find_id(&sandbox, "web --slot 1"), find_id(&sandbox, "web"));
}

#[test]
fn a_damaged_user_gets_the_keys_of_the_backup_although_the_password_was_changed() {
    let sandbox = back_up_after("");
    sandbox.output(
        r#"STRONGROOM_NEW_PASSWORD=another-password strongroom user change-password --end-logins
        id=$(strongroom user list | awk '$1 == "user" { print $NF }' | tr -d -)
        python3 -c 'import sqlite3, sys; sqlite3.connect("token.db", isolation_level=None).execute(sys.argv[1])' \
            "UPDATE records SET body = zeroblob(length(body)) WHERE id = x'$id'"
        ! strongroom verify"#,
    );
    sandbox.output(&format!(
        "strongroom backup create --partial --recipient $(cat recipient) --out partial; rm token.db*
        strongroom backup restore partial --recovery-key r.key; strongroom {RESTORE} --only-user user --force"
    ));
    assert!(signs(&sandbox, ""));
}

#[test]
fn a_version_from_a_clone_keeps_its_key_from_being_accounted_for() {
    let sandbox = back_up_after(
        "strongroom key create release --audit-use; strongroom key export release >release.pem",
    );
    let reconcile = "strongroom audit reconcile release.pem f";
    sandbox.output(reconcile);
    sandbox.output(
        "strongroom --slot 1 key rotate release --retire-now
        STRONGROOM_DESTINATION_PIN=user-1234 strongroom --slot 1 key replicate release --to-slot 0
        strongroom crypto sign release f",
    );
    let run = sandbox.run(reconcile);
    assert!(!run.succeeded, "{}", run.text());
    assert_contains(&run.text(), "came from that clone");
}

#[test]
fn an_officer_who_replicates_by_label_is_warned_that_the_private_key_stays() {
    let sandbox = back_up_after("");
    let run = sandbox.run(
        "strongroom key create later
        STRONGROOM_DESTINATION_PIN=$STRONGROOM_OFFICER_PASSWORD strongroom key replicate later --to-slot 1 --user so",
    );
    assert!(run.succeeded, "{}", run.text());
    assert_contains(&run.text(), "repeat the command with the private key's ID");
}

#[test]
fn a_replication_over_another_owners_version_is_left_to_an_officer() {
    let sandbox = back_up_after("");
    let run = sandbox.run(&format!("strongroom --slot 1 key transfer web --to bob; {REPLICATE}"));
    assert!(!run.succeeded, "{}", run.text());
    assert_contains(&run.text(), "has another owner at the destination, so an officer must replicate");
}

#[test]
fn a_certificate_with_another_owner_at_the_clone_is_only_reported() {
    let sandbox = back_up_after(
        "strongroom certificate self-sign web --subject CN=web --out web.pem
        strongroom certificate import web.pem --user bob",
    );
    let run = sandbox.run(&format!(
        "strongroom key transfer web --to bob; strongroom key transfer web --to user --user bob; {REPLICATE}"
    ));
    assert!(run.succeeded, "{}", run.text());
    assert_contains(&run.text(), "Did not copy the certificate");
}
