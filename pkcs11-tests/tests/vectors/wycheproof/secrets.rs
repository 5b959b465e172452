//! Runs the Wycheproof vectors for key agreement, key derivation, key encapsulation and RSA decryption.

use super::sample::{VectorCounts, VectorSampler, parse_ec_public_key};
use crate::nist::asymmetric::ec_private_template;
use crate::published::calls::{
    derive, encrypt_or_decrypt, parameterless_mechanism, record_pass, secret_key_template, with_key,
};
use crate::published::hashes;
use cryptoki_sys::*;
use pkcs11_tests::derivation::{HKDF, ecdh as agreement, leak_copy};
use pkcs11_tests::keys::{Attribute, bytes, no, number, yes};
use pkcs11_tests::params::with;
use pkcs11_tests::relaxed_fixture as fixture;
use std::ptr::null_mut;
use wycheproof::{TestResult, ecdh, hkdf, mlkem, pbkdf2, rsa_oaep, rsa_pkcs1_decrypt, xdh};

/// Runs the ECDH sets whose public keys are SubjectPublicKeyInfo structures. Only keys that name the set's own curve
/// are used, and their point is extracted.
pub fn run_ecdh_vectors(count: &mut VectorCounts) {
    for name in ecdh::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in ecdh::TestSet::load(name).expect("vectors").test_groups {
            let whole = group.encoding == ecdh::EcdhEncoding::Asn1;
            let good = group.tests.iter().find(|test| test.result == TestResult::Valid && whole);
            let Some((params, _)) = good.and_then(|test| parse_ec_public_key(&test.public_key)) else {
                continue;
            };
            for test in &group.tests {
                let Some((_, point)) =
                    parse_ec_public_key(&test.public_key).filter(|(parameter, _)| *parameter == params)
                else {
                    continue;
                };
                if !sample.should_run(test.result, &test.flags) {
                    continue;
                }
                let d = &test.private_key[test.private_key.iter().take_while(|byte| **byte == 0).count()..];
                let length = test.shared_secret.len().max(1);
                let parameter = agreement(CKM_ECDH1_DERIVE, CKD_NULL, b"", point);
                let outcome = derive(parameter, &ec_private_template(params, d), length);
                if outcome == Err(CKR_CURVE_NOT_SUPPORTED) {
                    break;
                }
                let what = format!("{name:?} {}", test.tc_id);
                count.check_outcome(test.result, &outcome, &what);
                assert!(outcome.is_err() || outcome.as_deref() == Ok(&test.shared_secret[..]), "{what}");
            }
        }
    }
}

pub fn run_xdh_vectors(count: &mut VectorCounts) {
    for name in xdh::TestName::all() {
        // The DER-encoded curve OID (RFC 8410) and the shared secret's length in bytes.
        let (params, length) = match name {
            xdh::TestName::X25519 => (b"\x06\x03\x2b\x65\x6e", 32),
            xdh::TestName::X448 => (b"\x06\x03\x2b\x65\x6f", 56),
        };
        let mut sample = VectorSampler::default();
        for group in xdh::TestSet::load(name).expect("vectors").test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let key = [
                    number(CKA_CLASS, CKO_PRIVATE_KEY),
                    number(CKA_KEY_TYPE, CKK_EC_MONTGOMERY),
                    bytes(CKA_EC_PARAMS, params),
                    bytes(CKA_VALUE, &test.private_key),
                    yes(CKA_DERIVE),
                ];
                let parameter = agreement(CKM_ECDH1_DERIVE, CKD_NULL, b"", &test.public_key);
                let outcome = derive(parameter, &key, length);
                if outcome == Err(CKR_CURVE_NOT_SUPPORTED) {
                    break;
                }
                let what = format!("{name:?} {}", test.tc_id);
                count.check_outcome(test.result, &outcome, &what);
                assert!(outcome.is_err() || outcome.as_deref() == Ok(&test.shared_secret[..]), "{what}");
            }
        }
    }
}

