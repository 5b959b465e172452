//! Tests of Diffie-Hellman: key agreement, published vectors, and invalid input.

use super::params::BytesOrKey;
use super::*;
use strongroom_crypto::dh::{Group, groups};
use strongroom_crypto::pkcs8::{self, PublicKey};

fn build_dh_template(prime: &[u8], base: &[u8]) -> Object {
    object(CKO_PUBLIC_KEY, CKK_DH, &[(CKA_PRIME, prime), (CKA_BASE, base)])
}

/// Generates a key pair in the 2048-bit group of RFC 7919.
pub(crate) fn generate_dh_pair() -> (Arc<Key>, Arc<Key>) {
    generate_pair(CKM_DH_PKCS_KEY_PAIR_GEN, build_dh_template(&groups::all()[0], &[2])).unwrap()
}

fn derive_shared_secret(key: &Arc<Key>, peer: &[u8], length: Option<usize>) -> Result<Secret> {
    derive_bytes(find(CKM_DH_PKCS_DERIVE)?, key, &Params::Other(BytesOrKey::Bytes(peer.to_vec())), length)
}

#[test]
fn both_parties_derive_the_same_secret() {
    // Test only the first three groups, because larger ones are slow in unoptimised builds. `crypto/dh/tests.rs` covers
    // all groups.
    for prime in &groups::all()[..3] {
        let make = || generate_pair(CKM_DH_PKCS_KEY_PAIR_GEN, build_dh_template(prime, &[0, 2])).unwrap();
        let ((our_public, our_private), (their_public, their_private)) = (make(), make());
        assert_eq!(
            (our_private.size(), our_private.object().bytes(CKA_PRIME)),
            (8 * prime.len() as u64, &prime[..])
        );
        assert_eq!(our_private.object().number(CKA_VALUE_BITS), Some(512));
        let secret = derive_shared_secret(&our_private, their_public.value(), None).unwrap();
        assert_eq!(secret.len(), prime.len());
        assert_eq!(derive_shared_secret(&their_private, our_public.value(), None), Ok(secret.clone()));
        // Deriving a shorter key drops the leading bytes of the shared secret.
        assert_eq!(
            derive_shared_secret(&their_private, our_public.value(), Some(32)).unwrap()[..],
            secret[secret.len() - 32..]
        );
        let long = derive_shared_secret(&their_private, our_public.value(), Some(prime.len() + 1));
        assert_eq!(long.err(), Some(Error::KeySizeRange));
        let info = our_public.object().bytes(CKA_PUBLIC_KEY_INFO);
        assert_eq!(info, our_private.object().bytes(CKA_PUBLIC_KEY_INFO));
        let group = Group::new(prime, &[2]).unwrap();
        assert_eq!(pkcs8::decode_public(info), Some(PublicKey::Dh(group, our_public.value().to_vec())));
    }
}

#[test]
fn shared_secrets_match_published_vectors() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../pkcs11-tests/vectors/dh.json");
    let file: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let tests = file["tests"].as_array().unwrap();
    for test in tests {
        let bytes = |name: &str| hex(test[name].as_str().unwrap());
        let parts = [(CKA_PRIME, &groups::all()[0][..]), (CKA_BASE, &[2]), (CKA_VALUE, &bytes("private"))];
        let key = import_key(CKO_PRIVATE_KEY, CKK_DH, &parts).unwrap();
        let info = pkcs8::decode_public(key.object().bytes(CKA_PUBLIC_KEY_INFO)).unwrap();
        assert!(
            matches!(info, PublicKey::Dh(_, own) if own == super::super::key::strip_leading_zeros(&bytes("public")))
        );
        assert_eq!(derive_shared_secret(&key, &bytes("peer"), None).unwrap()[..], bytes("secret"));
    }
    assert!(!tests.is_empty());
}

#[test]
fn unknown_groups_and_invalid_values_are_rejected() {
    let prime = &groups::all()[0];
    let generate = |prime: &[u8], base: &[u8]| {
        generate_pair(CKM_DH_PKCS_KEY_PAIR_GEN, build_dh_template(prime, base)).map(drop)
    };
    let mut other = prime.clone();
    other[100] ^= 1;
    for (prime, base) in
        [(&other[..], &[2][..]), (prime, &[5]), (prime, &[]), (&prime[1..], &[2]), (&[], &[2])]
    {
        assert_eq!(generate(prime, base), Err(Error::DomainParamsInvalid));
    }
    let (_, private) = generate_dh_pair();
    let less = |by: u8| {
        let mut number = prime.clone();
        number[255] -= by;
        number
    };
    // All these public values are invalid. Among them, p - 2 is not a quadratic residue, so it lies outside the
    // subgroup that 2 generates.
    for bad in [vec![], vec![0], vec![0, 1], less(0), less(1), less(2), [&[1], &less(9)[..]].concat()] {
        assert_eq!(
            derive_shared_secret(&private, &bad, None).err(),
            Some(Error::MechanismParamInvalid),
            "{bad:x?}"
        );
        let parts = [(CKA_PRIME, &prime[..]), (CKA_BASE, &[2]), (CKA_VALUE, &bad)];
        let refused = import_key(CKO_PUBLIC_KEY, CKK_DH, &parts);
        assert_eq!(refused.err(), Some(Error::AttributeValueInvalid), "{bad:x?}");
    }
    for bad in [&[][..], &[0], prime, &less(1)] {
        let parts = [(CKA_PRIME, &prime[..]), (CKA_BASE, &[2]), (CKA_VALUE, bad)];
        let refused = import_key(CKO_PRIVATE_KEY, CKK_DH, &parts);
        assert_eq!(refused.err(), Some(Error::AttributeValueInvalid));
    }
}

#[test]
fn private_value_has_the_requested_length() {
    let (row, public) = (find(CKM_DH_PKCS_KEY_PAIR_GEN).unwrap(), build_dh_template(&groups::all()[0], &[2]));
    let generate = |bits| {
        let mut private = object(CKO_PRIVATE_KEY, CKK_DH, &[]);
        private.set(CKA_VALUE_BITS, Value::Ulong(bits));
        let (_, material) = row.generate_pair.unwrap()(Params::None, &public, &private)?;
        Ok(key_with_material(private, material))
    };
    for bits in [224, 225, 256, 2046] {
        let key = generate(bits).unwrap();
        assert_eq!(super::super::key::bit_length(key.value()), bits);
    }
    for bits in [0, 1, 223, 2047, u64::MAX] {
        assert_eq!(generate(bits).err(), Some(Error::KeySizeRange), "{bits}");
    }
}
