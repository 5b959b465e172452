//! Attribute defaults that emulate other tokens (AWS CloudHSM and SoftHSM2). They apply to attributes that a template
//! omits, on slots that are configured to emulate such a token.
//!
//! CloudHSM's values come from its user guide. SoftHSM2's are those that version 2.6.1 returns, which
//! `pkcs11-tests/tests/defaults.rs` checks. Key types that the other token lacks are not listed here, and keep the
//! defaults of `rules/rows.rs`. `token/policy/defaults/tests.rs` checks the tables in the guides for these tokens
//! against this file.
//!
//! To emulate another token, add its name to `config::Defaults` and its rows here.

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
    /// The key types that the row applies to. Empty if the class is not a key class.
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

/// Returns the emulated token's defaults for a new object of a class and key type. `generated` is true for
/// C_GenerateKey and C_GenerateKeyPair. Protection attributes come first, followed by the usages, with the most
/// commonly needed usage first.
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
