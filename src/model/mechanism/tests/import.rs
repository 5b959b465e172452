//! Tests of key import: completing, normalising and rejecting key material.

use super::super::import::parse_key_material;
use super::*;
use crate::object::rules;
use strongroom_crypto::{Curve, Edwards, Montgomery};

const RSA_COMPONENT_ATTRIBUTES: [u64; 8] = [
    CKA_MODULUS,
    CKA_PUBLIC_EXPONENT,
    CKA_PRIVATE_EXPONENT,
    CKA_PRIME_1,
    CKA_PRIME_2,
    CKA_EXPONENT_1,
    CKA_EXPONENT_2,
    CKA_COEFFICIENT,
];

/// Imports the RSA test key with the components in `changes` replaced. An empty replacement omits the component.
fn import_rsa(changes: &[(u64, &[u8])]) -> Result<Arc<Key>> {
    let object = RSA_TEST_KEY_PAIR.1.object();
    let part = |kind: &u64| {
        let changed = changes.iter().find(|(changed, _)| changed == kind);
        (*kind, changed.map_or_else(|| object.material_for_test(*kind), |(_, bytes)| *bytes))
    };
    let parts: Vec<_> =
        RSA_COMPONENT_ATTRIBUTES.iter().map(part).filter(|(_, bytes)| !bytes.is_empty()).collect();
    import_key(CKO_PRIVATE_KEY, CKK_RSA, &parts)
}

fn assert_signs(private: &Arc<Key>) {
    let signature = sign(CKM_SHA256_RSA_PKCS, private, Params::None, b"data").unwrap();
    assert_eq!(verify(CKM_SHA256_RSA_PKCS, &RSA_TEST_KEY_PAIR.0, Params::None, b"data", &signature), Ok(()));
}

#[test]
fn missing_rsa_crt_components_are_computed() {
    let own = RSA_TEST_KEY_PAIR.1.object();
    for absent in [
        &RSA_COMPONENT_ATTRIBUTES[3..],
        &RSA_COMPONENT_ATTRIBUTES[5..],
        &RSA_COMPONENT_ATTRIBUTES[7..],
        &RSA_COMPONENT_ATTRIBUTES[4..6],
    ] {
        let key = import_rsa(&absent.iter().map(|kind| (*kind, &[][..])).collect::<Vec<_>>()).unwrap();
        assert_signs(&key);
        let primes =
            [key.object().material_for_test(CKA_PRIME_1), key.object().material_for_test(CKA_PRIME_2)];
        assert!(
            primes.contains(&own.material_for_test(CKA_PRIME_1))
                && primes.contains(&own.material_for_test(CKA_PRIME_2))
        );
        for kind in RSA_COMPONENT_ATTRIBUTES {
            assert!(!key.object().material_for_test(kind).is_empty(), "{kind:#x}");
        }
    }
    let padded = [&[0, 0], own.material_for_test(CKA_PRIME_2)].concat();
    let key = import_rsa(&[(CKA_PRIME_2, &padded)]).unwrap();
    assert_eq!(key.object().material_for_test(CKA_PRIME_2), own.material_for_test(CKA_PRIME_2));
    assert_signs(&key);
    assert_eq!(
        key.object().bytes(CKA_PUBLIC_KEY_INFO),
        RSA_TEST_KEY_PAIR.0.object().bytes(CKA_PUBLIC_KEY_INFO)
    );
}

#[test]
fn rsa_primes_may_come_in_either_order() {
    let own = RSA_TEST_KEY_PAIR.1.object();
    let swapped = [
        (CKA_PRIME_1, own.material_for_test(CKA_PRIME_2)),
        (CKA_PRIME_2, own.material_for_test(CKA_PRIME_1)),
        (CKA_EXPONENT_1, own.material_for_test(CKA_EXPONENT_2)),
        (CKA_EXPONENT_2, own.material_for_test(CKA_EXPONENT_1)),
        (CKA_COEFFICIENT, &[]),
    ];
    assert_signs(&import_rsa(&swapped).unwrap());
    // With the primes swapped, the original CRT coefficient is wrong, so the import fails.
    assert_eq!(import_rsa(&swapped[..4]).err(), Some(Error::AttributeValueInvalid));
}

