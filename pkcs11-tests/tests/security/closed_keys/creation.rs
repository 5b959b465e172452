//! The commands that create, import and show closed keys.

use super::{Office, TWO, TWO_OF_THREE, words};
use pkcs11_tests::PIN;
use pkcs11_tests::cli::{RunCommand, assert_contains};
use serde_json::{Value, json};

#[test]
fn each_kind_of_key_signs_only_while_it_is_open() {
    let office = Office::new();
    for kind in ["P-384", "RSA-2048", "Ed25519", "ML-DSA-44"] {
        office.create(kind, kind);
        office.assert_signs_only_while_open(&["carol", "alice"], kind);
        office.assert_verifies(kind);
    }
    office.create("mac", "HMAC");
    office.assert_signs_only_while_open(TWO, "mac");
}

#[test]
fn creation_list_and_info_name_the_approvers() {
    let office = Office::new();
    office.local.run(&words("key create plain --type AES-256"));
    assert_eq!(office.local.run_for_json(&["key", "list"])["keys"][0].get("needs"), None);
    assert_eq!(office.info("plain").get("approvers"), None);

    let created = office.create("root", "AES-128");
    let shown = office.info("root");
    assert_eq!((&created["needs"], &shown["needs"], &shown["size"]), (&json!(2), &json!(2), &json!(128)));
    for (index, name) in ["alice", "bob", "carol"].into_iter().enumerate() {
        let fingerprint = created["approvers"][index]["fingerprint"].as_str().unwrap();
        assert_eq!(office.approvers.find_person(fingerprint), name);
        assert_eq!(shown["approvers"][index], json!({ "name": name, "fingerprint": fingerprint }));
    }
    let keys = office.local.run_for_json(&["key", "list"])["keys"].take();
    assert_eq!([&keys[0]["needs"], &keys[1]["needs"]], [&Value::Null, &json!(2)]);
}

#[test]
fn impossible_approvers_are_refused_with_the_reason() {
    let office = Office::new();
    for (options, reason) in [
        ("--approvers alice,bob --needs 3", "have only 2"),
        ("--approvers alice,bob --needs 1", "at least 2"),
        ("--approvers alice,alice --needs 2", "named twice"),
        ("--approvers alice,mallory --needs 2", "no approver mallory"),
        ("--approvers alice,bob", "--needs"),
        ("--needs 2", "--approvers"),
    ] {
        assert_contains(
            &office.local.run_expecting_failure(&words(&format!("key create root {options}"))),
            reason,
        );
    }
    let agreement =
        words("key generate-asymmetric-pair ec --curve x25519 --public-label p --private-label p");
    assert_contains(
        &office.local.run_expecting_failure(&[&agreement, TWO_OF_THREE].concat()),
        "can only derive",
    );
    assert_eq!(office.local.run_for_json(&["key", "list"])["keys"], json!([]));
}

#[test]
fn imported_keys_are_closed_and_keep_their_values() {
    let office = Office::new();
    let import = |line: &str| office.local.run(&[&words(line), TWO_OF_THREE].concat());
    for name in ["file", "wrapped"] {
        office.openssl(&format!("genpkey -algorithm ed25519 -out {name}.pem"));
    }
    import("key import file.pem");
    office.local.run(&words(
        "key generate-asymmetric-pair rsa --modulus-size-bits 2048 --public-label transport \
        --private-label transport --private-attributes unwrap=true",
    ));
    office.local.run(&words("key export transport --out transport.pem"));
    office.local.run(&words("key wrap-for transport.pem wrapped.pem --out blob"));
    import(
        "key unwrap rsa-aes --unwrapping transport --data-path blob --key-type-class ed25519-private --label wrapped",
    );
    std::fs::write(office.local.path("text"), "text").unwrap();
    for name in ["file", "wrapped"] {
        office.assert_signs_only_while_open(TWO, name);
        office.openssl(&format!("pkeyutl -verify -inkey {name}.pem -rawin -in text -sigfile signature"));
    }

    std::fs::write(office.local.path("secret.bin"), [0x9c; 32]).unwrap();
    import("key import secret secret.bin --key-type generic-secret");
    office.local.run(&words("key import secret secret.bin --key-type generic-secret --label plain"));
    office.assert_signs_only_while_open(TWO, "secret");
    office.assert_verifies("plain");
}

#[test]
fn an_existing_ordinary_key_never_passes_for_a_closed_one() {
    let office = Office::new();
    std::fs::write(office.local.path("secret.bin"), [0x9c; 32]).unwrap();
    for line in ["key create LABEL", "key import secret secret.bin --key-type aes --label LABEL"] {
        let [plain, closed] = ["plain", "closed"].map(|name| {
            format!("{} --skip-existing", line.replace("LABEL", &format!("{name}-{}", words(line)[1])))
        });
        office.local.run(&words(&plain));
        let refusal = office.local.run_expecting_failure(&[&words(&plain), TWO_OF_THREE].concat());
        assert_contains(&refusal, "not with these approvers");
        for _ in 0..2 {
            office.local.run(&[&words(&closed), TWO_OF_THREE].concat());
        }
    }
}

#[test]
fn a_closed_key_is_not_replicated_to_a_clone() {
    let office = Office::new();
    let slots = std::fs::read_to_string(&office.local.config).unwrap();
    let clone = slots.replace("id = 0", "id = 1").replace("token.db", "clone/token.db");
    std::fs::write(&office.local.config, slots + &clone).unwrap();
    for line in ["backup create --out all.backup", "backup restore all.backup --slot 1"] {
        let mut command = office.local.command(&words(line));
        command.env("STRONGROOM_BACKUP_PASSPHRASE", "many long words nobody guesses").expect_success();
    }
    office.create("root", "AES-256");
    office.local.run(&words("key create plain --type AES-256"));
    std::fs::write(office.local.path("password"), PIN).unwrap();
    let replicate = |key| ["key", "replicate", key, "--to-slot", "1", "--to-password-file", "password"];
    office.local.run(&replicate("plain"));
    assert_contains(&office.local.run_expecting_failure(&replicate("root")), "never copied");
}
