//! Tests `strongroom key import FILE` with keys from NSS, PuTTY, Kubernetes and other programs, and checks that the
//! error for an unsupported format names that format.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use pkcs11_tests::cli::CliFixture;
use serde_json::json;

/// Writes a new private key to `NAME.pem`, and a self-signed certificate to `NAME.crt`.
fn generate_key_and_certificate(vault: &CliFixture, name: &str, algorithm: &str) {
    vault.openssl(&format!("genpkey -algorithm {algorithm} -out {name}.pem"));
    vault.openssl(&format!("req -x509 -new -key {name}.pem -subj /CN={name} -days 30 -out {name}.crt"));
}

const EC_P256: &str = "EC -pkeyopt ec_paramgen_curve:P-256";
const RSA_2048: &str = "RSA -pkeyopt rsa_keygen_bits:2048";

/// Imports `file`, and checks that importing the same key from `pem` is then reported as a duplicate.
fn assert_imports_same_key(vault: &CliFixture, file: &str, pem: &str) {
    vault.checked_output(&["key", "import", file]);
    let error = vault.expect_failure(1, &["key", "import", pem]);
    assert!(error.contains("It is there already"), "{file}: {error}");
}

/// Checks that a truncated file and a wrong password both fail and import nothing.
fn assert_bad_input_is_rejected(vault: &CliFixture, file: &str) {
    let (whole, before) = (vault.read(file), vault.keys());
    vault.write("half", &whole[..whole.len() / 2]);
    vault.expect_failure(1, &["key", "import", "half"]);
    let wrong = vault.command(&["key", "import", file]).env("STRONGROOM_KEY_PASSWORD", "other").output();
    let wrong = String::from_utf8(wrong.expect("strongroom").stderr).expect("text");
    assert!(wrong.contains("the password is wrong"), "{file}: {wrong}");
    assert_eq!(vault.keys(), before, "{file}");
}

#[test]
fn keys_and_certificates_of_nss() {
    let vault = CliFixture::new();
    vault.ran("certutil", &["-N", "-d", "sql:.", "--empty-password"]);
    for (name, algorithm, ciphers) in [("new", EC_P256, ""), ("old", RSA_2048, "-c DES-EDE3-CBC -C RC2-CBC")]
    {
        generate_key_and_certificate(&vault, name, algorithm);
        let export =
            format!("pkcs12 -export -inkey {name}.pem -in {name}.crt -name {name} -passout pass:secret");
        vault.openssl(&format!("{export} -out own.p12"));
        vault.ran("pk12util", &["-d", "sql:.", "-i", "own.p12", "-W", "secret"]);
        let file = format!("{name}.p12");
        let words = ["-d", "sql:.", "-o", &file, "-n", name, "-W", "secret"];
        vault.ran("pk12util", &[&words[..], &ciphers.split_terminator(' ').collect::<Vec<_>>()].concat());
        assert_bad_input_is_rejected(&vault, &file);
        assert_imports_same_key(&vault, &file, &format!("{name}.pem"));
        assert!(
            vault.expect_failure(1, &["key", "import", &format!("{name}.crt")]).contains("there already")
        );
    }
    generate_key_and_certificate(&vault, "signer", EC_P256);
    vault.openssl(
        "pkcs12 -export -inkey signer.pem -in signer.crt -name signer -passout pass:secret -out own.p12",
    );
    vault.ran("pk12util", &["-d", "sql:.", "-i", "own.p12", "-W", "secret"]);
    vault.ran("certutil", &["-M", "-d", "sql:.", "-n", "signer", "-t", "C,C,C"]);
    vault.write("message", "signed by NSS");
    vault.ran("cmsutil", &["-S", "-d", "sql:.", "-N", "signer", "-i", "message", "-o", "signed.p7"]);
    vault.checked_output(&["key", "import", "signed.p7"]);
    assert_eq!(vault.json(&["certificate", "list"])["certificates"].as_array().map(Vec::len), Some(3));
}

