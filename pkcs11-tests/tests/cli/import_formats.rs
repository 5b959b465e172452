//! Tests format detection in `strongroom key import FILE`, with files from ssh-keygen, openssl and keytool. For an
//! unsupported file, the error message gives a command that converts it.

use pkcs11_tests::cli::{CliFixture, RunCommand};

fn run_ssh_keygen(vault: &CliFixture, name: &str, words: &str) {
    let words = [&["-q", "-C", "me@here", "-f", name][..], &words.split(' ').collect::<Vec<_>>()].concat();
    vault.ran("ssh-keygen", &words);
}

#[test]
fn openssh_keys_are_imported() {
    let vault = CliFixture::new();
    let kinds = [
        ("ed", "-t ed25519 -N secret", "eddsa"),
        ("rsa", "-t rsa -b 2048 -N secret", "sha256-rsa-pkcs"),
        ("ec", "-t ecdsa -b 256 -N secret -Z aes256-cbc", "ecdsa-sha256"),
        ("gcm", "-t ecdsa -b 256 -N secret -Z aes256-gcm@openssh.com", "ecdsa-sha256"),
        ("chacha", "-t ed25519 -N secret -Z chacha20-poly1305@openssh.com", "eddsa"),
    ];
    for (name, words, mechanism) in kinds {
        run_ssh_keygen(&vault, name, words);
        let wrong = vault.command(&["key", "import", name]).env("STRONGROOM_KEY_PASSWORD", "other").output();
        let wrong = String::from_utf8(wrong.expect("strongroom").stderr).expect("text");
        assert!(wrong.contains("the password is wrong"), "{name}: {wrong}");
        vault.checked_output(&["key", "import", name]);
        let public = vault.checked_output(&["key", "generate-file", name]);
        vault.write("public.pem", public + "\n");
        vault.assert_signature_verifies(name, mechanism, "public.pem");
        // Importing the matching `.pub` file must report a duplicate, which proves that the token has the same key.
        let error = vault.expect_failure(1, &["key", "import", &format!("{name}.pub"), "--label", "other"]);
        assert!(error.contains(&format!("It is there already, as {name}.")), "{error}");
    }
    run_ssh_keygen(&vault, "plain", "-t ed25519 -N ");
    vault.checked_output(&["key", "import", "plain"]);
    run_ssh_keygen(&vault, "other", "-t ecdsa -b 521 -N ");
    vault.write("rfc4716", vault.ran("ssh-keygen", &["-e", "-f", "other.pub"]));
    vault.checked_output(&["key", "import", "rfc4716"]);
}

/// Encodes text as UTF-16, prefixed with the byte-order mark `mark`, which may be empty.
fn encode_utf16(text: &str, mark: &[u8], bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    [mark, &text.encode_utf16().flat_map(bytes).collect::<Vec<_>>()].concat()
}

/// A function that converts PEM text to a different encoding or layout.
type PemEncoder = fn(&str) -> Vec<u8>;

#[test]
fn pem_is_read_in_any_encoding_and_layout() {
    let vault = CliFixture::new();
    let forms: [(&str, PemEncoder); 10] = [
        ("bom", |pem| [b"\xef\xbb\xbf", pem.as_bytes()].concat()),
        ("powershell", |pem| encode_utf16(&pem.replace('\n', "\r\n"), b"\xff\xfe", u16::to_le_bytes)),
        ("big-endian", |pem| encode_utf16(pem, b"\xfe\xff", u16::to_be_bytes)),
        ("no-mark", |pem| encode_utf16(pem, b"", u16::to_le_bytes)),
        ("mac", |pem| pem.replace('\n', "\r").into()),
        ("yaml", |pem| format!("0 tls:\n  key: |\n    {}", pem.replace('\n', "\n    ")).into()),
        ("json", |pem| format!("{{\"private_key\": \"{}\"}}", pem.replace('\n', "\\n")).into()),
        ("mail", |pem| [b"Schl\xfcssel: \n\n", pem.as_bytes(), b"\nRegards"].concat()),
        ("spaced", |pem| pem.replace('\n', "\n\n").into()),
        ("bare", |pem| pem.lines().filter(|line| !line.starts_with('-')).collect::<String>().into()),
    ];
    for (name, form) in forms {
        let pem = vault.openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048");
        vault.write(name, form(std::str::from_utf8(&pem).expect("text")));
        vault.checked_output(&["key", "import", name]);
    }
    assert_eq!(vault.keys().len(), 2 * forms.len());
}

