//! Bring-your-own-key (BYOK) tests against openssl: RSA-OAEP with padded AES key wrap in both directions, and the
//! inputs that must be rejected.

use pkcs11_tests::cli::{CliFixture, RunCommand};
use pkcs11_tests::model_based::user::hex;

const KEY_TYPES: [(&str, &str, &str, &str); 3] = [
    ("rsa-private", "RSA -pkeyopt rsa_keygen_bits:2048", "sha256-rsa-pkcs", "rsa"),
    ("ec-private", "EC -pkeyopt ec_paramgen_curve:P-256", "ecdsa-sha256", "ec"),
    ("ed25519-private", "ED25519", "eddsa", "ed"),
];

/// Creates a transport key (an RSA key pair for importing wrapped keys), and exports its public key to `transport.pem`.
fn create_transport_key(vault: &CliFixture, label: &str) {
    vault.checked_output(&["key", "transport", "create", "--label", label]);
    // Remove any earlier export, because `key transport export` refuses to overwrite a file.
    let _ = std::fs::remove_file(vault.path("transport.pem"));
    vault.checked_output(&["key", "transport", "export", label, "--path", "transport.pem"]);
}

/// Wraps the key in `file` under the public key in `transport.pem`, using only openssl. `bytes` is the length of the
/// ephemeral AES key.
fn wrap_with_openssl(vault: &CliFixture, file: &str, hash: &str, bytes: usize) -> Vec<u8> {
    vault.openssl(&format!("rand -out between {bytes}"));
    let ephemeral_key = hex(&vault.read("between"));
    let oaep =
        format!("-pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:{hash} -pkeyopt rsa_mgf1_md:{hash}");
    vault.openssl(&format!("pkeyutl -encrypt -pubin -inkey transport.pem {oaep} -in between -out first"));
    let cipher = format!("-id-aes{}-wrap-pad", bytes * 8);
    vault.openssl(&format!("enc {cipher} -iv A65959A6 -K {ephemeral_key} -in {file} -out second"));
    [vault.read("first"), vault.read("second")].concat()
}

#[test]
fn keys_wrapped_by_openssl_are_imported() {
    let vault = CliFixture::new();
    create_transport_key(&vault, "way");
    for ((class, algorithm, mechanism, name), (hash, bytes)) in
        KEY_TYPES.into_iter().zip([("sha256", 32), ("sha1", 16), ("sha512", 24)])
    {
        vault.openssl(&format!("genpkey -algorithm {algorithm} -out {name}.pem"));
        vault.openssl(&format!("pkcs8 -topk8 -nocrypt -in {name}.pem -outform DER -out {name}.der"));
        vault.openssl(&format!("pkey -inform DER -in {name}.der -pubout -out {name}.pub"));
        let blob = wrap_with_openssl(&vault, &format!("{name}.der"), hash, bytes);
        vault.write("blob", blob);
        let import = ["key", "import", "wrapped", "blob", "--transport", "way", "--key-type-class", class];
        vault.checked_output(&[&import[..], &["--label", name, "--hash-function", hash]].concat());
        vault.assert_signature_verifies(name, mechanism, &format!("{name}.pub"));
        let info = vault.json(&["key", "info", name]);
        for (attribute, is) in [
            ("local", false),
            ("always_sensitive", false),
            ("never_extractable", false),
            ("extractable", false),
            ("sensitive", true),
        ] {
            assert_eq!(info[attribute], is, "{name} {attribute}");
        }
        assert_eq!(
            vault.checked_output(&["key", "generate-file", name]).as_bytes(),
            vault.read(&format!("{name}.pub")).trim_ascii()
        );
    }
    // Import an AES key, and check that openssl decrypts what the key encrypts.
    vault.openssl("rand -out aes 32");
    vault.write("blob", wrap_with_openssl(&vault, "aes", "sha256", 32));
    let import = ["key", "import", "wrapped", "blob", "--transport", "way", "--key-type-class", "aes"];
    vault.checked_output(&[&import[..], &["--label", "aes", "--delete-transport"]].concat());
    let iv = "00112233445566778899aabbccddeeff";
    let encrypt =
        ["crypto", "encrypt", "-m", "aes-cbc-pad", "--key-label", "aes", "--data", "text", "--iv", iv];
    vault.checked_output(&[&encrypt[..], &["--out", "sealed"]].concat());
    let key = hex(&vault.read("aes"));
    assert_eq!(vault.openssl(&format!("enc -d -aes-256-cbc -K {key} -iv {iv} -in sealed")), b"text");
    let left = vault.keys();
    assert!(
        left.iter().all(|key| key["label"] != "way"),
        "the transport key should have been deleted: {left:?}"
    );
    assert_eq!(vault.audit_events("unwrap").len(), 4);
    assert_eq!(vault.audit_events("destroy").len(), 2);
    let unwrapped = &vault.audit_events("unwrap")[0];
    assert_eq!(unwrapped["details"]["mechanism"], "CKM_RSA_AES_KEY_WRAP");
    assert!(unwrapped["objects"].as_array().is_some_and(|objects| objects.len() == 1));
}

