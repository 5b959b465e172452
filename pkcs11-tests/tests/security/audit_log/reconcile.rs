//! `audit reconcile` on a single host: a thief with the PIN tries to sign without being named.

use super::{AUDIT_USE, serial_guard};
use cryptoki_sys::*;
use pkcs11_tests::cli::{CliFixture, assert_contains, words};
use pkcs11_tests::keys::{self, bytes, no, number, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::{RW, call};
use serde_json::Value;

/// Creates the audited key `release` with these options, and one signature in `dist`.
pub(super) fn start_pipeline(options: &str) -> CliFixture {
    let vault = CliFixture::new();
    vault.run_shell(&format!(
        "strongroom key create release --audit-use {options}; strongroom key export release >release.pem
         mkdir dist; strongroom crypto sign release --data published --out dist/published.sig"
    ));
    vault
}

/// Returns the report, after checking that the exit code agrees with it.
#[track_caller]
pub(super) fn reconcile(vault: &CliFixture, arguments: &str) -> Value {
    let output = vault.run(&words(&format!("audit reconcile --json {arguments}")));
    let mut json: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let report = json[if output.status.success() { "data" } else { "shown" }].take();
    let code = match report["result"].as_str() {
        Some("accounted-for") => 0,
        Some("unaccounted") => 3,
        Some("cannot-tell") => 1,
        _ => panic!("{json}"),
    };
    assert_eq!(output.status.code(), Some(code), "{report}");
    report
}

/// Returns the result, the state of each signature that was not found, and the different reasons for doubt.
pub(super) fn summarize(report: &Value) -> String {
    let column = |list: &str, name: &str| -> Vec<&str> {
        report[list].as_array().expect("a list").iter().map(|row| row[name].as_str().expect("text")).collect()
    };
    let mut reasons = column("doubts", "reason");
    reasons.dedup();
    [vec![report["result"].as_str().expect("text")], column("not_found", "state"), reasons].concat().join(" ")
}

const SIGN: &str = "strongroom crypto sign release --data stolen";
const AUDITING: &str = "strongroom key set-attribute release --name strongroom-audit-use --value";

#[test]
fn each_way_to_sign_with_the_command_is_named_or_raises_a_doubt() {
    let _guard = serial_guard();
    let rename =
        "strongroom key set-attribute release --name label --value other; strongroom key create release";
    for (options, theft, expected) in [
        ("", "true", "accounted-for"),
        ("", SIGN, "unaccounted unaccounted"),
        ("", &format!("{SIGN}; strongroom key delete release --yes"), "unaccounted unaccounted"),
        ("", &format!("{SIGN}; strongroom audit export --out dist/log"), "unaccounted unaccounted"),
        ("", &format!("{rename}; strongroom crypto sign other --data stolen"), "unaccounted unaccounted"),
        ("", &format!("strongroom key rotate release --retire-now; {SIGN}"), "unaccounted unaccounted"),
        ("", &format!("{AUDITING} false; {SIGN}; {AUDITING} true"), "cannot-tell not-audited"),
        ("", "strongroom crypto sign release --data published", "accounted-for repeated"),
        ("", "strongroom crypto sign release --data published -m ecdsa-sha512", "unaccounted unaccounted"),
        ("--type RSA-2048", &format!("{SIGN} -m rsa-x-509"), "cannot-tell other-use"),
        (
            "--share-with bob",
            &format!("{SIGN} --user bob; ! {AUDITING} false --user bob"),
            "unaccounted unaccounted",
        ),
        // Another user's public key with the same value is no copy of the key.
        (
            "",
            "strongroom --user bob key import release.pem --label mine --attributes private=true",
            "accounted-for",
        ),
    ] {
        let vault = start_pipeline(options);
        vault.run_shell(theft);
        assert_eq!(summarize(&reconcile(&vault, "release.pem dist")), expected, "{theft}");
    }
}

#[test]
fn copies_are_followed_and_an_unaudited_one_counts_from_before_since() {
    let _guard = serial_guard();
    let vault = start_pipeline("");
    let module = load_client_module(&vault.path("strongroom.toml"));
    let session = module.session(RW).expect("a session");
    module.login(session, CKU_USER, b"battery-staple").expect("a login");
    let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")[0];
    let check =
        |options: &str| summarize(&reconcile(&vault, format!("release.pem dist {options}").trim_end()));

    assert!(module.copy(session, key, &[no(AUDIT_USE)]).is_err());
    let in_session = module.copy(session, key, &[no(CKA_TOKEN)]).expect("a session copy");
    keys::set(&module, session, in_session, AUDIT_USE, &[0]);
    assert_eq!(keys::sign(&module, session, in_session), CKR_OK);
    assert_eq!(check(""), "unaccounted unaccounted");

    let stored =
        module.copy(session, in_session, &[yes(CKA_TOKEN), bytes(CKA_LABEL, b"copy")]).expect("a copy");
    assert_eq!(keys::sign(&module, session, stored), CKR_OK);
    assert_eq!(check(""), "unaccounted unaccounted unaccounted");
    assert_eq!(check("--since now"), "accounted-for");

    assert_eq!(keys::set(&module, session, stored, AUDIT_USE, &[0]), CKR_OK);
    assert_eq!(check("--since now"), "cannot-tell not-audited");
    module.destroy(session, stored).expect("a destruction");
    assert_eq!(check("--since now"), "accounted-for");

    // A signature that has begun without auditing ends with an entry that cannot identify it.
    assert_eq!(keys::set(&module, session, key, AUDIT_USE, &[0]), CKR_OK);
    let ecdsa = &mut pkcs11_tests::params::mechanism(CKM_ECDSA_SHA256);
    assert_eq!(call!(module, C_SignInit, session, ecdsa, key), CKR_OK);
    assert_eq!(keys::set(&module, session, key, AUDIT_USE, &[1]), CKR_OK);
    let since = reconcile(&vault, "release.pem dist")["until"].take();
    assert_eq!(call!(module, C_Sign, session, [0].as_mut_ptr(), 1, [0; 64].as_mut_ptr(), &mut 64), CKR_OK);
    assert_eq!(check(&format!("--since {}", since.as_str().expect("a time"))), "cannot-tell other-use");
}

#[test]
fn a_key_that_has_left_the_token_can_never_be_accounted_for() {
    let _guard = serial_guard();
    let vault = CliFixture::new();
    let generate = "strongroom key generate-asymmetric-pair ec --curve p256";
    vault.run_shell(&format!(
        "mkdir dist; strongroom key create late
         attributes='--private-attributes strongroom-audit-use=true extractable=true'
         {generate} --private-label open --public-label open $attributes sensitive=false
         {generate} --private-label portable --public-label portable $attributes wrap-with-trusted=false
         openssl genpkey -algorithm ed25519 -out outside.pem
         strongroom key import outside.pem --label outside --attributes strongroom-audit-use=true
         openssl pkey -in outside.pem -pubout -out outside.pub
         openssl genpkey -algorithm ed25519 | openssl pkey -pubout -out unknown.pub"
    ));
    let check = |key: &str| summarize(&reconcile(&vault, &format!("{key} dist --since now")));
    assert_eq!(check("open"), "cannot-tell readable");
    assert_eq!(check("unknown.pub"), "cannot-tell unknown-origin");
    assert_eq!(check("late"), "cannot-tell not-audited");
    assert_contains(
        &vault.expect_failure(1, &words("key create late --audit-use --skip-existing")),
        "not audited",
    );
    assert_contains(
        &vault.checked_output(&words("audit reconcile outside.pub dist")),
        "The key was imported",
    );

    assert_eq!(check("portable"), "accounted-for");
    vault.run_shell(
        "openssl genpkey -quiet -algorithm RSA -pkeyopt rsa_keygen_bits:3072 | openssl pkey -pubout -out wrapper.pem
         strongroom key import wrapper.pem --label wrapper --attributes wrap=true
         strongroom key set-attribute wrapper --name trusted --value true --user so
         strongroom key wrap rsa-aes --payload portable --wrapping wrapper --out wrapped",
    );
    assert_eq!(check("portable"), "cannot-tell wrapped");
    vault.run_shell("strongroom key rotate portable --retire-now");
    assert_eq!(summarize(&reconcile(&vault, "portable dist")), "cannot-tell wrapped");
    assert_eq!(check("portable"), "accounted-for", "the new version has not left");
}

#[test]
fn pruned_entries_need_their_exports_and_a_restore_needs_a_new_key() {
    let _guard = serial_guard();
    let vault = start_pipeline("");
    vault.run_shell(&format!(
        "{SIGN}; mkdir logs; strongroom audit key >audit.pem; strongroom audit export --out logs/first.jsonl
         strongroom audit prune --before now --exported logs/first.jsonl
         strongroom key create young --audit-use; strongroom audit export --out logs/second.jsonl
         strongroom audit export --from $(($(tail -1 logs/second.jsonl | jq .sequence) + 1)) --out logs/a-third.jsonl
         cp logs/first.jsonl logs/again.jsonl; sed 's/\"use\"/\"usr\"/' logs/first.jsonl >altered; head -n -1 logs/first.jsonl >cut"
    ));
    let check = |arguments: &str| summarize(&reconcile(&vault, arguments));
    assert_eq!(check("release.pem dist --since now"), "cannot-tell unknown-origin missing-entries");
    assert_eq!(check("young dist"), "accounted-for");
    let offline = "release.pem dist --config /dev/null --audit-key audit.pem --exports";
    assert_eq!(check(&format!("{offline} logs")), "unaccounted unaccounted");
    assert_eq!(check(&format!("{offline} logs --since now")), "cannot-tell missing-entries");
    assert_eq!(
        check(&format!("{offline} logs/first.jsonl --exports logs/a-third.jsonl")),
        "unaccounted unaccounted missing-entries"
    );
    assert_eq!(check(&format!("{offline} altered")), "cannot-tell faulty-log");
    assert_eq!(check(&format!("{offline} cut")), "unaccounted unaccounted faulty-log");

    vault.run_shell(
        "export STRONGROOM_BACKUP_PASSPHRASE='a long passphrase'; strongroom backup create --out saved
         strongroom backup restore saved --only-user bob --force; strongroom audit reconcile young dist | grep 'in a backup'
         strongroom crypto sign young --data stolen; strongroom backup restore saved --force
         strongroom key create newest --audit-use",
    );
    assert_eq!(check("young dist --since now"), "cannot-tell restored");
    assert_eq!(check("newest dist"), "accounted-for");

    vault.run_shell(
        "export STRONGROOM_BACKUP_PASSPHRASE='a long passphrase'; strongroom backup create --out later; rm token.db*
         strongroom backup restore later --only-user user",
    );
    assert_contains(&check("newest dist --since now"), "cannot-tell");
}

#[test]
fn every_version_that_signs_is_examined_whichever_is_given() {
    let _guard = serial_guard();
    let vault = start_pipeline("");
    vault.run_shell("strongroom key rotate release; strongroom key export release.next >pending.pem");
    let now = reconcile(&vault, "release.pem dist")["until"].take();
    let check = || {
        summarize(&reconcile(&vault, &format!("pending.pem dist --since {}", now.as_str().expect("a time"))))
    };
    vault.run_shell(SIGN);
    assert_eq!(check(), "unaccounted unaccounted");
    vault.run_shell(&format!("strongroom key rotate release --retire-now; {SIGN}"));
    assert_eq!(check(), "unaccounted unaccounted unaccounted");
}
