//! Runs Project Wycheproof's vectors, including the invalid ones, through the mechanism table. Each set's properties
//! select the mechanism; sets for unsupported algorithms are skipped.

use super::*;
use ::wycheproof::{EllipticCurve, TestResult, aead, cipher, ecdh, ecdsa, eddsa, hkdf, keywrap, mac};
use ::wycheproof::{mac_with_nonce, pbkdf2, xdh};
use ::wycheproof::{rsa_oaep, rsa_pkcs1_decrypt, rsa_pkcs1_verify, rsa_pss_verify};
use strongroom_crypto::vector_names::{self, hash};
use strongroom_crypto::{Curve, Edwards, Hash, Montgomery};

/// Converts a Wycheproof curve, or returns `None` if this build does not support it.
fn curve(curve: EllipticCurve) -> Option<Curve> {
    vector_names::curve(curve).filter(|curve| Curve::ALL.contains(curve))
}

/// Finds a mechanism by a name pattern such as `CKM_ECDSA_#`, in which `#` stands for the hash's name.
fn find_by_pattern(pattern: &str, hash: Hash) -> Option<&'static Mechanism> {
    let hash = format!("{hash:?}").to_uppercase();
    all().find(|row| row.name == pattern.replace('#', &hash))
}

/// Asserts that an outcome matches the vector's expected result. Returns 1, so that callers can count the vectors
/// checked.
fn assert_expected<T: std::fmt::Debug>(result: TestResult, outcome: &Result<T>, context: &str) -> usize {
    match result {
        TestResult::Valid => assert!(outcome.is_ok(), "{context}: {outcome:?}"),
        TestResult::Invalid => assert!(outcome.is_err(), "{context} was taken"),
        TestResult::Acceptable => {}
    }
    1
}

#[test]
fn ecdsa_matches_wycheproof_vectors() {
    let (mut seen, mut short) = (0, 0);
    for name in ecdsa::TestName::all() {
        for group in ecdsa::TestSet::load(name).unwrap().test_groups {
            let (Some(curve), Some(hash)) = (curve(group.key.curve), hash(group.hash)) else { continue };
            let Some(row) = find_by_pattern("CKM_ECDSA_#", hash) else { continue };
            if group.test_type != ecdsa::TestGroupTypeId::EcdsaP1363 {
                continue;
            }
            let parts = [(CKA_EC_PARAMS, curve.oid_der()), (CKA_EC_POINT, &group.key.key[..])];
            let key = import_key(CKO_PUBLIC_KEY, CKK_EC, &parts).unwrap();
            for test in group.tests {
                let outcome = verify(row.id, &key, Params::None, &test.msg, &test.sig);
                let context = format!("{name:?} {}", test.tc_id);
                let half = test.sig.len() / 2;
                if test.flags.contains(&ecdsa::TestFlag::SignatureSize) && half < curve.field_length() {
                    // An r and s shorter than the field are invalid in IEEE P1363. PKCS#11 allows them, and treats them
                    // as if they were padded with leading zeros.
                    let zeros = vec![0; curve.field_length() - half];
                    let whole = [&zeros[..], &test.sig[..half], &zeros[..], &test.sig[half..]].concat();
                    assert_eq!(outcome, verify(row.id, &key, Params::None, &test.msg, &whole), "{context}");
                    short += 1;
                } else {
                    seen += assert_expected(test.result, &outcome, &context);
                }
            }
        }
    }
    assert!(seen > 1500 && short > 50, "{seen}, {short}");
}

