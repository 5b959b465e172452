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

#[test]
fn repeated_schedule_keeps_the_omitted_options_and_replaces_the_recipients() {
    let fixture = CliFixture::new();
    let [first, second] = ["a.key", "b.key"].map(|file| {
        fixture
            .run_shell(&format!("strongroom backup recovery-key generate --out {file} | head -1"))
            .trim()
            .to_owned()
    });
    let schedule = |options: &str| {
        fixture.run_shell(&format!("strongroom backup schedule {options}"));
        fixture.json(&["backup", "schedule", "show"])
    };
    let mut expected = schedule(&format!("--recipient {first} --keep-days 365 --every 6h --folder nas"));
    assert_eq!(expected["keep_days"], 365);
    expected["recipients"][0] = second.clone().into();
    assert_eq!(schedule(&format!("--recipient {second}")), expected);
    expected["keep_days"] = 30.into();
    assert_eq!(schedule(&format!("--recipient {second} --keep-days 30")), expected);
    schedule("off");
    let fresh = schedule(&format!("--recipient {first}"));
    assert_eq!([&fresh["keep_days"], &fresh["every_hours"]], [90, 24]);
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

#[test]
fn wrapping_without_padding_refuses_a_key_that_needs_it() {
    let output = CliFixture::new().run_shell(
        "strongroom key generate-symmetric aes --label kek --key-length-bytes 32 --attributes wrap=true unwrap=true
        strongroom key generate-symmetric generic-secret --label mac --key-length-bytes 100 --attributes extractable=true
        ! strongroom key wrap aes-no-pad --payload mac --wrapping kek --out wrapped 2>&1",
    );
    assert_contains(&output, "not a multiple of 8");
}

#[test]
fn shared_private_key_does_not_count_as_imported() {
    let output = CliFixture::new().run_shell(
        "strongroom key transport create --label way; strongroom key transport export way --out way.pem
        openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out key.pem
        strongroom key wrap-for way.pem key.pem --out wrapped; strongroom key import key.pem --user bob --share-with user
        ! strongroom key import wrapped wrapped --transport way --key-type-class ec-private --label key --skip-existing 2>&1",
    );
    assert_contains(&output, "already exists, but it was");
}

#[test]
fn resuming_only_an_older_version_is_audited() {
    let fixture = CliFixture::new();
    fixture.run_shell(
        "strongroom key create ca; strongroom key rotate ca --retire-now; strongroom key suspend ca.v1; strongroom key resume ca",
    );
    assert_eq!(fixture.audit_events("resume").len(), 1);
}

#[test]
fn repeating_a_lax_value_lets_no_restore_lift_a_restriction() {
    let fixture = CliFixture::new();
    fixture.run_shell(
        "strongroom key generate-symmetric aes --label k --key-length-bytes 32 --attributes extractable=true
        strongroom key rotate k; strongroom key rotate k --finish
        strongroom backup create --out saved --recipient $(strongroom backup recovery-key generate --out recovery | sed -n 1p)
        strongroom key set-attribute k.v1 --name extractable --value false
        strongroom key set-attribute k --name extractable --value true
        strongroom backup restore saved --recovery-key recovery --force
        ! strongroom key set-attribute k.v1 --name extractable --value true --only",
    );
}

#[test]
fn restore_keeps_entries_that_the_backup_has_pruned() {
    let fixture = CliFixture::new();
    fixture.run_shell(
        "strongroom key create ca; strongroom audit export --out first; mkdir -m 700 copy; cp -a token.* strongroom.toml copy; cd copy
        now=$(date -u +%FT%T.%6NZ); strongroom audit export --out log; strongroom audit prune --before $now --exported log
        strongroom backup create --out saved --recipient $(strongroom backup recovery-key generate --out recovery | sed -n 1p)
        cd ..; strongroom backup restore copy/saved --recovery-key copy/recovery --force",
    );
    assert!(!fixture.audit_events("generate-pair").is_empty());
}

#[test]
fn restore_audits_how_many_keys_it_drops() {
    let fixture = CliFixture::new();
    fixture.run_shell(
        "strongroom backup create --out saved --recipient $(strongroom backup recovery-key generate --out recovery | sed -n 1p)
        strongroom key create later --type AES-256; strongroom backup restore saved --recovery-key recovery --force",
    );
    assert_eq!(fixture.audit_events("restore")[0]["details"]["dropped"], "1");
}

#[test]
fn user_whose_name_is_taken_is_not_audited_as_replicated() {
    let fixture = CliFixture::new();
    let output = fixture.run_shell(
        "strongroom backup create --out saved --recipient $(strongroom backup recovery-key generate --out recovery | sed -n 1p)
        mkdir far; cp strongroom.toml far; strongroom --config far/strongroom.toml backup restore saved --recovery-key recovery
        strongroom user create carol; strongroom --config far/strongroom.toml user create carol
        ! STRONGROOM_DESTINATION_PIN=so:correct-horse strongroom user replicate carol --to-config far/strongroom.toml 2>&1",
    );
    assert_contains(&output, "another user named carol");
    assert!(fixture.audit_events("replicated-out").is_empty());
}
