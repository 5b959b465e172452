//! Attacks with invalid keys: points off the curve, mismatched key pairs, and deliberately weak RSA keys.

use super::{AttackSession, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::derivation::ecdh;
use pkcs11_tests::keys::{
    Attribute, ED448, ED25519, P256, RSA_KEY_COMPONENTS, X448, X25519, bytes, no, number, yes,
};
use pkcs11_tests::vectors;

fn ec_public_key_template(key_type: CK_KEY_TYPE, params: &[u8], point: &[u8]) -> Vec<Attribute> {
    let class = [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, key_type)];
    let length = if point.len() < 0x80 { vec![point.len() as u8] } else { vec![0x81, point.len() as u8] };
    let octets = [&[4][..], &length, point].concat();
    [&class[..], &[bytes(CKA_EC_PARAMS, params), bytes(CKA_EC_POINT, &octets)]].concat()
}

/// Invalid-curve attack: ECDH with points that are not on the curve reveals the private key piece by piece (Biehl,
/// Meyer, Müller 2000; Jager, Schwenk, Somorovsky 2015).
#[test]
fn points_off_the_curve_are_rejected() {
    let at = AttackSession::strict();
    let pair = at.module.generate_ec_pair(at.session, P256);
    let good = at.attribute(pair.public, CKA_EC_POINT).expect("point")[2..].to_vec();
    let mut off = good.clone();
    off[64] ^= 1;
    // The invalid points are: off the curve, the identity, all zeros, of P-384's length, and with coordinates outside
    // the field.
    let wrong = [off, vec![0], [&[4][..], &[0; 64]].concat(), vec![4; 97], [&[4][..], &[0xff; 64]].concat()];
    for point in &wrong {
        let taken = at.module.create(at.session, &ec_public_key_template(CKK_EC, P256, point));
        assert_eq!(taken, Err(CKR_ATTRIBUTE_VALUE_INVALID), "{} bytes", point.len());
        let with = ecdh(CKM_ECDH1_DERIVE, CKD_NULL, b"", point);
        let derived = at.module.derive_secret_value(at.session, with, pair.private, 32);
        assert_eq!(derived, Err(CKR_MECHANISM_PARAM_INVALID), "{} bytes", point.len());
    }
    at.module
        .create(at.session, &ec_public_key_template(CKK_EC, P256, &good))
        .expect("valid input should be accepted");
    let with = ecdh(CKM_ECDH1_DERIVE, CKD_NULL, b"", &good);
    at.module
        .derive_secret_value(at.session, with, pair.private, 32)
        .expect("valid input should be accepted");
}

/// Public keys of small order must be rejected, because they give predictable shared secrets and forgeable signatures
/// (RFC 7748 §6.1; Chalkias and others 2020).
#[test]
fn small_order_points_are_rejected() {
    let at = AttackSession::strict();
    let one = |length| (0..length).map(|index| u8::from(index == 0)).collect::<Vec<u8>>();
    for (key_type, params, small) in [
        (CKK_EC_MONTGOMERY, X25519, vec![0; 32]),
        (CKK_EC_MONTGOMERY, X25519, one(32)),
        (CKK_EC_MONTGOMERY, X448, vec![0; 56]),
        (CKK_EC_MONTGOMERY, X448, one(56)),
        (CKK_EC_EDWARDS, ED25519, one(32)),
        (CKK_EC_EDWARDS, ED448, one(57)),
    ] {
        let taken = at.module.create(at.session, &ec_public_key_template(key_type, params, &small));
        assert_eq!(taken, Err(CKR_ATTRIBUTE_VALUE_INVALID), "{key_type}");
    }
    let pair = at.module.generate_x25519_pair(at.session);
    let own = at.attribute(pair.public, CKA_EC_POINT).expect("point")[2..].to_vec();
    at.module
        .create(at.session, &ec_public_key_template(CKK_EC_MONTGOMERY, X25519, &own))
        .expect("valid input should be accepted");
}

