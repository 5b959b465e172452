//! Tests certificate renewal, and how keys and certificates are matched automatically, without the user managing
//! `CKA_ID`.

use pkcs11_tests::cli::{CliFixture, assert_contains};
use pkcs11_tests::clock::SHIFTED_CLOCK_SHELL_FUNCTION;
use pkcs11_tests::service::Service;

fn decode_utf8(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text")
}

/// Creates a token with the key `web`, and an openssl CA in the files `root.key` and `root.crt`.
fn create_token_with_ca() -> CliFixture {
    let vault = CliFixture::new();
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out root.key");
    vault.openssl("req -x509 -new -key root.key -subj /CN=root -days 3000 -out root.crt");
    vault.checked_output(&["key", "create", "web"]);
    vault
}

/// Issues a certificate for `key` from the CA `root`, and writes it to `file`.
fn issue_certificate(vault: &CliFixture, key: &str, days: u32, file: &str) {
    let _ = std::fs::remove_file(vault.path("request"));
    vault.checked_output(&[
        "certificate",
        "request",
        key,
        "--subject",
        "CN=www.example.org",
        "--out",
        "request",
    ]);
    vault.openssl(&format!(
        "x509 -req -in request -CA root.crt -CAkey root.key -CAcreateserial -days {days} -out {file}"
    ));
}

/// Returns the label and expiry time of each certificate.
fn list_certificates(vault: &CliFixture) -> Vec<(String, String)> {
    let all = vault.json(&["certificate", "list"]);
    let all = all["certificates"].as_array().expect("a list").clone();
    let field = |row: &serde_json::Value, name: &str| row[name].as_str().expect("text").to_owned();
    all.iter().map(|row| (field(row, "label"), field(row, "not_after"))).collect()
}

#[test]
fn renewed_certificate_replaces_the_old_one() {
    let vault = create_token_with_ca();
    for (days, file) in [(10, "first.crt"), (20, "second.crt"), (5, "early.crt"), (30, "third.crt")] {
        issue_certificate(&vault, "web", days, file);
    }
    vault.checked_output(&["certificate", "import", "first.crt", "--label", "www"]);
    let first = list_certificates(&vault);
    vault.checked_output(&["certificate", "import", "second.crt"]);
    let second = list_certificates(&vault);
    assert_eq!((first.len(), second.len()), (1, 1));
    assert!(second[0].0 == "www" && second[0].1 > first[0].1, "{second:?}");
    // A reissued certificate replaces the old one even if it expires earlier. The option `--beside` keeps the old one
    // too.
    vault.checked_output(&["certificate", "import", "early.crt"]);
    let reissued = list_certificates(&vault);
    assert!(reissued.len() == 1 && reissued[0].0 == "www" && reissued[0].1 < first[0].1, "{reissued:?}");
    vault.checked_output(&["certificate", "import", "second.crt", "--label", "www", "--beside"]);
    vault.checked_output(&["certificate", "import", "third.crt", "--label", "www", "--beside"]);
    assert_eq!(list_certificates(&vault).len(), 3);
    // Programs use the first certificate that they find, so the one that expires last must come first.
    let tool = ["--list-objects", "--type", "cert"];
    let found = vault.pkcs11_tool(&tool);
    assert_eq!(found.matches("Certificate Object").count(), 3, "{found}");
    let read = ["--read-object", "--type", "cert", "--label", "www", "--output-file", "found.der"];
    vault.pkcs11_tool(&read);
    let end = |words: &str| decode_utf8(vault.openssl(words));
    assert_eq!(end("x509 -in found.der -noout -enddate"), end("x509 -in third.crt -noout -enddate"));
}

