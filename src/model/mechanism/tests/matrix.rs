//! Properties of every mechanism: single-part and multi-part results agree, operations round-trip, tampered signatures
//! fail, and a wrong parameter is rejected.

use super::sample_params::sample_params_for;
use super::*;
use crate::audit::SignatureWindow;
use strongroom_crypto::{Curve, Edwards, Montgomery};

/// Returns valid sample parameters for a mechanism.
fn params(row: &Mechanism) -> Params {
    sample_params_for(row, 0)
}

/// Returns test key pairs for a mechanism, each as (key to encrypt or verify, key to decrypt or sign).
fn keys(row: &Mechanism) -> Vec<(Arc<Key>, Arc<Key>)> {
    match row.keys[0] {
        CKK_RSA => vec![RSA_TEST_KEY_PAIR.clone()],
        CKK_EC => Curve::ALL.into_iter().map(generate_ec_pair).collect(),
        CKK_EC_EDWARDS => Edwards::ALL.map(generate_edwards_pair).into(),
        CKK_EC_MONTGOMERY => Montgomery::ALL.map(generate_montgomery_pair).into(),
        CKK_DH => vec![super::dh::generate_dh_pair()],
        CKK_ML_DSA => {
            [CKP_ML_DSA_44, CKP_ML_DSA_65, CKP_ML_DSA_87].map(super::ml_dsa::generate_ml_dsa_pair).into()
        }
        // Test only one SLH-DSA parameter set here. `slh_dsa.rs` in pkcs11-tests covers all of them.
        CKK_SLH_DSA => vec![super::slh_dsa::generate_slh_dsa_pair(CKP_SLH_DSA_SHA2_128F)],
        CKK_AES => {
            [16, 24, 32].map(|length| aes_key(&seeded_bytes(length, 5))).map(|k| (k.clone(), k)).into()
        }
        _ => {
            let length = |kind| match kind {
                CKK_AES | CKK_CHACHA20 => 32,
                CKK_DES3 => 24,
                CKK_AES_XTS => 64,
                _ => 40,
            };
            let both = |kind: &u64| secret_key(*kind, &seeded_bytes(length(*kind), *kind));
            row.keys.iter().map(both).map(|key| (key.clone(), key)).collect()
        }
    }
}

/// Returns input lengths that are valid for the mechanism.
fn sample_input_lengths(row: &Mechanism) -> &'static [usize] {
    match row.id {
        CKM_AES_ECB | CKM_AES_CBC | CKM_DES3_ECB | CKM_DES3_CBC => &[0, 16, 32, 208],
        CKM_AES_CTS | CKM_AES_XTS => &[16, 17, 31, 32, 300],
        CKM_AES_KEY_WRAP => &[16, 24, 64],
        CKM_AES_KEY_WRAP_PKCS7 => &[8, 15, 16, 20, 64],
        _ if row.name.ends_with("AES_KEY_WRAP_PKCS5_PAD") => &[8, 15, 16, 20, 64],
        _ if row.name.ends_with("AES_KEY_WRAP_NO_PAD") => &[16, 24, 64],
        _ if row.name.ends_with("AES_KEY_WRAP_ZERO_PAD") => &[1, 8, 20, 64],
        CKM_AES_KEY_WRAP_KWP | CKM_AES_KEY_WRAP_PAD => &[1, 8, 20, 64],
        CKM_RSA_PKCS_PSS | CKM_HASH_ML_DSA | CKM_HASH_SLH_DSA => &[32],
        _ if row.name == "CKM_STRONGROOM_ML_DSA_MU" => &[64],
        // Test only one length, because SLH-DSA is slow in unoptimised builds.
        _ if row.keys == [CKK_SLH_DSA] => &[300],
        CKM_RSA_AES_KEY_WRAP
        | CKM_ECDH_AES_KEY_WRAP
        | CKM_ECDH_COF_AES_KEY_WRAP
        | CKM_ECDH_X_AES_KEY_WRAP => &[1, 32, 1217],
        CKM_RSA_PKCS | CKM_RSA_PKCS_OAEP => &[0, 1, 100],
        CKM_RSA_X_509 => &[1, 200, 255],
        // Test fewer lengths, because each one runs on every curve.
        _ if row.keys == [CKK_EC] => &[0, 17, 300],
        _ => &[0, 1, 15, 16, 17, 64, 300],
    }
}

