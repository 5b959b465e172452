//! The defaults of other tokens, for attributes that a template leaves out. They apply to slots whose configuration
//! names such a token.
//!
//! CloudHSM's values are those of its user guide. SoftHSM2's are those that version 2.6.1 returns
//! (`pkcs11-tests/tests/defaults.rs` asks it). Key types that the other token does not have are not listed here,
//! and keep the defaults of `rules/rows.rs`. `token/policy/defaults/page.rs` writes the tables in the pages about
//! these tokens from this file.
//!
//! To add a token: its name in `config::Defaults`, and its rows.

use super::AttributeType;
use crate::config::Defaults;
use cryptoki_sys::*;

/// How an object must be created for a row to apply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Creation {
    Any,
    /// By C_GenerateKey or C_GenerateKeyPair.
    Generated,
    /// By C_CreateObject, C_UnwrapKey or C_DeriveKey.
    Otherwise,
}

struct Row {
    class: u64,
    /// Empty if the class is not one of keys.
    key_types: &'static [u64],
    creation: Creation,
    defaults: &'static [(AttributeType, bool)],
}

const CLOUDHSM_SECRETS: &[u64] = &[CKK_AES, CKK_DES3, CKK_GENERIC_SECRET];
const CLOUDHSM_PAIRS: &[u64] = &[CKK_RSA, CKK_EC, CKK_EC_EDWARDS, CKK_ML_DSA];

const CLOUDHSM: &[Row] = &[
    Row {
        class: CKO_SECRET_KEY,
        key_types: CLOUDHSM_SECRETS,
        creation: Creation::Any,
        defaults: &[
            (CKA_SENSITIVE, true),
            (CKA_EXTRACTABLE, true),
            (CKA_ENCRYPT, false),
            (CKA_DECRYPT, false),
            (CKA_WRAP, false),
            (CKA_UNWRAP, false),
            (CKA_DERIVE, false),
        ],
    },
    Row {
        class: CKO_SECRET_KEY,
        key_types: CLOUDHSM_SECRETS,
        creation: Creation::Generated,
        defaults: &[(CKA_SIGN, true), (CKA_VERIFY, true)],
    },
    Row {
        class: CKO_SECRET_KEY,
        key_types: CLOUDHSM_SECRETS,
        creation: Creation::Otherwise,
        defaults: &[(CKA_SIGN, false), (CKA_VERIFY, false)],
    },
    Row {
        class: CKO_PRIVATE_KEY,
        key_types: CLOUDHSM_PAIRS,
        creation: Creation::Any,
        defaults: &[
            (CKA_SENSITIVE, true),
            (CKA_EXTRACTABLE, true),
            (CKA_DECRYPT, false),
            (CKA_SIGN, false),
            (CKA_UNWRAP, false),
            (CKA_DERIVE, false),
        ],
    },
    Row {
        class: CKO_PUBLIC_KEY,
        key_types: CLOUDHSM_PAIRS,
        creation: Creation::Any,
        defaults: &[
            (CKA_PRIVATE, true),
            (CKA_ENCRYPT, false),
            (CKA_VERIFY, false),
            (CKA_WRAP, false),
            (CKA_DERIVE, false),
        ],
    },
];

const SOFTHSM2_SECRETS: &[u64] = &[
    CKK_AES,
    CKK_DES3,
    CKK_GENERIC_SECRET,
    CKK_SHA_1_HMAC,
    CKK_SHA224_HMAC,
    CKK_SHA256_HMAC,
    CKK_SHA384_HMAC,
    CKK_SHA512_HMAC,
];
const SOFTHSM2_PAIRS: &[u64] = &[CKK_RSA, CKK_EC, CKK_EC_EDWARDS, CKK_DH];

const SOFTHSM2: &[Row] = &[
    Row {
        class: CKO_SECRET_KEY,
        key_types: SOFTHSM2_SECRETS,
        creation: Creation::Any,
        defaults: &[
            (CKA_SENSITIVE, false),
            (CKA_EXTRACTABLE, false),
            (CKA_ENCRYPT, true),
            (CKA_DECRYPT, true),
            (CKA_SIGN, true),
            (CKA_VERIFY, true),
            (CKA_WRAP, true),
            (CKA_UNWRAP, true),
            (CKA_DERIVE, false),
        ],
    },
    Row {
        class: CKO_PRIVATE_KEY,
        key_types: SOFTHSM2_PAIRS,
        creation: Creation::Any,
        defaults: &[
            (CKA_SENSITIVE, false),
            (CKA_EXTRACTABLE, false),
            (CKA_DECRYPT, true),
            (CKA_SIGN, true),
            (CKA_SIGN_RECOVER, true),
            (CKA_UNWRAP, true),
            (CKA_DERIVE, false),
        ],
    },
    Row {
        class: CKO_PUBLIC_KEY,
        key_types: SOFTHSM2_PAIRS,
        creation: Creation::Any,
        defaults: &[
            (CKA_ENCRYPT, true),
            (CKA_VERIFY, true),
            (CKA_VERIFY_RECOVER, true),
            (CKA_WRAP, true),
            (CKA_DERIVE, false),
        ],
    },
    Row { class: CKO_DATA, key_types: &[], creation: Creation::Any, defaults: &[(CKA_PRIVATE, true)] },
];

fn rows(token: Defaults) -> &'static [Row] {
    match token {
        Defaults::CloudHsm => CLOUDHSM,
        Defaults::SoftHsm2 => SOFTHSM2,
    }
}

/// Whether the emulated token has this default for any kind of object.
pub fn has_default(token: Defaults, default: (AttributeType, bool)) -> bool {
    rows(token).iter().any(|row| row.defaults.contains(&default))
}

/// The defaults of that token for a new object of a class and key type. `generated`: it is made by C_GenerateKey or
/// C_GenerateKeyPair. The attributes that protect a key come first, then its uses, with those that programs need
/// most at the front.
pub fn for_object(
    token: Defaults,
    class: u64,
    key_type: Option<u64>,
    generated: bool,
) -> impl Iterator<Item = (AttributeType, bool)> {
    let creation = if generated { Creation::Generated } else { Creation::Otherwise };
    let is_of_type = move |row: &Row| match key_type {
        Some(key_type) => row.key_types.contains(&key_type),
        None => row.key_types.is_empty(),
    };
    let rows = rows(token).iter().filter(move |row| {
        row.class == class && is_of_type(row) && (row.creation == Creation::Any || row.creation == creation)
    });
    rows.flat_map(|row| row.defaults).copied()
}