#[test]
fn openssl_unwraps_keys_wrapped_by_token() {
    let vault = CliFixture::new();
    vault.openssl("genrsa -out receiver.key 3072");
    vault.openssl("rsa -in receiver.key -pubout -out receiver.pem");
    vault.checked_output(&["key", "import", "pem", "receiver.pem", "--attributes", "wrap=true"]);
    let pair = ["key", "generate-asymmetric-pair", "ec", "--curve", "p256", "--public-label", "out.pub"];
    vault.checked_output(
        &[&pair[..], &["--private-label", "out", "--private-attributes", "extractable=true"]].concat(),
    );
    let wrap = ["key", "wrap", "rsa-aes", "--payload", "out", "--wrapping", "receiver", "--path", "wrapped"];
    // An imported key can wrap other keys only after an officer has marked it as trusted.
    assert!(vault.expect_failure(1, &wrap).contains("foreign_wrapping_keys"));
    let receiver = || vault.json(&["key", "info", "receiver", "--class", "public"]);
    assert_eq!(receiver()["trusted"], false);
    let trust = ["key", "set-attribute", "receiver", "--class", "public", "--name", "trusted", "--value"];
    vault.checked_output(&[&trust[..], &["true"]].concat());
    assert_eq!(receiver()["trusted"], true);
    vault.checked_output(&wrap);
    let wrapped = vault.read("wrapped");
    assert!(vault.expect_failure(1, &wrap).contains("already exists"));
    std::fs::remove_file(vault.path("wrapped")).expect("remove");
    vault.write("first", &wrapped[..384]);
    vault.write("second", &wrapped[384..]);
    let oaep = "-pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256";
    vault.openssl(&format!("pkeyutl -decrypt -inkey receiver.key {oaep} -in first -out between"));
    let ephemeral_key = hex(&vault.read("between"));
    vault.openssl(&format!(
        "enc -d -id-aes256-wrap-pad -iv A65959A6 -K {ephemeral_key} -in second -out out.der"
    ));
    let opened = vault.openssl("pkey -inform DER -in out.der -pubout");
    assert_eq!(
        String::from_utf8(opened).expect("PEM").trim_end(),
        vault.checked_output(&["key", "generate-file", "out"])
    );
    assert_eq!(vault.audit_events("wrap").len(), 1);
    // Wrapping fails if the wrapping key lacks `CKA_WRAP`, or if the payload key is not extractable.
    let sealed = ["key", "generate-symmetric", "aes", "--label", "sealed", "--key-length-bytes", "32"];
    vault.checked_output(&[&sealed[..], &["--share-with", "bob"]].concat());
    let aes = ["key", "wrap", "aes-zero-pad", "--wrapping", "sealed", "--payload"];
    assert!(
        vault.expect_failure(1, &[&aes[..], &["out"]].concat()).contains("CKR_KEY_FUNCTION_NOT_PERMITTED")
    );
    let rsa = ["key", "wrap", "rsa-oaep", "--wrapping", "receiver", "--payload", "sealed"];
    assert!(vault.expect_failure(1, &rsa).contains("CKR_KEY_UNEXTRACTABLE"));
    assert_eq!(vault.audit_events("wrap").len(), 1);
    // The trusted key `receiver` can wrap a key that has CKA_WRAP_WITH_TRUSTED. Only an officer can clear CKA_TRUSTED.
    vault.checked_output(&["key", "set-attribute", "out", "--name", "wrap-with-trusted", "--value", "true"]);
    vault.checked_output(&wrap);
    vault.expect_failure(1, &[&trust[..], &["false", "--user", "user"]].concat());
}