#[test]
fn file_format_is_detected_from_content() {
    let vault = CliFixture::new();
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out key.pem");
    vault.openssl("req -x509 -new -key key.pem -subj /CN=own -days 30 -out own.crt");
    vault.openssl("pkcs12 -export -inkey key.pem -in own.crt -passout pass:secret -name own -out own.p12");
    let made = vault.json(&["key", "import", "own.p12"]);
    assert_eq!(made["files"][0]["objects"].as_array().map(Vec::len), Some(3), "{made}");
    vault.openssl("crl2pkcs7 -nocrl -certfile own.crt -out own.p7b");
    vault.openssl("crl2pkcs7 -nocrl -certfile own.crt -outform DER -out own.p7c");
    vault.openssl("x509 -in own.crt -trustout -addtrust serverAuth -out trusted.crt");
    for name in ["own.crt", "own.p7b", "own.p7c", "trusted.crt", "key.pem"] {
        let error = vault.expect_failure(1, &["key", "import", name]);
        assert!(error.contains("It is there already, as own."), "{name}: {error}");
    }
    // `key import pem` detects the format too, so it accepts a PKCS#12 file.
    vault.checked_output(&["key", "import", "pem", "own.p12", "--skip-existing"]);
    vault.openssl("genpkey -algorithm RSA-PSS -pkeyopt rsa_keygen_bits:2048 -out pss.pem");
    vault.checked_output(&["key", "import", "pss.pem"]);
    vault.write("message", "to be signed");
    vault.checked_output(&[
        "crypto",
        "sign",
        "--key-label",
        "pss",
        "--data-path",
        "message",
        "--out",
        "signature",
    ]);
    vault.openssl("pkey -in pss.pem -pubout -out pss.pub");
    vault.openssl("dgst -sha256 -sigopt rsa_padding_mode:pss -verify pss.pub -signature signature message");
    let other = ["crypto", "sign", "-m", "sha256-rsa-pkcs", "--key-label", "pss", "--data", "text"];
    vault.expect_failure(1, &other);
    vault.checked_output(&["certificate", "request", "pss", "--out", "pss.csr"]);
    let shown = vault.openssl("req -in pss.csr -verify -noout -text");
    assert!(String::from_utf8_lossy(&shown).contains("Signature Algorithm: rsassaPss"));
}

/// Extracts the command that a message suggests between backticks.
fn extract_suggested_command(output: &str) -> String {
    let command = output.split('`').nth(1).unwrap_or_else(|| panic!("no command: {output}"));
    command.to_owned()
}

#[test]
fn unsupported_format_suggests_a_conversion_command() {
    let vault = CliFixture::new();
    let explicit = "-pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:explicit";
    vault.openssl(&format!("genpkey -algorithm EC {explicit} -out explicit.pem"));
    vault.openssl("ec -in explicit.pem -out sec1.pem");
    vault.openssl("pkey -in explicit.pem -pubout -out public.pem");
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out key.pem");
    let old = "-provider legacy -provider default -v1 PBE-MD5-DES";
    vault.openssl(&format!("pkcs8 -topk8 {old} -in key.pem -passout pass:secret -out pbes1.pem"));
    vault.openssl("ec -in key.pem -camellia256 -passout pass:secret -out dek.pem");
    vault.openssl("req -x509 -new -key key.pem -subj /CN=own -days 30 -out own.crt");
    let export = "pkcs12 -export -nomac -inkey key.pem -in own.crt -passout pass:secret";
    vault.openssl(&format!("{export} -out no&mac.p12"));
    let store =
        "-genkeypair -alias own -keyalg EC -dname CN=own -storepass secretsecret -keypass secretsecret";
    for (name, kind) in [("own.jks", "JKS"), ("own.jceks", "JCEKS")] {
        let words =
            [&store.split(' ').collect::<Vec<_>>()[..], &["-keystore", name, "-storetype", kind]].concat();
        vault.ran("keytool", &words);
    }
    let names = [
        "explicit.pem",
        "sec1.pem",
        "public.pem",
        "pbes1.pem",
        "dek.pem",
        "no&mac.p12",
        "own.jks",
        "own.jceks",
    ];
    for name in names {
        let output = vault.expect_failure(1, &["key", "import", name]);
        let command = extract_suggested_command(&output);
        // Append password options, so that the suggested conversion command does not prompt.
        let words = match command.split_once(' ') {
            Some(("keytool", _)) => " -srcstorepass secretsecret -deststorepass secretsecret",
            _ if command.contains("pkcs12") => " -passin pass:secret",
            _ if command.contains("pkcs8") => " -passin pass:secret -passout pass:secret",
            _ => "",
        };
        vault.ran("bash", &["-c", &(command.clone() + words)]);
        let new = if command.starts_with("keytool") { "new.p12" } else { "new.pem" };
        let import = ["key", "import", new, "--label", name, "--skip-existing"];
        let password = if new == "new.p12" { "secretsecret" } else { "secret" };
        let done = vault.command(&import).env("STRONGROOM_KEY_PASSWORD", password).run();
        assert!(done.status.success(), "{command}: {}", String::from_utf8_lossy(&done.stderr));
        std::fs::remove_file(vault.path(new)).expect("file");
    }
    vault.openssl("req -new -key key.pem -subj /CN=own -out request.pem");
    assert!(vault.expect_failure(1, &["key", "import", "request.pem"]).contains("a certificate request"));
    assert!(vault.expect_failure(1, &["key", "import", "strongroom.toml"]).contains("neither PEM nor DER"));
}

