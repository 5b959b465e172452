//! Regression tests for the quirks of real PKCS#11 applications: garbage in unused fields, unusual length queries, and
//! unusual encodings.

use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{CLOUDHSM_EDDSA, CLOUDHSM_ML_DSA_PAIR};
use pkcs11_tests::keys::{Attribute, ED25519, P256, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Fixture, Result, call, check, fixture};
use std::ptr::{null_mut, without_provenance_mut};

fn open_fixture_session() -> (&'static Fixture, CK_SESSION_HANDLE) {
    (fixture(), fixture().open())
}

/// Returns three variants of a parameterless mechanism whose pointer and length fields hold garbage, as uninitialised
/// stack memory would.
fn mechanisms_with_garbage(kind: CK_MECHANISM_TYPE) -> [CK_MECHANISM; 3] {
    let of = |address: usize, length| CK_MECHANISM {
        mechanism: kind,
        pParameter: without_provenance_mut(address),
        ulParameterLen: length,
    };
    [of(0x1234, 77), of(0, CK_ULONG::MAX), of(usize::MAX, 0)]
}

/// PowerDNS and openCryptoki's tests set only the mechanism type, and leave the other fields of `CK_MECHANISM`
/// uninitialised.
#[test]
fn fields_of_a_mechanism_without_a_parameter_are_ignored() {
    let (at, session) = open_fixture_session();
    let (module, aes, ec, ed) = (
        &at.module,
        at.module.generate_aes_key(session),
        at.module.generate_ec_pair(session, P256),
        at.module.generate_ed25519_pair(session),
    );
    let (wrapping, kem) = (
        module.aes_wrapping_key(session),
        module.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, 2),
    );
    let ok = |name: &str, code| assert_eq!(code, CKR_OK, "{name}");
    for place in 0..3 {
        let noise = |kind| Box::leak(Box::new(mechanisms_with_garbage(kind)[place])) as *mut CK_MECHANISM;
        ok("digest", call!(module, C_DigestInit, session, noise(CKM_SHA_1)));
        ok("sign", call!(module, C_SignInit, session, noise(CKM_ECDSA_SHA256), ec.private));
        ok("verify", call!(module, C_VerifyInit, session, noise(CKM_ECDSA), ec.public));
        ok("encrypt", call!(module, C_EncryptInit, session, noise(CKM_AES_ECB), aes));
        ok("decrypt", call!(module, C_DecryptInit, session, noise(CKM_AES_ECB), aes));
        let (signature, size) = ([1u8; 64].as_mut_ptr(), 64);
        let first =
            call!(module, C_VerifySignatureInit, session, noise(CKM_ECDSA), ec.public, signature, size);
        ok("signature first", first);
        ok("sign messages", call!(module, C_MessageSignInit, session, noise(CKM_ECDSA_SHA256), ec.private));
        let (mut out, mut length, address) = ([0u8; 64], 64, without_provenance_mut(0x1234));
        let data = [7u8; 9].as_mut_ptr();
        ok(
            "a message",
            call!(module, C_SignMessage, session, address, 9, data, 9, out.as_mut_ptr(), &mut length),
        );
        ok("end", call!(module, C_MessageSignFinal, session));
        ok("cancel", call!(module, C_SessionCancel, session, CK_FLAGS::MAX));

        let length = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
        let mut list = pkcs11_tests::keys::template(&length);
        let (template_ptr, mut key, mut other) = (list.as_mut_ptr(), 0, 0);
        ok(
            "generate",
            call!(module, C_GenerateKey, session, noise(CKM_AES_KEY_GEN), template_ptr, 2, &mut key),
        );
        let params = [bytes(CKA_EC_PARAMS, P256)];
        let mut public = pkcs11_tests::keys::template(&params);
        let (first, kind) = (public.as_mut_ptr(), noise(CKM_EC_KEY_PAIR_GEN));
        let pair =
            call!(module, C_GenerateKeyPair, session, kind, first, 1, null_mut(), 0, &mut other, &mut 0);
        ok("a pair", pair);
        let (mut sealed, mut capacity) = ([0u8; 2000], 2000);
        let out = sealed.as_mut_ptr();
        let kind = noise(CKM_ML_KEM);
        let kem = call!(
            module,
            C_EncapsulateKey,
            session,
            kind,
            kem.public,
            null_mut(),
            0,
            out,
            &mut capacity,
            &mut other
        );
        ok("encapsulate", kem);
        let _ = ed;
        // An optional parameter counts as absent if its pointer is NULL, whatever its length field says.
        let mut bare =
            CK_MECHANISM { mechanism: CKM_AES_KEY_WRAP, pParameter: null_mut(), ulParameterLen: 99 };
        capacity = 2000;
        ok("wrap", call!(module, C_WrapKey, session, &mut bare, wrapping, key, out, &mut capacity));
        bare.mechanism = CKM_EDDSA;
        ok("EdDSA", call!(module, C_SignInit, session, &mut bare, ed.private));
        ok("cancel", call!(module, C_SessionCancel, session, CKF_SIGN));
    }
}