#[test]
fn import_keeps_certificates_of_other_keys() {
    let vault = create_token_with_ca();
    vault.checked_output(&["key", "create", "other"]);
    issue_certificate(&vault, "web", 10, "web.crt");
    issue_certificate(&vault, "other", 20, "other.crt");
    vault.checked_output(&["certificate", "import", "web.crt"]);
    vault.checked_output(&["certificate", "import", "other.crt"]);
    assert_eq!(list_certificates(&vault).len(), 2, "certificates of different keys should both be kept");
    // Even if the chain is in the wrong order, each certificate gets the `CKA_ID` of its own key.
    let chain = ["root.crt", "renewed.crt"];
    issue_certificate(&vault, "web", 30, chain[1]);
    let both = chain.map(|file| std::fs::read_to_string(vault.path(file)).expect("a certificate")).concat();
    vault.write("chain.pem", both);
    vault.checked_output(&["certificate", "import", "chain.pem"]);
    let all = vault.json(&["certificate", "list"]);
    let id = vault.json(&["key", "info", "web"])["key_id"].clone();
    let rows = all["certificates"].as_array().expect("a list");
    assert_eq!((rows.len(), rows.iter().filter(|row| row["key_id"] == id).count()), (3, 1), "{all}");
}

#[test]
fn imported_certificate_gets_the_id_of_its_key() {
    let vault = create_token_with_ca();
    // Generate a key pair without a `CKA_ID`, as OpenBao's manual does.
    vault.pkcs11_tool(&["--keypairgen", "--key-type", "rsa:2048", "--label", "shop"]);
    let shop = vault.json(&["key", "info", "shop"])["key_id"].clone();
    assert_eq!(shop.as_str().map(str::len), Some(40));
    vault.pkcs11_tool(&["--keypairgen", "--key-type", "rsa:2048", "--label", "till", "--id", "07"]);
    for (key, id) in [("shop", shop), ("till", "07".into())] {
        issue_certificate(&vault, key, 10, "one.crt");
        vault.openssl("x509 -in one.crt -outform der -out one.der");
        // Compute the `CKA_ID` as NSS does: the SHA-1 hash of the RSA modulus.
        let modulus = decode_utf8(vault.openssl("x509 -in one.crt -noout -modulus"));
        let modulus = modulus.trim().strip_prefix("Modulus=").expect("a modulus");
        let bytes = (0..modulus.len()).step_by(2).map(|at| u8::from_str_radix(&modulus[at..at + 2], 16));
        std::fs::write(vault.path("modulus"), bytes.collect::<Result<Vec<_>, _>>().expect("hex"))
            .expect("file");
        let digest = decode_utf8(vault.openssl("dgst -sha1 -r modulus"));
        let computed = digest.split(' ').next().expect("a digest");
        let write = ["--write-object", "one.der", "--type", "cert", "--label", key, "--id", computed];
        vault.pkcs11_tool(&write);
        let all = vault.json(&["certificate", "list"]);
        let row = all["certificates"].as_array().expect("a list").iter().find(|row| row["label"] == key);
        assert_eq!(row.expect("the certificate")["key_id"], id, "{key}");
    }
}

/// During a key rotation, any user can read the new public key and obtain a certificate for it. Importing that
/// certificate must not activate the owner's new key.
#[test]
fn another_users_certificate_does_not_finish_a_rotation() {
    let vault = create_token_with_ca();
    vault.checked_output(&["key", "rotate", "web"]);
    issue_certificate(&vault, "web.next", 10, "next.crt");
    vault.checked_output(&["certificate", "import", "next.crt", "--user", "bob"]);
    assert_eq!(vault.json(&["key", "rotate", "web"])["waits"], true);
    let output = vault.checked_output(&["key", "rotate", "web"]);
    assert!(output.contains("another user") && output.contains("key rotate web --finish"), "{output}");
    assert_eq!(vault.json(&["key", "rotate", "web", "--finish"])["waits"], false);
}

/// Shell functions for the test scripts:
///
/// * `issue KEY FILE [SHIFT] [CA]` issues a 90-day certificate, with the clock offset by SHIFT.
/// * `later SHIFT ARGS` runs `strongroom` with the clock offset by SHIFT.
/// * `clone` creates a second token by restoring a backup of the first.
/// * `far ARGS` runs `strongroom` on that second token.
const SHELL_FUNCTIONS: &str = r#"
    export STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase STRONGROOM_DESTINATION_PIN=battery-staple
    issue() {
        rm -f request; strongroom certificate request $1 --subject CN=web --out request >/dev/null
        shifted ${3:-+0d} openssl x509 -req -in request -CA ${4:-root}.crt -CAkey root.key -days 90 -out $2
    }
    later() { shifted $1 strongroom "${@:2}"; }
    far() { strongroom --config far/strongroom.toml "$@"; }
    clone() {
        strongroom backup create --out backup; mkdir far; cp strongroom.toml far; far backup restore backup
    }
    replicate() { strongroom key replicate "$@" --to-config far/strongroom.toml; }
