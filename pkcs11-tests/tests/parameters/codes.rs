//! The return codes permitted for a malformed parameter, by function. Any other code is a bug: a general failure would
//! mean a caught panic or an unforeseen error.

use super::calls::Call;
use cryptoki_sys::*;
use pkcs11_tests::service;

/// The return codes that every function may give for a malformed parameter.
const PARAMETER_ERRORS: &[CK_RV] = &[CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD];

/// Permitted if the function does not support the mechanism, or not with any of the keys, and for a mechanism that
/// generates keys of another length.
const MISMATCH_ERRORS: &[CK_RV] = &[CKR_MECHANISM_INVALID, CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_SIZE_RANGE];

/// The following codes are permitted because a mutated parameter may still be valid. All mechanisms get the same data,
/// keys and templates, which do not suit every one.
pub const ENCRYPT: &[CK_RV] = &[CKR_DATA_LEN_RANGE];
pub const DECRYPT: &[CK_RV] = &[CKR_ENCRYPTED_DATA_INVALID, CKR_ENCRYPTED_DATA_LEN_RANGE, CKR_DATA_LEN_RANGE];
pub const DECRYPT_MESSAGE: &[CK_RV] = &[CKR_AEAD_DECRYPT_FAILED, CKR_ENCRYPTED_DATA_LEN_RANGE];
pub const SIGN: &[CK_RV] = &[CKR_DATA_LEN_RANGE];
pub const VERIFY: &[CK_RV] = &[CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE, CKR_DATA_LEN_RANGE];
pub const NONE: &[CK_RV] = &[];
pub const GENERATE: &[CK_RV] =
    &[CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID, CKR_CURVE_NOT_SUPPORTED];
pub const UNWRAP: &[CK_RV] = &[CKR_WRAPPED_KEY_INVALID, CKR_WRAPPED_KEY_LEN_RANGE];
/// The parameter may refer to a key, or to a function that needs a particular key type.
pub const DERIVE: &[CK_RV] = &[
    CKR_ATTRIBUTE_TYPE_INVALID,
    CKR_TEMPLATE_INCONSISTENT,
    CKR_KEY_HANDLE_INVALID,
    CKR_KEY_SIZE_RANGE,
    CKR_KEY_TYPE_INCONSISTENT,
];

/// Returns whether the code is permitted. `is_key_accepted` says whether the function accepts the key with a valid
/// parameter.
pub fn is_permitted(call: &Call, is_key_accepted: bool, code: CK_RV) -> bool {
    let others = if is_key_accepted { call.codes } else { MISMATCH_ERRORS };
    // Two huge lengths in one parameter exceed the maximum size of a request to a service.
    let is_long = code == CKR_HOST_MEMORY && service::is_requested();
    is_long
        || PARAMETER_ERRORS.contains(&code)
        || others.contains(&code)
        || (is_key_accepted && code == CKR_OK)
}
