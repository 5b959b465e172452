//! Tests `strongroom key import` and `certificate import` with files from OpenSSL: every format, the errors for invalid
//! files, bulk imports, full disks and `kill -9`.

use pkcs11_tests::cli::{self, CliFixture, RunCommand};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Command;

/// Generates a key pair with openssl, and writes it to `NAME.pem` and `NAME.pub`.
fn generate_key_pair(vault: &CliFixture, name: &str, algorithm: &str) {
    vault.openssl(&format!("genpkey -algorithm {algorithm} -out {name}.pem"));
    vault.openssl(&format!("pkey -in {name}.pem -pubout -out {name}.pub"));
}

const EC_P256: &str = "EC -pkeyopt ec_paramgen_curve:P-256";

fn list_key_labels(vault: &CliFixture) -> Vec<String> {
    vault.keys().iter().map(|key| key["label"].as_str().expect("label").to_owned()).collect()
}

#[test]
fn private_keys_import_in_every_format() {
    let vault = CliFixture::new();
    let rsa = "RSA -pkeyopt rsa_keygen_bits:2048";
    let forms: [(&str, &str, &str, &str); 10] = [
        ("rsa", rsa, "sha256-rsa-pkcs", "pkey"),
        ("rsa-1", rsa, "sha256-rsa-pkcs", "rsa -traditional"),
        ("rsa-der", rsa, "sha256-rsa-pkcs", "pkcs8 -topk8 -nocrypt -outform DER"),
        (
            "rsa-3des",
            rsa,
            "sha256-rsa-pkcs",
            "pkcs8 -topk8 -v2 des3 -v2prf hmacWithSHA1 -passout pass:secret",
        ),
        ("ec", EC_P256, "ecdsa-sha256", "ec"),
        ("ec-8", "EC -pkeyopt ec_paramgen_curve:P-521", "ecdsa-sha256", "pkey"),
        ("ec-k", "EC -pkeyopt ec_paramgen_curve:secp256k1", "ecdsa-sha256", "ec -outform DER"),
        ("ec-aes", EC_P256, "ecdsa-sha256", "pkcs8 -topk8 -v2 aes-256-cbc -passout pass:secret"),
        ("ec-scrypt", EC_P256, "ecdsa-sha256", "pkcs8 -topk8 -scrypt -outform DER -passout pass:secret"),
        ("ed", "ED25519", "eddsa", "pkey"),
    ];
    for (name, algorithm, mechanism, form) in forms {
        generate_key_pair(&vault, name, algorithm);
        vault.openssl(&format!("{form} -in {name}.pem -out {name}.key"));
        vault.checked_output(&["key", "import", "pem", &format!("{name}.key")]);
        vault.assert_signature_verifies(name, mechanism, &format!("{name}.pub"));
        let info = vault.json(&["key", "info", name]);
        for attribute in ["local", "always_sensitive", "never_extractable", "extractable"] {
            assert_eq!(info[attribute], false, "{name} {attribute}");
        }
        let both = vault.keys().iter().filter(|key| key["label"] == name).count();
        assert_eq!(both, 2, "{name}: expected a private and a public key");
    }
    let created = vault.audit_events("create");
    assert_eq!(created.len(), forms.len());
    assert!(
        created.iter().all(|event| event["objects"].as_array().is_some_and(|objects| objects.len() == 2))
    );
    assert!(vault.audit_events("generate-pair").is_empty());
    let wrong = vault
        .command(&["key", "import", "pem", "ec-aes.key"])
        .env("STRONGROOM_KEY_PASSWORD", "other")
        .output();
    let wrong = String::from_utf8(wrong.expect("strongroom").stderr).expect("text");
    assert!(wrong.contains("the password is wrong"), "{wrong}");
    assert!(!wrong.contains("other"));
}

