//! Runs the test vectors for IKE key derivation. Each key is derived from earlier ones that the vector contains.

use super::file::Vector;
use crate::published::calls::{record_pass, secret_key_template, with_key};
use cryptoki_sys::*;
use pkcs11_tests::ike::{ike_prf, ike1_prf, ike2_prf_plus};

fn prf_and_output_length(vector: &Vector) -> (CK_MECHANISM_TYPE, usize) {
    let named = vector.sections.lines().find(|line| line.starts_with("SHA-"));
    match named.expect("a hash") {
        "SHA-1" => (CKM_SHA_1_HMAC, 20),
        "SHA-256" => (CKM_SHA256_HMAC, 32),
        "SHA-384" => (CKM_SHA384_HMAC, 48),
        "SHA-512" => (CKM_SHA512_HMAC, 64),
        other => panic!("{}: {other}", vector.location),
    }
}

/// Derives a key from `base`, and compares it with the vector's field named `expected`. `with` builds the mechanism,
/// and is passed a helper that imports any vector field as a key.
fn check_derived_key(
    vector: &Vector,
    base: &[u8],
    expected: &str,
    with: impl Fn(&dyn Fn(&str) -> CK_OBJECT_HANDLE) -> CK_MECHANISM,
) {
    let expected = vector.bytes(expected);
    let made = with_key(&secret_key_template(CKK_GENERIC_SECRET, base), |module, session, key| {
        let other = |name: &str| {
            let value = secret_key_template(CKK_GENERIC_SECRET, &vector.bytes(name));
            module.create(session, &value).expect("another key")
        };
        let with = with(&other);
        record_pass(
            with.mechanism,
            module.derive_secret_value(session, with, key, expected.len() as CK_ULONG),
        )
    });
    assert_eq!(made, Ok(expected), "{}", vector.location);
}

/// Runs an IKEv1 key derivation vector, for either signature or pre-shared key authentication.
pub fn run_ikev1_vector(vector: &Vector) -> bool {
    let ((prf, _), shared) = (prf_and_output_length(vector), vector.has("pre-shared-key"));
    let (nonces, cookies) =
        (["Ni", "Nr"].map(|name| vector.bytes(name)), ["CKY_I", "CKY_R"].map(|name| vector.bytes(name)));
    let (nonces, cookies) = (nonces.each_ref().map(|one| &one[..]), cookies.each_ref().map(|one| &one[..]));
    let base = vector.bytes(if shared { "pre-shared-key" } else { "g^xy" });
    check_derived_key(vector, &base, "SKEYID", |_| ike_prf(prf, !shared, None, nonces));
    let base = vector.bytes("SKEYID");
    check_derived_key(vector, &base, "SKEYID_d", |key| ike1_prf(prf, key("g^xy"), None, cookies, 0));
    for (number, previous, name) in [(1, "SKEYID_d", "SKEYID_a"), (2, "SKEYID_a", "SKEYID_e")] {
        check_derived_key(vector, &base, name, |key| {
            ike1_prf(prf, key("g^xy"), Some(key(previous)), cookies, number)
        });
    }
    true
}

pub fn run_ikev2_vector(vector: &Vector) -> bool {
    let ((prf, length), bytes) = (prf_and_output_length(vector), |name| vector.bytes(name));
    let (initiator, responder) = (bytes("Ni"), bytes("Nr"));
    let nonces = [&initiator[..], &responder];
    check_derived_key(vector, &bytes("g^ir"), "SKEYSEED", |_| ike_prf(prf, true, None, nonces));
    let seed = [nonces.concat(), bytes("SPIi"), bytes("SPIr")].concat();
    check_derived_key(vector, &bytes("SKEYSEED"), "DKM", |_| ike2_prf_plus(prf, None, &seed));
    // IKEv2's key SK_d is the first PRF block of the derived keying material (DKM).
    let (all, new) = (bytes("DKM"), "g^ir (new)");
    let base = &all[..length];
    check_derived_key(vector, base, "DKM(Child SA)", |_| ike2_prf_plus(prf, None, &nonces.concat()));
    check_derived_key(vector, base, "DKM(Child SA D-H)", |key| {
        ike2_prf_plus(prf, Some(key(new)), &nonces.concat())
    });
    check_derived_key(vector, base, "SKEYSEED(Rekey)", |key| ike_prf(prf, false, Some(key(new)), nonces));
    true
}