"#;

/// Runs shell commands, which must succeed, and returns their standard output and standard error.
fn run_script(vault: &CliFixture, commands: &str) -> String {
    vault.run_shell(&format!("{SHIFTED_CLOCK_SHELL_FUNCTION}\n{SHELL_FUNCTIONS}\n{{ {commands}\n}} 2>&1"))
}

fn list_certificate_labels(vault: &CliFixture) -> Vec<String> {
    list_certificates(vault).into_iter().map(|(label, _)| label).collect()
}

/// Asserts that the certificate labelled `web` equals the one in `file`, and matches the key labelled `web`. `tool` is
/// the shell command to run: `strongroom` for the source token, or `far` for its restored copy.
fn assert_current_certificate(vault: &CliFixture, tool: &str, file: &str) {
    run_script(vault, &format!("{tool} certificate export web | cmp - {file}"));
    run_script(vault, &format!("{tool} key export web | cmp - <(openssl x509 -in {file} -pubkey -noout)"));
    let findings = run_script(vault, &format!("{tool} doctor --quick || true"));
    assert!(!findings.contains("do not match"), "{findings}");
}

#[test]
fn certificate_from_new_issuer_replaces_but_cross_certificate_does_not() {
    let vault = create_token_with_ca();
    let output = run_script(
        &vault,
        "openssl req -x509 -new -key root.key -subj /CN=R2 -out r2.crt
         issue web one.crt; issue web two.crt +0d r2
         strongroom certificate import one.crt; strongroom certificate import two.crt",
    );
    assert!(output.contains("VALID FROM") && output.contains("replaces the certificate web"), "{output}");
    assert_current_certificate(&vault, "strongroom", "two.crt");
    run_script(
        &vault,
        "openssl x509 -in root.crt -CA r2.crt -CAkey root.key -out cross.crt
         strongroom certificate import root.crt; strongroom certificate import cross.crt",
    );
    assert_eq!(list_certificate_labels(&vault), ["root", "root", "web"]);
}

#[test]
fn expired_or_future_certificate_does_not_replace_a_valid_one() {
    let vault = create_token_with_ca();
    let output = run_script(
        &vault,
        "issue web now.crt; issue web future.crt +60d; issue web past.crt -100d
         for one in now future past; do strongroom certificate import $one.crt --label web; done",
    );
    assert!(output.contains("is not valid before") && output.contains("expired at"), "{output}");
    assert_eq!(list_certificate_labels(&vault), ["web", "web.expired", "web.upcoming"]);
    assert_current_certificate(&vault, "strongroom", "now.crt");
    // A search by `CKA_ID` returns the currently valid certificate first, even though its validity only began today.
    let id = vault.json(&["key", "info", "web"])["key_id"].as_str().expect("an id").to_owned();
    vault.pkcs11_tool(&["--read-object", "--type", "cert", "--id", &id, "--output-file", "found.der"]);
    run_script(&vault, "openssl x509 -in found.der | cmp - now.crt");
    assert!(vault.expect_failure(1, &["certificate", "import", "future.crt"]).contains("there already"));
    run_script(&vault, "later +61d certificate import future.crt");
    assert_eq!(list_certificate_labels(&vault), ["web"]);
    assert_current_certificate(&vault, "strongroom", "future.crt");
}