#[test]
fn duplicate_import_reports_the_existing_label() {
    let vault = CliFixture::new();
    generate_key_pair(&vault, "tr", EC_P256);
    vault.openssl("req -x509 -new -key tr.pem -subj /CN=root -days 30 -out tr.crt");
    for file in ["tr.pub", "tr.crt"] {
        vault.checked_output(&["key", "import", "pem", file, "--label", "tr"]);
        let again = ["key", "import", "pem", file, "--label", "other"];
        assert!(vault.expect_failure(1, &again).contains("It is there already, as tr."), "{file}");
    }
}

#[test]
fn pkcs12_imports_keys_with_their_certificates() {
    let vault = CliFixture::new();
    generate_key_pair(&vault, "root", EC_P256);
    vault.openssl("req -x509 -new -key root.pem -subj /CN=root -days 30 -out root.crt");
    for (name, algorithm, export) in [
        ("modern", EC_P256, "-passout pass:secret"),
        ("legacy", "RSA -pkeyopt rsa_keygen_bits:2048", "-legacy -passout pass:secret"),
        ("sha512", "ED25519", "-macalg sha512 -keypbe AES-128-CBC -certpbe AES-192-CBC -passout pass:secret"),
    ] {
        generate_key_pair(&vault, name, algorithm);
        vault.openssl(&format!("req -new -key {name}.pem -subj /CN={name}.example -out csr"));
        vault.openssl(&format!(
            "x509 -req -in csr -CA root.crt -CAkey root.pem -CAcreateserial -days 20 -out {name}.crt"
        ));
        let leaf = format!("-inkey {name}.pem -in {name}.crt -certfile root.crt -name {name}-key");
        vault.openssl(&format!("pkcs12 -export {leaf} {export} -out {name}.p12"));
        let before = vault.keys();
        let wrong = vault
            .command(&["key", "import", "pkcs12", &format!("{name}.p12")])
            .env("STRONGROOM_KEY_PASSWORD", "")
            .output();
        let wrong = wrong.expect("strongroom");
        assert_eq!(wrong.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&wrong.stderr).contains("the password is wrong"), "{name}");
        assert_eq!(vault.keys(), before);
        let rows = vault.json(&["key", "import", "pkcs12", &format!("{name}.p12")]);
        let row = &rows["files"][0];
        assert_eq!((&row["outcome"], &row["label"]), (&"imported".into(), &format!("{name}-key").into()));
        let mechanism = if name == "modern" { "ecdsa-sha256" } else { "sha256-rsa-pkcs" };
        let mechanism = if name == "sha512" { "eddsa" } else { mechanism };
        vault.assert_signature_verifies(&format!("{name}-key"), mechanism, &format!("{name}.pub"));
        // The imported certificate must have the same CKA_ID as its private key.
        let certificates = vault.json(&["certificate", "list"]);
        let certificates = certificates["certificates"].as_array().expect("rows");
        let own = certificates.iter().find(|row| row["label"] == format!("{name}-key")).expect("the leaf");
        assert_eq!(own["key_id"], vault.json(&["key", "info", &format!("{name}-key")])["key_id"]);
        assert!(own["subject"].as_str().is_some_and(|subject| subject.contains(&format!("{name}.example"))));
        let exported = vault.checked_output(&["certificate", "export", &format!("{name}-key")]);
        vault.write("back.crt", exported);
        vault.openssl("verify -CAfile root.crt back.crt");
    }
    let root = vault.openssl("x509 -in root.crt -noout -ext subjectKeyIdentifier");
    let root =
        String::from_utf8(root).expect("text").lines().nth(1).expect("identifier").trim().replace(':', "");
    let certificates = vault.json(&["certificate", "list"]);
    let roots: Vec<_> = certificates["certificates"]
        .as_array()
        .expect("rows")
        .iter()
        .filter(|row| row["label"] == "root")
        .collect();
    assert_eq!(roots.len(), 1, "the root certificate should be imported only once");
    assert_eq!(roots[0]["key_id"], root.to_lowercase());
    vault.checked_output(&["certificate", "delete", "root"]);
    assert!(vault.expect_failure(1, &["certificate", "import", "modern.pem"]).contains("it contains keys"));
    vault.checked_output(&["certificate", "import", "root.crt", "--label", "trust anchor"]);
    vault.checked_output(&["certificate", "export", "trust anchor"]);
    let other_user_error =
        vault.expect_failure(1, &["certificate", "delete", "trust anchor", "--user", "bob"]);
    assert!(other_user_error.contains("Only the user who imported it"), "{other_user_error}");
}