#[test]
fn putty_keys_are_imported() {
    let vault = CliFixture::new();
    vault.write("password", "secret");
    vault.write("none", "");
    let kinds = [
        ("rsa", "-t rsa -b 2048"),
        ("p256", "-t ecdsa -b 256"),
        ("p384", "-t ecdsa -b 384"),
        ("p521", "-t ecdsa -b 521"),
        ("ed", "-t ed25519"),
    ];
    for (kind, words) in kinds {
        for (version, password) in [("2", "none"), ("2", "password"), ("3", "none"), ("3", "password")] {
            let name = format!("{kind}-{version}-{password}");
            let file = format!("{name}.ppk");
            let version = format!("version={version}");
            let made =
                ["-q", "-O", "private", "-o", &file, "--new-passphrase", password, "--ppk-param", &version];
            vault.ran("puttygen", &[&words.split(' ').collect::<Vec<_>>()[..], &made].concat());
            // Use Windows line endings for the RSA key.
            let text = String::from_utf8(vault.read(&file)).expect("text").replace("\r\n", "\n");
            vault.write(&file, if kind == "rsa" { text.replace('\n', "\r\n") } else { text });
            if password == "password" {
                assert_bad_input_is_rejected(&vault, &file);
            }
            let public = format!("{name}.pub");
            vault.ran("puttygen", &[&*file, "-O", "public-openssh", "-o", &public]);
            assert_imports_same_key(&vault, &file, &public);
            assert!(vault.keys().iter().any(|key| key["label"] == *name), "{name}");
        }
    }
    vault.ran(
        "puttygen",
        &["-q", "-t", "ed448", "-O", "private", "-o", "448.ppk", "--new-passphrase", "none"],
    );
    assert!(vault.expect_failure(1, &["key", "import", "448.ppk"]).contains("a key for ssh-ed448"));
}

/// Returns the component that `openssl pkey -text` prints under `name`, in base64url.
fn extract_key_component(text: &str, name: &str) -> String {
    let lines = text.lines().skip_while(|line| !line.starts_with(name)).skip(1);
    let digits: String = lines.take_while(|line| line.starts_with(' ')).map(str::trim).collect();
    let bytes = digits.split(':').filter(|digits| !digits.is_empty());
    let bytes: Vec<_> = bytes.map(|digits| u8::from_str_radix(digits, 16).expect("hex")).collect();
    URL_SAFE_NO_PAD.encode(bytes)
}

#[test]
fn json_web_keys_are_imported() {
    let vault = CliFixture::new();
    let mut set = Vec::new();
    for (name, algorithm) in [
        ("rsa", RSA_2048),
        ("ec", EC_P256),
        ("wide", "EC -pkeyopt ec_paramgen_curve:P-521"),
        ("ed", "ED25519"),
        ("x", "X25519"),
    ] {
        vault.openssl(&format!("genpkey -algorithm {algorithm} -out {name}.pem"));
        let text =
            String::from_utf8(vault.openssl(&format!("pkey -in {name}.pem -noout -text"))).expect("text");
        let (public, private) = (extract_key_component(&text, "pub:"), extract_key_component(&text, "priv:"));
        let key = match name {
            "rsa" => {
                let (n, d) = (
                    extract_key_component(&text, "modulus:"),
                    extract_key_component(&text, "privateExponent:"),
                );
                json!({ "kty": "RSA", "n": n, "e": "AQAB", "d": d, "kid": name })
            }
            "ec" | "wide" => {
                let point = URL_SAFE_NO_PAD.decode(public).expect("base64");
                let (x, y) = point[1..].split_at(point.len() / 2);
                let [x, y] = [x, y].map(|number| URL_SAFE_NO_PAD.encode(number));
                let curve = if name == "ec" { "P-256" } else { "P-521" };
                json!({ "kty": "EC", "crv": curve, "x": x, "y": y, "d": private, "kid": name })
            }
            _ => {
                let curve = if name == "ed" { "Ed25519" } else { "X25519" };
                json!({ "kty": "OKP", "crv": curve, "x": public, "d": private, "kid": name })
            }
        };
        set.push(key);
    }
    vault.write("one.json", set[0].to_string());
    assert_imports_same_key(&vault, "one.json", "rsa.pem");
    vault.write("set.jwk", json!({ "keys": set }).to_string());
    assert_imports_same_key(&vault, "set.jwk", "ec.pem");
    for name in ["rsa", "wide", "ed", "x"] {
        let error = vault.expect_failure(1, &["key", "import", &format!("{name}.pem")]);
        assert!(error.contains(&format!("It is there already, as {name}.")), "{error}");
    }
    vault.write(
        "secret.json",
        json!({ "kty": "oct", "alg": "A256GCM", "k": STANDARD.encode([7; 30]) }).to_string(),
    );
    assert!(
        vault
            .expect_failure(1, &["key", "import", "secret.json"])
            .contains("30 bytes is not a valid length for that key type")
    );
}