#[test]
fn a_valid_certificate_takes_the_label_from_a_future_one() {
    let vault = create_token_with_ca();
    run_script(
        &vault,
        "issue web now.crt; issue web future.crt +20d; strongroom certificate import future.crt",
    );
    assert_eq!(list_certificate_labels(&vault), ["web"]);
    let output = run_script(&vault, "strongroom certificate import now.crt");
    assert!(output.contains("is called web.upcoming now") && !output.contains("another alias"), "{output}");
    assert_eq!(list_certificate_labels(&vault), ["web", "web.upcoming"]);
    assert_current_certificate(&vault, "strongroom", "now.crt");
    run_script(&vault, "later +21d certificate import future.crt");
    assert_eq!(list_certificate_labels(&vault), ["web"]);
    assert_current_certificate(&vault, "strongroom", "future.crt");
    // Import both certificates from one file, in either order.
    run_script(&vault, "strongroom certificate delete web");
    for files in ["future.crt now.crt", "now.crt future.crt"] {
        run_script(&vault, &format!("cat {files} >both.pem; strongroom certificate import both.pem"));
        assert_eq!(list_certificate_labels(&vault), ["web", "web.upcoming"]);
        assert_current_certificate(&vault, "strongroom", "now.crt");
        run_script(&vault, "for one in web web.upcoming; do strongroom certificate delete $one; done");
    }
}

#[test]
fn a_ca_signs_with_its_valid_certificate() {
    let vault = create_token_with_ca();
    run_script(
        &vault,
        "strongroom key create ca; strongroom certificate request web --host w --out w.csr
         for days in 0 30 60; do later +${days}d certificate self-sign ca --ca --subject CN=CA --out $days.pem; done
         strongroom certificate import 30.pem 60.pem",
    );
    let start =
        vault.json(&["certificate", "show", "30.pem"])["valid_from"].as_str().expect("a time").to_owned();
    let output = vault.expect_failure(1, &["certificate", "sign", "ca", "w.csr"]);
    assert!(output.contains(&format!("is not valid before {start}")), "{output}");
    run_script(
        &vault,
        "strongroom certificate import 0.pem; strongroom certificate sign ca w.csr --out w.pem
         openssl verify -CAfile 0.pem w.pem",
    );
    let output = run_script(&vault, "later +500d certificate sign ca w.csr || true");
    assert!(output.contains("expired on"), "{output}");
}