/// Small-subgroup attacks (Lim and Lee 1997, van Oorschot and Wiener 1996) use a public value of small order, or a
/// group with many small subgroups.
#[test]
fn dh_small_subgroup_values_are_rejected() {
    let (at, prime) = (AttackSession::strict(), vectors::ffdhe2048());
    let create = |prime: &[u8], base: &[u8], value: &[u8]| {
        let class = [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_DH)];
        let group = [bytes(CKA_PRIME, prime), bytes(CKA_BASE, base), bytes(CKA_VALUE, value)];
        at.module.create(at.session, &[&class[..], &group].concat())
    };
    let mut minus_one = prime.clone();
    minus_one[255] -= 1;
    let pair = at.module.generate_dh_pair(at.session);
    for small in [&[0][..], &[1], &minus_one, &prime] {
        assert_eq!(create(&prime, &[2], small), Err(CKR_ATTRIBUTE_VALUE_INVALID));
        let with = CK_MECHANISM {
            mechanism: CKM_DH_PKCS_DERIVE,
            pParameter: small.as_ptr().cast_mut().cast(),
            ulParameterLen: small.len() as CK_ULONG,
        };
        let derived = at.module.derive_secret_value(at.session, with, pair.private, 32);
        assert_eq!(derived, Err(CKR_MECHANISM_PARAM_INVALID));
    }
    let good = at.attribute(pair.public, CKA_VALUE).expect("a value");
    assert_eq!(create(&minus_one, &[2], &good), Err(CKR_DOMAIN_PARAMS_INVALID));
    assert_eq!(create(&prime, &minus_one, &good), Err(CKR_DOMAIN_PARAMS_INVALID));
    create(&prime, &[2], &good).expect("valid input should be accepted");
}

/// Generates a non-sensitive RSA key pair and returns all its components.
fn generate_rsa_components(at: &AttackSession) -> Vec<Attribute> {
    let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)];
    let pair = at.generate_rsa_pair(2048, &[], &open).expect("a pair");
    RSA_KEY_COMPONENTS
        .iter()
        .map(|kind| bytes(*kind, &at.attribute(pair.private, *kind).expect("a part")))
        .collect()
}

/// If one component of an RSA private key is wrong, a signature can reveal its primes (Clulow 2003; Boneh, DeMillo,
/// Lipton 1997).
#[test]
fn inconsistent_private_keys_are_rejected() {
    let at = AttackSession::strict();
    let (own, other) = (generate_rsa_components(&at), generate_rsa_components(&at));
    let class = [number(CKA_CLASS, CKO_PRIVATE_KEY), number(CKA_KEY_TYPE, CKK_RSA)];
    let create = |parts: &[Attribute]| at.module.create(at.session, &[&class[..], parts].concat());
    create(&own).expect("valid input should be accepted");
    for (index, kind) in
        RSA_KEY_COMPONENTS.iter().enumerate().filter(|(_, kind)| **kind != CKA_PUBLIC_EXPONENT)
    {
        let mut mixed = own.clone();
        mixed[index] = other[index].clone();
        assert_eq!(create(&mixed), Err(CKR_ATTRIBUTE_VALUE_INVALID), "{kind:#x}");
        let mut altered = own.clone();
        *altered[index].bytes.last_mut().expect("a byte") ^= 1;
        assert_eq!(create(&altered), Err(CKR_ATTRIBUTE_VALUE_INVALID), "{kind:#x}");
    }
    // Combine a private value with the public point of a different key pair.
    let (one, two) =
        (at.module.generate_ec_pair(at.session, P256), at.module.generate_ec_pair(at.session, P256));
    let point = at.attribute(two.public, CKA_EC_POINT).expect("point");
    let secret =
        [number(CKA_CLASS, CKO_PRIVATE_KEY), number(CKA_KEY_TYPE, CKK_EC), bytes(CKA_EC_PARAMS, P256)];
    let taken = at.module.create(
        at.session,
        &[&secret[..], &[bytes(CKA_VALUE, &[7; 32]), bytes(CKA_EC_POINT, &point)]].concat(),
    );
    assert_eq!(taken, Err(CKR_ATTRIBUTE_VALUE_INVALID));
    assert_eq!(at.attribute(one.private, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE));
}