#[test]
fn invalid_pkcs12_files_are_rejected() {
    let vault = CliFixture::new();
    generate_key_pair(&vault, "key", EC_P256);
    vault.openssl("req -x509 -new -key key.pem -subj /CN=own -days 30 -out own.crt");
    let export = "pkcs12 -export -inkey key.pem -in own.crt -passout pass:secret";
    let before = list_key_labels(&vault);
    let assert_rejected = |name: &str, what: &str| {
        let output = vault.expect_failure(1, &["key", "import", "pkcs12", name]);
        assert!(output.contains(what), "{name}: {output}");
        assert_eq!(list_key_labels(&vault), before, "{name}");
    };
    vault.openssl(&format!("{export} -nomac -out nomac.p12"));
    assert_rejected("nomac.p12", "it has no MAC");
    vault.openssl(&format!("{export} -legacy -certpbe PBE-SHA1-RC4-128 -out rc4.p12"));
    assert_rejected("rc4.p12", "protected in a way that is not supported");
    generate_key_pair(&vault, "curve", "EC -pkeyopt ec_paramgen_curve:brainpoolP256t1");
    vault.openssl("pkcs12 -export -inkey curve.pem -nocerts -passout pass:secret -out curve.p12");
    assert_rejected("curve.p12", "the curve brainpoolP256t1");
    vault.openssl(&format!("{export} -out good.p12"));
    let good = vault.read("good.p12");
    for length in (0..good.len()).step_by(97).chain([good.len() - 1]) {
        vault.write("cut.p12", &good[..length]);
        assert_rejected("cut.p12", if length == 0 { "empty" } else { "it is truncated" });
    }
    for position in (0..good.len()).step_by(53) {
        let mut changed = good.clone();
        changed[position] ^= 1;
        vault.write("changed.p12", &changed);
        assert_rejected("changed.p12", "nothing was imported");
    }
    vault.write("more.p12", [&good[..], b"x"].concat());
    assert_rejected("more.p12", "1 more byte(s) follow");
    vault.checked_output(&["key", "import", "pkcs12", "good.p12"]);
}

/// Returns a copy of `bytes` with the first occurrence of `pattern` replaced.
fn replace_first(bytes: &[u8], pattern: &[u8], replacement: &[u8]) -> Vec<u8> {
    let at =
        bytes.windows(pattern.len()).position(|window| window == pattern).expect("the pattern to replace");
    [&bytes[..at], replacement, &bytes[at + pattern.len()..]].concat()
}

