//! Tests `strongroom certificate request` and `self-sign`. openssl verifies the signatures, and issues certificates
//! from the requests.

mod expiry;
mod lifecycle;
mod names;
mod requests;

use pkcs11_tests::cli::CliFixture;

const KEY_TYPES: [&str; 7] = ["P-256", "P-384", "P-521", "RSA-2048", "Ed25519", "EC:secp256r1", "rsa:3072"];

fn decode_utf8(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text")
}

#[test]
fn openssl_verifies_requests_and_certificates() {
    let vault = CliFixture::new();
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out root.key");
    vault.openssl("req -x509 -new -key root.key -subj /CN=root -days 30 -out root.crt");
    for (number, kind) in KEY_TYPES.into_iter().enumerate() {
        let label = format!("key {number}");
        vault.checked_output(&["key", "create", &label, "--type", kind]);
        let names = ["--host", "www.example.org", "192.0.2.1", "2001:db8::1"];
        let subject = ["--subject", "CN=www.example.org,O=Example\\, Inc."];
        let request =
            [&["certificate", "request", &label, "--out", "request"][..], &subject, &names].concat();
        vault.checked_output(&request);
        let shown = decode_utf8(vault.openssl("req -in request -verify -noout -text"));
        for part in ["O = \"Example, Inc.\", CN = www.example.org", "DNS:www.example.org", "192.0.2.1"] {
            assert!(shown.contains(part), "{kind}: {shown}");
        }
        vault.openssl(
            "x509 -req -in request -CA root.crt -CAkey root.key -CAcreateserial -copy_extensions copy -out leaf.crt",
        );
        vault.openssl("verify -CAfile root.crt -verify_hostname www.example.org leaf.crt");
        let imported = vault.json(&["certificate", "import", "leaf.crt"]);
        assert_eq!(imported["files"][0]["key_id"], vault.json(&["key", "info", &label])["key_id"]);

        let own = ["certificate", "self-sign", &label, "--days", "10", "--out", "own.crt"];
        vault.checked_output(&[&own[..], &names].concat());
        vault.openssl("verify -CAfile own.crt -check_ss_sig -x509_strict -verify_ip 192.0.2.1 own.crt");
        assert!(
            decode_utf8(vault.openssl("x509 -in own.crt -noout -subject")).contains("CN = www.example.org")
        );
        std::fs::remove_file(vault.path("request")).expect("file");
        std::fs::remove_file(vault.path("own.crt")).expect("file");
    }
}

#[test]
fn self_signed_ca_certificate_verifies() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "ca"]);
    let ca = ["certificate", "self-sign", "ca", "--ca", "--subject", "/O=Example/CN=root", "--days", "36500"];
    vault.write("ca.crt", vault.checked_output(&ca) + "\n");
    vault.openssl("verify -CAfile ca.crt -check_ss_sig -x509_strict ca.crt");
    let shown = decode_utf8(vault.openssl("x509 -in ca.crt -noout -text"));
    assert!(shown.contains("CA:TRUE") && shown.contains("Subject: O = Example, CN = root"), "{shown}");
    vault.checked_output(&["key", "create", "secret", "--type", "aes"]);
    assert!(vault.expect_failure(1, &["certificate", "request", "secret"]).contains("is not a key pair"));
    assert!(vault.expect_failure(1, &["certificate", "request", "nothing"]).contains("There is no"));
    vault.expect_failure(2, &["certificate", "request", "ca", "--subject", "NOTHING=x"]);
}

/// A CA in the token signs requests from the token and from OpenSSL, and OpenSSL verifies the certificates.
#[test]
fn ca_signs_certificate_requests() {
    let vault = CliFixture::new();
    for (kind, request) in [
        ("P-384", "ec -pkeyopt ec_paramgen_curve:P-521"),
        ("RSA-2048", "rsa -pkeyopt rsa_keygen_bits:2048"),
        ("Ed25519", "ed25519"),
    ] {
        vault.checked_output(&["key", "create", kind, "--type", kind]);
        vault.write(
            "ca.crt",
            vault.checked_output(&["certificate", "self-sign", kind, "--ca", "--subject", kind]),
        );
        vault.openssl(&format!("genpkey -algorithm {request} -out leaf.key"));
        vault.openssl(
            "req -new -key leaf.key -subj /CN=leaf -addext subjectAltName=DNS:www.example.org -out leaf.csr",
        );
        let sign = ["certificate", "sign", kind, "leaf.csr", "--days", "30"];
        assert!(vault.expect_failure(1, &sign).contains("has no CA certificate"));
        vault.checked_output(&["certificate", "import", "ca.crt"]);
        vault.write("leaf.crt", vault.checked_output(&sign));
        let verify = "verify -x509_strict -CAfile ca.crt -purpose";
        vault.openssl(&format!("{verify} sslserver -verify_hostname www.example.org leaf.crt"));
        let shown = vault.json(&["certificate", "show", "leaf.crt"]);
        assert_eq!((&shown["subject"], &shown["names"][0]), (&"CN=leaf".into(), &"www.example.org".into()));
        assert_eq!((&shown["ca"], &shown["state"]), (&false.into(), &"valid".into()));

        // Create an intermediate CA, which is not allowed to issue further CA certificates.
        vault.checked_output(&["key", "create", "below"]);
        vault.write("below.csr", vault.checked_output(&["certificate", "request", "below"]));
        vault.write("below.crt", vault.checked_output(&["certificate", "sign", kind, "below.csr", "--ca"]));
        let below = ["certificate", "sign", "below", "leaf.csr", "--ca-certificate", "below.crt"];
        vault.write("leaf.crt", vault.checked_output(&[&below[..], &["--use", "email"]].concat()));
        vault.openssl(&format!("{verify} smimesign -untrusted below.crt leaf.crt"));
        assert!(
            vault.expect_failure(1, &[&below[..], &["--ca"]].concat()).contains("not allowed to sign CA")
        );
        vault.checked_output(&["key", "delete", "below", "--with-public", "--yes"]);
    }
    // Signing fails if the request was tampered with, or if the CA certificate belongs to a different key.
    let der = vault.openssl("req -in leaf.csr -outform der");
    let name = der.windows(4).position(|part| part == b"leaf").expect("the subject name in the request");
    vault.write("altered", [&der[..name], b"LEAF", &der[name + 4..]].concat());
    assert!(vault.expect_failure(1, &["certificate", "sign", "P-384", "altered"]).contains("altered"));
    vault.expect_failure(1, &["certificate", "sign", "P-384", "leaf.csr", "--ca-certificate", "ca.crt"]);
    vault.expect_failure(1, &["certificate", "sign", "P-384", "leaf.crt"]);
}