/// pkcs11-provider passes the same key as both encryption key and authentication key when OpenSSL copies an active
/// signing operation.
#[test]
fn set_operation_state_accepts_the_same_key_in_both_arguments() {
    let (at, session) = open_fixture_session();
    let (module, key) = (&at.module, at.module.generate_ec_pair(session, P256).private);
    let mut kind = mechanism(CKM_ECDSA_SHA256);
    check(call!(module, C_SignInit, session, &mut kind, key)).expect("C_SignInit");
    check(call!(module, C_SignUpdate, session, [1u8; 50].as_mut_ptr(), 50)).expect("C_SignUpdate");
    let (mut state, mut length) = (vec![0u8; 5000], 5000);
    let place = state.as_mut_ptr();
    check(call!(module, C_GetOperationState, session, place, &mut length)).expect("C_GetOperationState");
    let (copy, other) = (at.open(), at.module.generate_aes_key(session));
    assert_eq!(call!(module, C_SetOperationState, copy, place, length, other, key), CKR_KEY_NOT_NEEDED);
    assert_eq!(call!(module, C_SetOperationState, copy, place, length, key, key), CKR_OK);
    for session in [session, copy] {
        let (mut signature, mut size) = ([0u8; 64], 64);
        assert_eq!(call!(module, C_SignFinal, session, signature.as_mut_ptr(), &mut size), CKR_OK);
    }
}

/// Calls `step` as PyKCS11 does: queries the output length, allocates exactly that much, and passes NULL if the length
/// is 0.
fn call_with_length_query(mut step: impl FnMut(*mut CK_BYTE, &mut CK_ULONG) -> CK_RV) -> Result<Vec<u8>> {
    let mut length = 0;
    check(step(null_mut(), &mut length))?;
    let mut out = vec![0; length as usize];
    let place = if out.is_empty() { null_mut() } else { out.as_mut_ptr() };
    check(step(place, &mut length))?;
    out.truncate(length as usize);
    Ok(out)
}

#[test]
fn buffers_of_exactly_the_queried_length_lose_no_data() {
    let (at, session) = open_fixture_session();
    let (module, key) = (&at.module, at.module.generate_aes_key(session));
    let plain: Vec<u8> = (0..70).collect();
    for kind in [CKM_AES_CBC_PAD, CKM_AES_GCM, CKM_AES_CTR, CKM_AES_CBC] {
        for (part, count) in [(5, 70), (16, 64), (1, 0)] {
            let plain = &plain[..if kind == CKM_AES_CBC { count / 16 * 16 } else { count }];
            let mut with = mechanism(kind);
            check(call!(module, C_EncryptInit, session, &mut with, key)).expect("C_EncryptInit");
            let mut sealed = Vec::new();
            for part in plain.chunks(part) {
                let (data, size) = (part.as_ptr().cast_mut(), part.len() as CK_ULONG);
                let step =
                    |out, length: &mut _| call!(module, C_EncryptUpdate, session, data, size, out, length);
                sealed.extend(call_with_length_query(step).expect("C_EncryptUpdate"));
            }
            let last =
                call_with_length_query(|out, length| call!(module, C_EncryptFinal, session, out, length));
            sealed.extend(last.expect("C_EncryptFinal"));

            check(call!(module, C_DecryptInit, session, &mut with, key))
                .expect("no operation should still be active");
            let mut opened = Vec::new();
            for part in sealed.chunks(part) {
                let (data, size) = (part.as_ptr().cast_mut(), part.len() as CK_ULONG);
                let step =
                    |out, length: &mut _| call!(module, C_DecryptUpdate, session, data, size, out, length);
                opened.extend(call_with_length_query(step).expect("C_DecryptUpdate"));
            }
            let last =
                call_with_length_query(|out, length| call!(module, C_DecryptFinal, session, out, length));
            opened.extend(last.expect("C_DecryptFinal"));
            assert_eq!(opened, plain, "{kind:#x} in parts of {part}");
        }
    }
    // The GCM tag is verified even if the plaintext is empty.
    let mut gcm = mechanism(CKM_AES_GCM);
    check(call!(module, C_DecryptInit, session, &mut gcm, key)).expect("C_DecryptInit");
    let forged = [0u8; 16].as_mut_ptr();
    let whole =
        call_with_length_query(|out, length| call!(module, C_Decrypt, session, forged, 16, out, length));
    assert_eq!(whole, Err(CKR_ENCRYPTED_DATA_INVALID));
}