#[test]
fn inconsistent_rsa_components_are_rejected() {
    let own = RSA_TEST_KEY_PAIR.1.object();
    for kind in RSA_COMPONENT_ATTRIBUTES {
        let mut changed = own.material_for_test(kind).to_vec();
        *changed.last_mut().unwrap() ^= 2;
        let refused = import_rsa(&[(kind, &changed)]);
        assert_eq!(refused.err(), Some(Error::AttributeValueInvalid), "{kind:#x}");
    }
    let mut stray = own.material_for_test(CKA_PRIME_1).to_vec();
    stray[0] ^= 1;
    let refused = import_rsa(&[(CKA_PRIME_1, &stray), (CKA_COEFFICIENT, &[])]);
    assert_eq!(refused.err(), Some(Error::AttributeValueInvalid));
}

/// PKCS#11 requires only the modulus and the private exponent to import an RSA private key.
#[test]
fn rsa_keys_need_no_public_exponent() {
    let own = RSA_TEST_KEY_PAIR.1.object();
    let bare = &RSA_COMPONENT_ATTRIBUTES[3..].iter().map(|kind| (*kind, &[][..])).collect::<Vec<_>>();
    for left_out in [&[][..], bare] {
        let key = import_rsa(&[left_out, &[(CKA_PUBLIC_EXPONENT, &[][..])]].concat()).unwrap();
        assert_eq!(key.object().bytes(CKA_PUBLIC_EXPONENT), own.bytes(CKA_PUBLIC_EXPONENT));
        assert_eq!(key.object().bytes(CKA_PUBLIC_KEY_INFO), own.bytes(CKA_PUBLIC_KEY_INFO));
    }
    let mut changed = own.material_for_test(CKA_PRIVATE_EXPONENT).to_vec();
    changed[9] ^= 1;
    let refused = import_rsa(&[(CKA_PUBLIC_EXPONENT, &[]), (CKA_PRIVATE_EXPONENT, &changed)]);
    assert_eq!(refused.err(), Some(Error::TemplateIncomplete));
}

#[test]
fn rsa_public_keys_must_have_1024_to_8192_bits() {
    let import = |modulus: &[u8], exponent: &[u8]| {
        import_key(CKO_PUBLIC_KEY, CKK_RSA, &[(CKA_MODULUS, modulus), (CKA_PUBLIC_EXPONENT, exponent)])
    };
    for (length, fits) in [(64, false), (127, false), (128, true), (1024, true), (1025, false)] {
        let result = import(&vec![0xff; length], &[1, 0, 1]);
        let expected = if fits { None } else { Some(Error::AttributeValueInvalid) };
        assert_eq!(result.err(), expected, "{length} bytes");
    }
    let key = import(&[&[0][..], &[0xff; 128]].concat(), &[0, 3]).unwrap();
    assert_eq!(key.object().number(CKA_MODULUS_BITS), Some(1024), "leading zeros");
}

#[test]
fn ec_scalars_are_padded_to_field_length() {
    for curve in Curve::ALL {
        let import = |scalar: &[u8]| {
            import_key(CKO_PRIVATE_KEY, CKK_EC, &[(CKA_EC_PARAMS, curve.oid_der()), (CKA_VALUE, scalar)])
        };
        let mut full = vec![0; curve.field_length()];
        full[curve.field_length() - 1] = 5;
        for scalar in [&[5][..], &[0, 0, 5], &full, &[&[0; 9], &full[..]].concat()] {
            let key = import(scalar).unwrap();
            assert_eq!(key.value(), full);
            let signature = sign(CKM_ECDSA, &key, Params::None, &[1; 20]).unwrap();
            let point = key.object().bytes(CKA_EC_POINT);
            let public = import_key(
                CKO_PUBLIC_KEY,
                CKK_EC,
                &[(CKA_EC_PARAMS, curve.oid_der()), (CKA_EC_POINT, point)],
            )
            .unwrap();
            assert_eq!(verify(CKM_ECDSA, &public, Params::None, &[1; 20], &signature), Ok(()));
            let info = public.object().bytes(CKA_PUBLIC_KEY_INFO);
            assert_eq!(key.object().bytes(CKA_PUBLIC_KEY_INFO), info);
        }
        for bad in [&[][..], &[0], &vec![0xff; curve.field_length()], &vec![1; curve.field_length() + 1]] {
            assert_eq!(import(bad).err(), Some(Error::AttributeValueInvalid), "{curve:?} {bad:?}");
        }
    }
}

