//! Tests of the elliptic curve mechanisms: published EdDSA signatures, key agreement, key generation, and invalid
//! input.

use super::*;
use strongroom_crypto::der::{self, OCTET_STRING};
use strongroom_crypto::derive::{self, AgreementKdf};
use strongroom_crypto::{Curve, Hash};

fn build_ecdh_params(kdf: Option<Hash>, shared: &[u8], public: &[u8]) -> Params {
    Params::Ecdh { kdf: kdf.map(AgreementKdf::X963), shared: shared.to_vec(), public: public.to_vec() }
}

/// The octets inside a public key's CKA_EC_POINT.
fn public_point_bytes(key: &Key) -> Vec<u8> {
    der::DerReader::new(key.object().bytes(CKA_EC_POINT)).take(OCTET_STRING).unwrap().to_vec()
}

fn derive_shared_secret(key: &Arc<Key>, params: Params, length: Option<usize>) -> Result<Secret> {
    derive_bytes(find(CKM_ECDH1_DERIVE)?, key, &params, length)
}

#[test]
fn both_parties_derive_the_same_secret() {
    for curve in Curve::ALL {
        let ((our_public, our_private), (their_public, their_private)) =
            (generate_ec_pair(curve), generate_ec_pair(curve));
        let secret = derive_shared_secret(
            &our_private,
            build_ecdh_params(None, b"", &public_point_bytes(&their_public)),
            None,
        )
        .unwrap();
        assert_eq!(secret.len(), curve.field_length());
        let point = our_public.object().bytes(CKA_EC_POINT);
        assert_eq!(
            derive_shared_secret(&their_private, build_ecdh_params(None, b"", point), None).unwrap(),
            secret,
            "{curve:?}"
        );
        let cofactor = find(CKM_ECDH1_COFACTOR_DERIVE).unwrap();
        assert_eq!(
            derive_bytes(cofactor, &their_private, &build_ecdh_params(None, b"", point), None).unwrap(),
            secret
        );
        // A shorter derived key drops the secret's leading bytes. Requesting a key longer than the secret fails.
        let short =
            derive_shared_secret(&their_private, build_ecdh_params(None, b"", point), Some(16)).unwrap();
        assert_eq!(short[..], secret[secret.len() - 16..]);
        let long =
            derive_shared_secret(&their_private, build_ecdh_params(None, b"", point), Some(secret.len() + 1));
        assert_eq!(long.err(), Some(Error::KeySizeRange));
        for hash in Hash::ALL {
            let made = derive_shared_secret(
                &their_private,
                build_ecdh_params(Some(hash), b"info", point),
                Some(100),
            )
            .unwrap();
            assert_eq!(made, derive::x963(hash, &secret, b"info", 100));
            let whole = derive_shared_secret(&their_private, build_ecdh_params(Some(hash), b"", point), None)
                .unwrap();
            assert_eq!(whole, derive::x963(hash, &secret, b"", hash.length()));
        }
    }
}

#[test]
fn invalid_peer_points_are_rejected() {
    let (public, private) = generate_ec_pair(Curve::P256);
    let point = public_point_bytes(&public);
    let mut off_curve = point.clone();
    off_curve[64] ^= 1;
    let (other, _) = generate_ec_pair(Curve::Secp256k1);
    let (longer, _) = generate_ec_pair(Curve::P384);
    let (other, longer) = (public_point_bytes(&other), public_point_bytes(&longer));
    // The hybrid point encoding of X9.62, which contains both y and its parity.
    let hybrid = [&[6 + (point[64] & 1)], &point[1..]].concat();
    for bad in [&off_curve[..], &point[1..], &point[..64], &[], &[0], &other, &longer, &hybrid] {
        let refused = derive_shared_secret(&private, build_ecdh_params(None, b"", bad), None);
        assert_eq!(refused.err(), Some(Error::MechanismParamInvalid), "{bad:?}");
    }
    let shared = derive_shared_secret(&private, build_ecdh_params(None, b"info", &point), None);
    assert_eq!(shared.err(), Some(Error::MechanismParamInvalid));
    let compressed = [&[2 + (point[64] & 1)], &point[1..33]].concat();
    assert_eq!(
        derive_shared_secret(&private, build_ecdh_params(None, b"", &compressed), None),
        derive_shared_secret(&private, build_ecdh_params(None, b"", &point), None)
    );
}