/// pdnsutil encodes 65537 in four bytes, with a leading zero.
#[test]
fn leading_zeros_in_big_integers_are_ignored() {
    let (at, session) = open_fixture_session();
    let public = [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[0, 1, 0, 1])];
    let pair = at.module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &[]).expect("a pair");
    assert_eq!(at.module.attribute(session, pair.public, CKA_PUBLIC_EXPONENT), Ok(vec![1, 0, 1]));
    let modulus = at.module.attribute(session, pair.public, CKA_MODULUS).expect("modulus");
    let search = [bytes(CKA_MODULUS, &[&[0, 0], &modulus[..]].concat()), number(CKA_CLASS, CKO_PRIVATE_KEY)];
    assert_eq!(at.module.find(session, &search), Ok(vec![pair.private]));
    let prime = pkcs11_tests::vectors::ffdhe2048();
    let group = [bytes(CKA_PRIME, &[&[0], &prime[..]].concat()), bytes(CKA_BASE, &[0, 0, 0, 2])];
    let pair = at.module.generate_pair(session, CKM_DH_PKCS_KEY_PAIR_GEN, &group, &[]).expect("a pair");
    for half in [pair.public, pair.private] {
        assert_eq!(at.module.attribute(session, half, CKA_PRIME), Ok(prime.clone()));
        assert_eq!(at.module.attribute(session, half, CKA_BASE), Ok(vec![2]));
    }
}

/// The standard encourages tokens to accept an attribute that is given twice with the same value (§4.1.2).
#[test]
fn duplicate_attribute_is_accepted_only_with_the_same_value() {
    let (at, session) = open_fixture_session();
    let make = |more: &[Attribute]| {
        let template = [&[number(CKA_VALUE_LEN, 16), bytes(CKA_LABEL, b"twice")], more].concat();
        at.module.generate(session, CKM_AES_KEY_GEN, &template)
    };
    let key = make(&[bytes(CKA_LABEL, b"twice"), number(CKA_VALUE_LEN, 16)]).expect("a key");
    assert_eq!(at.module.attribute(session, key, CKA_LABEL), Ok(b"twice".to_vec()));
    assert_eq!(make(&[bytes(CKA_LABEL, b"other")]), Err(CKR_TEMPLATE_INCONSISTENT));
    let again = [bytes(CKA_LABEL, b"new"), bytes(CKA_LABEL, b"new")];
    let mut list = pkcs11_tests::keys::template(&again);
    assert_eq!(call!(at.module, C_SetAttributeValue, session, key, list.as_mut_ptr(), 2), CKR_OK);
    assert_eq!(at.module.attribute(session, key, CKA_LABEL), Ok(b"new".to_vec()));
}

#[test]
fn unsupported_rsa_sizes_return_key_size_range() {
    let (at, session) = open_fixture_session();
    let make = |kind, bits| {
        let public = [number(CKA_MODULUS_BITS, bits)];
        at.module.generate_pair(session, kind, &public, &[]).map(|pair| pair.public)
    };
    for bits in [2056, 2112, 3092, 2049, 1920, 8320] {
        assert_eq!(make(CKM_RSA_PKCS_KEY_PAIR_GEN, bits), Err(CKR_KEY_SIZE_RANGE), "{bits}");
        assert_eq!(make(CKM_RSA_X9_31_KEY_PAIR_GEN, bits), Err(CKR_KEY_SIZE_RANGE), "{bits}");
    }
    let key = make(CKM_RSA_PKCS_KEY_PAIR_GEN, 2176).expect("a supported modulus size");
    assert_eq!(at.module.attribute(session, key, CKA_MODULUS).map(|modulus| modulus.len()), Ok(272));
}

