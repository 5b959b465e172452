//! An everyday slip gets a clear error or a warning, and costs nothing.

use super::fixture;
use pkcs11_tests::cli::assert_contains;

/// Runs a script in a fresh sandbox, which must end as `succeeds` says, and print `message` on standard error.
#[track_caller]
fn check(script: &str, succeeds: bool, message: &str) {
    let run = fixture().copy().run(script);
    assert_eq!(run.succeeded, succeeds, "{script}\n{}", run.text());
    assert_contains(&run.stderr, message);
}

#[test]
fn the_text_of_a_digest_is_not_signed_in_silence() {
    let hex = "strongroom crypto hash data | tr -d '\\n' >digest";
    let base64 = "openssl dgst -sha384 -binary data | base64 -w0 >digest";
    for prepare in [hex, base64] {
        check(&format!("{prepare}; strongroom crypto sign site -m ecdsa digest"), false, "--digests");
        check(&format!("{prepare}; strongroom crypto sign rsa -m rsa-pkcs digest"), true, "--digests");
    }
    let batch = fixture().copy().run(&format!("{hex}; strongroom crypto sign site -m ecdsa digest digest"));
    assert!(!batch.succeeded && batch.stdout.contains("in hex or base64"), "{}", batch.text());
    check(
        "strongroom crypto sign site data -m ecdsa",
        false,
        "sha256sum FILE | strongroom crypto sign KEY --digests -",
    );
    fixture().copy().output(
        "sha256sum data | strongroom crypto sign site --digests - | cut -d' ' -f1 >sig
        strongroom crypto verify site data sig",
    );
}