#[test]
fn ec_points_import_as_der_raw_or_compressed() {
    for curve in Curve::ALL {
        let (made, private) = generate_ec_pair(curve);
        let params = (CKA_EC_PARAMS, curve.oid_der());
        let import = |point: &[u8]| import_key(CKO_PUBLIC_KEY, CKK_EC, &[params, (CKA_EC_POINT, point)]);
        let standard = made.object().bytes(CKA_EC_POINT);
        let length = 1 + 2 * curve.field_length();
        let raw = &standard[standard.len() - length..];
        let compressed = [&[2 + (raw[length - 1] & 1)], &raw[1..1 + curve.field_length()]].concat();
        for point in [standard, raw, &compressed] {
            assert_eq!(import(point).unwrap().object().bytes(CKA_EC_POINT), standard, "{curve:?}");
        }
        let mut off_curve = raw.to_vec();
        off_curve[length - 1] ^= 1;
        for bad in [&off_curve[..], &raw[1..], &standard[..standard.len() - 1], &[], &[0], &[4, 1, 0]] {
            assert_eq!(import(bad).err(), Some(Error::AttributeValueInvalid), "{curve:?} {bad:?}");
        }
        // A CKA_EC_POINT that is supplied with a private key must match that key.
        let (other, _) = generate_ec_pair(curve);
        for (point, taken) in [(raw, true), (other.object().bytes(CKA_EC_POINT), false)] {
            let parts = [params, (CKA_VALUE, private.value()), (CKA_EC_POINT, point)];
            let expected = if taken { None } else { Some(Error::AttributeValueInvalid) };
            assert_eq!(import_key(CKO_PRIVATE_KEY, CKK_EC, &parts).err(), expected);
        }
    }
    let unknown =
        import_key(CKO_PUBLIC_KEY, CKK_EC, &[(CKA_EC_PARAMS, &[6, 1, 42]), (CKA_EC_POINT, &[4; 65])]);
    assert_eq!(unknown.err(), Some(Error::CurveNotSupported));
}

#[test]
fn raw_edwards_point_with_der_like_prefix_is_accepted() {
    let params = (CKA_EC_PARAMS, strongroom_crypto::Edwards::Ed25519.oid_der());
    let import = |point: &[u8]| import_key(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &[params, (CKA_EC_POINT, point)]);
    // A raw 32-byte point may begin with 04 1e, which looks like the header of a 30-byte DER OCTET STRING.
    let mut raw = vec![4, 30];
    raw.resize(32, 0);
    let on_curve = (0..=255).find(|byte| {
        raw[31] = byte & 0x7f;
        raw[30] = *byte;
        strongroom_crypto::ed25519::PublicKey::new(&raw).is_ok()
    });
    assert!(on_curve.is_some());
    let standard = [&[4, 32], &raw[..]].concat();
    for point in [&raw, &standard] {
        assert_eq!(import(point).unwrap().object().bytes(CKA_EC_POINT), standard);
    }
    for bad in [&raw[..31], &standard[..33], &[], &[standard.clone(), vec![0]].concat()] {
        assert_eq!(import(bad).err(), Some(Error::AttributeValueInvalid));
    }
    for bad in [&[][..], &[1; 31], &[1; 33], &[1; 64]] {
        let refused = import_key(CKO_PRIVATE_KEY, CKK_EC_EDWARDS, &[params, (CKA_VALUE, bad)]);
        assert_eq!(refused.err(), Some(Error::AttributeValueInvalid));
    }
    let parts = [params, (CKA_VALUE, &[1; 32]), (CKA_EC_POINT, &standard)];
    let stray = import_key(CKO_PRIVATE_KEY, CKK_EC_EDWARDS, &parts);
    assert_eq!(stray.err(), Some(Error::AttributeValueInvalid));
}