/// OpenSC 0.23 encodes the curve name in CKA_EC_PARAMS with a DER length that is too large by one.
#[test]
fn malformed_curve25519_name_from_opensc_is_accepted() {
    let (at, session) = open_fixture_session();
    let make = |name: &[u8]| {
        let public = [bytes(CKA_EC_PARAMS, name)];
        at.module.generate_pair(session, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, &public, &[])
    };
    let pair = make(b"\x13\x0bcurve25519").expect("a pair");
    assert_eq!(at.module.attribute(session, pair.public, CKA_EC_POINT).map(|point| point.len()), Ok(34));
    assert!(make(b"\x13\x0ccurve25519").is_err());
}

/// Uses the vendor mechanism numbers from AWS CloudHSM's header, and CloudHSM's way of generating Ed25519 keys.
#[test]
fn cloudhsm_mechanisms_generate_ed25519_and_ml_dsa_keys() {
    let (at, session) = open_fixture_session();
    let (module, public) = (&at.module, [bytes(CKA_EC_PARAMS, ED25519), yes(CKA_VERIFY)]);
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &[yes(CKA_SIGN)]).expect("a pair");
    let kind = module.attribute(session, pair.private, CKA_KEY_TYPE);
    assert_eq!(kind, Ok(CKK_EC_EDWARDS.to_ne_bytes().to_vec()));
    let (mut data, mut signature, mut length) = ([3u8; 20], [0u8; 64], 64);
    let (data, place) = (data.as_mut_ptr(), signature.as_mut_ptr());
    let mut sign = mechanism(CLOUDHSM_EDDSA);
    check(call!(module, C_SignInit, session, &mut sign, pair.private)).expect("C_SignInit");
    check(call!(module, C_Sign, session, data, 20, place, &mut length)).expect("C_Sign");
    for kind in [CLOUDHSM_EDDSA, CKM_EDDSA] {
        check(call!(module, C_VerifyInit, session, &mut mechanism(kind), pair.public)).expect("C_VerifyInit");
        assert_eq!(call!(module, C_Verify, session, data, 20, place, 64), CKR_OK, "{kind:#x}");
    }
    let pair = module.pair_with_parameter_set(session, CLOUDHSM_ML_DSA_PAIR, CKP_ML_DSA_65);
    let kind = module.attribute(session, pair.public, CKA_KEY_TYPE);
    assert_eq!(kind, Ok(CKK_ML_DSA.to_ne_bytes().to_vec()));
}

/// pkcs11-tool 0.27 puts CKA_PARAMETER_SET into both templates.
#[test]
fn private_template_may_repeat_the_parameters_but_not_contradict_them() {
    let (fixture, session) = open_fixture_session();
    let set = |value| number(CKA_PARAMETER_SET, value);
    for (kind, parameter, other) in [
        (CKM_ML_DSA_KEY_PAIR_GEN, set(CKP_ML_DSA_65), set(CKP_ML_DSA_44)),
        (CKM_ML_KEM_KEY_PAIR_GEN, set(CKP_ML_KEM_768), set(CKP_ML_KEM_512)),
        (CKM_SLH_DSA_KEY_PAIR_GEN, set(CKP_SLH_DSA_SHA2_128F), set(CKP_SLH_DSA_SHA2_128S)),
        (CKM_EC_KEY_PAIR_GEN, bytes(CKA_EC_PARAMS, P256), bytes(CKA_EC_PARAMS, ED25519)),
    ] {
        let public = [parameter];
        let generate =
            |private: &[Attribute]| fixture.module.generate_pair(session, kind, &public, private).map(drop);
        assert_eq!(generate(&public), Ok(()));
        assert_eq!(generate(&[other]), Err(CKR_TEMPLATE_INCONSISTENT));
    }
}