/// Returns whether the mechanism is deterministic: the same input always gives the same output.
fn is_deterministic(row: &Mechanism, direction: Direction) -> bool {
    let random_cipher = matches!(row.id, CKM_RSA_PKCS | CKM_RSA_PKCS_OAEP) && row.cipher.is_some();
    let random_signature = row.keys == [CKK_EC] || row.params == ParamShape::Pss;
    // This mechanism generates a random IV itself.
    let random_cipher = random_cipher || row.name == "CKM_CLOUDHSM_AES_GCM";
    !(random_signature || random_cipher && direction == Direction::Encrypt)
}

#[test]
fn ciphers_round_trip_single_and_multi_part() {
    for row in all() {
        let Some(cipher) = row.cipher else { continue };
        for (public, private) in keys(row) {
            for (seed, length) in (1..).zip(sample_input_lengths(row)) {
                let with = || sample_params_for(row, *length);
                let encryption = || cipher(Arc::clone(&public), with(), Direction::Encrypt);
                let decryption = || cipher(Arc::clone(&private), with(), Direction::Decrypt);
                let data = seeded_bytes(*length, seed);
                let sealed = run_single_part(encryption(), &data).unwrap();
                let parts = run_multi_part(encryption(), &data, seed).unwrap();
                if is_deterministic(row, Direction::Encrypt) {
                    assert_eq!(sealed, parts, "{} of {length} bytes", row.name);
                }
                for sealed in [sealed, parts] {
                    let opened = run_single_part(decryption(), &sealed).unwrap();
                    assert_eq!(opened, run_multi_part(decryption(), &sealed, seed).unwrap(), "{}", row.name);
                    // Raw RSA decryption returns the data left-padded with zeros to the length of the modulus.
                    let zeros = if row.id == CKM_RSA_X_509 { opened.len() - length } else { 0 };
                    assert_eq!(opened[zeros..], data, "{} of {length} bytes", row.name);
                    assert!(opened[..zeros].iter().all(|byte| *byte == 0));
                }
            }
        }
    }
}

#[test]
fn wrap_and_unwrap_round_trip() {
    for row in all() {
        let Some(wrap) = row.wrap else { continue };
        let unwrap = |key: &Arc<Key>, params, wrapped: &[u8]| match row.unwrap_implicit_reject {
            Some(unwrap) => unwrap(key, wrapped, &[]),
            None => row.unwrap.expect("what wraps unwraps")(key, params, wrapped),
        };
        for (public, private) in keys(row) {
            for length in sample_input_lengths(row) {
                let plain = seeded_bytes(*length, 3);
                let wrapped = wrap(&public, params(row), &plain).unwrap();
                assert_eq!(unwrap(&private, params(row), &wrapped).unwrap()[..], plain, "{}", row.name);
            }
        }
    }
}

#[test]
fn signatures_verify_single_and_multi_part() {
    for row in all() {
        let (Some(sign), Some(verify)) = (row.sign, row.verify) else { continue };
        for (public, private) in keys(row) {
            for (seed, length) in (1..).zip(sample_input_lengths(row)) {
                let data = seeded_bytes(*length, seed);
                let signature = run_single_part(sign(Arc::clone(&private), params(row)), &data).unwrap();
                let parts = run_multi_part(sign(Arc::clone(&private), params(row)), &data, seed).unwrap();
                if is_deterministic(row, Direction::Decrypt) {
                    assert_eq!(signature, parts, "{} of {length} bytes", row.name);
                }
                for signature in [signature, parts] {
                    check_verification(row, verify, &public, &data, &signature, seed);
                }
            }
        }
    }
}