/// A hex or base64 key file needs `--encoding`. Otherwise its characters would be imported as raw bytes, giving a
/// different, weaker key.
#[test]
fn textual_secret_key_requires_an_explicit_encoding() {
    let vault = CliFixture::new();
    let import = |file: &str, more: &[&str]| {
        let words = ["key", "import", "secret", file, "--key-type", "aes"];
        vault.run(&[&words[..], more].concat()).status.success()
    };
    for (name, text, encoding) in [
        ("hex", "000102030405060708090a0b0c0d0e0f", "hex"),
        ("base64", "AAECAwQFBgcICQoLDA0ODw==", "base64"),
        ("url", "AAECAwQFBgcICQoLDA0ODw", "base64"),
    ] {
        let file = format!("{name}.key");
        vault.write(&file, text);
        assert!(!import(&file, &[]) && import(&file, &["--encoding", encoding]), "{name}");
        assert_eq!(vault.json(&["key", "info", name])["size"], 128, "{name}");
    }
    vault.write("words.key", "0123456789abcdef");
    assert!(import("words.key", &["--encoding", "binary"]));
}

#[test]
fn keys_from_one_file_get_distinct_labels() {
    let vault = CliFixture::new();
    vault.openssl("genpkey -algorithm ED25519 -out one.pem");
    vault.openssl("genpkey -algorithm ED25519 -out other.pem");
    vault.write("both.pem", [vault.read("one.pem"), vault.read("other.pem")].concat());
    vault.checked_output(&["key", "import", "both.pem"]);
    for (label, file) in [("both", "one.pem"), ("both-2", "other.pem")] {
        let public = vault.openssl(&format!("pkey -in {file} -pubout"));
        assert_eq!(
            vault.checked_output(&["key", "export", label]).as_bytes(),
            public.trim_ascii_end(),
            "{label}"
        );
    }
}

const GENERATE_P256_COMMAND: &str = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256";

/// Asserts that importing `file` fails because the token already has that key under `label`.
fn assert_already_imported_as(vault: &CliFixture, file: &str, label: &str) {
    let output = vault.expect_failure(1, &["key", "import", file]);
    assert!(output.contains(&format!("It is there already, as {label}.")), "{file}: {output}");
}

fn convert_to_crlf(bytes: &[u8]) -> Vec<u8> {
    bytes.split(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..])
}

#[test]
fn legacy_encrypted_pem_is_read() {
    let vault = CliFixture::new();
    vault.openssl(&format!("{GENERATE_P256_COMMAND} -out ec.pem"));
    vault.openssl("genrsa -out rsa.pem 1024");
    for (kind, mechanism) in [("ec", "ecdsa-sha256"), ("rsa", "sha256-rsa-pkcs")] {
        let encrypt = format!(
            "pkey -provider legacy -provider default -traditional -in {kind}.pem -passout pass:secret"
        );
        vault.write("first", vault.openssl(&format!("{encrypt} -aes128")));
        vault.checked_output(&["key", "import", "first", "--label", kind]);
        vault.openssl(&format!("pkey -in {kind}.pem -pubout -out public.pem"));
        vault.assert_signature_verifies(kind, mechanism, "public.pem");
        for cipher in ["aes192", "aes256", "des3", "des-ede-cbc", "des"] {
            vault.write(cipher, vault.openssl(&format!("{encrypt} -{cipher}")));
            assert_already_imported_as(&vault, cipher, kind);
        }
    }
    let pem = String::from_utf8(vault.read("aes256")).expect("text");
    for (from, to) in [("\n", "\r\n"), ("\n", "\n\n"), ("\n\n", "\n"), ("\n", "\n  ")] {
        vault.write("saved", pem.replace(from, to));
        assert_already_imported_as(&vault, "saved", "rsa");
    }
    // The key's password file may be UTF-16, as PowerShell writes it.
    let import = ["key", "import", "aes256", "--skip-existing", "--key-password-file", "password"];
    vault.write("password", encode_utf16("secret\r\n", b"\xff\xfe", u16::to_le_bytes));
    vault.checked_output(&import);
    vault.write("password", "other");
    let output = vault.expect_failure(1, &import);
    assert!(output.contains("the password is wrong") && !output.contains("damaged"), "{output}");
}

