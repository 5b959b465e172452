//! Tests which requests `certificate sign` accepts, and the input and output files of the certificate commands.

use super::{CliFixture, decode_utf8};
use std::os::unix::fs::PermissionsExt;

/// Creates a token with the CA key `ca`, whose certificate is labelled `Root`.
fn create_token_with_ca() -> CliFixture {
    let vault = CliFixture::new();
    vault.run_shell(
        "strongroom key create ca; strongroom certificate self-sign ca --ca --subject CN=Root --out ca.pem
         strongroom certificate import ca.pem",
    );
    vault
}

const SIGN_CSR_ARGS: [&str; 4] = ["certificate", "sign", "ca", "request"];

/// Encodes a DER element from a tag and the concatenation of `parts`.
fn encode_der_element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let header = match u16::try_from(contents.len()).expect("a short element").to_be_bytes() {
        [0, length @ ..128] => vec![tag, length],
        [0, length] => vec![tag, 0x81, length],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [header, contents].concat()
}

#[test]
fn every_secure_signature_algorithm_is_accepted() {
    let vault = create_token_with_ca();
    vault.openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out rsa");
    vault.openssl("genpkey -algorithm RSA-PSS -pkeyopt rsa_keygen_bits:2048 -out pss");
    vault.openssl("genpkey -algorithm ed448 -out ed448");
    for curve in ["P-224", "secp256k1", "brainpoolP256r1"] {
        vault.openssl(&format!("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:{curve} -out {curve}"));
    }
    for options in [
        "rsa -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max",
        "rsa -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:0 -sha512 -sigopt rsa_mgf1_md:sha256",
        "rsa -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:20 -sigopt rsa_mgf1_md:sha1",
        "rsa -sha3-256",
        "rsa -sha512-256",
        "rsa -newhdr",
        "pss",
        "ed448",
        "P-224 -sha3-384",
        "secp256k1 -sha224",
        "brainpoolP256r1",
    ] {
        vault.openssl(&format!("req -new -subj /CN=leaf -out request -key {options}"));
        vault.write("leaf.pem", vault.checked_output(&SIGN_CSR_ARGS));
        vault.openssl("verify -CAfile ca.pem leaf.pem");
        let der = vault.openssl("req -in request -outform der");
        let name = der.windows(4).position(|part| part == b"leaf").expect("the subject name in the request");
        vault.write("request", [&der[..name], b"LEAF", &der[name + 4..]].concat());
        assert!(vault.expect_failure(1, &SIGN_CSR_ARGS).contains("signature is invalid"), "{options}");
    }
    vault.run_shell("strongroom key create pq --type ML-DSA-44; strongroom certificate request pq >request");
    vault.checked_output(&SIGN_CSR_ARGS);

    // Build a request with three quirks that must be tolerated: the version number that old certbot wrote, no
    // attributes field, and sha256WithRSAEncryption without its NULL parameter.
    let key = vault.openssl("pkey -in rsa -pubout -outform der");
    let name = encode_der_element(
        0x30,
        &[&encode_der_element(0x31, &[&encode_der_element(0x30, &[b"\x06\x03\x55\x04\x03\x0c\x01a"])])],
    );
    let info = encode_der_element(0x30, &[&[2, 1, 2], &name, &key]);
    vault.write("info", &info);
    let signature = encode_der_element(3, &[&[0], &vault.openssl("dgst -sha256 -sign rsa info")]);
    let algorithm = b"\x30\x0b\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b";
    vault.write("request", encode_der_element(0x30, &[&info, algorithm, &signature]));
    assert_eq!(vault.json(&SIGN_CSR_ARGS)["subject"], "CN=a");
}

#[test]
fn error_names_the_rejected_algorithm() {
    let vault = create_token_with_ca();
    vault.run_shell(
        "openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out rsa
         openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:512 -out short
         openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ec
         openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:sect283k1 -out binary
         openssl dsaparam -genkey -noout -out dsa 1024",
    );
    for (options, reason) in [
        ("rsa -sha1", "SHA-1"),
        ("rsa -sha1 -sigopt rsa_padding_mode:pss", "SHA-1"),
        ("rsa -md5", "MD5"),
        ("ec -sha1", "SHA-1"),
        ("dsa", "DSA key"),
        ("short", "512"),
        ("binary", "curve"),
    ] {
        vault.openssl(&format!("req -new -subj /CN=leaf -out request -key {options}"));
        let output = vault.expect_failure(1, &SIGN_CSR_ARGS);
        assert!(output.contains(reason), "{options}: {output}");
        assert_eq!(vault.json(&["certificate", "show", "request"])["subject"], "CN=leaf");
    }
}