pub fn run_hkdf_vectors(count: &mut VectorCounts) {
    for name in hkdf::TestName::all() {
        let hash = hashes::find(format!("{name:?}").trim_start_matches("Hkdf")).expect("a hash");
        let mut sample = VectorSampler::default();
        for group in hkdf::TestSet::load(name).expect("vectors").test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let parameter = CK_HKDF_PARAMS {
                    prfHashMechanism: hash.digest,
                    ulSaltType: if test.salt.is_empty() { CKF_HKDF_SALT_NULL } else { CKF_HKDF_SALT_DATA },
                    pSalt: if test.salt.is_empty() { null_mut() } else { leak_copy(&test.salt) },
                    ulSaltLen: test.salt.len() as CK_ULONG,
                    pInfo: leak_copy(&test.info),
                    ulInfoLen: test.info.len() as CK_ULONG,
                    ..HKDF
                };
                let (key, what) =
                    (secret_key_template(CKK_HKDF, &test.ikm), format!("{name:?} {}", test.tc_id));
                let outcome = derive(with(CKM_HKDF_DERIVE, parameter), &key, test.size);
                count.check_outcome(test.result, &outcome, &what);
                let object = [number(CKA_CLASS, CKO_DATA), number(CKA_VALUE_LEN, test.size as CK_ULONG)];
                let data = with_key(&key, |module, session, key| {
                    let made = module.derive(session, with(CKM_HKDF_DATA, parameter), key, &object)?;
                    module.attribute(session, made, CKA_VALUE)
                });
                count.check_outcome(test.result, &record_pass(CKM_HKDF_DATA, data.clone()), &what);
                for made in [outcome, data].into_iter().flatten() {
                    assert_eq!(made, test.okm[..], "{what}");
                }
            }
        }
    }
}

pub fn run_pbkdf2_vectors(count: &mut VectorCounts) {
    use pbkdf2::TestName::*;
    let (module, session) = (&fixture().module, fixture().open());
    for name in pbkdf2::TestName::all() {
        let prf = match name {
            Pbkdf2HmacSha1 => CKP_PKCS5_PBKD2_HMAC_SHA1,
            Pbkdf2HmacSha224 => CKP_PKCS5_PBKD2_HMAC_SHA224,
            Pbkdf2HmacSha256 => CKP_PKCS5_PBKD2_HMAC_SHA256,
            Pbkdf2HmacSha384 => CKP_PKCS5_PBKD2_HMAC_SHA384,
            Pbkdf2HmacSha512 => CKP_PKCS5_PBKD2_HMAC_SHA512,
        };
        let mut sample = VectorSampler::default();
        let groups = pbkdf2::TestSet::load(name).expect("vectors").test_groups;
        for test in groups.iter().flat_map(|group| &group.tests) {
            if test.iteration_count > 10_000 || !sample.should_run(test.result, &test.flags) {
                continue;
            }
            let parameter = CK_PKCS5_PBKD2_PARAMS2 {
                saltSource: CKZ_SALT_SPECIFIED,
                pSaltSourceData: leak_copy(&test.salt).cast(),
                ulSaltSourceDataLen: test.salt.len() as CK_ULONG,
                iterations: test.iteration_count as CK_ULONG,
                prf,
                pPrfData: null_mut(),
                ulPrfDataLen: 0,
                pPassword: leak_copy(&test.password),
                ulPasswordLen: test.password.len() as CK_ULONG,
            };
            let open = [
                number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
                number(CKA_VALUE_LEN, test.dk_len as CK_ULONG),
                no(CKA_SENSITIVE),
                yes(CKA_EXTRACTABLE),
            ];
            let made = module.generate_with(session, with(CKM_PKCS5_PBKD2, parameter), &open);
            let made = made.and_then(|key| module.attribute(session, key, CKA_VALUE));
            let what = format!("{name:?} {}", test.tc_id);
            count.check_outcome(test.result, &record_pass(CKM_PKCS5_PBKD2, made.clone()), &what);
            assert!(made.is_err() || made.as_deref() == Ok(&test.dk[..]), "{what}");
        }
    }
}