#[test]
fn keys_that_fail_validation_are_rejected() {
    let vault = CliFixture::new();
    let assert_rejected = |name: &str, what: &str| {
        let output = vault.expect_failure(1, &["key", "import", "pem", name]);
        assert!(output.contains(what), "{name}: {output}");
        assert!(list_key_labels(&vault).is_empty(), "{name}");
    };
    generate_key_pair(&vault, "one", EC_P256);
    generate_key_pair(&vault, "two", EC_P256);
    let der = |name: &str| vault.openssl(&format!("ec -in {name}.pem -outform DER"));
    let point = |name: &str| vault.openssl(&format!("ec -in {name}.pem -pubout -outform DER"))[26..].to_vec();
    vault.write("mixed.key", replace_first(&der("one"), &point("one"), &point("two")));
    assert_rejected("mixed.key", "are inconsistent");
    let mut off = point("one");
    off[64] ^= 1;
    let public = vault.openssl("pkey -in one.pem -pubout -outform DER");
    vault.write("off.der", replace_first(&public, &point("one"), &off));
    assert_rejected("off.der", "not on the curve");
    vault.write("off.key", replace_first(&der("one"), &point("one"), &off));
    assert_rejected("off.key", "are inconsistent");
    generate_key_pair(&vault, "small", "RSA -pkeyopt rsa_keygen_bits:768");
    assert_rejected("small.pem", "this one has 768");
    generate_key_pair(&vault, "rsa", "RSA -pkeyopt rsa_keygen_bits:2048");
    let whole = vault.openssl("rsa -in rsa.pem -traditional -outform DER");
    let mut wrong = whole.clone();
    wrong[700] ^= 2;
    vault.write("parts.key", wrong);
    assert_rejected("parts.key", "are inconsistent");
    generate_key_pair(&vault, "curve", "EC -pkeyopt ec_paramgen_curve:brainpoolP256t1");
    assert_rejected("curve.pem", "the curve brainpoolP256t1");
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:explicit -out explicit.pem");
    assert_rejected("explicit.pem", "explicit curve parameters instead of a named curve");
}

#[test]
fn small_rsa_exponents_require_weak_rsa_keys_option() {
    let vault = CliFixture::new();
    for (name, exponent) in [("e3", 3), ("e35", 35), ("e37", 37)] {
        generate_key_pair(
            &vault,
            name,
            &format!("RSA -pkeyopt rsa_keygen_bits:1024 -pkeyopt rsa_keygen_pubexp:{exponent}"),
        );
        let file = format!("{name}.pem");
        vault.configure("");
        let output = vault.expect_failure(1, &["key", "import", &file]);
        assert!(output.contains(&format!("{file}: The RSA key is weak")), "{output}");
        assert!(output.contains("set `weak_rsa_keys = true`"), "{output}");
        vault.configure("allow = { weak_rsa_keys = true }");
        vault.checked_output(&["key", "import", &file]);
        vault.assert_signature_verifies(name, "sha256-rsa-pkcs", &format!("{name}.pub"));
    }
    // The token accepts a weak public key if it can only verify.
    vault.configure("");
    generate_key_pair(&vault, "old", "RSA -pkeyopt rsa_keygen_bits:1024 -pkeyopt rsa_keygen_pubexp:35");
    let output = vault.expect_failure(1, &["key", "import", "old.pub", "--attributes", "wrap=true"]);
    assert!(output.contains("weak_rsa_keys"), "{output}");
    vault.checked_output(&["key", "import", "old.pub"]);
}

#[test]
fn different_secret_key_with_same_label_is_not_a_duplicate() {
    let vault = CliFixture::new();
    vault.write("one.bin", [1; 32]);
    vault.write("other.bin", [2; 32]);
    let import = |file, kind| {
        ["key", "import", "secret", file, "--key-type", kind, "--label", "data", "--skip-existing"]
    };
    let outcome = |words: &[&str]| vault.json(words)["files"][0]["outcome"].clone();
    assert_eq!(outcome(&import("one.bin", "aes")), "imported");
    assert_eq!(outcome(&import("one.bin", "aes")), "there already");
    for different in [import("other.bin", "aes"), import("one.bin", "generic-secret")] {
        for words in [&different[..], &different[..8]] {
            let output = vault.expect_failure(1, words);
            assert!(output.contains("A different key already has the label data"), "{output}");
        }
    }
    assert_eq!(list_key_labels(&vault), ["data"]);
    vault.checked_output(&["key", "rotate", "data"]);
    assert_eq!(
        outcome(&import("one.bin", "aes")),
        "there already",
        "a retired key version should count as a duplicate"
    );
    // Keys may share a label if their `CKA_ID` differs, because applications can still distinguish them.
    let with_id = [&import("other.bin", "aes")[..], &["--id", "02"]].concat();
    assert_eq!([outcome(&with_id), outcome(&with_id)], ["imported", "there already"]);
}