#[test]
fn kubernetes_secrets_are_imported() {
    let vault = CliFixture::new();
    let data = |name: &str| {
        generate_key_and_certificate(&vault, name, EC_P256);
        ["crt", "pem"].map(|kind| STANDARD.encode(vault.read(&format!("{name}.{kind}"))))
    };
    let [crt, key] = data("yaml");
    let yaml = "apiVersion: v1\nkind: Secret\ntype: kubernetes.io/tls\ndata:\n";
    vault.write("secret.yaml", format!("{yaml}  tls.crt: {crt}\n  tls.key: {key}\n"));
    let [crt, key] = data("json");
    vault.write(
        "secret.json",
        json!({ "kind": "Secret", "data": { "tls.crt": crt, "tls.key": key } }).to_string(),
    );
    let [crt, key] = data("config");
    let user =
        format!("- name: me\n  user:\n    client-certificate-data: {crt}\n    client-key-data: {key}\n");
    vault.write("kubeconfig", format!("kind: Config\nusers:\n{user}"));
    for (file, pem) in
        [("secret.yaml", "yaml.pem"), ("secret.json", "json.pem"), ("kubeconfig", "config.pem")]
    {
        assert_imports_same_key(&vault, file, pem);
    }
    assert_eq!(vault.json(&["certificate", "list"])["certificates"].as_array().map(Vec::len), Some(3));
    let [_, key] = data("bare");
    vault.write("bare", key);
    assert_imports_same_key(&vault, "bare", "bare.pem");
}

#[test]
fn certificate_is_imported_for_an_existing_key() {
    let vault = CliFixture::new();
    generate_key_and_certificate(&vault, "server", EC_P256);
    vault.checked_output(&["key", "import", "server.pem"]);
    vault.openssl(
        "pkcs12 -export -inkey server.pem -in server.crt -name own -passout pass:secret -out all.p12",
    );
    let made = vault.run(&["key", "import", "all.p12"]);
    assert!(String::from_utf8_lossy(&made.stderr).contains("The key was there already, as server"));
    assert!(made.status.success());
    assert_eq!(vault.json(&["certificate", "list"])["certificates"][0]["label"], "server");
    assert!(
        vault.expect_failure(1, &["key", "import", "all.p12"]).contains("It is there already, as server")
    );
}

/// An `authorized_keys` line may start with options, as sshd allows.
#[test]
fn authorized_keys_file_is_imported() {
    let vault = CliFixture::new();
    vault.ran("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-C", "me at home", "-f", "own"]);
    let key = String::from_utf8(vault.read("own.pub")).expect("text");
    vault.write("authorized_keys", format!("# mine\ncommand=\"ls -l\",no-pty {key}\n"));
    assert_imports_same_key(&vault, "authorized_keys", "own.pub");
}