fn rsa_public_key_template(modulus: &[u8], exponent: &[u8], wraps: bool) -> Vec<Attribute> {
    let class = [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_RSA)];
    let numbers = [bytes(CKA_MODULUS, modulus), bytes(CKA_PUBLIC_EXPONENT, exponent)];
    let wraps = if wraps { vec![yes(CKA_WRAP)] } else { vec![] };
    [&class[..], &numbers, &wraps].concat()
}

/// RSA keys with small exponents (Clulow 2003) or the ROCA fingerprint (Nemec et al. 2017) are rejected unless the slot
/// allows `weak_rsa_keys`. Invalid RSA keys are always rejected.
#[test]
fn weak_rsa_keys_are_rejected() {
    assert_blocked_unless_allowed("weak_rsa_keys", CKR_ATTRIBUTE_VALUE_INVALID, |at| {
        at.generate_rsa_pair(2048, &[bytes(CKA_PUBLIC_EXPONENT, &[3])], &[]).map(drop)
    });
    let modulus = {
        let at = AttackSession::strict();
        let pair = at.generate_rsa_pair(2048, &[], &[]).expect("a pair");
        at.attribute(pair.public, CKA_MODULUS).expect("modulus")
    };
    assert_blocked_unless_allowed("weak_rsa_keys", CKR_ATTRIBUTE_VALUE_INVALID, |at| {
        at.module.create(at.session, &rsa_public_key_template(&modulus, &[3], true)).map(drop)
    });
    // Build a modulus with the ROCA fingerprint: it is a power of 65537 modulo the product of these small primes.
    let product =
        [11u128, 13, 17, 19, 37, 53, 61, 71, 73, 79, 97, 103, 107, 109, 127, 151, 157].iter().product();
    let pattern = build_roca_modulus(product);
    assert_blocked_unless_allowed("weak_rsa_keys", CKR_ATTRIBUTE_VALUE_INVALID, |at| {
        at.module.create(at.session, &rsa_public_key_template(&pattern, &[1, 0, 1], true)).map(drop)
    });
    let mut even = modulus.clone();
    even[255] &= 0xfe;
    for at in [AttackSession::strict(), AttackSession::with_switch("weak_rsa_keys")] {
        for (modulus, exponent) in
            [(&even, &[1, 0, 1][..]), (&modulus, &[1]), (&modulus, &[4]), (&modulus, &[0])]
        {
            let taken = at.module.create(at.session, &rsa_public_key_template(modulus, exponent, true));
            assert_eq!(taken, Err(CKR_ATTRIBUTE_VALUE_INVALID), "exponent {exponent:?}");
        }
        // A public key with a weak exponent may still verify old signatures.
        at.module
            .create(at.session, &rsa_public_key_template(&modulus, &[3], false))
            .expect("a weak key should be accepted for verification only");
    }
}

/// Returns an odd 2048-bit number that is 1 modulo `product`, computed as `product * 2^shift + 1`.
fn build_roca_modulus(product: u128) -> Vec<u8> {
    let mut number = vec![0; 256];
    let shift = 2048 - (128 - product.leading_zeros()) as usize;
    let (bytes, bits) = (shift / 8, shift % 8);
    let mut carry = 0u32;
    for index in 0..17 {
        let byte = if index < 16 { product.to_le_bytes()[index] } else { 0 };
        let shifted = u32::from(byte) << bits | carry;
        if let Some(at) = 255usize.checked_sub(bytes + index) {
            number[at] = shifted as u8;
        }
        carry = shifted >> 8;
    }
    number[255] |= 1;
    number
}
