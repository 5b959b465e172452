//! X25519 and X448 key agreement keys (PKCS#11 3.2 §6.3, RFC 7748). Their ECDH mechanism is in `ec`.

use super::import::{
    build_raw_point_public_attributes, check_supplied_point, extract_fixed_length_point,
    split_key_pair_attributes, unknown_curve_error,
};
use super::{KeyMaterial, Mechanism, ParamShape, Params, row};
use crate::object::{Object, Value};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Montgomery, Secret};

const KEY_TYPES: &[u64] = &[CKK_EC_MONTGOMERY];

/// Returns the curve (X25519 or X448) that a key's CKA_EC_PARAMS specifies, by RFC 8410 OID or by name.
pub(crate) fn curve(object: &Object) -> Result<Montgomery> {
    let params = object.bytes(CKA_EC_PARAMS);
    Montgomery::from_params(params).ok_or_else(|| unknown_curve_error(params, &["X25519", "X448"]))
}

fn build_private_key_attributes(curve: Montgomery, value: Secret) -> Result<KeyMaterial> {
    let mut material = build_raw_point_public_attributes(curve.oid_der(), &curve.public(&value)?);
    material.push((CKA_VALUE, Value::Secret(value)));
    Ok(material)
}

/// Validates an imported key, and returns the attributes that are computed from it.
pub(super) fn validate_import(object: &Object) -> Result<KeyMaterial> {
    let curve = curve(object)?;
    if object.class() == CKO_PUBLIC_KEY {
        let point = extract_fixed_length_point(curve.length(), object.bytes(CKA_EC_POINT))?;
        // Reject small-order points, which make every shared secret zero.
        curve.agree(&vec![9; curve.length()], point).map_err(|_| Error::AttributeValueInvalid)?;
        return Ok(build_raw_point_public_attributes(curve.oid_der(), point));
    }
    let material = build_private_key_attributes(curve, Secret::from(object.bytes(CKA_VALUE)))?;
    check_supplied_point(object, curve.length(), material)
}

/// The attributes of an unwrapped private key.
pub(super) fn build_unwrapped_key_attributes(curve: Montgomery, value: Secret) -> Result<KeyMaterial> {
    let mut material = build_private_key_attributes(curve, value)?;
    material.push((CKA_EC_PARAMS, Value::Bytes(curve.oid_der().to_vec())));
    Ok(material)
}

fn generate_pair(_: Params, public: &Object, _: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    let curve = curve(public)?;
    Ok(split_key_pair_attributes(
        public,
        build_private_key_attributes(curve, Secret::random(curve.length())?)?,
    ))
}

pub(crate) const MECHANISMS: &[Mechanism] = &[row!(
    CKM_EC_MONTGOMERY_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, (255, 448), false,
    generate_pair: generate_pair
)];