#[test]
fn hashed_ecdsa_equals_raw_ecdsa_over_the_digest() {
    for curve in Curve::ALL {
        let (public, private) = generate_ec_pair(curve);
        let signature = sign(CKM_ECDSA_SHA512, &private, Params::None, b"data").unwrap();
        assert_eq!(signature.len(), 2 * curve.field_length());
        let digest = digest(CKM_SHA512, b"data");
        assert_eq!(verify(CKM_ECDSA, &public, Params::None, &digest, &signature), Ok(()), "{curve:?}");
        let signature = sign(CKM_ECDSA, &private, Params::None, &digest).unwrap();
        assert_eq!(verify(CKM_ECDSA_SHA512, &public, Params::None, b"data", &signature), Ok(()));
        assert!(verify(CKM_ECDSA_SHA3_512, &public, Params::None, b"data", &signature).is_err());
        let zero = vec![0; signature.len()];
        assert_eq!(verify(CKM_ECDSA, &public, Params::None, &digest, &zero), Err(Error::SignatureInvalid));
    }
}

#[test]
fn curves_are_selected_by_oid_or_name() {
    let generate = |params: &[u8]| {
        generate_pair(CKM_EC_KEY_PAIR_GEN, object(CKO_PUBLIC_KEY, CKK_EC, &[(CKA_EC_PARAMS, params)]))
    };
    for curve in Curve::ALL {
        let (public, private) = generate(curve.oid_der()).unwrap();
        assert_eq!((public.size(), private.size()), (curve.bits().into(), curve.bits().into()));
        assert_eq!(private.object().bytes(CKA_EC_PARAMS), curve.oid_der());
        assert_eq!(private.value().len(), curve.field_length());
    }
    let (public, private) = generate(b"\x13\x09secp256r1").unwrap();
    assert_eq!(private.object().bytes(CKA_EC_PARAMS), b"\x13\x09secp256r1");
    let signature = sign(CKM_ECDSA, &private, Params::None, &[1; 32]).unwrap();
    assert_eq!(verify(CKM_ECDSA, &public, Params::None, &[1; 32], &signature), Ok(()));
    let (_, private) = generate(b"\x13\x0fbrainpoolP384r1").unwrap();
    assert_eq!(private.size(), 384);
    // brainpoolP256t1 is a valid but unsupported curve; an empty or truncated value names no curve.
    let twisted = hex("06092b2403030208010108");
    assert_eq!(generate(&twisted).err(), Some(Error::CurveNotSupported));
    assert_eq!(generate(b"\x13\x09curve0815").err(), Some(Error::CurveNotSupported));
    assert_eq!(generate(&[]).err(), Some(Error::DomainParamsInvalid));
    assert_eq!(generate(&twisted[..5]).err(), Some(Error::DomainParamsInvalid));
    assert_eq!(generate(&[0x30, 0]).err(), Some(Error::DomainParamsInvalid));
}