/// Checks that a valid signature verifies, both single-part and multi-part. Also checks that verification fails for a
/// modified or truncated signature, and for different data.
fn check_verification(
    row: &Mechanism,
    verify: StartVerify,
    key: &Arc<Key>,
    data: &[u8],
    signature: &[u8],
    seed: u64,
) {
    let whole = |data: &[u8], signature: &[u8]| {
        verify(Arc::clone(key), params(row)).and_then(|mut verifier| verifier.one_shot(data, signature))
    };
    let context = format!("{} of {} bytes", row.name, data.len());
    assert_eq!(whole(data, signature), Ok(()), "{context}");
    let mut verifier = verify(Arc::clone(key), params(row)).unwrap();
    for piece in split_into_random_chunks(data, seed) {
        verifier.update(piece).unwrap();
    }
    assert_eq!(verifier.finish(signature), Ok(()), "{context}");
    for at in [0, signature.len() / 2, signature.len() - 1] {
        let mut changed = signature.to_vec();
        changed[at] ^= 1;
        assert_eq!(whole(data, &changed), Err(Error::SignatureInvalid), "{context}");
    }
    for wrong in [&signature[1..], &[signature, &[0]].concat(), &[]] {
        assert_eq!(whole(data, wrong), Err(Error::SignatureLenRange), "{context}");
    }
    let mut other = data.to_vec();
    if let Some(byte) = other.first_mut() {
        *byte ^= 1;
        assert_eq!(whole(&other, signature), Err(Error::SignatureInvalid), "{context}");
    }
}

#[test]
fn verify_recover_returns_the_signed_data() {
    let mut count = 0;
    for row in all() {
        let Some(recover) = row.recover else { continue };
        let sign = row.sign.expect("what is recovered was signed");
        for (public, private) in keys(row) {
            let recovered =
                |signature: &[u8]| run_single_part(recover(Arc::clone(&public), params(row)), signature);
            for (seed, length) in (1..).zip(sample_input_lengths(row)) {
                let data = seeded_bytes(*length, seed);
                let signature = run_single_part(sign(Arc::clone(&private), params(row)), &data).unwrap();
                let opened = recovered(&signature).unwrap();
                // Raw RSA verify-recover returns the data left-padded with zeros to the length of the modulus.
                let zeros = if row.id == CKM_RSA_X_509 { opened.len() - length } else { 0 };
                assert_eq!(opened[zeros..], data, "{} of {length} bytes", row.name);
                assert!(opened[..zeros].iter().all(|byte| *byte == 0));
                for wrong in [&signature[1..], &[&signature[..], &[0]].concat(), &[]] {
                    assert_eq!(recovered(wrong).err(), Some(Error::SignatureLenRange), "{}", row.name);
                }
                assert_eq!(recovered(&[0xff; 256]).err(), Some(Error::SignatureInvalid), "{}", row.name);
            }
            let wrong = recover(Arc::clone(&private), params(row));
            assert_eq!(wrong.err(), Some(Error::KeyTypeInconsistent), "{}", row.name);
        }
        count += 1;
    }
    assert!(count >= 2, "only {count} mechanisms");
}

#[test]
fn single_and_multi_part_digests_agree() {
    for row in all() {
        let Some(start) = row.digest else { continue };
        for (seed, length) in (1..).zip(sample_input_lengths(row)) {
            let data = seeded_bytes(*length, seed);
            let whole = run_single_part(start(params(row)), &data).unwrap();
            assert_eq!(whole, run_multi_part(start(params(row)), &data, seed).unwrap(), "{}", row.name);
        }
    }
}

