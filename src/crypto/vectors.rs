//! Runs Project Wycheproof's vectors, negative ones included, through each implementation.
//!
//! Valid ones must pass, invalid ones must fail, acceptable ones may do either. Each test counts its vectors, so that
//! it fails if it finds none.

use super::der::{DerReader, SEQUENCE};
use super::hash::{Hash, Hmac};
use super::{Curve, RsaPublic, pkcs8};
use crate::vector_names::{curve, hash};
use wycheproof::TestResult;

/// Checks one outcome against the vector's expected result.
fn assert_expected(passed: bool, expected: &TestResult, what: std::fmt::Arguments<'_>) {
    match expected {
        TestResult::Valid => assert!(passed, "{what}: valid, and refused"),
        TestResult::Invalid => assert!(!passed, "{what}: invalid, and accepted"),
        TestResult::Acceptable => {}
    }
}

/// Strictly converts a DER signature to fixed-length r || s.
fn der_to_fixed_signature(curve: Curve, signature: &[u8]) -> Option<Vec<u8>> {
    let (mut outer, length) = (DerReader::new(signature), curve.field_length());
    let mut pair = DerReader::new(outer.take(SEQUENCE)?);
    let mut out = vec![0; 2 * length];
    for half in out.chunks_exact_mut(length) {
        let number = pair.unsigned()?;
        half.get_mut(length.checked_sub(number.len())?..)?.copy_from_slice(&number);
    }
    (outer.is_empty() && pair.is_empty()).then_some(out)
}

fn rsa_public(n: &[u8], e: &[u8]) -> RsaPublic {
    let plain = |bytes: &[u8]| bytes[bytes.iter().take_while(|b| **b == 0).count()..].to_vec();
    RsaPublic { modulus: plain(n), public_exponent: plain(e) }
}

/// Runs Wycheproof's ML-KEM encapsulation vectors. Only the RustCrypto backend is tested, because AWS-LC does not let
/// the caller supply the randomness.
#[test]
fn ml_kem_encapsulates() {
    use super::ml_kem::Set;
    use super::portable::ml_kem::PublicKey;
    use wycheproof::mlkem::{MlKemParameterSet, TestGroupTypeId, TestName, TestSet};
    let mut cases = 0;
    for name in TestName::all() {
        for group in TestSet::load(name).unwrap().test_groups {
            if group.test_type != TestGroupTypeId::MlKemEncaps {
                continue;
            }
            let set = match group.parameter_set {
                MlKemParameterSet::MlKem512 => Set::MlKem512,
                MlKemParameterSet::MlKem768 => Set::MlKem768,
                MlKemParameterSet::MlKem1024 => Set::MlKem1024,
            };
            for test in group.tests {
                let passed = PublicKey::new(set, test.encaps_key.as_ref().unwrap()).is_ok_and(|key| {
                    let randomness = test.msg.as_ref().unwrap()[..].try_into().unwrap();
                    let (ciphertext, secret) = key.encapsulate_with(&randomness);
                    ciphertext[..] == test.ct.as_ref().unwrap()[..]
                        && secret[..] == test.shared_secret.as_ref().unwrap()[..]
                });
                assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                cases += 1;
            }
        }
    }
    assert!(cases > 100, "{cases}");
}