#[test]
fn ed25519_matches_rfc8032_test_vector_2() {
    let seed = hex("4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb");
    let point = hex("3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c");
    let signature = hex("92a009a9f0d4cab8720e820b5f642540a2b27b5416503f8fb3762223ebdb69da
                         085ac1e43e15996e458f3613d0f11d8c387b2eaeb4302aeeb00d291612bb0c00");
    let params = b"\x13\x0cedwards25519";
    let private =
        import_key(CKO_PRIVATE_KEY, CKK_EC_EDWARDS, &[(CKA_EC_PARAMS, params), (CKA_VALUE, &seed)]).unwrap();
    let public =
        import_key(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &[(CKA_EC_PARAMS, params), (CKA_EC_POINT, &point)])
            .unwrap();
    assert_eq!(public_point_bytes(&private), point);
    assert_eq!(public.object().bytes(CKA_EC_POINT), private.object().bytes(CKA_EC_POINT));
    let plain = Params::Eddsa { prehash: false, context: vec![] };
    for params in [Params::None, plain] {
        assert_eq!(sign(CKM_EDDSA, &private, params.clone(), &[0x72]).unwrap(), signature);
        assert_eq!(verify(CKM_EDDSA, &public, params, &[0x72], &signature), Ok(()));
    }
    for prehash in [true, false] {
        let refused = sign(CKM_EDDSA, &private, Params::Eddsa { prehash, context: vec![1; 256] }, &[0x72]);
        assert_eq!(refused.err(), Some(Error::MechanismParamInvalid));
    }
}

/// Checks the vectors of RFC 8032 §7.2 (context `foo`) and §7.3. A signature must not verify under a different EdDSA
/// variant or context.
#[test]
fn ed25519ctx_and_ed25519ph_match_rfc8032() {
    let with_context = Params::Eddsa { prehash: false, context: b"foo".to_vec() };
    let cases = [
        (
            "0305334e381af78f141cb666f6199f57bc3495335a256a95bd2a55bf546663f6",
            "f726936d19c800494e3fdaff20b276a8",
            with_context.clone(),
            "55a4cc2f70a54e04288c5f4cd1e45a7bb520b36292911876cada7323198dd87a
             8b36950b95130022907a7fb7c4e9b2d5f6cca685a587b4b21f4b888e4e7edb0d",
        ),
        (
            "833fe62409237b9d62ec77587520911e9a759cec1d19755b7da901b96dca3d42",
            "616263",
            Params::Eddsa { prehash: true, context: vec![] },
            "98a70222f0b8121aa9d30f813d683f809e462b469c7ff87639499bb94e6dae41
             31f85042463c2a355a2003d062adf5aaa10b8c61e636062aaad11c2a26083406",
        ),
    ];
    let others = [
        Params::None,
        Params::Eddsa { prehash: false, context: b"bar".to_vec() },
        Params::Eddsa { prehash: true, context: b"foo".to_vec() },
    ];
    for (seed, message, params, signature) in cases {
        let parts =
            [(CKA_EC_PARAMS, strongroom_crypto::Edwards::Ed25519.oid_der()), (CKA_VALUE, &hex(seed)[..])];
        let private = import_key(CKO_PRIVATE_KEY, CKK_EC_EDWARDS, &parts).unwrap();
        let parts = [parts[0], (CKA_EC_POINT, &public_point_bytes(&private)[..])];
        let public = import_key(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &parts).unwrap();
        let (message, signature) = (hex(message), hex(signature));
        let signed = sign(CKM_EDDSA, &private, params.clone(), &message);
        if !strongroom_crypto::HAS_AWS_LC && params == with_context {
            // The build without AWS-LC does not support Ed25519ctx.
            assert_eq!(signed.err(), Some(Error::MechanismParamInvalid));
            continue;
        }
        assert_eq!(signed.unwrap(), signature);
        assert_eq!(verify(CKM_EDDSA, &public, params, &message, &signature), Ok(()));
        for other in others.clone() {
            let outcome = verify(CKM_EDDSA, &public, other.clone(), &message, &signature);
            assert!(outcome.is_err(), "{other:?}");
        }
    }
}

#[test]
fn edwards_curves_are_selected_by_oid_or_name() {
    let generate = |params: &[u8]| {
        let template = object(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &[(CKA_EC_PARAMS, params)]);
        generate_pair(CKM_EC_EDWARDS_KEY_PAIR_GEN, template)
    };
    let named = |params: &'static str, size| (hex(params), size);
    for (params, size) in [
        named("06032b6570", 255),
        (b"\x13\x0cedwards25519".to_vec(), 255),
        (b"\x13\x07Ed25519".to_vec(), 255),
        named("06032b6571", 448),
        (b"\x13\x0aedwards448".to_vec(), 448),
    ] {
        let (public, private) = generate(&params).unwrap();
        assert_eq!((private.object().bytes(CKA_EC_PARAMS), private.size()), (&params[..], size));
        let signature = sign(CKM_EDDSA, &private, Params::None, b"data").unwrap();
        assert_eq!(verify(CKM_EDDSA, &public, Params::None, b"data", &signature), Ok(()));
    }
    // X25519 is not a signature curve.
    assert_eq!(generate(&hex("06032b656e")).err(), Some(Error::CurveNotSupported));
    assert_eq!(generate(b"\x13\x0aedwards521").err(), Some(Error::CurveNotSupported));
    assert_eq!(generate(b"Ed25519").err(), Some(Error::DomainParamsInvalid));
}

/// Checks the vectors of RFC 8032 §7.4 (context `foo`) and §7.5.
#[test]
fn ed448_context_and_ed448ph_match_rfc8032() {
    let prehash = |context: &[u8]| Params::Eddsa { prehash: true, context: context.to_vec() };
    let with_hash =
        "833fe62409237b9d62ec77587520911e9a759cec1d19755b7da901b96dca3d42ef7822e0d5104127dc05d6dbefde69e3
        ab2cec7c867c6e2c49";
    let cases = [
        (
            "c4eab05d357007c632f3dbb48489924d552b08fe0c353a0d4a1f00acda2c463afbea67c5e8d2877c5e3bc397a659949ef8021e95
             4e0a12274e",
            "03",
            Params::Eddsa { prehash: false, context: b"foo".to_vec() },
            "d4f8f6131770dd46f40867d6fd5d5055de43541f8c5e35abbcd001b32a89f7d2151f7647f11d8ca2ae279fb842d607217fce6e04
             2f6815ea000c85741de5c8da1144a6a1aba7f96de42505d7a7298524fda538fccbbb754f578c1cad10d54d0d5428407e85dcbc98
             a49155c13764e66c3c00",
        ),
        (
            with_hash,
            "616263",
            prehash(b""),
            "822f6901f7480f3d5f562c592994d9693602875614483256505600bbc281ae381f54d6bce2ea911574932f52a4e6cadd78769375
             ec3ffd1b801a0d9b3f4030cd433964b6457ea39476511214f97469b57dd32dbc560a9a94d00bff07620464a3ad203df7dc7ce360
             c3cd3696d9d9fab90f00",
        ),
        (
            with_hash,
            "616263",
            prehash(b"foo"),
            "c32299d46ec8ff02b54540982814dce9a05812f81962b649d528095916a2aa481065b1580423ef927ecf0af5888f90da0f6a9a85
             ad5dc3f280d91224ba9911a3653d00e484e2ce232521481c8658df304bb7745a73514cdb9bf3e15784ab71284f8d0704a608c54a
             6b62d97beb511d132100",
        ),
    ];
    for (seed, message, params, signature) in cases {
        let curve = (CKA_EC_PARAMS, strongroom_crypto::Edwards::Ed448.oid_der());
        let private = import_key(CKO_PRIVATE_KEY, CKK_EC_EDWARDS, &[curve, (CKA_VALUE, &hex(seed))]).unwrap();
        let point = public_point_bytes(&private);
        let public = import_key(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &[curve, (CKA_EC_POINT, &point)]).unwrap();
        let (message, signature) = (hex(message), hex(signature));
        assert_eq!(sign(CKM_EDDSA, &private, params.clone(), &message).unwrap(), signature);
        assert_eq!(verify(CKM_EDDSA, &public, params, &message, &signature), Ok(()));
        for other in [Params::None, prehash(b"bar")] {
            assert_eq!(verify(CKM_EDDSA, &public, other, &message, &signature), Err(Error::SignatureInvalid));
        }
    }
}

/// Anyone can forge signatures for a public key of small order. The Ed448 points tested are (0, 1), (0, -1) and (1, 0).
#[test]
fn ed448_keys_of_small_order_are_refused() {
    let curve = (CKA_EC_PARAMS, strongroom_crypto::Edwards::Ed448.oid_der());
    let mut one = [0; 57];
    one[0] = 1;
    let mut minus_one = [0xff; 57];
    (minus_one[0], minus_one[28], minus_one[56]) = (0xfe, 0xfe, 0);
    for point in [one, minus_one, [0; 57]] {
        let refused = import_key(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &[curve, (CKA_EC_POINT, &point)]);
        assert_eq!(refused.err(), Some(Error::AttributeValueInvalid), "{point:x?}");
    }
}
