//! Generation of generic secrets (PKCS#11 3.2 §6.15) and hash-specific HMAC keys: CKA_VALUE_LEN random bytes.

use super::{Mechanism, ParamShape, row};
use crate::object::Object;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// The maximum length in bytes of a generic secret or HMAC key, whether generated or imported.
pub(super) const MAX_SECRET_LENGTH: u64 = 1 << 20;

/// Generates a random key of the length that the template specifies. Returns `TemplateIncomplete` if CKA_VALUE_LEN is
/// missing, and `KeySizeRange` if `allowed` rejects the length.
pub(super) fn generate(template: &Object, allowed: fn(u64) -> bool) -> Result<Secret> {
    Secret::random(length(template, allowed)?)
}

/// Returns the key length that the template specifies. Fails with the same errors as [`generate`].
pub(super) fn length(template: &Object, allowed: fn(u64) -> bool) -> Result<usize> {
    let length = template.number(CKA_VALUE_LEN).ok_or(Error::TemplateIncomplete)?;
    if allowed(length) {
        Ok(length as usize)
    } else {
        Err(Error::KeySizeRange.because(format_args!(
            "CKA_VALUE_LEN is {length}, which is not a size that C_GetMechanismInfo allows"
        )))
    }
}

fn is_valid_secret_length(length: u64) -> bool {
    (1..=MAX_SECRET_LENGTH).contains(&length)
}

/// Defines a key generation mechanism. PKCS#11 reports sizes in bits for generic secrets (`$unit` is 8), and in bytes
/// for hash-specific HMAC keys (`$unit` is 1).
macro_rules! secret {
    ($id:ident, $key_type:ident, $unit:expr) => {
        secret!($id, $key_type, $unit, true)
    };
    ($id:ident, $key_type:ident, $unit:expr, $approved:expr) => {
        row!($id, ParamShape::None, &[$key_type], ($unit, MAX_SECRET_LENGTH * $unit), $approved,
            generate: |_, template| generate(template, is_valid_secret_length))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    secret!(CKM_GENERIC_SECRET_KEY_GEN, CKK_GENERIC_SECRET, 8),
    secret!(CKM_SHA_1_KEY_GEN, CKK_SHA_1_HMAC, 1),
    secret!(CKM_SHA224_KEY_GEN, CKK_SHA224_HMAC, 1),
    secret!(CKM_SHA256_KEY_GEN, CKK_SHA256_HMAC, 1),
    secret!(CKM_SHA384_KEY_GEN, CKK_SHA384_HMAC, 1),
    secret!(CKM_SHA512_KEY_GEN, CKK_SHA512_HMAC, 1),
    secret!(CKM_SHA512_224_KEY_GEN, CKK_SHA512_224_HMAC, 1),
    secret!(CKM_SHA512_256_KEY_GEN, CKK_SHA512_256_HMAC, 1),
    secret!(CKM_SHA3_224_KEY_GEN, CKK_SHA3_224_HMAC, 1),
    secret!(CKM_SHA3_256_KEY_GEN, CKK_SHA3_256_HMAC, 1),
    secret!(CKM_SHA3_384_KEY_GEN, CKK_SHA3_384_HMAC, 1),
    secret!(CKM_SHA3_512_KEY_GEN, CKK_SHA3_512_HMAC, 1),
    secret!(CKM_SHA512_T_KEY_GEN, CKK_SHA512_T_HMAC, 1, false),
    secret!(CKM_BLAKE2B_160_KEY_GEN, CKK_BLAKE2B_160_HMAC, 1, false),
    secret!(CKM_BLAKE2B_256_KEY_GEN, CKK_BLAKE2B_256_HMAC, 1, false),
    secret!(CKM_BLAKE2B_384_KEY_GEN, CKK_BLAKE2B_384_HMAC, 1, false),
    secret!(CKM_BLAKE2B_512_KEY_GEN, CKK_BLAKE2B_512_HMAC, 1, false),
];
