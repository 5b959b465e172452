//! CKA_CHECK_VALUE of secret keys: the first three bytes of an encrypted block of zeros, or of the value's SHA-1
//! (PKCS#11 3.2 §4.10.2).
//!
//! Programs create many session keys whose check value is never read, so it is computed on demand. Token objects store
//! it.

use super::{Object, Value};
use crate::flows::one_way;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};

/// Returns the check value for an object that does not store one. It is computed for a secret key, and empty for any
/// other object.
pub fn default_check_value(object: &Object) -> Value {
    let computed = (object.class() == CKO_SECRET_KEY).then(|| one_way::check_value(object));
    Value::Bytes(computed.flatten().map(Vec::from).unwrap_or_default())
}

/// Validates the CKA_CHECK_VALUE of a new secret key, or computes it for a token key if it was omitted. Returns
/// `AttributeValueInvalid` if the caller supplied a wrong value. An empty value means that the caller wants none, and
/// is kept.
pub(crate) fn validate_or_compute_check_value(object: &mut Object) -> Result<()> {
    let supplied = object.get(CKA_CHECK_VALUE);
    if object.class() != CKO_SECRET_KEY || supplied.and_then(Value::bytes).is_some_and(<[u8]>::is_empty) {
        return Ok(());
    }
    match supplied {
        Some(supplied) if !supplied.has_same_value(&default_check_value(object)) => {
            return Err(Error::AttributeValueInvalid);
        }
        None if object.is_token() => object.set(CKA_CHECK_VALUE, default_check_value(object)),
        _ => {}
    }
    Ok(())
}
