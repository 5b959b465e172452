//! Tests that restore a backup taken before or after a key rotation, an account lock, or an officer's change of
//! CKA_TRUSTED.

use super::{run_cli, run_ok};
use pkcs11_tests::cli::combined_output;
use pkcs11_tests::{PIN, cheap_config, create_crypto_user};
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Clone, Copy, Debug)]
enum RestoreKind {
    Token,
    User,
    DeletedUser,
    /// Deletes all versions of the key with `key delete`, then restores that key from the backup.
    DeletedKey,
    /// Deletes only the key's active version with `key delete --only`, then restores the key from the backup.
    DeletedVersion,
}

const ALL_RESTORE_KINDS: [RestoreKind; 5] = [
    RestoreKind::Token,
    RestoreKind::User,
    RestoreKind::DeletedUser,
    RestoreKind::DeletedKey,
    RestoreKind::DeletedVersion,
];

/// A token with the default user, operated through the CLI. In a command line, `@NAME` stands for a file in the token's
/// directory.
struct RestoreFixture {
    folder: tempfile::TempDir,
    config: PathBuf,
    recipient: String,
}

impl RestoreFixture {
    fn new() -> RestoreFixture {
        let (directory, config) = cheap_config();
        let mut host = RestoreFixture { folder: directory, config, recipient: String::new() };
        host.run("cluster activate");
        create_crypto_user(&host.config, "user", PIN);
        let generated = host.run("backup recovery-key generate --out @recovery");
        host.recipient = generated.lines().next().expect("a line").to_owned();
        host
    }

