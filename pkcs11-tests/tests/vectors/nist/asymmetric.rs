//! Runs the test vectors for RSA signatures, ECDSA, public key validation and ECDH.

use super::file::Vector;
use crate::published::calls::{derive, digest, parameterless_mechanism, record_pass, verify, with_key};
use crate::published::hashes::{self, Hash};
use cryptoki_sys::*;
use pkcs11_tests::derivation::ecdh as agreement;
use pkcs11_tests::keys::{Attribute, bytes, number, yes};
use pkcs11_tests::params::with;
use pkcs11_tests::{Result, call, check, relaxed_fixture as fixture};

fn hash_by_name(name: &str) -> &'static Hash {
    hashes::find(name).unwrap_or_else(|| panic!("no hash {name}"))
}

/// Asserts that a signature verification succeeded or failed as the test vector expects. Always returns true, meaning
/// that the vector was run.
fn check_outcome(vector: &Vector, outcome: Result<()>) -> bool {
    if vector.must_fail {
        let code = outcome.expect_err(&vector.location);
        assert!(
            matches!(code, CKR_SIGNATURE_INVALID | CKR_ATTRIBUTE_VALUE_INVALID),
            "{}: {code:#x}",
            vector.location
        );
    } else {
        assert_eq!(outcome, Ok(()), "{}", vector.location);
    }
    true
}

/// Returns the RSA public key template and the signature of a test vector.
fn rsa_key_and_signature(vector: &Vector) -> ([Attribute; 5], Vec<u8>) {
    let modulus = vector.unsigned("n");
    let public = [
        number(CKA_CLASS, CKO_PUBLIC_KEY),
        number(CKA_KEY_TYPE, CKK_RSA),
        bytes(CKA_MODULUS, &modulus),
        bytes(CKA_PUBLIC_EXPONENT, &vector.unsigned("e")),
        yes(CKA_VERIFY),
    ];
    (public, vector.padded("S", modulus.len()).expect("a signature"))
}

fn verify_rsa_vector(vector: &Vector, with: CK_MECHANISM) -> bool {
    let (public, signature) = rsa_key_and_signature(vector);
    check_outcome(vector, verify(&public, with, &vector.bytes("Msg"), &signature))
}

pub fn run_rsa_pkcs1_vector(vector: &Vector) -> bool {
    let hash = hash_by_name(vector.text("SHAAlg"));
    check_recovery(vector, hash.digest);
    verify_rsa_vector(vector, parameterless_mechanism(hash.pkcs1))
}

/// Checks C_VerifyRecover: a valid signature yields data that ends with the message's hash, and an invalid one yields
/// other data or an error. The padded block of a valid signature must also verify with raw RSA.
fn check_recovery(vector: &Vector, kind: CK_MECHANISM_TYPE) {
    let (public, signature) = rsa_key_and_signature(vector);
    let hash = digest(kind, &vector.bytes("Msg"));
    let (sig, size) = (signature.as_ptr().cast_mut(), signature.len() as CK_ULONG);
    let (mut data, mut length) = (vec![0; signature.len()], size);
    let (out, capacity) = (data.as_mut_ptr(), &mut length);
    let recovered = with_key(&public, |module, session, key| {
        check(call!(module, C_VerifyRecoverInit, session, &mut parameterless_mechanism(CKM_RSA_PKCS), key))
            .expect("init");
        check(call!(module, C_VerifyRecover, session, sig, size, out, capacity))
    });
    data.truncate(length as usize);
    let good = recovered.is_ok() && data.ends_with(&hash);
    assert!(matches!(recovered, Ok(()) | Err(CKR_SIGNATURE_INVALID)), "{}: {recovered:?}", vector.location);
    assert_eq!(good, !vector.must_fail, "{}", vector.location);
    if good {
        let filling = vec![0xff; signature.len() - data.len() - 3];
        let block = [&[0, 1][..], &filling, &[0], &data].concat();
        assert_eq!(
            verify(&public, parameterless_mechanism(CKM_RSA_X_509), &block, &signature),
            Ok(()),
            "{}",
            vector.location
        );
    }
}