fn generate_restricted_pair(vault: &CliFixture, label: &str, kind: &str, attribute: &str) {
    let made = ["key", "generate-asymmetric-pair"].into_iter().chain(kind.split(' '));
    let labels = ["--public-label", label, "--private-label", label, "--private-attributes", attribute];
    vault.checked_output(&made.chain(labels).collect::<Vec<_>>());
}

#[test]
fn restricted_keys_can_sign_certificates() {
    const RSA: &str = "rsa --modulus-size-bits 2048 --public-exponent 65537";
    let vault = CliFixture::new();
    for (number, (kind, attribute, signed)) in [
        ("ec --curve p256", "always-authenticate=true", "ecdsa-with-SHA256"),
        ("ec --curve p256", "allowed-mechanisms=ecdsa-sha384", "ecdsa-with-SHA384"),
        ("ec --curve p256", "allowed-mechanisms=ecdsa", "ecdsa-with-SHA256"),
        ("ec --curve p521", "allowed-mechanisms=ecdsa", "ecdsa-with-SHA512"),
        (RSA, "always-authenticate=true", "sha256WithRSAEncryption"),
        (RSA, "allowed-mechanisms=sha512-rsa-pkcs-pss", "rsassaPss"),
        (RSA, "allowed-mechanisms=rsa-pkcs", "sha256WithRSAEncryption"),
        (RSA, "allowed-mechanisms=rsa-pkcs-pss", "rsassaPss"),
    ]
    .into_iter()
    .enumerate()
    {
        let label = format!("key-{number}");
        generate_restricted_pair(&vault, &label, kind, attribute);
        vault.write("request", vault.checked_output(&["certificate", "request", &label]) + "\n");
        let shown = decode_utf8(vault.openssl("req -in request -verify -noout -text"));
        assert!(shown.contains(&format!("Signature Algorithm: {signed}")), "{attribute}: {shown}");
        vault.write("own.crt", vault.checked_output(&["certificate", "self-sign", &label]) + "\n");
        vault.openssl("verify -CAfile own.crt -check_ss_sig -x509_strict own.crt");
        // Without `--mechanism`, `crypto sign` and `crypto verify` must choose the same default mechanism.
        let signature = vault.checked_output(&["crypto", "sign", &label, "--data", "a text"]);
        vault.checked_output(&["crypto", "verify", &label, "--data", "a text", "--signature", &signature]);
    }
}

#[test]
fn mechanism_option_selects_signature_algorithm() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "web"]);
    vault.checked_output(&["key", "create", "rsa", "--type", "RSA-2048"]);
    for (key, mechanism, signed) in [
        ("web", "ecdsa-sha384", "ecdsa-with-SHA384"),
        ("web", "CKM_ECDSA", "ecdsa-with-SHA256"),
        ("rsa", "sha384-rsa-pkcs-pss", "rsassaPss"),
    ] {
        let own = ["certificate", "self-sign", key, "--mechanism", mechanism];
        vault.write("own.crt", vault.checked_output(&own) + "\n");
        vault.openssl("verify -CAfile own.crt -check_ss_sig own.crt");
        assert!(decode_utf8(vault.openssl("x509 -in own.crt -noout -text")).contains(signed), "{mechanism}");
    }
    let request = ["certificate", "request", "rsa", "--mechanism"];
    for mechanism in ["ecdsa-sha256", "sha1-rsa-pkcs", "aes-cmac", "nothing"] {
        assert!(!vault.run(&[&request[..], &[mechanism]].concat()).status.success(), "{mechanism}");
    }
}

#[test]
fn documented_key_export_commands_work() {
    let vault = CliFixture::new();
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/keys.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let part = page
        .split("\n## ")
        .find(|part| part.starts_with("Export a private key"))
        .expect("the section on exporting a private key");
    let commands: String =
        part.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    vault.run_shell(&commands);
    let outside = decode_utf8(vault.openssl("pkey -in portable.pem -pubout"));
    assert_eq!(outside.trim_end(), vault.checked_output(&["key", "export", "portable"]));
}
