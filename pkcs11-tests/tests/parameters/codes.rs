//! The return codes permitted for a malformed parameter, by function. Any other code is a bug: a general failure would
//! mean a caught panic or an unforeseen error.

use super::calls::Call;
use cryptoki_sys::*;
use pkcs11_tests::service;

/// The return codes that every function may give for a malformed parameter.
const PARAMETER_ERRORS: &[CK_RV] = &[CKR_MECHANISM_PARAM_INVALID, CKR_ARGUMENTS_BAD];

/// The return codes permitted when the function does not support the mechanism, or when no test key has the right type
/// or size.
const MISMATCH_ERRORS: &[CK_RV] = &[CKR_MECHANISM_INVALID, CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_SIZE_RANGE];

/// The extra return codes permitted for encryption; the constants below do the same for other functions. A mutated
/// parameter may still be valid, and the call may then fail on the fixed test data, key or template.
pub const ENCRYPT: &[CK_RV] = &[CKR_DATA_LEN_RANGE];
pub const DECRYPT: &[CK_RV] = &[CKR_ENCRYPTED_DATA_INVALID, CKR_ENCRYPTED_DATA_LEN_RANGE, CKR_DATA_LEN_RANGE];
pub const DECRYPT_MESSAGE: &[CK_RV] = &[CKR_AEAD_DECRYPT_FAILED, CKR_ENCRYPTED_DATA_LEN_RANGE];
pub const SIGN: &[CK_RV] = &[CKR_DATA_LEN_RANGE];
pub const VERIFY: &[CK_RV] = &[CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE, CKR_DATA_LEN_RANGE];
pub const NONE: &[CK_RV] = &[];
pub const GENERATE: &[CK_RV] =
    &[CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID, CKR_CURVE_NOT_SUPPORTED];
pub const UNWRAP: &[CK_RV] = &[CKR_WRAPPED_KEY_INVALID, CKR_WRAPPED_KEY_LEN_RANGE];
/// The extra return codes permitted for C_DeriveKey. A mutated parameter may contain a bad key handle, or select a PRF
/// that needs another key type.
pub const DERIVE: &[CK_RV] = &[
    CKR_ATTRIBUTE_TYPE_INVALID,
    CKR_TEMPLATE_INCONSISTENT,
    CKR_KEY_HANDLE_INVALID,
    CKR_KEY_SIZE_RANGE,
    CKR_KEY_TYPE_INCONSISTENT,
];

/// Returns whether `code` is an acceptable result of a fuzzed call. `is_key_accepted` says whether the function accepts
/// the test key when its parameter is valid.
pub fn is_permitted(call: &Call, is_key_accepted: bool, code: CK_RV) -> bool {
    let others = if is_key_accepted { call.codes } else { MISMATCH_ERRORS };
    // With a remote token, CKR_HOST_MEMORY is also allowed: two huge lengths in one parameter exceed the maximum
    // request size.
    let is_long = code == CKR_HOST_MEMORY && service::is_requested();
    is_long
        || PARAMETER_ERRORS.contains(&code)
        || others.contains(&code)
        || (is_key_accepted && code == CKR_OK)
}