#[test]
fn expired_or_future_certificate_does_not_finish_a_rotation() {
    let vault = create_token_with_ca();
    run_script(
        &vault,
        "issue web old.crt; strongroom certificate import old.crt; strongroom key rotate web
         issue web.next future.crt +60d; issue web.next past.crt -100d; issue web.next program.crt -200d
         openssl x509 -in program.crt -outform der -out program.der",
    );
    vault.pkcs11_tool(&["--write-object", "program.der", "--type", "cert", "--label", "program"]);
    {
        let _service = Service::start(&vault.path("strongroom.toml"));
        for file in ["past.crt", "future.crt"] {
            let output =
                run_script(&vault, &format!("strongroom --config client.toml certificate import {file}"));
            assert!(output.contains("does not finish the rotation"), "{output}");
        }
    }
    let output =
        run_script(&vault, "issue web.next local.crt -150d; strongroom certificate import local.crt");
    assert!(
        output.contains("does not finish the rotation") && !output.contains("pending version"),
        "{output}"
    );
    assert_eq!(vault.json(&["key", "info", "web.next"])["state"], "waits");
    assert_current_certificate(&vault, "strongroom", "old.crt");
    let output = run_script(&vault, "later +61d certificate import future.crt --json");
    let last_day = vault.json(&["key", "info", "web.v1"])["end_date"].as_str().expect("a day").to_owned();
    assert!(output.contains("finished the rotation") && output.contains(r#""label":"web""#), "{output}");
    assert!(output.contains(&format!(r#""old":"web.v1","old_until":"{last_day}""#)), "{output}");
    assert_current_certificate(&vault, "strongroom", "future.crt");
}

#[test]
fn certificates_are_replicated_to_a_clone_with_their_key() {
    let vault = create_token_with_ca();
    run_script(&vault, "issue web 1.crt -2d; strongroom certificate import 1.crt; clone");
    run_script(&vault, "issue web 2.crt -1d; strongroom certificate import 2.crt; replicate web");
    assert_current_certificate(&vault, "far", "2.crt");
    let rotate = |file: &str| {
        format!("strongroom key rotate web; issue web.next {file}; strongroom certificate import {file}")
    };
    run_script(&vault, &(rotate("3.crt") + "; replicate web; far certificate export web.v1 | cmp - 2.crt"));
    assert_current_certificate(&vault, "far", "3.crt");
    // Replicate to a destination token that still holds a certificate which the source token has deleted.
    run_script(&vault, &(rotate("4.crt") + "; strongroom certificate delete web.v2; replicate web"));
    assert_current_certificate(&vault, "far", "4.crt");
    run_script(&vault, "far certificate export web.v2 | cmp - 3.crt");
    // Replication also works for an officer, who cannot decrypt the key.
    run_script(&vault, &(rotate("5.crt") + "; strongroom certificate delete web.v3"));
    let id = vault.json(&["key", "info", "web"])["id"].as_str().expect("an id").to_owned();
    run_script(&vault, &format!("STRONGROOM_DESTINATION_PIN=correct-horse replicate {id} --user so"));
    assert_current_certificate(&vault, "far", "5.crt");
    run_script(&vault, "far certificate export web.v3 | cmp - 4.crt");
}

#[test]
fn replication_does_not_leave_a_clone_without_an_active_version() {
    let vault = create_token_with_ca();
    let output = run_script(
        &vault,
        "strongroom key rotate web; clone; far key suspend web; far key resume web
         strongroom key rotate web --finish; if replicate web; then exit 1; fi",
    );
    assert_contains(&output, "still pending at the destination");
    run_script(&vault, "far key export web | cmp - <(strongroom key export web.v1)");
    run_script(&vault, "far key rotate web --finish; strongroom key rotate web --retire-now; replicate web");
    run_script(&vault, "far key export web | cmp - <(strongroom key export web)");
}

#[test]
fn routine_rotations_at_one_site_do_not_revive_what_the_other_retired_as_stolen() {
    for (stolen_at, routine_at) in [("far", "strongroom"), ("strongroom", "far")] {
        let script = format!(
            "clone; {stolen_at} key rotate web --retire-now
             for _ in 1 2; do {routine_at} key rotate web; {routine_at} key rotate web --finish; done
             {routine_at} crypto sign web.v1 root.crt --out before
             replicate web || true
             if far crypto sign web.v1 root.crt --out after; then exit 1; fi"
        );
        assert_contains(&run_script(&create_token_with_ca(), &script), "retired");
    }
}

#[test]
fn a_clone_that_has_deleted_its_active_version_receives_it_as_retired() {
    run_script(
        &create_token_with_ca(),
        "strongroom key rotate web; clone; far key suspend web; far key resume web; far key delete web --only --yes
         strongroom key rotate web --finish; replicate web; far key info web.v1",
    );
}

#[test]
fn another_users_certificate_is_not_replicated_or_paired_with_the_new_key() {
    let vault = create_token_with_ca();
    let output = run_script(
        &vault,
        "issue web 1.crt; strongroom certificate import 1.crt --user bob; clone
         strongroom key rotate web --retire-now; replicate web",
    );
    assert!(output.contains("Did not copy the certificate web.v1"), "{output}");
    run_script(&vault, "far certificate export web.v1 | cmp - 1.crt");
}

#[test]
fn doctor_reports_a_certificate_that_does_not_match_its_key() {
    let vault = create_token_with_ca();
    let id = vault.json(&["key", "info", "web"])["key_id"].as_str().expect("an id").to_owned();
    run_script(&vault, "strongroom key create other; issue other other.crt");
    for (options, shared) in [(format!("--label x --id {id}"), "CKA_ID"), ("--label web".into(), "label")] {
        let output = run_script(
            &vault,
            &format!("strongroom certificate import other.crt {options}; strongroom doctor --quick || true"),
        );
        assert!(output.contains("do not match") && output.contains(&format!("by {shared})")), "{output}");
        vault.checked_output(&["certificate", "delete", &list_certificate_labels(&vault)[0]]);
    }
}

#[test]
fn doctor_reports_a_key_version_pending_for_over_a_week() {
    let vault = create_token_with_ca();
    run_script(
        &vault,
        "for key in data done; do strongroom key create $key --type AES-256; strongroom key rotate $key; done
         strongroom key rotate done --finish; strongroom key rotate web
         strongroom key rotate data --finish; strongroom key delete data.v1 --yes; strongroom key rotate data",
    );
    let finding = |shift: &str| {
        let output = run_script(&vault, &format!("later {shift} doctor --quick || true"));
        output.lines().find(|line| line.contains("pending for more than a week")).map(str::to_owned)
    };
    assert_eq!(finding("+6d"), None);
    let found = finding("+8d").expect("a finding");
    let id = vault.json(&["key", "info", "data.next"])["id"].as_str().expect("an id").to_owned();
    assert!(found.contains("web.next") && found.contains(&id), "{found}");
    assert_eq!(found.matches("owned by user, since").count(), 2, "{found}");
    run_script(&vault, "strongroom key rotate web --retire-now; strongroom key delete data.next --yes");
    assert_eq!(finding("+8d"), None);
}

#[test]
fn secret_key_rotation_is_the_same_locally_and_at_a_service() {
    for config in ["strongroom.toml", "client.toml"] {
        let vault = CliFixture::new();
        let _service = Service::start(&vault.path("strongroom.toml"));
        let words = |line: &'static str| line.split(' ').chain(["--config", config]).collect::<Vec<_>>();
        let tool = |line: &str| vault.pkcs11_tool(&line.split(' ').collect::<Vec<_>>());
        vault.write("plain", "0123456789abcdef");
        tool("--keygen --key-type AES:32 --label data --id 01 --private");
        tool("--encrypt -m AES-ECB --id 01 -i plain -o sealed");
        vault.checked_output(&words("key rotate data"));
        assert!(vault.expect_failure(1, &words("key rotate data")).contains("key rotate data --finish"));
        let states = |line| {
            let keys = vault.json(&words(line))["keys"].as_array().expect("keys").clone();
            keys.iter().map(|key| key["state"].as_str().expect("text").to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(states("key list"), ["in use", "waits"]);
        assert_eq!(states("key list --filter attr.label=data.next"), ["waits"]);
        let output = vault.checked_output(&words("key rotate data --retire-now"));
        assert!(output.contains("data.v1 has CKA_ID 01."), "{output}");
        tool("--decrypt -m AES-ECB --id 01 -i sealed -o opened");
        assert_eq!(vault.read("opened"), vault.read("plain"));
        // `key rotate --finish` moves the CKA_ID from the old key version to the new one.
        let id = vault.json(&words("key rotate data"))["old_key_id"].as_str().expect("an id").to_owned();
        let output = vault.checked_output(&words("key rotate data --finish"));
        assert!(
            output.contains(&format!("data has CKA_ID {id}, and data.v3 has CKA_ID {id}2e7633")),
            "{output}"
        );
        assert!(
            vault.checked_output(&words("key delete data.v3 --yes")).contains("Destroyed version 3: data.v3")
        );
        let output = vault.checked_output(&words("key delete data --yes"));
        for version in ["1: data.v1", "2: data.next.v2", "4: data"] {
            assert!(output.contains(&format!("Destroyed version {version} (")), "{output}");
        }
    }
}

#[test]
fn text_encoded_secret_key_is_rejected_without_the_encoding_option() {
    let vault = CliFixture::new();
    let (hex, base64) = ("a1".repeat(16), "oaGhoaGhoaGhoaGhoaGhoQ==");
    let (colons, prefixed, list) = (["a1"; 16].join(":"), format!("0x{hex}"), ["0XA1"; 16].join(", "));
    vault.write("plain", "0123456789abcdef");
    let expected = vault.openssl(&format!("enc -aes-128-ecb -nopad -K {hex} -in plain"));
    let hex_forms = [&hex, &colons, &prefixed, &list].map(|text| ("hex", text.as_str()));
    for (encoding, text) in hex_forms.into_iter().chain([("base64", base64)]) {
        let (head, tail) = text.split_at(12);
        let utf16 = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let layouts = [
            format!("{text}\n"),
            format!("{text}\r\n"),
            format!(" {head} {tail}\t"),
            format!("\u{feff}{text}"),
            format!("{head}\n{tail}\n"),
            format!("\"{text}\"\n"),
            format!("'{text}'\0"),
            format!("{text}\n\0"),
        ];
        for layout in layouts.map(String::into_bytes).into_iter().chain([utf16]) {
            vault.write("key", &layout);
            let import = ["key", "import", "secret", "key", "--key-type", "generic-secret"];
            assert!(vault.expect_failure(1, &import).contains("--encoding"), "{layout:?}");
            vault.checked_output(
                &[&import[..5], &["aes", "--encoding", encoding, "--id", "01", "--skip-existing"]].concat(),
            );
        }
        assert_eq!(vault.keys().len(), 1, "all layouts give a key of the same length");
        vault.pkcs11_tool(&["--encrypt", "-m", "AES-ECB", "--id", "01", "-i", "plain", "-o", "sealed"]);
        assert_eq!(vault.read("sealed"), expected, "{text}");
        vault.checked_output(&["key", "delete", "key", "--yes"]);
    }
    // Binary keys are accepted even if their first and last bytes look like text.
    for key in [&b"\"\x01\x02abcdefghijklmnopqrstuvwxyz01\""[..], b"abcd\0\0\0\0\0\0\0\0\0\0\0\0", &[0; 32]] {
        vault.write("binary", key);
        vault.checked_output(&["key", "import", "secret", "binary", "--key-type", "aes"]);
        vault.checked_output(&["key", "delete", "binary", "--yes"]);
    }
}

/// Writes `odd.der`: a certificate for `web.next`, issued at this clock offset, whose DER `alter` has changed.
fn issue_odd_certificate(vault: &CliFixture, shift: &str, alter: impl Fn(&mut Vec<u8>)) {
    run_script(vault, &format!("issue web.next odd.crt {shift}"));
    let mut der = vault.openssl("x509 -in odd.crt -outform der");
    alter(&mut der);
    vault.write("odd.der", der);
}

/// Gives the outermost length a leading zero, which only BER allows.
fn pad_length(der: &mut Vec<u8>) {
    der[1] += 1;
    der.insert(2, 0);
}

#[test]
fn certificate_in_ber_finishes_a_rotation_only_if_it_is_valid() {
    let vault = create_token_with_ca();
    vault.checked_output(&["key", "rotate", "web"]);
    issue_odd_certificate(&vault, "-400d", pad_length);
    vault.checked_output(&["certificate", "import", "odd.der"]);
    assert_eq!(list_certificate_labels(&vault), ["web.next.expired"]);
    assert_contains(&run_script(&vault, "strongroom expiring || test $? = 3"), "web.next.expired");
    issue_odd_certificate(&vault, "+0d", pad_length);
    assert_contains(&run_script(&vault, "strongroom certificate import odd.der"), "finished the rotation");
}

#[test]
fn certificate_with_unreadable_dates_is_never_valid() {
    let vault = create_token_with_ca();
    vault.checked_output(&["key", "rotate", "web"]);
    issue_odd_certificate(&vault, "+0d", |der| {
        let validity = der.windows(4).position(|tags| tags == [0x30, 30, 0x17, 13]).expect("a validity");
        // The month of notAfter.
        der[validity + 21..][..2].copy_from_slice(b"13");
    });
    for command in ["import", "show"] {
        assert_contains(
            &vault.expect_failure(1, &["certificate", command, "odd.der"]),
            "dates cannot be read",
        );
    }
    vault.pkcs11_tool(&["--write-object", "odd.der", "--type", "cert", "--label", "odd"]);
    vault.checked_output(&["key", "info", "web.next"]);
    assert_eq!(vault.json(&["certificate", "list"])["certificates"][0]["state"], "unreadable");
    assert_contains(&run_script(&vault, "strongroom expiring || test $? = 3"), "unreadable");
    assert_contains(&run_script(&vault, "strongroom doctor"), "unreadable: odd");
}