#[test]
fn wrap_for_command_works_without_a_token() {
    let vault = CliFixture::new();
    create_transport_key(&vault, "way");
    let customer = tempfile::tempdir().expect("a temporary directory");
    let run_without_token = |words: &[&str]| {
        let mut command = vault.command(words);
        let ran =
            command.current_dir(customer.path()).env_remove("STRONGROOM_CONFIG").env("HOME", customer.path());
        ran.expect_success();
    };
    std::fs::copy(vault.path("transport.pem"), customer.path().join("transport.pem")).expect("copy");
    vault.openssl(
        "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -aes256 -pass pass:secret -out own.pem",
    );
    vault.openssl("pkey -in own.pem -passin pass:secret -pubout -out own.pub");
    let own = vault.path("own.pem");
    let blob = vault.path("blob");
    let (own, blob) = (own.to_str().expect("path"), blob.to_str().expect("path"));
    run_without_token(&[
        "key",
        "wrap-for",
        "transport.pem",
        own,
        "--path",
        blob,
        "--hash-function",
        "sha384",
        "--mgf",
        "sha1",
    ]);
    let files = std::fs::read_dir(customer.path()).expect("read the directory").count();
    assert_eq!(files, 1, "wrap-for should create no files in the home directory");
    let import = ["key", "import", "wrapped", "blob", "--transport", "way", "--key-type-class", "ec-private"];
    let import =
        [&import[..], &["--label", "own", "--share-with", "bob", "--hash-function", "sha384"]].concat();
    vault.expect_failure(1, &import);
    let import = [&import[..], &["--mgf", "sha1"]].concat();
    vault.checked_output(&import);
    vault.assert_signature_verifies("own", "ecdsa-sha256", "own.pub");
    assert_eq!(vault.json(&["key", "info", "own", "--user", "bob"])["owner"], "user");
    // A second import reports the key as a duplicate.
    assert!(vault.expect_failure(1, &import).contains("It is there already, as own"));
    let again = vault.json(&[&import[..], &["--skip-existing"]].concat());
    assert_eq!(again["imported"], false);
    assert_eq!(vault.keys().iter().filter(|key| key["label"] == "own").count(), 2);
    // Wrap and import a hex-encoded secret key.
    std::fs::write(customer.path().join("key.hex"), "00112233 44556677\n8899aabbccddeeff\n").expect("file");
    std::fs::remove_file(blob).expect("remove");
    run_without_token(&[
        "key",
        "wrap-for",
        "transport.pem",
        "key.hex",
        "--secret",
        "--encoding",
        "hex",
        "--path",
        blob,
    ]);
    let import = ["key", "import", "wrapped", "blob", "--transport", "way", "--key-type-class", "aes"];
    vault.checked_output(&import);
    assert_eq!(vault.json(&["key", "info", "blob"])["size"], 128);
}

#[test]
fn a_weak_transport_key_wraps_nothing() {
    let vault = CliFixture::new();
    vault.openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_pubexp:3 -out weak.key");
    vault.openssl("pkey -in weak.key -pubout -out weak.pem");
    let refusal = vault.expect_failure(1, &["key", "wrap-for", "weak.pem", "weak.key", "--out", "blob"]);
    assert!(refusal.contains("public exponent") && !vault.path("blob").exists(), "{refusal}");
}

#[test]
fn invalid_wrapped_keys_are_not_imported() {
    let vault = CliFixture::new();
    create_transport_key(&vault, "first");
    vault.openssl("rand -out aes 32");
    let blob = wrap_with_openssl(&vault, "aes", "sha256", 32);
    vault.write("blob", &blob);
    create_transport_key(&vault, "second");
    let before = vault.keys();
    let import = |transport: &str, class: &str| {
        let words = ["key", "import", "wrapped", "blob", "--transport", transport, "--key-type-class", class];
        let output = vault.expect_failure(1, &words);
        assert!(
            output.contains("nothing was imported") || output.contains("empty"),
            "{transport} {class}: {output}"
        );
        output
    };
    import("second", "aes");
    for class in ["rsa-private", "ec-private", "ed25519-private"] {
        import("first", class);
    }
    for position in [0, 200, 384, blob.len() - 1] {
        let mut changed = blob.clone();
        changed[position] ^= 4;
        vault.write("blob", &changed);
        import("first", "aes");
    }
    for length in [0, 1, 383, 384, blob.len() - 8, blob.len() - 1] {
        vault.write("blob", &blob[..length]);
        import("first", "aes");
    }
    vault.write("blob", [&blob[..], &[0; 8]].concat());
    import("first", "aes");
    assert_eq!(vault.keys(), before);
    // An expired transport key is rejected.
    vault.write("blob", &blob);
    vault.checked_output(&["key", "set-attribute", "first", "--name", "start-date", "--value", "2020-01-01"]);
    vault.checked_output(&["key", "set-attribute", "first", "--name", "end-date", "--value", "2020-01-02"]);
    let after = vault.keys();
    assert!(import("first", "aes").contains("expired after 2020-01-02"));
    assert_eq!(vault.keys(), after);
    // A transport key (the RSA key for importing wrapped keys) can unwrap, but cannot sign or decrypt.
    for words in [["sign", "sha256-rsa-pkcs"], ["decrypt", "rsa-pkcs-oaep"]] {
        let words = ["crypto", words[0], "-m", words[1], "--key-label", "second", "--data-path", "aes"];
        assert!(vault.expect_failure(1, &words).contains("CKR_KEY_FUNCTION_NOT_PERMITTED"));
    }
    let info = vault.json(&["key", "info", "second"]);
    assert_eq!(
        (info["never_extractable"].as_bool(), &info["uses"]),
        (Some(true), &serde_json::json!(["unwrap"]))
    );
    vault.expect_failure(
        2,
        &["key", "transport", "create", "--label", "small", "--modulus-size-bits", "2048"],
    );
}
