//! Where SoftHSM2's templates describe a curve in another way than the standard does.

use cryptoki_sys::*;
use strongroom_crypto::{Curve, Montgomery};
use strongroom_model::object::{Template, Value};

pub fn names_montgomery_curve(template: &Template) -> bool {
    template.iter().any(|(kind, value)| {
        *kind == CKA_EC_PARAMS && value.bytes().and_then(Montgomery::from_params).is_some()
    })
}

/// SoftHSM2 gives X25519 and X448 keys the type of Edwards keys.
pub fn use_montgomery_type(template: &mut Template) {
    for entry in template.iter_mut().filter(|entry| **entry == (CKA_KEY_TYPE, Value::Ulong(CKK_EC_EDWARDS))) {
        *entry = (CKA_KEY_TYPE, Value::Ulong(CKK_EC_MONTGOMERY));
    }
}

/// Replaces explicit parameters by their curve's OID, and returns whether it has.
pub(crate) fn use_curve_name(template: &mut Template) -> bool {
    let Some((_, params)) = template.iter_mut().find(|(kind, _)| *kind == CKA_EC_PARAMS) else {
        return false;
    };
    let Some(curve) = params.bytes().and_then(Curve::from_explicit_params) else { return false };
    *params = Value::Bytes(curve.oid_der().into());
    true
}