#[test]
fn import_report_describes_only_new_objects() {
    let vault = CliFixture::new();
    for (name, days) in [("a", 30), ("b", 60)] {
        generate_key_pair(&vault, name, EC_P256);
        vault.openssl(&format!(
            "req -x509 -new -key {name}.pem -subj /CN={name} -days {days} -out {name}.crt"
        ));
    }
    for (kind, label) in [("crt", "b"), ("pem", "both")] {
        let (a, b, both) = (format!("a.{kind}"), format!("b.{kind}"), format!("both.{kind}"));
        vault.checked_output(&["key", "import", &a]);
        vault.write(&both, [vault.read(&a), vault.read(&b)].concat());
        let new = vault.json(&["key", "import", &both])["files"][0].clone();
        let single = vault.json(&["key", "import", &b, "--skip-existing"])["files"][0].clone();
        assert_eq!(new["label"], label, "{new}");
        assert_eq!((&new["key_id"], &new["valid_until"]), (&single["key_id"], &single["valid_until"]));
    }
}

#[test]
fn malformed_key_files_are_rejected() {
    let vault = CliFixture::new();
    generate_key_pair(&vault, "ec", EC_P256);
    let assert_rejected = |name: &str, what: &str| {
        let output = vault.expect_failure(1, &["key", "import", "pem", name]);
        assert!(output.contains(what), "{name}: {output}");
        assert!(list_key_labels(&vault).is_empty(), "{name}");
    };
    vault.write("empty", "");
    assert_rejected("empty", "the file is empty");
    assert_rejected("nowhere", "No such file");
    assert_rejected("strongroom.toml", "neither PEM nor DER");
    vault.write("rubbish", [0x30, 0x82, 0xff, 0xff, 1, 2, 3]);
    assert_rejected("rubbish", "it is truncated");
    let pem = vault.read("ec.pem");
    for length in (1..pem.len() - 20).step_by(7) {
        vault.write("cut", &pem[..length]);
        assert_rejected("cut", "it is truncated");
    }
    assert!(
        vault
            .expect_failure(2, &["key", "import", "pem", "ec.pem", "--attributes", "token=false"])
            .contains("would be destroyed")
    );
    // If the second PEM block is truncated, the first is not imported either.
    vault.write("half", [&pem[..], &pem[..pem.len() - 40]].concat());
    assert_rejected("half", "it is truncated");
    let der = vault.openssl("pkcs8 -topk8 -nocrypt -in ec.pem -outform DER");
    vault.write("more", [&der[..], &[0]].concat());
    assert_rejected("more", "damaged");
    let huge = std::fs::File::create(vault.path("huge")).expect("file");
    // Make a sparse 8 TiB file. The import must reject it without reading all of it.
    huge.set_len(1 << 43).expect("a sparse file");
    assert_rejected("huge", "larger than 4 MiB");
    for words in [["pkcs12", "huge"], ["secret", "huge"]] {
        let words = ["key", "import", words[0], words[1]];
        let words =
            if words[2] == "secret" { [&words[..], &["--key-type", "aes"]].concat() } else { words.to_vec() };
        assert!(vault.expect_failure(1, &words).contains("larger than 4 MiB"));
    }
    // The same key twice in a file is imported once.
    vault.write("twice.pem", [&pem[..], &pem].concat());
    vault.checked_output(&["key", "import", "pem", "twice.pem"]);
    assert_eq!(list_key_labels(&vault), ["twice", "twice"], "expected exactly one key pair");
    generate_key_pair(&vault, "other", EC_P256);
    let pem = vault.read("other.pem");
    // A file whose name is not valid UTF-8 is imported like any other.
    let odd = PathBuf::from(OsStr::from_bytes(b"odd-\xff.pem"));
    std::fs::write(vault.directory().join(&odd), &pem).expect("file");
    let ran =
        vault.command(&[OsStr::new("key"), "import".as_ref(), "pem".as_ref(), odd.as_os_str()]).output();
    assert!(ran.expect("strongroom").status.success());
    assert_eq!(list_key_labels(&vault)[0], "odd-\u{fffd}");
}