#[test]
fn a_missing_parameter_is_refused() {
    for row in all() {
        let optional = matches!(
            row.params,
            ParamShape::None | ParamShape::OptionalIv(_) | ParamShape::Eddsa | ParamShape::SignContext
        );
        if optional || row.digest.is_some() {
            continue;
        }
        let refused = Some(Error::MechanismParamInvalid);
        let (public, private) = keys(row).remove(0);
        if let Some(cipher) = row.cipher {
            assert_eq!(
                cipher(Arc::clone(&public), Params::None, Direction::Encrypt).err(),
                refused,
                "{}",
                row.name
            );
            assert_eq!(
                cipher(Arc::clone(&private), Params::None, Direction::Decrypt).err(),
                refused,
                "{}",
                row.name
            );
        }
        if let (Some(sign), Some(verify)) = (row.sign, row.verify) {
            assert_eq!(sign(Arc::clone(&private), Params::None).err(), refused, "{}", row.name);
            assert_eq!(verify(Arc::clone(&public), Params::None).err(), refused, "{}", row.name);
        }
        if row.derive.is_some() {
            assert_eq!(derive_bytes(row, &private, &Params::None, None).err(), refused, "{}", row.name);
        }
    }
}

#[test]
fn swapped_public_and_private_keys_are_rejected() {
    for row in all() {
        let (Some(sign), Some(verify)) = (row.sign, row.verify) else { continue };
        let (public, private) = keys(row).remove(0);
        if !Arc::ptr_eq(&public, &private) {
            let wrong = Some(Error::KeyTypeInconsistent);
            assert_eq!(sign(Arc::clone(&public), params(row)).err(), wrong, "{}", row.name);
            assert_eq!(verify(Arc::clone(&private), params(row)).err(), wrong, "{}", row.name);
        }
    }
}

#[test]
fn generated_secrets_are_random_and_have_the_requested_length() {
    for row in all() {
        let Some(generate) = row.generate else { continue };
        // Triple DES keys have a fixed length, which the template does not specify.
        if row.id == CKM_DES3_KEY_GEN {
            continue;
        }
        let mut template = object(CKO_SECRET_KEY, row.keys[0], &[]);
        // ChaCha20 keys have a fixed length, so the template may omit CKA_VALUE_LEN.
        let incomplete = (row.id != CKM_CHACHA20_KEY_GEN).then_some(Error::TemplateIncomplete);
        assert_eq!(generate(params(row), &template).err(), incomplete, "{}", row.name);
        for wrong in [0, u64::MAX, (1 << 20) + 1] {
            template.set(CKA_VALUE_LEN, Value::Ulong(wrong));
            assert_eq!(generate(params(row), &template).err(), Some(Error::KeySizeRange), "{}", row.name);
        }
        template.set(CKA_VALUE_LEN, Value::Ulong(32));
        let value = || Value::Secret(generate(params(row), &template).unwrap());
        let made = || key_with_material(template.clone(), vec![(CKA_VALUE, value())]);
        assert_eq!((made().value().len(), made().size()), (32, 32), "{}", row.name);
        // Only PBKDF2 is deterministic: the same password gives the same key.
        assert_eq!(made().value() == made().value(), row.id == CKM_PKCS5_PBKD2, "{}", row.name);
    }
}

#[test]
fn different_messages_give_different_signature_windows() {
    for row in all() {
        let Some(sign) = row.sign else { continue };
        for (_, private) in keys(row).into_iter().filter(|(_, key)| key.class() == CKO_PRIVATE_KEY) {
            let length = sample_input_lengths(row).last().copied().unwrap();
            let windows = [1, 2].map(|seed| {
                let signer = sign(Arc::clone(&private), params(row));
                SignatureWindow::of(row, &run_single_part(signer, &seeded_bytes(length, seed)).unwrap())
            });
            match windows {
                [Some(one), Some(other)] => {
                    assert!(one.start != other.start && one.hash != other.hash, "{}", row.name)
                }
                _ => assert_eq!(row.id, CKM_RSA_X_509),
            }
            assert!(row.id != CKM_RSA_X_509 || windows == [None; 2]);
        }
    }
}