pub fn run_ml_kem_vectors(count: &mut VectorCounts) {
    use mlkem::MlKemParameterSet::*;
    let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)];
    for name in mlkem::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in mlkem::TestSet::load(name).expect("vectors").test_groups {
            let set = match group.parameter_set {
                MlKem512 => CKP_ML_KEM_512,
                MlKem768 => CKP_ML_KEM_768,
                MlKem1024 => CKP_ML_KEM_1024,
            };
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let (Some(seed), Some(ciphertext)) = (&test.seed, &test.ct) else { continue };
                let key = [
                    number(CKA_CLASS, CKO_PRIVATE_KEY),
                    number(CKA_KEY_TYPE, CKK_ML_KEM),
                    number(CKA_PARAMETER_SET, set),
                    bytes(CKA_SEED, seed),
                    yes(CKA_DECAPSULATE),
                ];
                let outcome = with_key(&key, |module, session, key| {
                    let made = module.decapsulate(session, key, &open, ciphertext)?;
                    module.attribute(session, made, CKA_VALUE)
                });
                let what = format!("{name:?} {}", test.tc_id);
                count.check_outcome(test.result, &record_pass(CKM_ML_KEM, outcome.clone()), &what);
                if let (Ok(made), Some(shared)) = (outcome, &test.shared_secret) {
                    assert_eq!(made, shared[..], "{what}");
                }
            }
        }
    }
}

fn rsa_private_template(key: &wycheproof::RsaPrivate) -> Vec<Attribute> {
    let unsigned =
        |kind, number: &[u8]| bytes(kind, &number[number.iter().take_while(|byte| **byte == 0).count()..]);
    vec![
        number(CKA_CLASS, CKO_PRIVATE_KEY),
        number(CKA_KEY_TYPE, CKK_RSA),
        unsigned(CKA_MODULUS, &key.n),
        unsigned(CKA_PUBLIC_EXPONENT, &key.e),
        unsigned(CKA_PRIVATE_EXPONENT, &key.d),
        unsigned(CKA_PRIME_1, &key.p),
        unsigned(CKA_PRIME_2, &key.q),
        unsigned(CKA_EXPONENT_1, &key.d1),
        unsigned(CKA_EXPONENT_2, &key.d2),
        unsigned(CKA_COEFFICIENT, &key.c),
        yes(CKA_DECRYPT),
    ]
}

pub fn run_rsa_oaep_vectors(count: &mut VectorCounts) {
    for name in rsa_oaep::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in rsa_oaep::TestSet::load(name).expect("vectors").test_groups {
            let find = |hash| hashes::find(&format!("{hash:?}")).filter(|hash| hash.mgf != hashes::NONE);
            let Some((hash, mgf)) = find(group.hash).zip(find(group.mgf_hash)) else { continue };
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let parameter = CK_RSA_PKCS_OAEP_PARAMS {
                    hashAlg: hash.digest,
                    mgf: mgf.mgf,
                    source: CKZ_DATA_SPECIFIED,
                    pSourceData: leak_copy(&test.label).cast(),
                    ulSourceDataLen: test.label.len() as CK_ULONG,
                };
                let what = format!("{name:?} {}", test.tc_id);
                let outcome = encrypt_or_decrypt(
                    false,
                    with(CKM_RSA_PKCS_OAEP, parameter),
                    &rsa_private_template(&group.key),
                    &test.ct,
                );
                count.check_outcome(test.result, &outcome, &what);
                assert!(outcome.is_err() || outcome.as_deref() == Ok(&test.pt[..]), "{what}");
            }
        }
    }
}

/// Runs the PKCS#1 v1.5 decryption vectors. Bad padding yields random bytes instead of an error that would reveal it
/// (implicit rejection).
pub fn run_rsa_pkcs1_decryption_vectors(count: &mut VectorCounts) {
    for name in rsa_pkcs1_decrypt::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in rsa_pkcs1_decrypt::TestSet::load(name).expect("vectors").test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let outcome = encrypt_or_decrypt(
                    false,
                    parameterless_mechanism(CKM_RSA_PKCS),
                    &rsa_private_template(&group.key),
                    &test.ct,
                );
                let what = format!("{name:?} {}", test.tc_id);
                if test.result == TestResult::Valid {
                    assert_eq!(outcome.as_deref(), Ok(&test.pt[..]), "{what}");
                } else {
                    assert!(outcome.is_err() || outcome.as_deref() != Ok(&test.pt[..]), "{what}");
                }
                count.0 += 1;
                count.1 += usize::from(test.result == TestResult::Invalid);
            }
        }
    }
}
