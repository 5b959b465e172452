//! Tests of certificate management after the first issuance: labels, CA renewal, chains, and invalid `--out` and
//! `--subject` arguments.

use super::{CliFixture, decode_utf8};

/// Creates a token with the keys `root`, `issuing` and `web`, and a self-signed root certificate.
fn create_token_with_root_ca() -> CliFixture {
    let vault = CliFixture::new();
    vault.run_shell(
        "for key in root issuing web; do strongroom key create $key; done
         strongroom certificate self-sign root --ca --days 3650 --subject CN=Root --out root.pem
         strongroom certificate import root.pem",
    );
    vault
}

/// Creates a token with a root CA, and two certificates for the issuing CA: one signed by the root and valid for 20
/// days, and a self-signed one that expires later.
fn create_token_with_two_issuing_ca_certificates() -> CliFixture {
    let vault = create_token_with_root_ca();
    vault.run_shell(
        "strongroom certificate request issuing --subject CN=Issuing --out issuing.csr
         strongroom certificate sign root issuing.csr --ca --days 20 --out issuing.pem
         strongroom certificate self-sign issuing --ca --days 900 --subject CN=Issuing --out own.pem
         strongroom certificate import issuing.pem; strongroom certificate import own.pem",
    );
    vault
}

fn list_certificate_labels(vault: &CliFixture) -> Vec<String> {
    let listed = vault.json(&["certificate", "list"]);
    let rows = listed["certificates"].as_array().expect("certificates");
    rows.iter().map(|row| row["label"].as_str().expect("a label").to_owned()).collect()
}

#[test]
fn out_option_does_not_overwrite_token_or_config_files() {
    let vault = CliFixture::new();
    vault.write(
        "own.toml",
        "[[slot]]\npath = 'a.db'\nseal.key_file = 'a.seal'\nkdf = { memory_kib = 8192, passes = 1 }\n\
         [[slot]]\npath = 'b.db'\nseal.passphrase_file = 'b.passphrase'\n",
    );
    vault.run_shell(
        "STRONGROOM_OFFICER_PASSWORD=officer-password STRONGROOM_NEW_PASSWORD=$STRONGROOM_PASSWORD strongroom --config own.toml init
         strongroom --config own.toml key create web
         echo secret >b.passphrase; echo token >b.db; echo old >plain; ln -s a.seal symbolic; ln a.seal hard",
    );
    let protected_files = || ["own.toml", "a.seal", "b.db", "b.passphrase"].map(|file| vault.read(file));
    let before = protected_files();
    for command in ["certificate request web --force", "crypto sign web --data x"] {
        let args =
            |file| ["--config", "own.toml"].into_iter().chain(command.split(' ')).chain(["--out", file]);
        for file in "own.toml a.seal ./a.db a.db-wal b.db b.db-shm b.passphrase symbolic hard".split(' ') {
            let output = vault.expect_failure(1, &args(file).collect::<Vec<_>>());
            assert!(output.contains("was not overwritten"), "{command} {file}: {output}");
        }
        vault.checked_output(&args("plain").collect::<Vec<_>>());
    }
    assert_eq!(protected_files(), before);
}

#[test]
fn a_certificate_with_the_default_subject_has_the_label_of_its_key() {
    let vault = create_token_with_root_ca();
    let issue = |options: &str| {
        vault.run_shell(&format!(
            "strongroom certificate request web {options} --out request --force
             strongroom certificate sign root request --out leaf.pem --force
             openssl verify -x509_strict -CAfile root.pem leaf.pem; strongroom certificate import leaf.pem"
        ));
        list_certificate_labels(&vault)
    };
    assert_eq!(issue("--host a.example"), ["Root", "web"]);
    vault.checked_output(&["certificate", "delete", "web"]);
    // Each imported certificate replaces the previous one. The first has the subject `CN=web`, which older releases
    // used for every request.
    for options in ["", "--host a.example", "--host b.example"] {
        assert_eq!(issue(options), ["Root", "web"], "{options}");
    }
    vault.checked_output(&["certificate", "delete", "web"]);
    assert_eq!(issue("--subject CN=a.example --host a.example"), ["Root", "a.example"]);
    assert_eq!(issue("--subject CN=b.example,OU=Sales"), ["Root", "a.example", "b.example"]);

    assert!(vault.expect_failure(1, &["certificate", "delete", "web"]).contains("several certificates"));
    vault.run_shell("strongroom certificate delete b.example; strongroom certificate delete web");
    assert_eq!(list_certificate_labels(&vault), ["Root"]);
}