#[test]
fn valid_encodings_are_read_and_defects_are_reported() {
    let vault = create_token_with_ca();
    vault.run_shell(
        "strongroom key create web; strongroom certificate request web --host a.example --out web.csr",
    );
    let show = ["certificate", "show", "request"];
    let with_file = ["certificate", "sign", "ca", "web.csr", "--ca-certificate", "request"];
    for (file, kind, sign) in [("web.csr", "req", &SIGN_CSR_ARGS[..]), ("ca.pem", "x509", &with_file)] {
        let (pem, der) =
            (decode_utf8(vault.read(file)), vault.openssl(&format!("{kind} -in {file} -outform der")));
        let lines: Vec<_> = pem.lines().collect();
        let bare = lines[1..lines.len() - 1].join("\r\n");
        for whole in [pem.replace('\n', "\r\n").as_bytes(), bare.as_bytes(), &der] {
            vault.write("request", whole);
            vault.checked_output(sign);
            vault.checked_output(&show);
        }
        let gap = [&lines[..2], &lines[3..]].concat().join("\n");
        let (pem, bare) = (pem.as_bytes(), bare.as_bytes());
        for cut in [&pem[..5], &pem[..200], &bare[..101], gap.as_bytes(), &der[..2], &der[..der.len() - 1]] {
            vault.write("request", cut);
            for words in [sign, &show] {
                let output = vault.expect_failure(1, words);
                assert!(output.contains("request is truncated"), "{words:?}, {} bytes: {output}", cut.len());
            }
        }
    }
    vault.write("request", "");
    assert!(vault.expect_failure(1, &SIGN_CSR_ARGS).contains("is empty"));
    vault.write("request", vault.read("ca.pem"));
    assert!(
        vault.expect_failure(1, &SIGN_CSR_ARGS).contains("contains a certificate, not a certificate request")
    );
}

#[test]
fn sign_prints_summary_and_overwrites_only_with_force() {
    let vault = create_token_with_ca();
    vault.run_shell(
        "strongroom key create web; strongroom certificate request web --host a.example ::1 --out request",
    );
    let piped = vault.run(&SIGN_CSR_ARGS);
    let (pem, summary) = (decode_utf8(piped.stdout), decode_utf8(piped.stderr));
    assert!(pem.starts_with("-----BEGIN") && pem.ends_with("-----END CERTIFICATE-----\n"), "{pem}");
    assert!(summary.contains("a.example, ::1"), "{summary}");

    let to_file = [&SIGN_CSR_ARGS[..], &["--out", "web.pem"]].concat();
    let output = vault.run_shell(&format!("umask 027; strongroom {}", to_file.join(" ")));
    let mode = || std::fs::metadata(vault.path("web.pem")).expect("the file").permissions().mode() & 0o777;
    assert_eq!(mode(), 0o640);
    let first = vault.json(&["certificate", "show", "web.pem"]);
    for field in ["subject", "serial", "valid_until"] {
        assert!(output.contains(first[field].as_str().expect("text")), "{field}: {output}");
    }
    assert!(vault.expect_failure(1, &to_file).contains("--force"));
    assert_eq!(vault.json(&["certificate", "show", "web.pem"]), first);
    let issued = vault.json(&[&to_file[..], &["--force"]].concat());
    let second = vault.json(&["certificate", "show", "web.pem"]);
    assert_ne!(first["serial"], second["serial"]);
    for field in ["subject", "names", "serial", "valid_until"] {
        assert_eq!(issued[field], second[field], "{field}");
    }
    assert_eq!((mode(), &issued["file"]), (0o640, &"web.pem".into()));
}

#[test]
fn a_chain_is_exported_by_the_label_of_its_key() {
    let vault = create_token_with_ca();
    // The decoy certificate has the issuing CA's subject and expires later, but its key did not sign `web.pem`.
    vault.run_shell(
        "for key in issuing decoy web; do strongroom key create $key; done
         for key in issuing decoy; do strongroom certificate request $key --subject CN=Issuing --out $key.csr; done
         strongroom certificate sign ca issuing.csr --ca --days 100 --out issuing.pem
         strongroom certificate sign ca decoy.csr --ca --days 200 --out decoy.pem
         strongroom certificate request web --host a.example --out web.csr
         strongroom certificate sign issuing web.csr --ca-certificate issuing.pem --out web.pem
         strongroom certificate import web.pem decoy.pem",
    );
    let files = |names: &[&str]| names.iter().flat_map(|name| vault.read(name)).collect::<Vec<_>>();
    let export = ["certificate", "export", "web", "--chain"];
    let partial = vault.run(&export);
    assert_eq!(partial.stdout, files(&["web.pem"]));
    assert!(decode_utf8(partial.stderr).contains("no certificate for the issuer CN=Issuing"));
    assert!(
        vault
            .expect_failure(1, &["certificate", "export", "issuing"])
            .contains("the key issuing has no certificate")
    );

    vault.checked_output(&["certificate", "import", "issuing.pem"]);
    assert_eq!(vault.run(&["certificate", "export", "issuing"]).stdout, files(&["issuing.pem"]));
    let whole = vault
        .command(&export)
        .env_remove("STRONGROOM_PASSWORD")
        .env_remove("STRONGROOM_OFFICER_PASSWORD")
        .output();
    let whole = whole.expect("strongroom");
    assert_eq!(
        (whole.stdout, decode_utf8(whole.stderr)),
        (files(&["web.pem", "issuing.pem", "ca.pem"]), String::new())
    );
}

#[test]
fn import_distinguishes_new_certificates_from_existing_ones() {
    let vault = create_token_with_ca();
    vault.run_shell("strongroom key create b; strongroom certificate self-sign b --days 9 --out b.pem; cat ca.pem b.pem >both.pem");
    let ran = vault.run(&["certificate", "import", "both.pem", "--json"]);
    let response: serde_json::Value = serde_json::from_slice(&ran.stdout).expect("JSON");
    let (row, new) = (&response["data"]["files"][0], vault.json(&["certificate", "show", "b.pem"]));
    assert_eq!((&row["label"], &row["valid_until"]), (&"b".into(), &new["valid_until"]));
    assert!(decode_utf8(ran.stderr).contains("Root"));
}