#[test]
fn rsa_pss_public_keys_match_their_private_keys() {
    let vault = CliFixture::new();
    vault.write("message", "to be signed");
    let parameters = " -pkeyopt rsa_pss_keygen_md:sha256 -pkeyopt rsa_pss_keygen_mgf1_md:sha256 -pkeyopt rsa_pss_keygen_saltlen:32";
    for (name, parameters) in [("plain", ""), ("restricted", parameters)] {
        vault.openssl(&format!(
            "genpkey -algorithm RSA-PSS -pkeyopt rsa_keygen_bits:1024{parameters} -out key.pem"
        ));
        vault.openssl("pkey -in key.pem -pubout -out public.pem");
        vault.openssl("pkey -in key.pem -pubout -outform DER -out public.der");
        let public = vault.json(&["key", "import", "public.der", "--label", name])["files"][0].clone();
        assert_already_imported_as(&vault, "public.pem", name);
        vault.openssl("dgst -sha256 -sigopt rsa_pss_saltlen:32 -sign key.pem -out signature message");
        vault.checked_output(&["crypto", "verify", name, "message", "signature"]);
        let private = vault.json(&["key", "import", "key.pem", "--label", name])["files"][0].clone();
        assert_eq!(private["objects"], serde_json::json!(["private RSA-1024"]));
        assert_eq!(private["key_id"], public["key_id"]);
    }
}

#[test]
fn pkcs7_in_ber_is_read() {
    let vault = CliFixture::new();
    vault.openssl(&format!("{GENERATE_P256_COMMAND} -out key.pem"));
    vault.openssl("req -x509 -new -key key.pem -subj /CN=own -out own.crt");
    // Put a private key in the signed content of a CMS message. Only the signer's certificate must be imported, not
    // that key.
    vault.write("message", [vault.read("key.pem"), vec![7; 9000]].concat());
    let sign = "-sign -stream -nodetach -binary -in message -signer own.crt -inkey key.pem";
    vault.openssl(&format!("cms {sign} -outform DER -out cms.der"));
    assert_eq!(vault.read("cms.der")[1], 0x80, "an indefinite length");
    assert_eq!(
        vault.json(&["key", "import", "cms.der"])["files"][0]["objects"],
        serde_json::json!(["certificate"])
    );
    vault.openssl(&format!("cms {sign} -outform PEM -out cms.pem"));
    vault.openssl(&format!("smime {sign} -outform PEM -out pkcs7.pem"));
    // Use a non-minimal length encoding, which BER allows and DER does not.
    let der = vault.openssl("crl2pkcs7 -nocrl -certfile own.crt -outform DER");
    vault.write("long.der", [&[0x30, 0x84, 0, 0], &der[2..]].concat());
    for file in ["own.crt", "cms.pem", "pkcs7.pem", "long.der"] {
        assert_already_imported_as(&vault, file, "own");
    }
}