macro_rules! backend_tests {
    ($room:ident, $without:pat) => {
        mod $room {
            use super::*;
            use crate::$room::{aes, ec, ed25519, rsa};

            #[test]
            fn ecdsa() {
                use wycheproof::ecdsa::{TestGroupTypeId, TestName, TestSet};
                let mut cases = 0;
                for name in TestName::all() {
                    for group in TestSet::load(name).unwrap().test_groups {
                        let (Some(curve), Some(hash)) = (curve(group.key.curve), hash(group.hash)) else {
                            continue;
                        };
                        if group.test_type == TestGroupTypeId::EcdsaBitcoin || matches!(curve, $without) {
                            continue;
                        }
                        let key = ec::PublicKey::new(curve, &group.key.key).unwrap();
                        for test in group.tests {
                            let signature = match group.test_type {
                                TestGroupTypeId::EcdsaP1363 => Some(test.sig.to_vec()),
                                _ => der_to_fixed_signature(curve, &test.sig),
                            };
                            let passed =
                                signature.is_some_and(|s| key.verify(&hash.digest(&test.msg), &s).is_ok());
                            assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                            cases += 1;
                        }
                    }
                }
                assert!(cases > 3000, "{cases}");
            }

            #[test]
            fn ecdh() {
                use wycheproof::ecdh::{EcdhEncoding, TestName, TestSet};
                let mut cases = 0;
                for name in TestName::all() {
                    for group in TestSet::load(name).unwrap().test_groups {
                        let Some(curve) = curve(group.curve).filter(|curve| !matches!(curve, $without))
                        else {
                            continue;
                        };
                        for test in group.tests {
                            let point = match group.encoding {
                                EcdhEncoding::EcPoint => Some(test.public_key.to_vec()),
                                EcdhEncoding::Asn1 => match pkcs8::decode_public(&test.public_key) {
                                    Some(pkcs8::PublicKey::Ec(of, point)) if of == curve => Some(point),
                                    _ => None,
                                },
                            };
                            let key = ec::PrivateKey::new(curve, &test.private_key).unwrap();
                            let passed = point.is_some_and(|point| {
                                key.agree(&point).is_ok_and(|shared| shared[..] == test.shared_secret[..])
                            });
                            assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                            cases += 1;
                        }
                    }
                }
                assert!(cases > 500, "{cases}");
            }

            #[test]
            fn eddsa() {
                use wycheproof::eddsa::{TestName, TestSet};
                let mut cases = 0;
                for group in TestSet::load(TestName::Ed25519).unwrap().test_groups {
                    let key = ed25519::PublicKey::new(&group.key.pk).unwrap();
                    for test in group.tests {
                        let passed = key.verify(&test.msg, &test.sig).is_ok();
                        assert_expected(passed, &test.result, format_args!("Ed25519 {}", test.tc_id));
                        cases += 1;
                    }
                }
                assert!(cases > 100, "{cases}");
            }

            #[test]
            fn rsa_signatures() {
                let mut cases = 0;
                for name in wycheproof::rsa_pkcs1_verify::TestName::all() {
                    for group in wycheproof::rsa_pkcs1_verify::TestSet::load(name).unwrap().test_groups {
                        let Some(hash) = hash(group.hash) else { continue };
                        let Ok(key) = rsa::PublicKey::new(&rsa_public(&group.key.n, &group.key.e)) else {
                            continue;
                        };
                        for test in group.tests {
                            let info = [hash.digest_info_prefix(), &hash.digest(&test.msg)].concat();
                            let passed = key.verify_pkcs1(&info, &test.sig).is_ok();
                            assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                            cases += 1;
                        }
                    }
                }
                for name in wycheproof::rsa_pss_verify::TestName::all() {
                    for group in wycheproof::rsa_pss_verify::TestSet::load(name).unwrap().test_groups {
                        let Some((hash, mgf)) = hash(group.hash).zip(group.mgf_hash.and_then(hash)) else {
                            continue;
                        };
                        let Ok(key) = rsa::PublicKey::new(&rsa_public(&group.key.n, &group.key.e)) else {
                            continue;
                        };
                        for test in group.tests {
                            let digest = hash.digest(&test.msg);
                            let passed =
                                key.verify_pss(hash, mgf, group.salt_size, &digest, &test.sig).is_ok();
                            assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                            cases += 1;
                        }
                    }
                }
                assert!(cases > 3000, "{cases}");
            }

            #[test]
            fn rsa_decryption() {
                let mut cases = 0;
                let private = |pkcs8: &[u8]| match pkcs8::decode(pkcs8) {
                    Ok(pkcs8::PrivateKey::Rsa(parts)) => rsa::PrivateKey::new(&parts).ok(),
                    _ => None,
                };
                for name in wycheproof::rsa_oaep::TestName::all() {
                    for group in wycheproof::rsa_oaep::TestSet::load(name).unwrap().test_groups {
                        let Some((hash, mgf)) = hash(group.hash).zip(hash(group.mgf_hash)) else { continue };
                        let Some(key) = private(&group.pkcs8) else { continue };
                        for test in group.tests {
                            let plain = key.decrypt_oaep(hash, mgf, &test.label, &test.ct);
                            let passed = plain.is_ok_and(|plain| plain[..] == test.pt[..]);
                            assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                            cases += 1;
                        }
                    }
                }
                assert!(cases > 300, "{cases}");
                for name in wycheproof::rsa_pkcs1_decrypt::TestName::all() {
                    for group in wycheproof::rsa_pkcs1_decrypt::TestSet::load(name).unwrap().test_groups {
                        let key = private(&group.pkcs8).unwrap();
                        for test in group.tests {
                            let plain = key.decrypt_pkcs1(&test.ct, &[]);
                            match test.result {
                                TestResult::Valid => {
                                    assert_eq!(plain.unwrap()[..], test.pt[..], "{}", test.tc_id)
                                }
                                // With implicit rejection, an invalid ciphertext must decrypt to the same result every
                                // time, so that bad padding is not revealed.
                                _ => assert_eq!(plain, key.decrypt_pkcs1(&test.ct, &[]), "{}", test.tc_id),
                            }
                            cases += 1;
                        }
                    }
                }
                assert!(cases > 400, "{cases}");
            }

            #[test]
            fn gcm() {
                use wycheproof::aead::{TestName, TestSet};
                let mut cases = 0;
                for group in TestSet::load(TestName::AesGcm).unwrap().test_groups {
                    for test in group.tests {
                        let key = aes::GcmKey::new(&test.key).unwrap();
                        let sealed = [&test.ct[..], &test.tag[..]].concat();
                        let mut plain = vec![0; test.ct.len()];
                        let opened = key.open(&test.nonce, &test.aad, test.tag.len(), &sealed, &mut plain);
                        let passed = opened.is_ok() && plain == test.pt[..];
                        assert_expected(passed, &test.result, format_args!("AES-GCM {}", test.tc_id));
                        if test.result == TestResult::Valid {
                            let mut out = vec![0; sealed.len()];
                            key.seal(&test.nonce, &test.aad, test.tag.len(), &test.pt, &mut out).unwrap();
                            assert_eq!(out, sealed, "{}", test.tc_id);
                        }
                        cases += 1;
                    }
                }
                assert!(cases > 250, "{cases}");
            }

            #[test]
            fn key_wrap_and_cmac() {
                let mut cases = 0;
                use wycheproof::keywrap::TestName;
                for (name, padded) in [(TestName::AesKeyWrap, false), (TestName::AesKeyWrapWithPadding, true)]
                {
                    for group in wycheproof::keywrap::TestSet::load(name).unwrap().test_groups {
                        for test in group.tests {
                            let plain = aes::key_wrap::unwrap(&test.key, padded, &test.ct);
                            let passed = plain.is_ok_and(|plain| plain[..] == test.pt[..]);
                            assert_expected(passed, &test.result, format_args!("{name:?} {}", test.tc_id));
                            cases += 1;
                        }
                    }
                }
                let set = wycheproof::mac::TestSet::load(wycheproof::mac::TestName::AesCmac).unwrap();
                for group in set.test_groups {
                    for test in group.tests {
                        let made = aes::Cmac::new(&test.key).and_then(|mut mac| {
                            mac.update(&test.msg)?;
                            mac.finish()
                        });
                        let passed = made.is_ok_and(|mac| mac[..group.tag_size / 8] == test.tag[..]);
                        assert_expected(passed, &test.result, format_args!("CMAC {}", test.tc_id));
                        cases += 1;
                    }
                }
                assert!(cases > 500, "{cases}");
            }
        }
    };
}