#[test]
fn check_values_match_the_standard() {
    let check = |key: Arc<Key>| rules::read(key.object(), CKA_CHECK_VALUE).unwrap().to_c().to_vec();
    // FIPS 197: AES-128 of a zero block under a zero key begins 66e94bd4.
    assert_eq!(check(aes_key(&[0; 16])), hex("66e94b"));
    // SHA-1 of "abc" begins a9993e36.
    assert_eq!(check(secret_key(CKK_GENERIC_SECRET, b"abc")), hex("a9993e"));
    assert_eq!(check(secret_key(CKK_SHA256_HMAC, b"abc")), hex("a9993e"));
    assert_eq!(secret_key(CKK_SHA256_HMAC, b"abc").object().number(CKA_VALUE_LEN), Some(3));
    for (key_type, length) in [(CKK_GENERIC_SECRET, 0), (CKK_SHA_1_HMAC, (1 << 20) + 1), (CKK_RSA, 16)] {
        let refused = import_key(CKO_SECRET_KEY, key_type, &[(CKA_VALUE, &vec![1; length])]);
        assert_eq!(refused.err(), Some(Error::AttributeValueInvalid));
    }
}

#[test]
fn wrapped_key_encoding_round_trips() {
    let mut keys = vec![
        aes_key(&[7; 24]),
        secret_key(CKK_SHA3_256_HMAC, b"a key"),
        RSA_TEST_KEY_PAIR.1.clone(),
        super::dh::generate_dh_pair().1,
    ];
    keys.extend(Edwards::ALL.map(|curve| generate_edwards_pair(curve).1));
    keys.extend(Montgomery::ALL.map(|curve| generate_montgomery_pair(curve).1));
    keys.extend(Curve::ALL.into_iter().map(|curve| generate_ec_pair(curve).1));
    for key in keys {
        let (class, key_type) = (key.object().class(), key.object().key_type().unwrap());
        let bytes = encode_for_test(&key).unwrap();
        let back = key_with_material(
            object(class, key_type, &[]),
            parse_key_material(class, key_type, &bytes).unwrap(),
        );
        for (kind, value) in key.object().attributes() {
            // An unwrapped EC key names its curve by OID.
            if kind != CKA_EC_PARAMS {
                assert_eq!(back.object().get(kind), Some(value), "{key_type} {kind:#x}");
            }
        }
        assert_eq!(back.size(), key.size());
        if class == CKO_PRIVATE_KEY {
            let other = if key_type == CKK_RSA { CKK_EC } else { CKK_RSA };
            let refused = Some(Error::WrappedKeyInvalid);
            assert_eq!(parse_key_material(class, other, &bytes).err(), refused);
            assert_eq!(parse_key_material(class, key_type, &Secret::from(&bytes[1..])).err(), refused);
            let followed =
                |more: &[u8]| parse_key_material(class, key_type, &Secret::from([&bytes[..], more].concat()));
            assert!(followed(&[0; 7]).is_ok(), "SoftHSM2's");
            assert_eq!([followed(&[0; 8]), followed(&[1])].map(Result::err), [refused.clone(), refused]);
        }
    }
    assert_eq!(encode_for_test(&RSA_TEST_KEY_PAIR.0).err(), Some(Error::KeyNotWrappable));
    let public = parse_key_material(CKO_PUBLIC_KEY, CKK_RSA, &Secret::from(&[1][..]));
    assert_eq!(public.err(), Some(Error::TemplateInconsistent));
}

#[test]
fn importing_a_data_object_computes_no_key_attributes() {
    let data = Object::new(vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), (CKA_VALUE, Value::Bytes(vec![1]))]);
    assert_eq!(validate_import(&data), Ok(vec![]));
}
