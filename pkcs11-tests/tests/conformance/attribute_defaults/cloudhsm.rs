//! Tests against the attribute tables of AWS CloudHSM. Templates may specify the same attributes in Strongroom. In a
//! slot with CloudHSM's defaults, omitted attributes get the same values as in CloudHSM.

use super::{UserSession, key_template, shared_fixture};
use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, yes};

/// A boolean attribute, and the value that AWS CloudHSM gives it when a template omits it.
type AttributeDefault = (CK_ATTRIBUTE_TYPE, bool);

/// CloudHSM's default attribute values for keys of every class.
const COMMON_DEFAULTS: &[AttributeDefault] = &[
    (CKA_TOKEN, false),
    (CKA_PRIVATE, true),
    (CKA_MODIFIABLE, true),
    (CKA_DESTROYABLE, true),
    (CKA_DERIVE, false),
];
/// AWS CloudHSM's default attribute values for secret and private keys.
const SENSITIVE_KEY_DEFAULTS: &[AttributeDefault] =
    &[(CKA_SENSITIVE, true), (CKA_EXTRACTABLE, true), (CKA_WRAP_WITH_TRUSTED, false)];
/// CloudHSM's defaults for generated secret keys. Other secret keys use `IMPORTED_SECRET_DEFAULTS`.
const GENERATED_SECRET_DEFAULTS: &[AttributeDefault] = &[(CKA_SIGN, true), (CKA_VERIFY, true)];
const IMPORTED_SECRET_DEFAULTS: &[AttributeDefault] = &[(CKA_SIGN, false), (CKA_VERIFY, false)];
const AES_DEFAULTS: &[AttributeDefault] = &[
    (CKA_ENCRYPT, false),
    (CKA_DECRYPT, false),
    (CKA_WRAP, false),
    (CKA_UNWRAP, false),
    (CKA_TRUSTED, false),
];
const PUBLIC_KEY_DEFAULTS: &[AttributeDefault] =
    &[(CKA_VERIFY, false), (CKA_ENCRYPT, false), (CKA_WRAP, false), (CKA_TRUSTED, false)];
const PRIVATE_KEY_DEFAULTS: &[AttributeDefault] =
    &[(CKA_SIGN, false), (CKA_DECRYPT, false), (CKA_UNWRAP, false)];

/// Checks that two keys both have the attribute values in `rows`. The first is created in an ordinary slot, from a
/// template that specifies every value. The second is created in a slot with CloudHSM's defaults, from a minimal
/// template.
fn assert_cloudhsm_defaults(
    what: &str,
    rows: &[&[AttributeDefault]],
    make: impl Fn(UserSession, &[Attribute]) -> CK_OBJECT_HANDLE,
) {
    let (own, cloudhsm) = (shared_fixture().native, shared_fixture().cloudhsm);
    let rows: Vec<_> = rows.iter().copied().flatten().collect();
    let full_template: Vec<_> =
        rows.iter().map(|(kind, default)| bytes(*kind, &[u8::from(*default)])).collect();
    let (explicit, defaulted) = (make(own, &full_template), make(cloudhsm, &[]));
    for (kind, default) in rows {
        assert_eq!(own.read_flag(explicit, *kind), Some(*default), "{what}: {kind:#x}, set in the template");
        assert_eq!(
            cloudhsm.read_flag(defaulted, *kind),
            Some(*default),
            "{what}: {kind:#x}, omitted from the template"
        );
    }
}

#[test]
fn generated_keys_get_cloudhsm_defaults() {
    let generated = |kind| move |at: UserSession, more: &[Attribute]| at.generate(kind, more).expect("a key");
    assert_cloudhsm_defaults(
        "AES key",
        &[COMMON_DEFAULTS, SENSITIVE_KEY_DEFAULTS, GENERATED_SECRET_DEFAULTS, AES_DEFAULTS],
        generated(CKM_AES_KEY_GEN),
    );
    assert_cloudhsm_defaults(
        "generic secret",
        &[COMMON_DEFAULTS, SENSITIVE_KEY_DEFAULTS, GENERATED_SECRET_DEFAULTS],
        generated(CKM_GENERIC_SECRET_KEY_GEN),
    );
    let pair = |at: UserSession, kind, public: &[Attribute], private: &[Attribute]| {
        let of_kind = match kind {
            CKM_EC_KEY_PAIR_GEN => vec![bytes(CKA_EC_PARAMS, P256)],
            CKM_ML_DSA_KEY_PAIR_GEN => vec![number(CKA_PARAMETER_SET, CKP_ML_DSA_44)],
            _ => vec![number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 1])],
        };
        at.module.generate_pair(at.session, kind, &[&of_kind, public].concat(), private).expect("a pair")
    };
    for (what, kind, all, public, private) in [
        ("RSA", CKM_RSA_PKCS_KEY_PAIR_GEN, COMMON_DEFAULTS, PUBLIC_KEY_DEFAULTS, PRIVATE_KEY_DEFAULTS),
        ("EC", CKM_EC_KEY_PAIR_GEN, COMMON_DEFAULTS, PUBLIC_KEY_DEFAULTS, PRIVATE_KEY_DEFAULTS),
        // ML-DSA keys can only sign and verify, so the other usage attributes are not checked.
        (
            "ML-DSA",
            CKM_ML_DSA_KEY_PAIR_GEN,
            &COMMON_DEFAULTS[..4],
            &PUBLIC_KEY_DEFAULTS[..1],
            &PRIVATE_KEY_DEFAULTS[..1],
        ),
    ] {
        assert_cloudhsm_defaults(&format!("{what} public key"), &[all, public], |at, more| {
            pair(at, kind, more, &[]).public
        });
        let of_private = |at, more: &[Attribute]| pair(at, kind, &[], more).private;
        assert_cloudhsm_defaults(
            &format!("{what} private key"),
            &[all, SENSITIVE_KEY_DEFAULTS, private],
            of_private,
        );
    }
}

#[test]
fn created_and_unwrapped_keys_get_cloudhsm_defaults() {
    let aes = key_template(CKO_SECRET_KEY, CKK_AES);
    let created =
        |at: UserSession, more: &[Attribute]| at.create(&[&aes, &[bytes(CKA_VALUE, &[7; 32])], more]);
    assert_cloudhsm_defaults(
        "created AES key",
        &[COMMON_DEFAULTS, SENSITIVE_KEY_DEFAULTS, IMPORTED_SECRET_DEFAULTS, AES_DEFAULTS],
        |at, more| created(at, more).expect("a key"),
    );
    let unwrapped = |at: UserSession, more: &[Attribute]| {
        let wrapping =
            at.generate_aes(&[yes(CKA_WRAP), yes(CKA_UNWRAP), no(CKA_EXTRACTABLE)]).expect("a key");
        let key = at.generate_aes(&[yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE)]).expect("a key");
        let wrapped = at.wrap(wrapping, key).expect("wrapped");
        at.unwrap(wrapping, &wrapped, &[&aes, more].concat()).expect("unwrapped")
    };
    assert_cloudhsm_defaults(
        "unwrapped AES key",
        &[COMMON_DEFAULTS, SENSITIVE_KEY_DEFAULTS, IMPORTED_SECRET_DEFAULTS, &AES_DEFAULTS[..4]],
        unwrapped,
    );
}