// Test each backend only in the build that uses it, and skip the curves that it lacks. RustCrypto's curves take minutes
// in a debug build.
#[cfg(not(feature = "aws-lc"))]
backend_tests!(portable, Curve::BrainpoolP320 | Curve::BrainpoolP512);
#[cfg(feature = "aws-lc")]
backend_tests!(aws_lc, Curve::Secp256k1);

#[test]
fn hmac() {
    use wycheproof::mac::{TestName, TestSet};
    let names = [
        (TestName::HmacSha1, Hash::Sha1),
        (TestName::HmacSha224, Hash::Sha224),
        (TestName::HmacSha256, Hash::Sha256),
        (TestName::HmacSha384, Hash::Sha384),
        (TestName::HmacSha512, Hash::Sha512),
        (TestName::HmacSha512_224, Hash::Sha512_224),
        (TestName::HmacSha512_256, Hash::Sha512_256),
        (TestName::HmacSha3_224, Hash::Sha3_224),
        (TestName::HmacSha3_256, Hash::Sha3_256),
        (TestName::HmacSha3_384, Hash::Sha3_384),
        (TestName::HmacSha3_512, Hash::Sha3_512),
    ];
    let mut cases = 0;
    for (name, hash) in names {
        for group in TestSet::load(name).unwrap().test_groups {
            for test in group.tests {
                let (mut mac, mut out) = (Hmac::new(hash, &test.key), vec![0; hash.length()]);
                mac.update(&test.msg);
                mac.finish(&mut out);
                assert_expected(
                    out[..group.tag_size / 8] == test.tag[..],
                    &test.result,
                    format_args!("{name:?} {}", test.tc_id),
                );
                cases += 1;
            }
        }
    }
    assert!(cases > 1000, "{cases}");
}