    fn with_args<T>(&self, line: &str, run: impl FnOnce(&[&str]) -> T) -> T {
        let directory = format!("{}/", self.folder.path().display());
        let words: Vec<_> = line.split(' ').map(|word| word.replace('@', &directory)).collect();
        run(&words.iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn run(&self, line: &str) -> String {
        self.with_args(line, |words| run_ok(&self.config, words))
    }

    /// Runs a command that must fail, and returns its output.
    fn run_expecting_failure(&self, line: &str) -> String {
        let output = self.with_args(line, |words| run_cli(&self.config, words));
        assert_eq!(output.status.code(), Some(1), "{line}: {}", combined_output(&output));
        combined_output(&output)
    }

    fn run_for_json(&self, line: &str) -> Value {
        let output = self.with_args(&format!("{line} --json"), |words| run_cli(&self.config, words));
        assert!(output.status.success(), "{line}: {}", combined_output(&output));
        serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["data"].take()
    }

    fn back_up(&self, name: &str) {
        self.run(&format!("backup create --recipient {} --out @{name}", self.recipient));
    }

    /// Prepares a restore: deletes the user or key that this kind of restore brings back, and returns the `backup
    /// restore` command line. `id` is the ID of a version of the test key.
    fn prepare_restore(&self, kind: RestoreKind, backup: &str, id: &str) -> String {
        let (before, options) = match kind {
            RestoreKind::Token => (None, "--force".to_owned()),
            RestoreKind::User => (None, "--force --only-user user".to_owned()),
            RestoreKind::DeletedUser => {
                (Some("user delete user --destroy-objects"), "--only-user user".to_owned())
            }
            RestoreKind::DeletedKey => (Some("key delete k --yes"), format!("--only-key {id}")),
            RestoreKind::DeletedVersion => {
                (Some("key delete k --only --yes"), format!("--force --only-key {id}"))
            }
        };
        before.map(|line| self.run(line));
        format!("backup restore @{backup} --recovery-key @recovery {options}")
    }

    fn versions(&self, key: &str) -> Vec<Value> {
        self.run_for_json(&format!("key versions {key}"))["versions"].as_array().expect("versions").clone()
    }

    /// Returns the ID of the key version with this label.
    fn version_id(&self, key: &str) -> String {
        let version = self.versions(key).into_iter().find(|version| version["label"] == key);
        version.expect("a version")["id"].as_str().expect("an id").to_owned()
    }

    /// Returns the test key's objects as sorted JSON: the keys and certificates of its active version (label `k`), and
    /// the keys of its pending version (`k.next`).
    fn current_objects(&self) -> Vec<String> {
        let (keys, certificates) = (self.run_for_json("key list"), self.run_for_json("certificate list"));
        let all = [&keys["keys"], &certificates["certificates"]].map(|list| list.as_array().expect("a list"));
        let is_current =
            |one: &&Value| one["label"] == "k" || one["label"] == "k.next" && one["class"].is_string();
        let current = all.into_iter().flatten().filter(is_current);
        let mut current: Vec<_> = current.map(Value::to_string).collect();
        current.sort();
        current
    }

    /// Creates and imports a self-signed certificate for `key`. If `key` is the pending version of a rotation, this
    /// activates it.
    fn import_self_signed_certificate(&self, key: &str) {
        self.run(&format!("certificate self-sign {key} --out @{key}.pem"));
        self.run(&format!("certificate import @{key}.pem"));
        std::fs::remove_file(self.folder.path().join(format!("{key}.pem"))).expect("the certificate");
    }
}

#[test]
fn a_key_pair_returns_to_its_state_in_the_backup() {
    let host = RestoreFixture::new();
    host.run("key create k");
    host.import_self_signed_certificate("k");
    let (first, unrotated) = (host.version_id("k"), host.current_objects());
    host.back_up("unrotated");
    for kind in ALL_RESTORE_KINDS {
        host.run("key rotate k");
        let (pending, backup) = (host.current_objects(), format!("{kind:?}"));
        host.back_up(&backup);
        host.import_self_signed_certificate("k.next");
        host.run(&host.prepare_restore(kind, &backup, &first));
        assert_eq!(host.current_objects(), pending, "{kind:?}");

        host.run("key rotate k --finish");
        let restored = host.run_for_json(&host.prepare_restore(kind, "unrotated", &first));
        assert_eq!(host.current_objects(), unrotated, "{kind:?}");
        let key = &restored["keys"][0];
        assert_eq!(
            (&key["active"], &key["label"], &key["suspended"]),
            (&json!(first), &json!("k"), &json!([]))
        );
        host.run("crypto sign k --data x");
    }
    host.run("verify");
}

#[test]
fn restore_reverts_secret_key_and_lists_dropped_versions() {
    let host = RestoreFixture::new();
    host.run("key create k --type AES-256");
    host.run("crypto encrypt k --data first --out @first");
    let first = host.version_id("k");
    host.back_up("unrotated");
    for kind in ALL_RESTORE_KINDS {
        host.run("key rotate k");
        let (pending, second, backup) =
            (host.current_objects(), host.version_id("k.next"), format!("{kind:?}"));
        host.back_up(&backup);
        host.run("key rotate k --finish");
        host.run(&format!("crypto encrypt k --data second --out @{backup}.sealed"));
        host.run(&host.prepare_restore(kind, &backup, &second));
        assert_eq!(host.current_objects(), pending, "{kind:?}");
        assert_eq!(host.run(&format!("crypto decrypt k.next @{backup}.sealed")), "second", "{kind:?}");

        host.run("key rotate k --finish");
        let restored = host.run_for_json(&host.prepare_restore(kind, "unrotated", &first));
        let dropped =
            if matches!(kind, RestoreKind::Token | RestoreKind::User) { json!([second]) } else { json!([]) };
        assert_eq!(restored["dropped"], dropped, "{kind:?}");
        assert_eq!(host.version_id("k"), first, "{kind:?}");
        assert_eq!(host.run("crypto decrypt k @first"), "first", "{kind:?}");
        host.run("crypto encrypt k --data x");
    }
}

#[test]
fn a_pending_version_that_is_restored_alone_stays_pending() {
    for kind in ["AES-256", "P-256"] {
        let host = RestoreFixture::new();
        host.run(&format!("key create k --type {kind}"));
        host.run("key rotate k");
        let (active, pending) = (host.version_id("k"), host.version_id("k.next"));
        let (versions, objects) = (host.versions("k"), host.current_objects());
        host.back_up("pending");
        let restore = |options: &str| {
            host.run_for_json(&format!("backup restore @pending --recovery-key @recovery {options}"))
        };
        for (deletes, options) in [
            (true, format!("--only-key {pending}")),
            (true, format!("--only-version {pending}")),
            (true, format!("--only-key {active}")),
            (false, format!("--only-key {pending} --force")),
        ] {
            if deletes {
                host.run("key delete k.next --yes");
            }
            assert_eq!(restore(&options)["keys"], json!([]), "{kind} {options}");
            assert_eq!(host.versions("k"), versions, "{kind} {options}");
            assert_eq!(host.current_objects(), objects, "{kind} {options}");
        }
        host.run("key delete k --yes");
        restore(&format!("--only-version {pending}"));
        restore(&format!("--only-version {active}"));
        assert_eq!(host.versions("k"), versions, "{kind}");
    }
}

#[test]
fn deleting_only_active_version_reports_promotion_of_pending_one() {
    for (kind, operation) in [("P-256", "sign"), ("AES-256", "encrypt")] {
        let host = RestoreFixture::new();
        host.run(&format!("key create k --type {kind} --id 0102"));
        host.run("key rotate k");
        let output = host.run("key delete k --only --yes");
        assert!(output.contains("active now, but keeps its label k.next"), "{output}");
        host.run(&format!("crypto {operation} k.next --data x"));
    }
}

#[test]
fn rotating_retired_secret_key_reports_new_id() {
    let host = RestoreFixture::new();
    host.run("key create k --type AES-256 --id 01");
    host.run("key rotate k");
    host.run("key rotate k --finish");
    host.run("key delete k --only --yes");
    let output = host.run("key rotate k.v1");
    assert!(output.contains("CKA_ID is new") && !output.contains("stays with"), "{output}");
}

#[test]
fn compromised_key_is_restored_as_suspended() {
    let host = RestoreFixture::new();
    host.run("key create k");
    host.run("key rotate k");
    let stolen = [host.version_id("k"), host.version_id("k.next")];
    host.back_up("before");
    for kind in ALL_RESTORE_KINDS {
        host.run("key rotate k --retire-now");
        host.run("key resume k");
        host.run("crypto sign k --data x");
        let restored = host.run_for_json(&host.prepare_restore(kind, "before", &stolen[0]));
        assert_eq!(restored["keys"][0]["suspended"], json!(stolen), "{kind:?}");
        let refusal = host.run_expecting_failure("crypto sign k --data x");
        let before_resume = refusal.split("key resume").next().expect("a message");
        assert!(
            before_resume.contains("stolen") && before_resume.contains("--retire-now"),
            "{kind:?}: {refusal}"
        );
        assert!(host.run_expecting_failure("crypto sign k.next --data x").contains("suspended"), "{kind:?}");
    }
    host.run("key rotate k --retire-now");
    let output = host.run(&host.prepare_restore(RestoreKind::Token, "before", ""));
    assert!(output.contains(&format!("suspended {}", stolen[0])) && output.contains("\"k\""), "{output}");
}

#[test]
fn compromised_version_is_remembered_across_restores() {
    let host = RestoreFixture::new();
    host.run("key create k --type AES-256");
    let first = host.version_id("k");
    host.back_up("first");
    host.run("key rotate k");
    host.run("key rotate k --finish");
    let second = host.version_id("k");
    host.back_up("second");
    host.run("key rotate k --retire-now");
    let third = host.version_id("k");
    host.run("crypto encrypt k --data third --out @sealed");
    host.back_up("third");
    for (backup, active) in [("first", &first), ("second", &second)] {
        let restored = host.run_for_json(&host.prepare_restore(RestoreKind::Token, backup, ""));
        assert_eq!(restored["keys"][0]["suspended"], json!([active]));
    }
    // Restoring a newer key version from a later backup makes that version the active one.
    host.run(&format!("backup restore @third --recovery-key @recovery --only-key {third}"));
    assert_eq!(host.version_id("k"), third);
    assert_eq!(host.run("crypto decrypt k @sealed"), "third");
}

#[test]
fn a_retired_version_stays_retired_when_an_older_one_becomes_active() {
    let host = RestoreFixture::new();
    host.run("key create k --type AES-256");
    let first = host.version_id("k");
    host.back_up("first");
    host.run("key rotate k");
    host.run("key rotate k --finish");
    let second = host.version_id("k");
    host.back_up("second");
    host.run("key rotate k");
    host.run("key rotate k --finish");
    host.run(&format!("backup restore @second --recovery-key @recovery --force --only-key {second}"));
    host.run(&host.prepare_restore(RestoreKind::DeletedVersion, "first", &first));
    let states: Vec<_> =
        host.versions("k").iter().map(|one| format!("{} {}", one["label"], one["state"])).collect();
    assert_eq!(states, [r#""k" "in use""#, r#""k.v2" "replaced""#]);
}

#[test]
fn routinely_rotated_kms_key_is_not_suspended_by_restore() {
    let host = RestoreFixture::new();
    host.run("kms create-store pay --region eu-central-1 --out @pay.json");
    host.run("kms add-key pay k");
    let key = host.run_for_json("key list")["keys"]
        .as_array()
        .expect("keys")
        .iter()
        .find_map(|key| (key["type"] == "aes").then(|| key["id"].as_str().expect("an id").to_owned()));
    let id = key.expect("the store's key");
    host.back_up("before");
    assert_eq!(host.run_for_json(&format!("key rotate {id}"))["waits"], false);
    let restored = host.run_for_json(&host.prepare_restore(RestoreKind::User, "before", ""));
    assert_eq!((&restored["keys"][0]["active"], &restored["keys"][0]["suspended"]), (&json!(id), &json!([])));
    host.run(&format!("crypto encrypt {id} --data x"));
}

#[test]
fn the_newest_retired_version_can_be_rotated_when_the_active_one_is_deleted() {
    for (kind, operation) in [("P-256", "sign"), ("AES-256", "encrypt")] {
        let host = RestoreFixture::new();
        host.run(&format!("key create k --type {kind}"));
        host.run("key rotate k --retire-now");
        host.run("key rotate k --retire-now");
        if kind == "P-256" {
            host.import_self_signed_certificate("k");
        }
        host.run_expecting_failure("key rotate k.v2");
        host.run("key delete k --only --yes");
        host.run_expecting_failure("key rotate k.v1");
        host.back_up("without");
        let output = host.run(&host.prepare_restore(RestoreKind::Token, "without", ""));
        assert!(output.contains("has no active version"), "{output}");

        let rotated = host.run_for_json("key rotate k.v2");
        assert_eq!((&rotated["key"], &rotated["version"]), (&json!("k"), &json!(4)), "{kind}");
        host.run(&format!("crypto {operation} k --data x"));
        host.run_expecting_failure(&format!("crypto {operation} k.v2 --data x"));
        // Only the new key version has the label `k` now; the deleted version's public key and certificate have lost
        // it.
        assert_eq!(host.current_objects().len(), if kind == "P-256" { 2 } else { 1 });
    }
}

#[test]
fn rotating_version_retired_while_pending_keeps_key_label_and_id() {
    let host = RestoreFixture::new();
    host.run("key create k --id 0102");
    host.run("key rotate k");
    host.run("key rotate k --retire-now");
    host.run("key delete k --only --with-public --yes");
    let rotated = host.run_for_json("key rotate k.next.v2");
    assert_eq!((&rotated["key"], &rotated["key_id"]), (&json!("k"), &json!("0102")));
    assert_eq!(host.current_objects().len(), 2);
}

#[test]
fn certificate_loses_key_label_when_its_version_is_pending_again() {
    let host = RestoreFixture::new();
    host.run("key create k");
    host.import_self_signed_certificate("k");
    host.run("key rotate k");
    let pending = host.current_objects();
    host.back_up("pending");
    host.import_self_signed_certificate("k.next");
    host.run("key rotate k");
    host.import_self_signed_certificate("k.next");
    host.run(&host.prepare_restore(RestoreKind::User, "pending", ""));
    assert_eq!(host.current_objects(), pending);
}

#[test]
fn locks_and_revoked_trust_survive_restore() {
    let host = RestoreFixture::new();
    host.run("key create k --type RSA-2048");
    let keys = host.run_for_json("key list");
    let public = keys["keys"].as_array().expect("keys").iter().find(|key| key["class"] == "public");
    let public = public.expect("a public key")["id"].as_str().expect("an id");
    let trust =
        |value: bool| host.run(&format!("key set-attribute k --class public --name trusted --value {value}"));
    let trusted =
        || host.run_for_json("key list --filter attr.trusted=true")["keys"].as_array().expect("keys").len();
    trust(true);
    host.back_up("before");
    for kind in [RestoreKind::Token, RestoreKind::User] {
        trust(true);
        assert_eq!(trusted(), 1);
        trust(false);
        host.run("user lock user");
        let restored = host.run_for_json(&host.prepare_restore(kind, "before", ""));
        assert_eq!(
            (&restored["locked"], &restored["untrusted"]),
            (&json!(["user"]), &json!([public])),
            "{kind:?}"
        );
        assert!(host.run_expecting_failure("crypto sign k --data x").contains("locked"), "{kind:?}");
        let output = host.run(&host.prepare_restore(kind, "before", ""));
        assert!(output.contains("user unlock user") && output.contains(public), "{kind:?}: {output}");
        host.run("user unlock user");
        assert_eq!(trusted(), 0, "{kind:?}");
    }
}

#[test]
fn a_restore_that_would_leave_only_locked_officers_is_refused() {
    let host = RestoreFixture::new();
    host.back_up("before");
    std::fs::write(host.folder.path().join("password"), pkcs11_tests::SO_PIN).expect("a file");
    host.run("user create second --role CO --password-file @password");
    host.run("--user second user lock so");
    let restore = format!("--user second {}", host.prepare_restore(RestoreKind::Token, "before", ""));
    assert!(host.run_expecting_failure(&restore).contains("user unlock so"));
    host.run("--user second user unlock so");
    host.run(&restore);
}

#[test]
fn audit_log_records_the_new_value_of_a_key_restriction() {
    let host = RestoreFixture::new();
    host.run("key create k");
    for (command, attribute, value) in [
        (
            "set-attribute k --name strongroom-audit-use --value true",
            "CKA_STRONGROOM_AUDIT_USE",
            json!("true"),
        ),
        (
            "set-attribute k --name strongroom-audit-use --value false",
            "CKA_STRONGROOM_AUDIT_USE",
            json!("false"),
        ),
        ("set-validity k --until 2999-01-02", "until", json!("29990102")),
        ("set-attribute k --name label --value renamed", "CKA_LABEL", Value::Null),
    ] {
        host.run(&format!("key {command}"));
        let log = host.run("audit list --json");
        let mut entries = log.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let entry = entries.find(|entry| entry["objects"].is_array()).expect("an entry");
        assert_eq!(entry["details"][attribute], value, "{command}: {entry}");
    }
}