#[test]
#[ignore = "10 s without optimisation: ci/test slow-unit"]
fn ecdh_agreements() {
    let mut seen = 0;
    let row = find(CKM_ECDH1_DERIVE).unwrap();
    for name in ecdh::TestName::all() {
        for group in ecdh::TestSet::load(name).unwrap().test_groups {
            let Some(curve) = curve(group.curve) else { continue };
            for test in group.tests {
                let point = match group.encoding {
                    ecdh::EcdhEncoding::EcPoint => &test.public_key[..],
                    // The peer's key is a SubjectPublicKeyInfo. In valid vectors, its last bytes are the uncompressed
                    // point.
                    ecdh::EcdhEncoding::Asn1 if test.result == TestResult::Valid => {
                        &test.public_key[test.public_key.len() - 1 - 2 * curve.field_length()..]
                    }
                    ecdh::EcdhEncoding::Asn1 => continue,
                };
                let parts = [(CKA_EC_PARAMS, curve.oid_der()), (CKA_VALUE, &test.private_key[..])];
                let key = import_key(CKO_PRIVATE_KEY, CKK_EC, &parts).unwrap();
                let params = Params::Ecdh { kdf: None, shared: vec![], public: point.to_vec() };
                let outcome = derive_bytes(row, &key, &params, None);
                seen += assert_expected(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
                if let Ok(secret) = outcome {
                    assert_eq!(secret[..], test.shared_secret[..], "{name:?} {}", test.tc_id);
                }
            }
        }
    }
    assert!(seen > 1000, "{seen}");
}

/// Runs the X25519 or X448 vectors. An all-zero shared secret must be rejected (RFC 7748 §6.1); every other secret must
/// match the vector.
fn check_montgomery_ecdh_vectors(name: xdh::TestName, curve: Montgomery) {
    let (mut seen, mut zeros) = (0, 0);
    let groups = xdh::TestSet::load(name).unwrap().test_groups;
    for test in groups.into_iter().flat_map(|group| group.tests) {
        let parts = [(CKA_EC_PARAMS, curve.oid_der()), (CKA_VALUE, &test.private_key[..])];
        let key = import_key(CKO_PRIVATE_KEY, CKK_EC_MONTGOMERY, &parts).unwrap();
        let params = Params::Ecdh { kdf: None, shared: vec![], public: test.public_key.to_vec() };
        let outcome = derive_bytes(find(CKM_ECDH1_DERIVE).unwrap(), &key, &params, None);
        seen += assert_expected(test.result, &outcome, &format!("{curve:?} {}", test.tc_id));
        let zero = test.shared_secret.iter().all(|byte| *byte == 0);
        zeros += usize::from(zero);
        match outcome {
            Ok(secret) => assert_eq!(secret[..], test.shared_secret[..], "{curve:?} {}", test.tc_id),
            Err(error) => {
                let long = test.public_key.len() != curve.length();
                assert!((zero || long) && error == Error::MechanismParamInvalid, "{curve:?} {}", test.tc_id);
            }
        }
    }
    assert!(seen > 500 && zeros > 5, "{seen}, {zeros}");
}

#[test]
fn x25519_matches_wycheproof_vectors() {
    check_montgomery_ecdh_vectors(xdh::TestName::X25519, Montgomery::X25519);
}

#[test]
fn x448_matches_wycheproof_vectors() {
    check_montgomery_ecdh_vectors(xdh::TestName::X448, Montgomery::X448);
}

#[test]
fn hkdf_matches_wycheproof_vectors() {
    let (mut seen, row) = (0, find(CKM_HKDF_DERIVE).unwrap());
    for name in hkdf::TestName::all() {
        let hash = match name {
            hkdf::TestName::HkdfSha1 => Hash::Sha1,
            hkdf::TestName::HkdfSha256 => Hash::Sha256,
            hkdf::TestName::HkdfSha384 => Hash::Sha384,
            hkdf::TestName::HkdfSha512 => Hash::Sha512,
        };
        for test in hkdf::TestSet::load(name).unwrap().test_groups.into_iter().flat_map(|group| group.tests) {
            let context = format!("{name:?} {}", test.tc_id);
            let params = |extract, expand| {
                let (salt, info) = (test.salt.to_vec(), test.info.to_vec());
                let salt = if salt.is_empty() { None } else { Some(params::BytesOrKey::Bytes(salt)) };
                Params::Hkdf { extract, expand, hash, salt, info }
            };
            let derive = |key: &Key, params, length| derive_bytes(row, key, &params, length);
            let key = secret_key(CKK_HKDF, &test.ikm);
            let whole = derive(&key, params(true, true), Some(test.size));
            seen += assert_expected(test.result, &whole, &context);
            let Ok(whole) = whole else { continue };
            assert_eq!(whole[..], test.okm[..], "{context}");
            // Running extract and expand as two separate calls must give the same key.
            let middle = derive(&key, params(true, false), None).unwrap();
            let end = derive(&secret_key(CKK_GENERIC_SECRET, &middle), params(false, true), Some(test.size));
            assert_eq!(end.unwrap(), whole, "{context}");
            assert_eq!(derive(&key, params(false, false), None).err(), Some(Error::MechanismParamInvalid));
        }
    }
    assert!(seen > 300, "{seen}");
}

#[test]
#[ignore = "9 s without optimisation: ci/test slow-unit"]
fn pbkdf2_derivations() {
    use pbkdf2::TestName::*;
    let (mut seen, row) = (0, find(CKM_PKCS5_PBKD2).unwrap());
    for name in pbkdf2::TestName::all() {
        let hash = match name {
            Pbkdf2HmacSha1 => Hash::Sha1,
            Pbkdf2HmacSha224 => Hash::Sha224,
            Pbkdf2HmacSha256 => Hash::Sha256,
            Pbkdf2HmacSha384 => Hash::Sha384,
            Pbkdf2HmacSha512 => Hash::Sha512,
        };
        let groups = pbkdf2::TestSet::load(name).unwrap().test_groups;
        for test in groups.into_iter().flat_map(|group| group.tests) {
            let mut template = object(CKO_SECRET_KEY, CKK_GENERIC_SECRET, &[]);
            template.set(CKA_VALUE_LEN, Value::Ulong(test.dk_len as u64));
            let params = Params::Pbkdf2 {
                hash,
                password: Secret::from(&test.password[..]),
                salt: test.salt.to_vec(),
                iterations: test.iteration_count as u32,
            };
            let made = row.generate.unwrap()(params, &template);
            seen += assert_expected(test.result, &made, &format!("{name:?} {}", test.tc_id));
            if let Ok(value) = made {
                assert_eq!(value[..], test.dk[..], "{name:?} {}", test.tc_id);
            }
        }
    }
    assert!(seen > 200, "{seen}");
}

#[test]
fn eddsa_matches_wycheproof_vectors() {
    for (name, curve) in
        [(eddsa::TestName::Ed25519, Edwards::Ed25519), (eddsa::TestName::Ed448, Edwards::Ed448)]
    {
        let mut seen = 0;
        for group in eddsa::TestSet::load(name).unwrap().test_groups {
            let parts = [(CKA_EC_PARAMS, curve.oid_der()), (CKA_EC_POINT, &group.key.pk[..])];
            let key = import_key(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &parts).unwrap();
            for test in group.tests {
                let outcome = verify(CKM_EDDSA, &key, Params::None, &test.msg, &test.sig);
                seen += assert_expected(test.result, &outcome, &format!("{curve:?} {}", test.tc_id));
            }
        }
        assert!(seen > 80, "{curve:?} {seen}");
    }
}

#[test]
fn aes_gcm_matches_wycheproof_vectors() {
    for group in aead::TestSet::load(aead::TestName::AesGcm).unwrap().test_groups {
        for test in group.tests {
            let context = format!("AES-GCM {}", test.tc_id);
            let key = aes_key(&test.key);
            let params = || gcm(&test.nonce, &test.aad, group.tag_size);
            let whole = [&test.ct[..], &test.tag].concat();
            let outcome = decrypt(CKM_AES_GCM, &key, params(), &whole);
            assert_expected(test.result, &outcome, &context);
            if test.result == TestResult::Valid {
                assert_eq!(outcome.unwrap(), *test.pt, "{context}");
                assert_eq!(encrypt(CKM_AES_GCM, &key, params(), &test.pt).unwrap(), whole, "{context}");
            }
        }
    }
}

/// The vectors give the XTS tweak as 8 little-endian bytes. Vectors with AES-192 keys are skipped, because XTS does not
/// define that size.
#[test]
fn aes_xts_matches_wycheproof_vectors() {
    let mut seen = 0;
    for group in cipher::TestSet::load(cipher::TestName::AesXts).unwrap().test_groups {
        for test in group.tests.iter().filter(|test| test.key.len() != 48) {
            let mut unit = test.nonce.to_vec();
            unit.resize(16, 0);
            let (key, params) = (secret_key(CKK_AES_XTS, &test.key), || Params::Iv(unit.clone()));
            let context = format!("AES-XTS {}", test.tc_id);
            assert_eq!(encrypt(CKM_AES_XTS, &key, params(), &test.pt).unwrap(), *test.ct, "{context}");
            assert_eq!(decrypt(CKM_AES_XTS, &key, params(), &test.ct).unwrap(), *test.pt, "{context}");
            seen += 1;
        }
    }
    assert!(seen > 60, "{seen}");
}

#[test]
fn aes_cbc_pad_matches_wycheproof_vectors() {
    for group in cipher::TestSet::load(cipher::TestName::AesCbcPkcs5).unwrap().test_groups {
        for test in group.tests {
            let context = format!("AES-CBC {}", test.tc_id);
            let (key, params) = (aes_key(&test.key), || Params::Iv(test.nonce.to_vec()));
            let outcome = decrypt(CKM_AES_CBC_PAD, &key, params(), &test.ct);
            assert_expected(test.result, &outcome, &context);
            if test.result == TestResult::Valid {
                assert_eq!(outcome.unwrap(), *test.pt, "{context}");
                assert_eq!(
                    encrypt(CKM_AES_CBC_PAD, &key, params(), &test.pt).unwrap(),
                    *test.ct,
                    "{context}"
                );
            }
        }
    }
}

#[test]
fn aes_key_wrap_matches_wycheproof_vectors() {
    for (name, id) in [
        (keywrap::TestName::AesKeyWrap, CKM_AES_KEY_WRAP),
        (keywrap::TestName::AesKeyWrapWithPadding, CKM_AES_KEY_WRAP_KWP),
    ] {
        let row = find(id).unwrap();
        for group in keywrap::TestSet::load(name).unwrap().test_groups {
            for test in group.tests {
                let context = format!("{name:?} {}", test.tc_id);
                let key = aes_key(&test.key);
                let outcome = row.unwrap.unwrap()(&key, Params::None, &test.ct);
                assert_expected(test.result, &outcome, &context);
                if let Ok(plain) = outcome {
                    assert_eq!(plain[..], test.pt[..], "{context}");
                    let wrapped = row.wrap.unwrap()(&key, Params::None, &test.pt).unwrap();
                    assert_eq!(wrapped[..], test.ct[..], "{context}");
                }
            }
        }
    }
}

/// Returns the general-length MAC mechanism for a Wycheproof algorithm, and its key type.
fn find_mac_mechanism(algorithm: mac::Algorithm) -> Option<(&'static Mechanism, u64)> {
    let name = format!("{algorithm:?}").to_uppercase();
    if name == "AESCMAC" {
        return Some((find(CKM_AES_CMAC_GENERAL).unwrap(), CKK_AES));
    }
    let hash = name.strip_prefix("HMAC")?.replace("SHA1", "SHA_1");
    let row = all().find(|row| row.name == format!("CKM_{hash}_HMAC_GENERAL"))?;
    Some((row, CKK_GENERIC_SECRET))
}

#[test]
fn macs_match_wycheproof_vectors() {
    let mut seen = 0;
    for name in mac::TestName::all() {
        let set = mac::TestSet::load(name).unwrap();
        let Some((row, key_type)) = find_mac_mechanism(set.algorithm) else { continue };
        for group in set.test_groups {
            for test in group.tests {
                let context = format!("{name:?} {}", test.tc_id);
                let outcome =
                    import_key(CKO_SECRET_KEY, key_type, &[(CKA_VALUE, &test.key)]).and_then(|key| {
                        verify(row.id, &key, Params::MacLength(group.tag_size / 8), &test.msg, &test.tag)
                    });
                seen += assert_expected(test.result, &outcome, &context);
            }
        }
    }
    assert!(seen > 1500, "{seen}");
}

/// Checks AES-CCM and ChaCha20-Poly1305 against Wycheproof. The vectors list the tag separately, so the test appends it
/// to the ciphertext.
#[test]
fn ccm_and_chacha20_poly1305_match_wycheproof_vectors() {
    let (mut seen, mut refused) = (0, 0);
    for (name, id, key_type) in [
        (aead::TestName::AesCcm, CKM_AES_CCM, CKK_AES),
        (aead::TestName::ChaCha20Poly1305, CKM_CHACHA20_POLY1305, CKK_CHACHA20),
    ] {
        for group in aead::TestSet::load(name).unwrap().test_groups {
            for test in group.tests {
                let context = format!("{name:?} {}", test.tc_id);
                let key = secret_key(key_type, &test.key);
                let (nonce, aad) = (test.nonce.to_vec(), test.aad.to_vec());
                let params = match <[u8; 12]>::try_from(&nonce[..]) {
                    Ok(nonce) if id == CKM_CHACHA20_POLY1305 => Params::ChaCha20Poly1305 { nonce, aad },
                    // Other nonce lengths cannot be tested here, because they are already rejected when the C parameter
                    // is parsed.
                    Err(_) if id == CKM_CHACHA20_POLY1305 => continue,
                    _ => {
                        Params::Ccm { data_length: test.pt.len(), nonce, aad, tag_length: group.tag_size / 8 }
                    }
                };
                let sealed = [&test.ct[..], &test.tag].concat();
                let opened = decrypt(id, &key, params.clone(), &sealed);
                seen += assert_expected(test.result, &opened, &context);
                refused += usize::from(opened.is_err());
                if let Ok(opened) = opened {
                    assert_eq!(opened, test.pt[..], "{context}");
                    assert_eq!(encrypt(id, &key, params, &test.pt).unwrap(), sealed, "{context}");
                }
            }
        }
    }
    assert!(seen > 700 && refused > 200, "{seen}, {refused}");
}

#[test]
fn gmac_matches_wycheproof_vectors() {
    let mut seen = 0;
    for group in mac_with_nonce::TestSet::load(mac_with_nonce::TestName::Gmac).unwrap().test_groups {
        for test in group.tests {
            let (key, params) = (aes_key(&test.key), gcm(&test.nonce, b"", group.tag_size));
            let outcome = verify(CKM_AES_GMAC, &key, params, &test.msg, &test.tag);
            seen += assert_expected(test.result, &outcome, &format!("GMAC {}", test.tc_id));
        }
    }
    assert!(seen > 150, "{seen}");
    let with_aad = sign(CKM_AES_GMAC, &aes_key(&[1; 16]), gcm(&[2; 12], b"x", 128), b"data");
    assert_eq!(with_aad.err(), Some(Error::MechanismParamInvalid));
}

fn import_rsa_public_key(modulus: &[u8], exponent: &[u8]) -> Result<Arc<Key>> {
    let parts = [(CKA_MODULUS, modulus), (CKA_PUBLIC_EXPONENT, exponent)];
    import_key(CKO_PUBLIC_KEY, CKK_RSA, &parts)
}

#[test]
fn rsa_pkcs1_verification_matches_wycheproof_vectors() {
    let mut seen = 0;
    for name in rsa_pkcs1_verify::TestName::all() {
        for group in rsa_pkcs1_verify::TestSet::load(name).unwrap().test_groups {
            let Some(row) = hash(group.hash).and_then(|hash| find_by_pattern("CKM_#_RSA_PKCS", hash)) else {
                continue;
            };
            let key = import_rsa_public_key(&group.key.n, &group.key.e).unwrap();
            for test in group.tests {
                let outcome = verify(row.id, &key, Params::None, &test.msg, &test.sig);
                seen += assert_expected(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
            }
        }
    }
    assert!(seen > 3000, "{seen}");
}

#[test]
fn rsa_pss_verification_matches_wycheproof_vectors() {
    let mut seen = 0;
    for name in rsa_pss_verify::TestName::all() {
        for group in rsa_pss_verify::TestSet::load(name).unwrap().test_groups {
            let Some(message_hash) = hash(group.hash) else { continue };
            let Some(mgf) = group.mgf_hash.and_then(hash) else { continue };
            let Ok(key) = import_rsa_public_key(&group.key.n, &group.key.e) else { continue };
            let params = Params::Pss { hash: message_hash, mgf, salt_length: group.salt_size };
            for test in group.tests {
                let digest = message_hash.digest(&test.msg);
                let outcome = verify(CKM_RSA_PKCS_PSS, &key, params.clone(), &digest, &test.sig);
                seen += assert_expected(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
            }
        }
    }
    assert!(seen > 1000, "{seen}");
}

fn import_rsa_private_key(key: &::wycheproof::RsaPrivate) -> Arc<Key> {
    let parts: [(u64, &[u8]); 8] = [
        (CKA_MODULUS, &key.n),
        (CKA_PUBLIC_EXPONENT, &key.e),
        (CKA_PRIVATE_EXPONENT, &key.d),
        (CKA_PRIME_1, &key.p),
        (CKA_PRIME_2, &key.q),
        (CKA_EXPONENT_1, &key.d1),
        (CKA_EXPONENT_2, &key.d2),
        (CKA_COEFFICIENT, &key.c),
    ];
    import_key(CKO_PRIVATE_KEY, CKK_RSA, &parts).unwrap()
}

#[test]
#[ignore = "5 s without optimisation: ci/test slow-unit"]
fn rsa_oaep_ciphertexts() {
    let mut seen = 0;
    for name in rsa_oaep::TestName::all() {
        for group in rsa_oaep::TestSet::load(name).unwrap().test_groups {
            let (Some(hash), Some(mgf)) = (hash(group.hash), hash(group.mgf_hash)) else { continue };
            let key = import_rsa_private_key(&group.key);
            for test in group.tests {
                let params = Params::Oaep { hash, mgf, label: test.label.to_vec() };
                let outcome = decrypt(CKM_RSA_PKCS_OAEP, &key, params, &test.ct);
                seen += assert_expected(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
                assert!(outcome.is_err() || outcome.as_ref() == Ok(&*test.pt), "{name:?} {}", test.tc_id);
            }
        }
    }
    assert!(seen > 700, "{seen}");
}

/// Bad padding yields pseudorandom bytes (implicit rejection), because an error would be a padding oracle. Only a
/// ciphertext of the wrong length, or one that is not less than the modulus, is rejected.
#[test]
fn rsa_pkcs1_decryption_matches_wycheproof_vectors() {
    for name in rsa_pkcs1_decrypt::TestName::all() {
        for group in rsa_pkcs1_decrypt::TestSet::load(name).unwrap().test_groups {
            let key = import_rsa_private_key(&group.key);
            for test in group.tests {
                let outcome = decrypt(CKM_RSA_PKCS, &key, Params::None, &test.ct);
                let context = format!("{name:?} {}", test.tc_id);
                match (test.result, outcome) {
                    (TestResult::Invalid, Ok(noise)) => {
                        assert!(noise.is_empty() || noise != *test.pt, "{context}");
                    }
                    (TestResult::Invalid, Err(error)) => {
                        let whole = test.ct.len() == key.size() as usize / 8;
                        let expected =
                            if whole { Error::EncryptedDataInvalid } else { Error::EncryptedDataLenRange };
                        assert_eq!(error, expected, "{context}");
                    }
                    (_, outcome) => assert_eq!(outcome.as_ref(), Ok(&*test.pt), "{context}"),
                }
            }
        }
    }
}