#[test]
fn subjects_in_the_slash_form_are_read_as_openssl_reads_them() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "web"]);
    let request =
        |subject| ["certificate", "request", "web", "--subject", subject, "--out", "request", "--force"];
    for (input, expected) in [
        (r"/O=Acme\, Inc./CN=x", r"CN=x,O=Acme\, Inc."),
        ("/O=Acme, Inc./CN=x/", r"CN=x,O=Acme\, Inc."),
        (r"/O=A\/S/CN=x", "CN=x,O=A/S"),
        (r"/O=a\\/CN=x=y", r"CN=x=y,O=a\\"),
        ("/O=x/CN=a+UID=b", "CN=a+UID=b,O=x"),
        (r"/CN=a\+UID=b", r"CN=a\+UID=b"),
        ("/CN=C++ team/O=x", r"O=x,CN=C\+\+ team"),
    ] {
        vault.checked_output(&request(input));
        assert_eq!(vault.json(&["certificate", "show", "request"])["subject"], expected, "{input}");
    }
    for wrong in ["/O=x/CN=a/b", "/O=a/b/CN=x", r"/CN=a\"] {
        vault.expect_failure(2, &request(wrong));
    }
}

#[test]
fn ca_certificate_is_not_replaced_by_non_ca_certificate() {
    let vault = create_token_with_root_ca();
    vault.checked_output(&["certificate", "self-sign", "root", "--days", "4000", "--out", "plain.pem"]);
    assert!(vault.run_shell("strongroom certificate import plain.pem 2>&1").contains("both are kept"));
    assert_eq!(list_certificate_labels(&vault), ["Root", "Root"]);
    vault.run_shell(
        "strongroom certificate request web --host a.example --out web.csr
         strongroom certificate sign root web.csr --out web.pem; strongroom certificate import web.pem
         strongroom certificate export web --chain | cmp - <(cat web.pem root.pem)",
    );
}

#[test]
fn ca_expiry_is_reported_despite_certificate_from_another_issuer() {
    let vault = create_token_with_two_issuing_ca_certificates();
    vault.expect_failure(3, &["expiring", "--within", "25d"]);
    vault.run_shell(
        "strongroom certificate sign root issuing.csr --ca --days 100 --out renewed.pem
         strongroom certificate import renewed.pem --beside",
    );
    assert!(vault.checked_output(&["expiring", "--within", "25d"]).contains("replaced"));
}

#[test]
fn chain_prefers_path_to_root_over_self_signed_certificate() {
    let vault = create_token_with_two_issuing_ca_certificates();
    // The issuing CA also cross-signs the root, which must not cause a loop in the chain.
    vault.run_shell(
        "strongroom certificate request web --host a.example --out web.csr
         strongroom certificate sign issuing web.csr --days 10 --out web.pem
         strongroom certificate request root --out root.csr
         strongroom certificate sign issuing root.csr --ca --out cross.pem
         strongroom certificate import web.pem cross.pem",
    );
    let expected = ["web.pem", "issuing.pem", "root.pem"].map(|file| vault.read(file)).concat();
    assert_eq!(
        decode_utf8(vault.run(&["certificate", "export", "web", "--chain"]).stdout),
        decode_utf8(expected)
    );
}

#[test]
fn a_request_without_any_name_is_not_signed() {
    let vault = create_token_with_root_ca();
    vault.openssl("req -new -newkey ed25519 -nodes -keyout key.pem -subj / -out empty.csr");
    let sign = |options: &[&'static str]| [&["certificate", "sign", "root", "empty.csr"], options].concat();
    let output = vault.expect_failure(1, &sign(&[]));
    assert!(output.contains("--subject") && output.contains("--host"), "{output}");
    assert!(vault.expect_failure(1, &sign(&["--ca", "--host", "a.example"])).contains("--subject"));
    vault.checked_output(&sign(&["--subject", "CN=a"]));
    vault.checked_output(&sign(&["--host", "a.example", "--out", "leaf.pem"]));
    vault.openssl("verify -x509_strict -CAfile root.pem leaf.pem");
}
