//! Differential test: passes the same minimal templates to SoftHSM2 and to a slot with SoftHSM2's defaults.

use super::{UserSession, key_template, shared_fixture};
use cryptoki_sys::*;
use pkcs11_tests::derivation::{ecdh, with_string_data};
use pkcs11_tests::keys::{Attribute, P256, RSA_KEY_COMPONENTS, bytes, no, number, yes};
use pkcs11_tests::vectors::ffdhe2048;

const BOOLEAN_ATTRIBUTES: &[(&str, CK_ATTRIBUTE_TYPE)] = &[
    ("CKA_TOKEN", CKA_TOKEN),
    ("CKA_PRIVATE", CKA_PRIVATE),
    ("CKA_MODIFIABLE", CKA_MODIFIABLE),
    ("CKA_COPYABLE", CKA_COPYABLE),
    ("CKA_DESTROYABLE", CKA_DESTROYABLE),
    ("CKA_SENSITIVE", CKA_SENSITIVE),
    ("CKA_EXTRACTABLE", CKA_EXTRACTABLE),
    ("CKA_ENCRYPT", CKA_ENCRYPT),
    ("CKA_DECRYPT", CKA_DECRYPT),
    ("CKA_SIGN", CKA_SIGN),
    ("CKA_SIGN_RECOVER", CKA_SIGN_RECOVER),
    ("CKA_VERIFY", CKA_VERIFY),
    ("CKA_VERIFY_RECOVER", CKA_VERIFY_RECOVER),
    ("CKA_WRAP", CKA_WRAP),
    ("CKA_UNWRAP", CKA_UNWRAP),
    ("CKA_DERIVE", CKA_DERIVE),
    ("CKA_WRAP_WITH_TRUSTED", CKA_WRAP_WITH_TRUSTED),
    ("CKA_TRUSTED", CKA_TRUSTED),
    ("CKA_ALWAYS_AUTHENTICATE", CKA_ALWAYS_AUTHENTICATE),
];

