//! The objects that the mode for tests stores, although no mechanism can use them: DSA, DES and the like.
//!
//! Many suites store one such key in their set-up, and would lose all their tests if that failed. Outside that mode, none of
//! these types and attributes is known.

use super::rows::{
    COMMON_KEY_RULES, COMMON_OBJECT_RULES, PRIVATE_KEY_RULES, PUBLIC_KEY_RULES, SECRET_KEY_RULES,
};
use super::table::{RuleTable, tables};
use super::{AttributeRule, COMPUTED_BY_TOKEN, REQUIRED_ON_CREATE, SECRET_MATERIAL, bytes, flag};
use crate::object::AttributeType;
use crate::object::attribute::AttributeShape;
use cryptoki_sys::*;
use strongroom_base::test_mode;

const DSA_RULES: &[AttributeRule] = &[
    bytes(CKA_PRIME, REQUIRED_ON_CREATE),
    bytes(CKA_SUBPRIME, REQUIRED_ON_CREATE),
    bytes(CKA_BASE, REQUIRED_ON_CREATE),
];

const GOST_RULES: &[AttributeRule] =
    &[bytes(CKA_GOSTR3410_PARAMS, 0), bytes(CKA_GOSTR3411_PARAMS, 0), bytes(CKA_GOST28147_PARAMS, 0)];

const PUBLIC_VALUE_RULES: &[AttributeRule] = &[bytes(CKA_VALUE, REQUIRED_ON_CREATE)];

const PRIVATE_VALUE_RULES: &[AttributeRule] = &[bytes(CKA_VALUE, REQUIRED_ON_CREATE | SECRET_MATERIAL)];

/// Domain parameters of DSA and Diffie-Hellman (PKCS#11 3.2 §4.12).
const DOMAIN_RULES: &[AttributeRule] = &[
    bytes(CKA_KEY_TYPE, REQUIRED_ON_CREATE),
    flag(CKA_LOCAL, false, COMPUTED_BY_TOKEN),
    bytes(CKA_PRIME, REQUIRED_ON_CREATE),
    bytes(CKA_SUBPRIME, 0),
    bytes(CKA_BASE, REQUIRED_ON_CREATE),
    bytes(CKA_PRIME_BITS, 0),
];

tables! {
    DSA_PUBLIC_KEY: DSA_RULES, PUBLIC_VALUE_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    DSA_PRIVATE_KEY: DSA_RULES, PRIVATE_VALUE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    GOST_PUBLIC_KEY: GOST_RULES, PUBLIC_VALUE_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    GOST_PRIVATE_KEY: GOST_RULES, PRIVATE_VALUE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    GOST_SECRET_KEY: GOST_RULES, SECRET_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    OTHER_SECRET_KEY: SECRET_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    DOMAIN_PARAMETERS: DOMAIN_RULES, COMMON_OBJECT_RULES;
}

#[cold]
pub(super) fn find_table(class: u64, key_type: Option<u64>) -> Option<&'static RuleTable> {
    match (class, key_type.filter(|_| test_mode::is_on())?) {
        (CKO_PUBLIC_KEY, CKK_DSA) => Some(&DSA_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_DSA) => Some(&DSA_PRIVATE_KEY),
        (CKO_PUBLIC_KEY, CKK_GOSTR3410) => Some(&GOST_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_GOSTR3410) => Some(&GOST_PRIVATE_KEY),
        (CKO_SECRET_KEY, CKK_GOST28147) => Some(&GOST_SECRET_KEY),
        (CKO_SECRET_KEY, CKK_DES | CKK_DES2 | CKK_MD5_HMAC) => Some(&OTHER_SECRET_KEY),
        (CKO_DOMAIN_PARAMETERS, CKK_DSA | CKK_DH) => Some(&DOMAIN_PARAMETERS),
        _ => None,
    }
}

/// Returns whether this process stores objects of this type without being able to use them.
pub(crate) fn is_stored_only(class: u64, key_type: u64) -> bool {
    test_mode::is_on() && find_table(class, Some(key_type)).is_some()
}

/// Returns the name and shape of an attribute that only these objects have.
#[cold]
pub(crate) fn describe_stored_only_attribute(kind: AttributeType) -> Option<(&'static str, AttributeShape)> {
    match kind {
        _ if !test_mode::is_on() => None,
        CKA_SUBPRIME => Some(("CKA_SUBPRIME", AttributeShape::Bytes)),
        CKA_PRIME_BITS => Some(("CKA_PRIME_BITS", AttributeShape::Ulong)),
        CKA_GOSTR3410_PARAMS => Some(("CKA_GOSTR3410_PARAMS", AttributeShape::Bytes)),
        CKA_GOSTR3411_PARAMS => Some(("CKA_GOSTR3411_PARAMS", AttributeShape::Bytes)),
        CKA_GOST28147_PARAMS => Some(("CKA_GOST28147_PARAMS", AttributeShape::Bytes)),
        _ => None,
    }
}