#[test]
fn secret_key_import_checks_encoding_and_permissions() {
    let vault = CliFixture::new();
    vault.openssl("rand -out wide.bin 32");
    vault.checked_output(&[
        "key",
        "import",
        "secret",
        "wide.bin",
        "--key-type",
        "aes",
        "--share-with",
        "bob",
    ]);
    let info = vault.json(&["key", "info", "wide"]);
    assert_eq!(
        (&info["size"], &info["local"], &info["extractable"]),
        (&256.into(), &false.into(), &false.into())
    );
    let key: String = vault.read("wide.bin").iter().map(|byte| format!("{byte:02x}")).collect();
    vault.write("wide.hex", format!("{key}\n"));
    let hex = ["key", "import", "secret", "wide.hex", "--key-type", "aes"];
    assert!(vault.expect_failure(1, &hex).contains("--encoding hex"));
    let hex = [&hex[..], &["--encoding", "hex"]].concat();
    assert!(vault.expect_failure(1, &hex).contains("It is there already, as wide"));
    assert_eq!(
        vault.json(&[&hex[..], &["--skip-existing"]].concat())["files"][0]["outcome"],
        "there already"
    );
    vault.checked_output(&[&hex[..], &["--label", "other"]].concat());
    let mac = ["crypto", "sign", "-m", "sha256-hmac", "--data", "text", "--key-label", "mac"];
    vault.checked_output(&[
        "key",
        "import",
        "raw",
        "wide.bin",
        "--key-type",
        "generic-secret",
        "--label",
        "mac",
    ]);
    let text = vault.checked_output(&mac);
    vault.write("text", "text");
    let output = vault.openssl(&format!("dgst -sha256 -mac HMAC -macopt hexkey:{key} -binary text"));
    vault.write("mac", output);
    vault.write("mac.b64", vault.openssl("base64 -A -in mac"));
    assert_eq!(text.as_bytes(), vault.read("mac.b64"));
    // An officer cannot import keys, a key cannot be shared with an unknown user, and a user cannot set CKA_TRUSTED.
    let officer = vault.expect_failure(1, &[&hex[..], &["--user", "so", "--label", "x"]].concat());
    assert!(officer.contains("this command needs a crypto user"), "{officer}");
    let nobody = vault.expect_failure(1, &[&hex[..], &["--label", "x", "--share-with", "nobody"]].concat());
    assert!(nobody.contains("nobody"), "{nobody}");
    let trusted =
        vault.expect_failure(1, &[&hex[..], &["--label", "x", "--attributes", "trusted=true"]].concat());
    assert!(trusted.contains("CKR_ATTRIBUTE_READ_ONLY"), "{trusted}");
    let local =
        vault.expect_failure(1, &[&hex[..], &["--label", "x", "--attributes", "local=true"]].concat());
    assert!(local.contains("CKR_ATTRIBUTE_READ_ONLY"), "{local}");
    assert_eq!(list_key_labels(&vault).len(), 3);
    assert_eq!(vault.audit_events("create").len(), 3);
}

/// Generates `count` key files in the directory `many`, and returns their names.
fn generate_key_files(vault: &CliFixture, count: usize) -> Vec<String> {
    std::fs::create_dir(vault.path("many")).expect("create the directory");
    let names: Vec<_> = (0..count).map(|number| format!("key-{number:03}")).collect();
    for name in &names {
        vault.openssl(&format!("genpkey -algorithm ED25519 -out many/{name}.pem"));
    }
    names
}