/// Creates sample objects from minimal templates by generation, import, unwrapping and derivation.
fn create_sample_objects(at: UserSession) -> Vec<(&'static str, CK_OBJECT_HANDLE)> {
    let mut made = Vec::new();
    let open = [yes(CKA_EXTRACTABLE), no(CKA_SENSITIVE)];
    let pair = |kind, public: &[Attribute], private: &[Attribute]| {
        at.module.generate_pair(at.session, kind, public, private).expect("a pair")
    };
    let rsa = [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 1])];
    let dh = [bytes(CKA_PRIME, &ffdhe2048()), bytes(CKA_BASE, &[2])];
    let curve = [bytes(CKA_EC_PARAMS, P256)];
    for (public, private, kind, template) in [
        ("RSA public key", "RSA private key", CKM_RSA_PKCS_KEY_PAIR_GEN, &rsa[..]),
        ("EC public key", "EC private key", CKM_EC_KEY_PAIR_GEN, &curve),
        ("DH public key", "DH private key", CKM_DH_PKCS_KEY_PAIR_GEN, &dh),
    ] {
        let pair = pair(kind, template, &[]);
        made.extend([(public, pair.public), (private, pair.private)]);
    }
    made.push(("AES key", at.generate_aes(&[]).expect("AES")));
    made.push(("generic secret", at.generate(CKM_GENERIC_SECRET_KEY_GEN, &[]).expect("a secret")));

    let (aes, secret) =
        (key_template(CKO_SECRET_KEY, CKK_AES), key_template(CKO_SECRET_KEY, CKK_GENERIC_SECRET));
    let (value, length) = ([bytes(CKA_VALUE, &[7; 32])], [number(CKA_VALUE_LEN, 32)]);
    made.push(("created AES key", at.create(&[&aes, &value]).expect("AES")));
    made.push(("created generic secret", at.create(&[&secret, &value]).expect("a secret")));
    let hmac = key_template(CKO_SECRET_KEY, CKK_SHA256_HMAC);
    made.push(("created HMAC key", at.create(&[&hmac, &value]).expect("an HMAC key")));
    let rsa = pair(CKM_RSA_PKCS_KEY_PAIR_GEN, &rsa, &open);
    let public =
        [key_template(CKO_PUBLIC_KEY, CKK_RSA), at.read_attributes(rsa.public, &RSA_KEY_COMPONENTS[..2])]
            .concat();
    made.push(("created RSA public key", at.create(&[&public]).expect("RSA")));
    let private =
        [key_template(CKO_PRIVATE_KEY, CKK_RSA), at.read_attributes(rsa.private, &RSA_KEY_COMPONENTS)]
            .concat();
    made.push(("created RSA private key", at.create(&[&private]).expect("RSA")));
    let ec = pair(CKM_EC_KEY_PAIR_GEN, &curve, &open);
    let private =
        [key_template(CKO_PRIVATE_KEY, CKK_EC), at.read_attributes(ec.private, &[CKA_EC_PARAMS, CKA_VALUE])]
            .concat();
    made.push(("created EC private key", at.create(&[&private]).expect("EC")));
    let data = [number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, b"data")];
    made.push(("data object", at.create(&[&data]).expect("data")));

    let wrapping = at.generate_aes(&[yes(CKA_WRAP), yes(CKA_UNWRAP)]).expect("a wrapping key");
    let wrapped = at.wrap(wrapping, at.generate_aes(&open).expect("AES")).expect("wrapped");
    made.push(("unwrapped AES key", at.unwrap(wrapping, &wrapped, &aes).expect("AES")));
    let wrapped = at.wrap(wrapping, rsa.private).expect("wrapped");
    let private = key_template(CKO_PRIVATE_KEY, CKK_RSA);
    made.push(("unwrapped RSA private key", at.unwrap(wrapping, &wrapped, &private).expect("RSA")));

    let agreeing = pair(CKM_EC_KEY_PAIR_GEN, &curve, &[yes(CKA_DERIVE)]).private;
    let point = at.module.attribute(at.session, ec.public, CKA_EC_POINT).expect("a point");
    let derive = |by, base, kind: &[Attribute]| {
        at.module.derive(at.session, by, base, &[kind, &length].concat()).expect("a derived key")
    };
    made.push((
        "agreed secret",
        derive(ecdh(CKM_ECDH1_DERIVE, CKD_NULL, b"", &point[2..]), agreeing, &secret),
    ));
    let root = at.generate_aes(&[yes(CKA_DERIVE)]).expect("a root key");
    let by = with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[5; 32]);
    made.push(("AES key derived from a hidden one", derive(by, root, &aes)));
    made
}

#[test]
fn minimal_templates_get_the_same_attributes_as_in_softhsm2() {
    let (ours, theirs) = (shared_fixture().softhsm2, shared_fixture().real_softhsm2);
    let mut differences = Vec::new();
    for ((what, our_key), (_, their_key)) in
        create_sample_objects(ours).into_iter().zip(create_sample_objects(theirs))
    {
        for (name, kind) in BOOLEAN_ATTRIBUTES {
            let (here, there) = (ours.read_flag(our_key, *kind), theirs.read_flag(their_key, *kind));
            if there.is_some() && here != there {
                differences.push(format!("{what}: {name}"));
            }
        }
    }
    // Strongroom's key protection rules override these SoftHSM2 defaults. A key that can encrypt, decrypt, sign or
    // verify cannot also unwrap, and a key derived from a sensitive key cannot be readable.
    let left_out = [
        "AES key: CKA_UNWRAP",
        "created AES key: CKA_UNWRAP",
        "unwrapped AES key: CKA_UNWRAP",
        "AES key derived from a hidden one: CKA_SENSITIVE",
        "AES key derived from a hidden one: CKA_UNWRAP",
    ];
    assert_eq!(differences, left_out);
}
