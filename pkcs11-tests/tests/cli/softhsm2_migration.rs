//! Tests migration from SoftHSM2: `strongroom key import pkcs11` imports keys and certificates from a real SoftHSM2
//! token.

use pkcs11_tests::cli::{self, CliFixture};
use pkcs11_tests::{module_path, set_up_softhsm2};
use serde_json::Value as Json;
use std::path::Path;
use std::process::{Command, Stdio};

const IV: &str = "00112233445566778899aabbccddeeff";

/// Test fixture: a destination Strongroom token and the source SoftHSM2 tokens, all in one directory.
struct MigrationFixture {
    vault: CliFixture,
    library: &'static Path,
}

impl MigrationFixture {
    fn new(tokens: &[&str]) -> MigrationFixture {
        let vault = CliFixture::new();
        let library = set_up_softhsm2(vault.directory());
        let new = MigrationFixture { vault, library };
        for token in tokens {
            let pins = ["--so-pin", "5678", "--pin", "1234"];
            new.run_on_source(
                "softhsm2-util",
                &[&["--init-token", "--free", "--label", token][..], &pins].concat(),
            );
        }
        new
    }

    fn run_with_softhsm2(&self, command: &mut Command) -> (Option<i32>, String) {
        command
            .current_dir(self.vault.directory())
            .env("SOFTHSM2_CONF", "softhsm2.conf")
            .stdin(Stdio::null());
        let ran = command.output().expect("packages softhsm2 and opensc must be installed");
        (ran.status.code(), cli::combined_output(&ran))
    }

    /// Runs a tool on the SoftHSM2 token.
    fn run_on_source(&self, tool: &str, words: &[&str]) -> String {
        let (code, output) = self.run_with_softhsm2(Command::new(tool).args(words));
        assert_eq!(code, Some(0), "{tool} {words:?}: {output}");
        output
    }

    fn pkcs11_tool(&self, words: &str) -> String {
        let login = ["--module", self.library.to_str().expect("path"), "--login", "--pin", "1234"];
        self.run_on_source("pkcs11-tool", &[&login[..], &words.split(' ').collect::<Vec<_>>()].concat())
    }

    /// Runs `key import pkcs11`. Returns its exit code and its output.
    fn import_from(&self, module: &Path, pin: &str, words: &[&str]) -> (Option<i32>, String) {
        let mut command = self.vault.command(&["key", "import", "pkcs11"]);
        self.run_with_softhsm2(command.arg(module).args(words).env("STRONGROOM_FROM_PIN", pin))
    }

    fn import(&self, words: &[&str]) -> (Option<i32>, String) {
        self.import_from(self.library, "1234", words)
    }
}

/// Parses the import's JSON output into sorted rows: the source object, the outcome, the label and the `CKA_ID`.
fn import_rows(output: &str) -> Vec<[String; 4]> {
    let response: Json = serde_json::from_str(output).expect("JSON");
    let data = if response["error_code"] == 0 { &response["data"] } else { &response["shown"] };
    let rows = data["objects"].as_array().expect("objects").iter();
    let mut rows: Vec<_> = rows
        .map(|row| {
            ["object", "outcome", "label", "key_id"]
                .map(|field| row[field].as_str().expect("text").to_owned())
        })
        .collect();
    rows.sort();
    rows
}

#[test]
fn keys_and_certificates_are_imported() {
    let new = MigrationFixture::new(&["old"]);
    let vault = &new.vault;
    for (kind, label, id) in [("rsa:2048", "web", "a1"), ("EC:prime256v1", "code", "a2")] {
        new.pkcs11_tool(&format!("--keypairgen --key-type {kind} --label {label} --id {id} --extractable"));
        new.pkcs11_tool(&format!("--read-object --type pubkey --id {id} -o {label}.der"));
        vault.openssl(&format!("pkey -pubin -inform DER -in {label}.der -out {label}.pub"));
    }
    vault.openssl("genpkey -algorithm ED25519 -out ca.key");
    vault.openssl("req -x509 -new -key ca.key -subj /CN=ca -out ca.pem");
    vault.openssl(
        "x509 -new -subj /CN=web -force_pubkey web.pub -CA ca.pem -CAkey ca.key -outform DER -out web.crt",
    );
    new.pkcs11_tool("--write-object web.crt --type cert --label web --id a1");
    vault.openssl("rand -out aes 32");
    for (label, id, more) in [("hidden", "a3", " --sensitive"), ("plain", "a4", "")] {
        let write = "--write-object aes --type secrkey --key-type AES:32 --extractable";
        new.pkcs11_tool(&format!("{write} --label {label} --id {id}{more}"));
    }
    // Use a 20-byte key, which is not a multiple of the 8-byte AES key wrap block.
    new.pkcs11_tool("--keygen --key-type GENERIC:20 --label mac --id a5 --extractable --sensitive");
    let before = new.pkcs11_tool("--list-objects");

    let (code, output) = new.import(&["--json", "--dry-run"]);
    assert_eq!(code, Some(0), "{output}");
    let planned = import_rows(&output);
    assert!(vault.keys().is_empty() && vault.audit_events("create").is_empty());

    let (code, output) = new.import(&["--json"]);
    assert_eq!(code, Some(0), "{output}");
    let expected = [
        ["certificate web", "imported", "web", "a1"],
        ["private key code", "imported", "code", "a2"],
        ["private key web", "imported", "web", "a1"],
        ["secret key hidden", "imported", "hidden", "a3"],
        ["secret key mac", "imported", "mac", "a5"],
        ["secret key plain", "imported", "plain", "a4"],
    ];
    assert_eq!(import_rows(&output), expected);
    assert_eq!(planned, expected.map(|[object, _, label, id]| [object, "would be imported", label, id]));
    vault.assert_signature_verifies("web", "sha256-rsa-pkcs", "web.pub");
    vault.assert_signature_verifies("code", "ecdsa-sha256", "code.pub");
    let key: String = vault.read("aes").iter().map(|byte| format!("{byte:02x}")).collect();
    vault.write("text", "what the old token encrypted");
    vault.openssl(&format!("enc -aes-256-cbc -K {key} -iv {IV} -in text -out sealed"));
    for label in ["hidden", "plain"] {
        let decrypt = ["crypto", "decrypt", "-m", "aes-cbc-pad", "--key-label", label, "--iv", IV];
        let opened = vault.checked_output(&[&decrypt[..], &["--data-path", "sealed"]].concat());
        assert_eq!(opened, "what the old token encrypted");
    }
    assert_eq!(vault.json(&["key", "info", "mac"])["size"], 160);
    vault.checked_output(&["certificate", "export", "web", "--path", "web.pem"]);
    vault.openssl("verify -CAfile ca.pem web.pem");

    let (keys, events) = (vault.keys(), vault.audit_events("create").len());
    for words in [&["--json"][..], &["--json", "--skip-existing"], &["--json", "--dry-run"]] {
        let (code, output) = new.import(words);
        assert_eq!(code, Some(0), "{output}");
        assert!(import_rows(&output).iter().all(|[_, outcome, ..]| outcome == "there already"), "{output}");
    }
    assert_eq!((vault.keys(), vault.audit_events("create").len()), (keys, events));
    assert_eq!(new.pkcs11_tool("--list-objects").len(), before.len(), "the source token should be unchanged");
}