#[test]
fn unsupported_files_are_identified_not_reported_as_damaged() {
    let vault = CliFixture::new();
    vault.openssl(&format!("{GENERATE_P256_COMMAND} -out key.pem"));
    vault.openssl("req -x509 -new -key key.pem -subj /CN=own -out own.crt");
    vault.openssl("dsaparam -out dsa-parameters.pem 1024");
    vault.openssl("gendsa -out dsa.pem dsa-parameters.pem");
    vault.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:sect283k1 -out binary.pem");
    vault.openssl("genpkey -algorithm DHX -pkeyopt dh_rfc5114:2 -out dhx.pem");
    let names = |bytes: Vec<u8>, what: &str| {
        vault.write("file", bytes);
        let output = vault.expect_failure(1, &["key", "import", "file"]);
        assert!(output.contains(what) && !output.contains("damaged"), "{what}: {output}");
    };
    for (command, what) in [
        ("pkcs8 -topk8 -nocrypt -in dsa.pem", "a DSA key"),
        ("pkcs8 -topk8 -passout pass:secret -in dsa.pem", "a DSA key"),
        ("dsa -in dsa.pem", "a DSA key"),
        ("pkey -pubout -in dsa.pem", "a DSA key"),
        ("dsaparam -in dsa-parameters.pem", "DSA parameters"),
        ("dhparam -5 512", "Diffie-Hellman parameters"),
        ("ecparam -name prime256v1", "EC parameters"),
        ("ecparam -name prime256v1 -param_enc explicit", "EC parameters"),
        ("pkcs8 -topk8 -nocrypt -in binary.pem", "the curve sect283k1"),
        ("ec -in binary.pem", "the curve sect283k1"),
        ("pkey -pubout -in binary.pem", "the curve sect283k1"),
        ("pkey -pubout -in dhx.pem", "X9.42"),
        (
            "pkcs8 -topk8 -v2 camellia128 -passout pass:secret -in key.pem",
            "encrypted in a way that is not supported",
        ),
        ("req -new -key key.pem -subj /CN=own", "request"),
        ("cms -encrypt -stream -in key.pem -recip own.crt", "enveloped data"),
        ("cms -digest_create -in key.pem", "digestedData"),
        ("crl2pkcs7 -nocrl", "without certificates"),
    ] {
        for form in ["PEM", "DER"] {
            let (name, options) = command.split_once(' ').expect("options");
            names(vault.openssl(&format!("{name} -outform {form} {options}")), what);
        }
    }
    names(vault.openssl("dgst -sign key.pem own.crt"), "signature");
    names(vault.openssl("ts -query -data own.crt"), "a time-stamp request");
    names(vec![0x30, 10, 0x30, 4, 6, 2, 0x2a, 3, 3, 2, 0, 1], "the algorithm 1.2.3");
    names(br#"{"kty":"EC","crv":"P-192","x":"AA","y":"AA"}"#.into(), "the curve \"P-192\"");
    assert!(vault.keys().is_empty());
}

#[test]
fn truncated_files_are_reported_as_truncated() {
    let vault = CliFixture::new();
    vault.openssl(&format!("{GENERATE_P256_COMMAND} -out key.pem"));
    vault.openssl("req -x509 -new -key key.pem -subj /CN=own -out own.crt");
    run_ssh_keygen(&vault, "ssh", "-t ed25519 -N ");
    let made = [
        "pkey -in key.pem -outform DER",
        "pkcs8 -topk8 -passout pass:secret -in key.pem -outform DER",
        "ec -aes128 -passout pass:secret -in key.pem",
        "x509 -in own.crt -outform DER",
        "crl2pkcs7 -nocrl -certfile own.crt",
        "cms -sign -stream -nodetach -in own.crt -signer own.crt -inkey key.pem -outform DER",
        "pkcs12 -export -inkey key.pem -in own.crt -passout pass:secret",
    ];
    let others =
        [vault.read("ssh"), vault.read("ssh.pub")[..80].into(), br#"{"kty":"oct","k":"AAAA"}"#.into()];
    std::fs::create_dir(vault.path("cut")).expect("create the directory");
    let mut count = 0;
    for whole in made.map(|command| vault.openssl(command)).into_iter().chain(others) {
        for length in (12..whole.len() - 1).step_by(5).chain([whole.len() - 2]) {
            count += 1;
            vault.write(&format!("cut/{count}.key"), &whole[..length]);
        }
    }
    let output = vault.expect_failure(1, &["key", "import", "cut"]);
    let reasons: Vec<_> = output.lines().filter(|line| line.contains(".key: ")).collect();
    assert_eq!(reasons.len(), count, "{output}");
    reasons.iter().for_each(|reason| assert!(reason.contains("it is truncated"), "{reason}"));
    // Simulate a DER file corrupted by LF to CRLF conversion. The serial number 10 ensures that it contains an LF byte.
    vault.write(
        "text.der",
        convert_to_crlf(&vault.openssl("req -x509 -key key.pem -subj /CN=a -set_serial 10 -outform DER")),
    );
    let output = vault.expect_failure(1, &["key", "import", "text.der"]);
    assert!(output.contains("Windows line endings"), "{output}");
}
