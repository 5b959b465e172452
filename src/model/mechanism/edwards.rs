//! Ed25519 and Ed448 signatures (PKCS#11 3.2 §6.3, RFC 8032). The parameter of CKM_EDDSA selects the variant. With no
//! parameter, or with phFlag false and no context, it is pure EdDSA. A context selects Ed25519ctx, or Ed448 with that
//! context. Setting phFlag selects Ed25519ph or Ed448ph.

use super::import::{
    build_raw_point_public_attributes, check_supplied_point, extract_fixed_length_point,
    split_key_pair_attributes, unknown_curve_error,
};
use super::operation::{BufferedTransform, BufferedVerifier};
use super::{Key, KeyMaterial, Mechanism, ParamShape, Params, Transform, Verifier, row};
use crate::object::{Object, Value};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::edwards::{PrivateKey, PublicKey};
use strongroom_crypto::{EdScheme, Edwards, Secret};

pub(super) const KEY_TYPES: &[u64] = &[CKK_EC_EDWARDS];
pub(super) const KEY_SIZE_RANGE: (u64, u64) = (255, 448);

/// The curve of an Edwards key's CKA_EC_PARAMS.
pub(crate) fn curve(object: &Object) -> Result<Edwards> {
    let params = object.bytes(CKA_EC_PARAMS);
    Edwards::from_params(params).ok_or_else(|| unknown_curve_error(params, &["Ed25519", "Ed448"]))
}

fn scheme(curve: Edwards, params: Params) -> Result<EdScheme> {
    match params {
        Params::None => Ok(EdScheme::Pure),
        Params::Eddsa { prehash: false, context } if context.is_empty() => Ok(EdScheme::Pure),
        Params::Eddsa { context, .. } if context.len() > 255 => Err(Error::MechanismParamInvalid),
        Params::Eddsa { prehash: true, context } => Ok(EdScheme::Prehash(context)),
        // The pure-Rust backend does not support Ed25519ctx. Reject it here, because that backend would fail only
        // later, when signing.
        Params::Eddsa { context, .. } if strongroom_crypto::HAS_AWS_LC || curve == Edwards::Ed448 => {
            Ok(EdScheme::Context(context))
        }
        _ => Err(Error::MechanismParamInvalid),
    }
}

fn build_private_key_attributes(curve: Edwards, seed: Secret) -> Result<KeyMaterial> {
    let mut material =
        build_raw_point_public_attributes(curve.oid_der(), &PrivateKey::new(curve, &seed)?.public());
    material.push((CKA_VALUE, Value::Secret(seed)));
    Ok(material)
}

/// Validates an imported key, and returns the attributes that are computed from it.
pub(super) fn validate_import(object: &Object) -> Result<KeyMaterial> {
    let curve = curve(object)?;
    if object.class() == CKO_PUBLIC_KEY {
        let point = extract_fixed_length_point(curve.length(), object.bytes(CKA_EC_POINT))?;
        PublicKey::new(curve, point)?;
        return Ok(build_raw_point_public_attributes(curve.oid_der(), point));
    }
    let material = build_private_key_attributes(curve, Secret::from(object.bytes(CKA_VALUE)))?;
    check_supplied_point(object, curve.length(), material)
}

/// The attributes of an unwrapped private key.
pub(super) fn build_unwrapped_key_attributes(curve: Edwards, seed: Secret) -> Result<KeyMaterial> {
    let mut material = build_private_key_attributes(curve, seed)?;
    material.push((CKA_EC_PARAMS, Value::Bytes(curve.oid_der().to_vec())));
    Ok(material)
}

pub(super) fn public_key(object: &Object) -> Result<PublicKey> {
    let curve = curve(object)?;
    PublicKey::new(curve, extract_fixed_length_point(curve.length(), object.bytes(CKA_EC_POINT))?)
}

fn generate_pair(params: Params, public: &Object, _: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    let curve = curve(public)?;
    if scheme(curve, params)? != EdScheme::Pure {
        return Err(Error::MechanismParamInvalid);
    }
    Ok(split_key_pair_attributes(public, build_private_key_attributes(curve, PrivateKey::generate(curve)?)?))
}

fn signature_length_and_scheme(key: &Key, params: Params) -> Result<(usize, EdScheme)> {
    let curve = curve(key.object()).map_err(|error| Error::KeyTypeInconsistent.after(error))?;
    Ok((curve.signature_length(), scheme(curve, params)?))
}

pub(super) fn sign(key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    key.ed_private()?;
    let (length, scheme) = signature_length_and_scheme(&key, params)?;
    Ok(Box::new(BufferedTransform::new(
        move |_| length,
        move |data, out| {
            key.ed_private()?.sign_as(&scheme, data, &mut out[..length])?;
            Ok(length)
        },
    )))
}

pub(super) fn verify(key: Arc<Key>, params: Params) -> Result<Box<dyn Verifier>> {
    key.ed_public()?;
    let (_, scheme) = signature_length_and_scheme(&key, params)?;
    Ok(Box::new(BufferedVerifier::new(move |data, signature| {
        key.ed_public()?.verify_as(&scheme, data, signature)
    })))
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_EC_EDWARDS_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair),
    // CKM_EDDSA also generates key pairs, because GnuTLS before 3.8 passes the signing mechanism to generate Ed25519
    // keys.
    row!(CKM_EDDSA, ParamShape::Eddsa, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair, sign: sign, verify: verify),
];