#[test]
fn non_extractable_keys_are_reported() {
    let new = MigrationFixture::new(&["old"]);
    new.pkcs11_tool("--keypairgen --key-type EC:prime256v1 --label stays --id 01");
    let (code, output) = new.import(&[]);
    assert_eq!(code, Some(1));
    assert!(output.contains("private key stays: The key is not extractable"), "{output}");
    new.pkcs11_tool("--keypairgen --key-type EC:prime256v1 --label comes --id 02 --extractable");
    let (code, output) = new.import(&["--json"]);
    assert_eq!(code, Some(1), "{output}");
    let expected =
        [["private key comes", "imported", "comes", "02"], ["private key stays", "not extractable", "", ""]];
    assert_eq!(import_rows(&output), expected);
    let (code, output) = new.import(&["--skip-existing"]);
    assert_eq!(code, Some(1));
    assert!(output.contains("1 of 2 objects were not imported"), "{output}");
    assert!(output.contains("generate a new key in Strongroom to replace it"), "{output}");
}

#[test]
fn key_that_softhsm2_imported_is_migrated_from_its_original_file() {
    let new = MigrationFixture::new(&["old"]);
    for (label, id, algorithm) in [("ec", "01", "EC -pkeyopt ec_paramgen_curve:P-256"), ("rsa", "02", "RSA")]
    {
        new.vault.openssl(&format!("genpkey -algorithm {algorithm} -out key.pem"));
        let import = ["--import", "key.pem", "--token", "old", "--pin", "1234", "--label", label, "--id", id];
        new.run_on_source("softhsm2-util", &import);
        let (code, output) = new.import(&[]);
        assert_eq!(code, Some(1), "{output}");
        assert!(
            output.contains(&format!("`strongroom key import FILE --label {label} --id {id}`")),
            "{output}"
        );
        new.vault.checked_output(&["key", "import", "key.pem", "--label", label, "--id", id]);
        let (code, output) = new.import(&[]);
        assert!(code == Some(0) && output.contains("there already"), "{output}");
    }
}

#[test]
fn usage_errors_have_clear_messages() {
    let new = MigrationFixture::new(&["one", "two"]);
    let assert_rejected = |(code, output): (Option<i32>, String), words: &str| {
        assert_eq!(code, Some(1), "{output}");
        assert!(output.contains(words) && output.contains("What to do: "), "{output}");
    };
    assert_rejected(new.import(&[]), "There are several tokens: ");
    assert_rejected(new.import(&["--from-token", "three"]), "no token with that label");
    assert_rejected(
        new.import_from(new.library, "4321", &["--from-token", "one"]),
        "is wrong; that token counts this as a failed login",
    );
    assert_rejected(new.import(&["--from-token", "one"]), "has no keys or certificates");
    assert_rejected(new.import_from(Path::new("missing.so"), "1234", &[]), "missing.so cannot be loaded");
    assert_rejected(
        new.import_from(Path::new("strongroom.toml"), "1234", &[]),
        "strongroom.toml cannot be loaded",
    );
    assert_rejected(
        new.import_from(Path::new("libc.so.6"), "1234", &[]),
        "libc.so.6 is not a PKCS#11 library",
    );
    let own = module_path().canonicalize().expect("the module: build it first");
    assert_rejected(new.import_from(&own, "1234", &[]), "That is Strongroom's own library");
    assert_rejected(MigrationFixture::new(&[]).import(&[]), "no initialised token");
    new.vault.checked_output(&["verify"]);
}