#[test]
fn unsupported_formats_are_identified_by_name() {
    let vault = CliFixture::new();
    generate_key_and_certificate(&vault, "own", RSA_2048);
    vault.openssl("req -new -key own.pem -subj /CN=own -outform DER -out request.der");
    vault
        .write("ca.conf", "[ca]\ndefault_ca=d\n[d]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=9\n");
    vault.write("index", "");
    vault.openssl("ca -config ca.conf -gencrl -keyfile own.pem -cert own.crt -out list.pem");
    vault.openssl("crl -in list.pem -outform DER -out list.der");
    vault.openssl("genpkey -genparam -algorithm DSA -pkeyopt dsa_paramgen_bits:1024 -out dsa.parameters");
    vault.openssl("genpkey -paramfile dsa.parameters -out dsa.pem");
    vault.openssl("pkcs8 -topk8 -in dsa.pem -passout pass:secret -out dsa-encrypted.pem");
    vault.openssl(
        "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -pkeyopt rsa_keygen_primes:3 -out three.pem",
    );
    vault.openssl("rsa -in own.pem -outform MSBLOB -out blob");
    vault.openssl("rsa -in own.pem -pubout -outform MSBLOB -out public-blob");
    vault.openssl("rsa -in own.pem -outform PVK -pvk-none -out own.pvk");
    vault.ran("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", "ssh"]);
    vault.ran("ssh-keygen", &["-q", "-s", "ssh", "-I", "me", "ssh.pub"]);
    let pgp =
        "-----BEGIN PGP PRIVATE KEY BLOCK-----\n\nlQVYBGdnZ2c=\n=abcd\n-----END PGP PRIVATE KEY BLOCK-----\n";
    for (file, text) in [
        ("age", "# created: 2026-12-01\nAGE-SECRET-KEY-1QQQ\n"),
        ("minisign", "untrusted comment: minisign encrypted secret key\nRWRTY0IyAAAA\n"),
        ("signify", "untrusted comment: signify secret key\nRWRCSwAAACoAAAAA\n"),
        ("wg0.conf", "[Interface]\nPrivateKey = QEFCQ0RFRkdISUpLTE1OT1BRUlNUVVZXWFlaW1xdXl8=\n"),
        ("vault", "$ANSIBLE_VAULT;1.1;AES256\n3132\n"),
        ("tor", "== ed25519v1-secret: type0 ==\0\0\0QQQQ"),
        ("bks", "\0\0\0\u{2}\0\0\0\u{14}01234567890123456789"),
        ("xml", "<RSAKeyValue><Modulus>AQAB</Modulus></RSAKeyValue>"),
        ("dropbear", "\0\0\0\u{7}ssh-rsa\0\0\0\u{3}"),
        ("Kexample.private", "Private-key-format: v1.3\nAlgorithm: 13\n"),
        ("pgp", pgp),
        ("jwe", r#"{"protected":"e30","encrypted_key":"AA","iv":"AA","ciphertext":"AA","tag":"AA"}"#),
        (
            "cosign",
            "-----BEGIN ENCRYPTED SIGSTORE PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED SIGSTORE PRIVATE KEY-----\n",
        ),
        (
            "nebula",
            "-----BEGIN NEBULA ED25519 PRIVATE KEY-----\nAAAA\n-----END NEBULA ED25519 PRIVATE KEY-----\n",
        ),
        ("aes", "000102030405060708090a0b0c0d0e0f"),
    ] {
        vault.write(file, text);
    }
    for (file, what) in [
        ("request.der", "a certificate request"),
        ("list.der", "a certificate revocation list"),
        ("dsa.pem", "a DSA key"),
        ("dsa-encrypted.pem", "a DSA key"),
        ("three.pem", "more than two primes"),
        ("blob", "`openssl rsa -inform MSBLOB"),
        ("public-blob", "`openssl rsa -pubin -inform MSBLOB"),
        ("own.pvk", "-inform PVK"),
        ("ssh-cert.pub", "an OpenSSH certificate"),
        ("age", "an age key"),
        ("minisign", "a minisign key"),
        ("signify", "a signify key"),
        ("wg0.conf", "WireGuard"),
        ("vault", "`ansible-vault decrypt"),
        ("tor", "a Tor key"),
        ("bks", "-srcstoretype BKS"),
        ("xml", "RSAKeyValue"),
        ("dropbear", "`dropbearconvert"),
        ("Kexample.private", "BIND"),
        ("pgp", "an OpenPGP key"),
        ("jwe", "`step crypto jwe decrypt"),
        ("cosign", "a cosign key"),
        ("nebula", "Nebula"),
        ("aes", "`strongroom key import secret aes --key-type aes`"),
    ] {
        let output = vault.expect_failure(1, &["key", "import", file]);
        assert!(output.contains(what) && !output.contains("damaged"), "{file}: {output}");
    }
}
