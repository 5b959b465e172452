//! Tests commands whose input is easily ignored, or names nothing.

use pkcs11_tests::cli::{CliFixture, assert_contains};

#[test]
fn audit_export_fails_past_the_end_of_the_log_but_not_at_it() {
    let fixture = CliFixture::new();
    let output = fixture.expect_failure(1, &["audit", "export", "--from", "5012", "--out", "late"]);
    assert_contains(&output, "The audit log ends with entry");
    assert!(!fixture.path("late").exists());
    fixture.run_shell(
        "strongroom audit export --out all; strongroom audit export --from $(($(wc -l <all) + 1)) --out new",
    );
}

#[test]
fn pruning_keeps_the_backups_that_the_schedule_keeps() {
    let fixture = CliFixture::new();
    let output = fixture.run_shell(r#"strongroom backup schedule --keep-days 365 --recipient "$(strongroom backup recovery-key generate --out k)" >&2
        strongroom backup prune"#);
    assert_contains(&output, "older than 365 days");
    assert_contains(&fixture.expect_failure(1, &["backup", "prune", "--folder", "typo"]), "no directory");
}

/// Creates a constrained root in `root.key` and `root.crt`, and imports both as `root` with the ID 07.
fn fixture_with_root() -> CliFixture {
    let fixture = CliFixture::new();
    fixture.run_shell("openssl req -x509 -config /dev/null -newkey ed25519 -nodes -keyout root.key -subj /CN=root -out root.crt \
            -addext basicConstraints=critical,CA:true,pathlen:0 -addext 'nameConstraints=permitted;DNS:example.org'
        cat root.key root.crt >root.pem; strongroom key import root.pem --id 07");
    fixture
}

#[test]
fn renewed_root_keeps_its_constraints() {
    let text = fixture_with_root().run_shell(
        "strongroom key rotate root >&2
        strongroom certificate self-sign root.next --ca | openssl x509 -noout -text",
    );
    assert_contains(&text, "pathlen:0");
    assert_contains(&text, "DNS:example.org");
}

#[test]
fn id_option_parts_no_certificate_from_its_key() {
    let fixture = fixture_with_root();
    let output = fixture.run_shell("strongroom key create web; strongroom certificate request web --out request
        { cat root.crt; strongroom certificate sign root request; } >chain.pem
        strongroom certificate import chain.pem --id 01; strongroom key import root.pem --id 02 --skip-existing 2>&1");
    assert_contains(&output, "--id has no effect");
    let all = fixture.json(&["certificate", "list"]);
    assert_eq!([0, 1].map(|at| all["certificates"][at]["key_id"].as_str()), [Some("07"), Some("01")]);
}

#[test]
fn unsharing_a_key_from_its_owner_fails() {
    assert_contains(
        &fixture_with_root().expect_failure(1, &["key", "unshare", "root", "user"]),
        "can still use it",
    );
}

#[test]
fn raw_pss_hashes_with_the_named_hash() {
    CliFixture::new().run_shell("openssl genrsa -out k.pem 2048; strongroom key import k.pem --attributes allowed-mechanisms=rsa-pkcs-pss
        strongroom crypto sign k k.pem --hash sha3-256 --out signature
        openssl dgst -sha3-256 -prverify k.pem -sigopt rsa_padding_mode:pss -signature signature k.pem");
}
