//! What a command prints, its counterpart reads: through a pipe, a redirection or `--out`.

use super::{fixture, seeded_rng, tree};
use pkcs11_tests::cli::assert_contains;
use std::collections::BTreeSet;

/// Each command that has `--out`, and the command that reads its result from `FILE`.
const COUNTERPARTS: &[(&str, &str)] = &[
    ("audit export", "audit verify FILE"),
    ("certificate export ca", "certificate sign ca site.csr --ca-certificate FILE"),
    ("certificate request site", "certificate sign ca FILE"),
    ("certificate self-sign site", "certificate import FILE"),
    ("certificate sign ca site.csr", "certificate show FILE"),
    ("certificate sign ca site.csr --unsigned", "certificate sign ca FILE --from-unsigned"),
    ("crypto encrypt aes data", "crypto decrypt aes FILE | cmp - data"),
    ("crypto sign site data", "crypto verify site data FILE"),
    ("crypto sign site data --signature-format der", "crypto verify site data FILE --signature-format der"),
    ("crypto sign site data ca.pem", "crypto verify site --files-from FILE"),
    ("crypto sign site data --json", "crypto verify site data FILE"),
    ("crypto encrypt rsa data --json", "crypto decrypt rsa FILE | cmp - data"),
    ("key export site", "key import FILE --user bob"),
    ("key transport export transport", "key wrap-for FILE plain.key"),
    (
        "key wrap aes-zero-pad --payload payload --wrapping wrapping",
        "key unwrap aes-zero-pad --unwrapping wrapping --key-type-class aes --data-path FILE",
    ),
    (
        "key wrap-for transport.pem plain.key",
        "key import wrapped FILE --transport transport --key-type-class ec-private",
    ),
];

/// These write only to a file, or no command reads their result.
const WITHOUT_COUNTERPART: [&str; 7] = [
    "backup create",
    "backup recovery-key generate",
    "crypto decrypt",
    "crypto verify",
    "kms create-store",
    "kms rotate-credentials",
    "man",
];

#[test]
fn every_result_is_read_back_in_all_three_ways() {
    let writers = tree().runnable.iter().filter(|(_, options)| options.contains("--out"));
    let listed = COUNTERPARTS.iter().map(|(writer, _)| *writer).chain(WITHOUT_COUNTERPART);
    assert_eq!(
        BTreeSet::from_iter(writers.map(|(command, _)| command.clone())),
        listed.map(|line| tree().command_of(line)).collect()
    );
    for (writer, reader) in COUNTERPARTS {
        for (way, file) in [("|", "/dev/stdin"), (">result;", "result"), ("--out result;", "result")] {
            fixture()
                .copy()
                .output(&format!("strongroom {writer} {way} strongroom {}", reader.replace("FILE", file)));
        }
    }
}

/// Returns the mechanisms for this operation, each with the fixture's key that is most likely to fit.
fn mechanisms_that(operation: &str) -> Vec<String> {
    let list = fixture().copy().json("mechanism list");
    let rows = list["mechanisms"].as_array().expect("rows").iter();
    let able = rows.filter(|row| row["can"].to_string().contains(operation));
    let with_key = |name: &str| {
        let keys =
            [("AES", "aes"), ("RSA", "rsa"), ("ECDSA", "site"), ("ML_DSA", "ml-dsa"), ("HMAC", "hmac")];
        keys.iter().find(|(part, _)| name.contains(part)).map(|(_, key)| format!("{key} -m {name}"))
    };
    able.filter_map(|row| with_key(row["mechanism"].as_str()?)).collect()
}

#[test]
fn a_printed_ciphertext_of_any_mode_is_decrypted_or_causes_a_warning() {
    let sandbox = fixture().copy();
    let mut tried = 0;
    for key in mechanisms_that("encrypt") {
        if !sandbox.run(&format!("strongroom crypto encrypt {key} secret.txt >printed")).succeeded {
            continue;
        }
        tried += 1;
        let expected = sandbox.output(&format!("base64 -d printed | strongroom crypto decrypt {key}"));
        assert!(expected.ends_with("0123456789abcdef"), "{key}");
        let run = sandbox.run(&format!("strongroom crypto decrypt {key} printed"));
        let is_authenticated = ["GCM", "CCM", "OAEP", "WRAP"].iter().any(|part| key.contains(part));
        assert_eq!(run.stdout == expected, is_authenticated, "{key}: {}", run.stderr);
        assert_eq!(run.stderr.contains("--base64"), !is_authenticated, "{key}: {}", run.stderr);
        assert_eq!(sandbox.output(&format!("strongroom crypto decrypt {key} --base64 <printed")), expected);
        let binary = format!("base64 -d printed | strongroom crypto decrypt {key} --base64");
        assert_eq!(sandbox.output(&binary), expected);
        let in_place =
            sandbox.run(&format!("strongroom crypto decrypt {key} --base64 printed --out printed"));
        assert_eq!(in_place.succeeded, is_authenticated, "{key}");
    }
    assert!(tried >= 8, "only {tried} modes");
}

#[test]
fn a_printed_signature_of_any_mechanism_verifies_only_its_data() {
    let sandbox = fixture().copy();
    let mut rng = seeded_rng();
    let mut tried = 0;
    for key in mechanisms_that("sign") {
        let saved = rng.choose(&[
            "cat",
            "fold -w 19",
            r"sed 's/$/\r/'",
            "iconv -t UTF-16",
            r"sed 's/^/\xef\xbb\xbf/'",
        ]);
        if sandbox.run(&format!("strongroom crypto sign {key} secret.txt >printed")).succeeded {
            tried += 1;
            sandbox.output(&format!(
                "{saved} printed >saved; strongroom crypto verify {key} secret.txt saved
                ! strongroom crypto verify {key} secret.bin saved"
            ));
        }
    }
    assert!(tried >= 30, "only {tried} mechanisms");
}

#[test]
fn a_binary_ciphertext_that_is_valid_base64_stays_binary() {
    let run = fixture().copy().run(
        "set -e; strongroom key import secret secret.bin --key-type aes --label known
        hex() { od -An -vtx1 | tr -d ' \n'; }
        tail -c 16 secret.txt | openssl enc -aes-256-ctr -K $(hex <secret.bin) -iv $(head -c 16 secret.txt | hex) >expected
        strongroom crypto decrypt known -m aes-ctr secret.txt | cmp - expected",
    );
    assert!(run.succeeded, "{}", run.text());
    assert_contains(&run.stderr, "looks like base64");
}

#[test]
fn empty_and_long_data_pass_through_pipes() {
    for length in [0, 13 << 20] {
        fixture().copy().output(&format!(
            "head -c {length} /dev/urandom >file
            strongroom crypto encrypt aes file | strongroom crypto decrypt aes | cmp - file
            strongroom crypto encrypt aes file --out /dev/stdout | strongroom crypto decrypt aes --out /dev/stdout | cmp - file
            strongroom crypto encrypt aes file --json | strongroom crypto decrypt aes | cmp - file
            cat file | strongroom crypto verify site --signature-path <(strongroom crypto sign site file)"
        ));
    }
}

#[test]
fn damaged_base64_is_never_decrypted_as_binary() {
    let run = fixture().copy().run(r"{ printf '\xc2\xa0'; strongroom crypto encrypt aes -m aes-ctr data; } | strongroom crypto decrypt aes -m aes-ctr --base64");
    assert!(!run.succeeded && run.stderr.contains("not valid base64"), "{}", run.text());
}