pub fn run_rsa_pss_vector(vector: &Vector) -> bool {
    let hash = hash_by_name(vector.text("SHAAlg"));
    let salt = vector.bytes("SaltVal").len() as CK_ULONG;
    let parameter = CK_RSA_PKCS_PSS_PARAMS { hashAlg: hash.digest, mgf: hash.mgf, sLen: salt };
    verify_rsa_vector(vector, with(hash.pss, parameter))
}

/// Returns the `CKA_EC_PARAMS` and the coordinate length in bytes of the curve that the section header names.
fn parse_curve(sections: &str) -> (&'static [u8], usize) {
    let first = sections.lines().next().unwrap_or_default();
    if first.starts_with("P-224") || first.starts_with("EB ") {
        (b"\x06\x05\x2b\x81\x04\x00\x21", 28)
    } else if first.starts_with("P-256") || first.starts_with("EC ") {
        (b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", 32)
    } else if first.starts_with("P-384") || first.starts_with("ED ") {
        (b"\x06\x05\x2b\x81\x04\x00\x22", 48)
    } else if first.starts_with("P-521") || first.starts_with("EE ") {
        (b"\x06\x05\x2b\x81\x04\x00\x23", 66)
    } else {
        panic!("no curve {first}")
    }
}

/// Builds an uncompressed EC point from the vector's fields `x` and `y`. Returns `None` if a coordinate is longer than
/// `length` bytes.
fn uncompressed_point(vector: &Vector, x: &str, y: &str, length: usize) -> Option<Vec<u8>> {
    Some([vec![4], vector.padded(x, length)?, vector.padded(y, length)?].concat())
}

/// Wraps `content` in a DER OCTET STRING, as CKA_EC_POINT requires.
fn der_octet_string(content: &[u8]) -> Vec<u8> {
    let length = content.len();
    let head = if length < 128 { vec![4, length as u8] } else { vec![4, 0x81, length as u8] };
    [head, content.to_vec()].concat()
}

pub fn ec_public_template(params: &[u8], point: &[u8]) -> [Attribute; 5] {
    [
        number(CKA_CLASS, CKO_PUBLIC_KEY),
        number(CKA_KEY_TYPE, CKK_EC),
        bytes(CKA_EC_PARAMS, params),
        bytes(CKA_EC_POINT, &der_octet_string(point)),
        yes(CKA_VERIFY),
    ]
}

pub fn run_ecdsa_vector(vector: &Vector) -> bool {
    let (params, length) = parse_curve(&vector.sections);
    let hash = hash_by_name(vector.sections.trim().split(',').nth(1).expect("a hash"));
    let point = uncompressed_point(vector, "Qx", "Qy", length).expect("a point");
    let (r, s) = (vector.padded("R", length).expect("r"), vector.padded("S", length).expect("s"));
    let (key, text, signature) = (ec_public_template(params, &point), vector.bytes("Msg"), [r, s].concat());
    check_outcome(
        vector,
        verify(&key, parameterless_mechanism(CKM_ECDSA), &digest(hash.digest, &text), &signature),
    );
    check_outcome(vector, verify(&key, parameterless_mechanism(hash.ecdsa), &text, &signature))
}

/// Runs a NIST public key validation vector: importing an EC point that is off the curve or out of range must fail.
pub fn run_public_key_vector(vector: &Vector) -> bool {
    let (params, length) = parse_curve(&vector.sections);
    let (module, session) = (&fixture().module, fixture().open());
    // A coordinate may be too large for the curve's coordinate length. It is then passed unpadded, with its extra
    // bytes.
    let point = uncompressed_point(vector, "Qx", "Qy", length)
        .unwrap_or_else(|| [vec![4], vector.unsigned("Qx"), vector.unsigned("Qy")].concat());
    let made = module.create(session, &ec_public_template(params, &point)).map(drop);
    let expected = if vector.must_fail { Err(CKR_ATTRIBUTE_VALUE_INVALID) } else { Ok(()) };
    assert_eq!(made, expected, "{}", vector.location);
    check(call!(module, C_CloseSession, session)).expect("close");
    true
}

pub fn ec_private_template(params: &[u8], d: &[u8]) -> [Attribute; 6] {
    [
        number(CKA_CLASS, CKO_PRIVATE_KEY),
        number(CKA_KEY_TYPE, CKK_EC),
        bytes(CKA_EC_PARAMS, params),
        bytes(CKA_VALUE, d),
        yes(CKA_SIGN),
        yes(CKA_DERIVE),
    ]
}

/// Checks that the vector's public key can be derived from its private key, and verifies that key's signatures.
pub fn run_key_pair_vector(vector: &Vector) -> bool {
    let (params, length) = parse_curve(&vector.sections);
    let (module, session) = (&fixture().module, fixture().open());
    let point = uncompressed_point(vector, "Qx", "Qy", length).expect("a point");
    let d = vector.padded("d", length).expect("d");
    let private = module
        .create(session, &ec_private_template(params, &d))
        .unwrap_or_else(|e| panic!("{}: {e:#x}", vector.location));
    let public = module
        .derive(session, parameterless_mechanism(CKM_PUB_KEY_FROM_PRIV_KEY), private, &[])
        .and_then(|public| module.attribute(session, public, CKA_EC_POINT));
    assert_eq!(
        record_pass(CKM_PUB_KEY_FROM_PRIV_KEY, public),
        Ok(der_octet_string(&point)),
        "{}",
        vector.location
    );
    let (mut digest, mut signature, mut size) = ([7; 32], [0; 132], 132);
    assert_eq!(call!(module, C_SignInit, session, &mut parameterless_mechanism(CKM_ECDSA), private), CKR_OK);
    let code = call!(module, C_Sign, session, digest.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut size);
    assert_eq!(code, CKR_OK, "{}", vector.location);
    let signature = &signature[..size as usize];
    assert_eq!(
        verify(&ec_public_template(params, &point), parameterless_mechanism(CKM_ECDSA), &digest, signature),
        Ok(()),
        "{}",
        vector.location
    );
    check(call!(module, C_CloseSession, session)).expect("close");
    true
}

/// Runs a NIST ECDH vector (static unified model, shared secret only). Returns false, meaning skipped, for vectors
/// whose only fault is in our own public key, because the module is given just the private key.
pub fn run_ecdh_vector(vector: &Vector) -> bool {
    let (params, length) = parse_curve(&vector.sections);
    let reason = vector.text("Result");
    let peer = uncompressed_point(vector, "QsCAVSx", "QsCAVSy", length);
    let private = ec_private_template(params, &vector.padded("dsIUT", length).expect("d"));
    let agree =
        |kind| derive(agreement(kind, CKD_NULL, b"", peer.as_deref().unwrap_or_default()), &private, length);
    let outcome = agree(CKM_ECDH1_DERIVE);
    // Cofactor ECDH must give the same result, because the NIST curves have cofactor 1.
    assert_eq!(agree(CKM_ECDH1_COFACTOR_DERIVE), outcome, "{}", vector.location);
    let shared = vector.padded("Z", length).expect("Z");
    match reason.split(|c: char| !c.is_ascii_digit()).find(|n| !n.is_empty()).expect("a reason") {
        // NIST reason codes 0 and 13 mark valid vectors. With 13, the shared secret Z begins with a zero nibble.
        "0" | "13" => assert_eq!(outcome, Ok(shared), "{}", vector.location),
        // NIST reason codes 1 and 2: the peer's public key is invalid.
        "1" | "2" => assert!(outcome.is_err(), "{}: {outcome:x?}", vector.location),
        // NIST reason code 8: the vector's shared secret Z was deliberately altered.
        "8" => assert!(outcome.is_ok_and(|z| z != shared), "{}", vector.location),
        // NIST reason codes 5 to 7: our own public key is wrong. Skip these, because the module is given only the
        // private key.
        "5" | "6" | "7" => return false,
        other => panic!("{}: reason {other}", vector.location),
    }
    true
}
