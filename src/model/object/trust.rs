//! Rules for trust objects, which record the trust in a certificate per purpose (CKO_TRUST, PKCS#11 3.2 §4.7). NSS
//! stores a user's choices in them.
//!
//! A program may accept a server because of a trust object, so a public one must come from an officer, as CKA_TRUSTED
//! does. A user's trust object applies only to that user: it defaults to private, although the standard's default is
//! public.

use super::template::CallerRole;
use super::{AttributeType, Object, Value};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};

const TRUST_PURPOSES: [AttributeType; 7] = [
    CKA_TRUST_SERVER_AUTH,
    CKA_TRUST_CLIENT_AUTH,
    CKA_TRUST_CODE_SIGNING,
    CKA_TRUST_EMAIL_PROTECTION,
    CKA_TRUST_IPSEC_IKE,
    CKA_TRUST_TIME_STAMPING,
    CKA_TRUST_OCSP_SIGNING,
];

const TRUST_LEVEL_UNKNOWN: u64 = CKT_TRUST_UNKNOWN as u64;
const TRUST_LEVEL_NOT_TRUSTED: u64 = CKT_NOT_TRUSTED as u64;
/// The highest valid CK_TRUST value.
const MAX_TRUST_VALUE: u64 = CKT_TRUST_MUST_VERIFY_TRUST as u64;

/// Defaults CKA_PRIVATE to true for a trust object that a non-officer stores on the token.
pub(crate) fn apply_trust_defaults(object: &mut Object, caller: CallerRole) {
    if object.get(CKA_PRIVATE).is_none() && object.is_token() && caller != CallerRole::Officer {
        object.set(CKA_PRIVATE, Value::Bool(true));
    }
}

/// Returns whether a trust object grants trust for some purpose.
pub fn grants_trust(object: &Object) -> bool {
    let mut levels = TRUST_PURPOSES.iter().filter_map(|kind| object.number(*kind));
    levels.any(|level| !matches!(level, TRUST_LEVEL_UNKNOWN | TRUST_LEVEL_NOT_TRUSTED))
}

/// Validates a trust object. Returns `AttributeValueInvalid` if a value is not a CK_TRUST, `TemplateIncomplete` if it
/// grants trust without a certificate hash, and `AttributeReadOnly` if a non-officer makes a public token object.
pub(crate) fn validate_trust_object(object: &Object, caller: CallerRole) -> Result<()> {
    let levels = TRUST_PURPOSES.map(|kind| object.number(kind).unwrap_or(TRUST_LEVEL_UNKNOWN));
    if levels.iter().any(|trust| *trust > MAX_TRUST_VALUE) {
        return Err(Error::AttributeValueInvalid);
    }
    if grants_trust(object) && object.bytes(CKA_HASH_OF_CERTIFICATE).is_empty() {
        return Err(Error::TemplateIncomplete);
    }
    if object.is_token() && !object.is_private() && caller != CallerRole::Officer {
        return Err(Error::AttributeReadOnly
            .because("only an officer can create or change a trust object that is visible to all users"));
    }
    Ok(())
}
