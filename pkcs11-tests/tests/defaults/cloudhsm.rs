//! Tests against the attribute tables of AWS CloudHSM. Templates may specify the same attributes in Strongroom. In a
//! slot with CloudHSM's defaults, omitted attributes get the same values as in CloudHSM.

use crate::{At, of, place};
use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, yes};

/// An attribute that a template may have, and its value in CloudHSM if the template leaves it out.
type Row = (CK_ATTRIBUTE_TYPE, bool);

/// Defaults of all keys.
const ALL: &[Row] = &[
    (CKA_TOKEN, false),
    (CKA_PRIVATE, true),
    (CKA_MODIFIABLE, true),
    (CKA_DESTROYABLE, true),
    (CKA_DERIVE, false),
];
/// Defaults of secret and private keys.
const HIDDEN: &[Row] = &[(CKA_SENSITIVE, true), (CKA_EXTRACTABLE, true), (CKA_WRAP_WITH_TRUSTED, false)];
/// Defaults of generated secret keys. `NOT_GENERATED` has those of all other secret keys.
const GENERIC: &[Row] = &[(CKA_SIGN, true), (CKA_VERIFY, true)];
const NOT_GENERATED: &[Row] = &[(CKA_SIGN, false), (CKA_VERIFY, false)];
const AES: &[Row] = &[
    (CKA_ENCRYPT, false),
    (CKA_DECRYPT, false),
    (CKA_WRAP, false),
    (CKA_UNWRAP, false),
    (CKA_TRUSTED, false),
];
const PUBLIC: &[Row] = &[(CKA_VERIFY, false), (CKA_ENCRYPT, false), (CKA_WRAP, false), (CKA_TRUSTED, false)];
const PRIVATE: &[Row] = &[(CKA_SIGN, false), (CKA_DECRYPT, false), (CKA_UNWRAP, false)];

/// Checks that two keys have the same attributes: one from a template that specifies them all, in a slot without the
/// setting, and one from a minimal template, in a slot with it.
fn is_as_there(what: &str, rows: &[&[Row]], make: impl Fn(At, &[Attribute]) -> CK_OBJECT_HANDLE) {
    let (own, cloudhsm) = (place().own, place().cloudhsm);
    let rows: Vec<_> = rows.iter().copied().flatten().collect();
    let given: Vec<_> = rows.iter().map(|(kind, default)| bytes(*kind, &[u8::from(*default)])).collect();
    let (said, unsaid) = (make(own, &given), make(cloudhsm, &[]));
    for (kind, default) in rows {
        assert_eq!(own.flag(said, *kind), Some(*default), "{what}: {kind:#x}, said");
        assert_eq!(cloudhsm.flag(unsaid, *kind), Some(*default), "{what}: {kind:#x}, not said");
    }
}

#[test]
fn generated_keys() {
    let generated = |kind| move |at: At, more: &[Attribute]| at.generate(kind, more).expect("a key");
    is_as_there("AES key", &[ALL, HIDDEN, GENERIC, AES], generated(CKM_AES_KEY_GEN));
    is_as_there("generic secret", &[ALL, HIDDEN, GENERIC], generated(CKM_GENERIC_SECRET_KEY_GEN));
    let pair = |at: At, kind, public: &[Attribute], private: &[Attribute]| {
        let of_kind = match kind {
            CKM_EC_KEY_PAIR_GEN => vec![bytes(CKA_EC_PARAMS, P256)],
            CKM_ML_DSA_KEY_PAIR_GEN => vec![number(CKA_PARAMETER_SET, CKP_ML_DSA_44)],
            _ => vec![number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 1])],
        };
        at.module.generate_pair(at.session, kind, &[&of_kind, public].concat(), private).expect("a pair")
    };
    for (what, kind, all, public, private) in [
        ("RSA", CKM_RSA_PKCS_KEY_PAIR_GEN, ALL, PUBLIC, PRIVATE),
        ("EC", CKM_EC_KEY_PAIR_GEN, ALL, PUBLIC, PRIVATE),
        // These keys only sign.
        ("ML-DSA", CKM_ML_DSA_KEY_PAIR_GEN, &ALL[..4], &PUBLIC[..1], &PRIVATE[..1]),
    ] {
        is_as_there(&format!("{what} public key"), &[all, public], |at, more| {
            pair(at, kind, more, &[]).public
        });
        let of_private = |at, more: &[Attribute]| pair(at, kind, &[], more).private;
        is_as_there(&format!("{what} private key"), &[all, HIDDEN, private], of_private);
    }
}

#[test]
fn keys_that_come_in() {
    let aes = of(CKO_SECRET_KEY, CKK_AES);
    let created = |at: At, more: &[Attribute]| at.create(&[&aes, &[bytes(CKA_VALUE, &[7; 32])], more]);
    is_as_there("created AES key", &[ALL, HIDDEN, NOT_GENERATED, AES], |at, more| {
        created(at, more).expect("a key")
    });
    let unwrapped = |at: At, more: &[Attribute]| {
        let wrapping = at.aes(&[yes(CKA_WRAP), yes(CKA_UNWRAP), no(CKA_EXTRACTABLE)]).expect("a key");
        let key = at.aes(&[yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE)]).expect("a key");
        let wrapped = at.wrap(wrapping, key).expect("wrapped");
        at.unwrap(wrapping, &wrapped, &[&aes, more].concat()).expect("unwrapped")
    };
    is_as_there("unwrapped AES key", &[ALL, HIDDEN, NOT_GENERATED, &AES[..4]], unwrapped);
}