#[test]
fn directory_import_continues_past_a_bad_file() {
    let vault = CliFixture::new();
    let names = generate_key_files(&vault, 5);
    vault.write("many/key-002.pem", "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n");
    vault.write("many/notes.txt", "not a key, and not looked at");
    let output = vault.expect_failure(1, &["key", "import", "pem", "many"]);
    assert!(
        output.contains("1 of 5 files were not imported") && output.contains("many/key-002.pem"),
        "{output}"
    );
    assert_eq!(list_key_labels(&vault).len(), 8);
    let ran = vault.run(&["--json", "key", "import", "pem", "many", "--skip-existing"]);
    assert_eq!(ran.status.code(), Some(1));
    let response: serde_json::Value = serde_json::from_slice(&ran.stdout).expect("JSON");
    assert_eq!(response["error_code"], 1);
    let rows = response["shown"]["files"].as_array().expect("rows").clone();
    let outcomes: Vec<_> = rows.iter().map(|row| row["outcome"].as_str().expect("text")).collect();
    assert_eq!(outcomes, ["there already", "there already", "failed", "there already", "there already"]);
    vault.openssl("genpkey -algorithm ED25519 -out many/key-002.pem");
    let again = vault.expect_failure(1, &["key", "import", "pem", "many"]);
    assert!(again.contains("4 of 5 files were not imported"), "{again}");
    vault.checked_output(&["key", "import", "pem", "many", "--skip-existing"]);
    let mut found = list_key_labels(&vault);
    found.sort();
    found.dedup();
    assert_eq!(found, names);
    vault.expect_failure(2, &["key", "import", "pem", "many", "--label", "all"]);
}

/// Compiles `c/steps.c`, the `LD_PRELOAD` library that injects I/O faults, and returns its path.
fn build_fault_injector(vault: &CliFixture) -> PathBuf {
    let (source, built) =
        (PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("c/steps.c"), vault.path("steps.so"));
    let done = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .args([&built, &source])
        .arg("-ldl")
        .status();
    assert!(done.expect("a C compiler").success());
    built
}

#[test]
fn full_disk_or_kill_leaves_no_partial_key_pair() {
    for mode in ["full", "kill"] {
        let vault = CliFixture::new();
        let (names, steps) = (generate_key_files(&vault, 12), build_fault_injector(&vault));
        let mut cut = 0;
        // Each number selects the I/O call that fails. They cover the login, the first imports and the last imports.
        for at in [3, 15, 25, 35, 45] {
            let mut command = vault.command(&["--json", "key", "import", "pem", "many", "--skip-existing"]);
            let token = vault.path("token.db").canonicalize().expect("token");
            command
                .env("LD_PRELOAD", &steps)
                .env("STEPS_FOLDER", token)
                .env("STEPS_MODE", mode)
                .env("STEPS_AT", at.to_string());
            let ran = command.run();
            let killed = ran.status.signal() == Some(libc::SIGKILL);
            let output = cli::combined_output(&ran);
            assert!(mode == "full" || killed || ran.status.success(), "{mode} {at}: {output}");
            cut += usize::from(!ran.status.success());
            // Each imported pair has both its private and its public key, and the token file passes verification.
            vault.checked_output(&["verify"]);
            let rows = vault.keys();
            for name in &names {
                let halves = rows.iter().filter(|row| row["label"] == **name).count();
                assert!(halves == 0 || halves == 2, "{mode} {at}: {name} has {halves}");
            }
            // A key exists in the token exactly if the command reported it as imported or already present.
            if let Ok(response) = serde_json::from_slice::<serde_json::Value>(&ran.stdout) {
                let shown = [&response["data"]["files"], &response["shown"]["files"]];
                for row in shown.into_iter().filter_map(|rows| rows.as_array()).flatten() {
                    let present = rows.iter().any(|key| key["label"] == row["label"]);
                    assert_eq!(
                        present,
                        matches!(row["outcome"].as_str(), Some("imported" | "there already")),
                        "{row}"
                    );
                }
            }
        }
        assert!(cut >= 3, "{mode}: only {cut} runs were interrupted");
        vault.checked_output(&["key", "import", "pem", "many", "--skip-existing"]);
        assert_eq!(list_key_labels(&vault).len(), 2 * names.len());
        vault.checked_output(&["audit", "verify"]);
    }
}
