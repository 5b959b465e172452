//! The names of key algorithms, as `key list` prints them and `key create --type` reads them: P-256, RSA-3072, AES-256.

use cryptoki_sys::*;
use strongroom_crypto::{Curve, Edwards, Montgomery, ml_dsa, ml_kem, slh_dsa};
use strongroom_keyfile::names::{ml_dsa_name, ml_kem_name, slh_dsa_name};
use strongroom_model::mechanism;
use strongroom_model::object::attribute::{AttributeType, Value};

/// The length in bytes of the key that `key create --type HMAC` generates.
pub(crate) const HMAC_KEY_BYTES: u64 = 32;

/// Returns the algorithm name of a key with these attributes, such as `RSA-3072`. Returns `None` if there is no name
/// more specific than its `CKA_KEY_TYPE`.
pub(crate) fn name<'a>(attribute: impl Fn(AttributeType) -> Option<&'a Value>) -> Option<String> {
    let bytes = |kind| attribute(kind).and_then(Value::bytes);
    let number = |kind| match attribute(kind) {
        Some(Value::Ulong(number)) => Some(*number),
        _ => None,
    };
    let is_set = |candidate: u64| number(CKA_PARAMETER_SET) == Some(candidate);
    Some(match number(CKA_KEY_TYPE)? {
        CKK_RSA => {
            let modulus = bytes(CKA_MODULUS)?;
            let first = modulus.iter().position(|byte| *byte != 0)?;
            format!("RSA-{}", (modulus.len() - first) * 8 - modulus[first].leading_zeros() as usize)
        }
        CKK_EC => Curve::from_stored_params(bytes(CKA_EC_PARAMS)?)?.name().into(),
        CKK_EC_EDWARDS => match Edwards::from_params(bytes(CKA_EC_PARAMS)?)? {
            Edwards::Ed25519 => "Ed25519".into(),
            Edwards::Ed448 => "Ed448".into(),
        },
        CKK_EC_MONTGOMERY => match Montgomery::from_params(bytes(CKA_EC_PARAMS)?)? {
            Montgomery::X25519 => "X25519".into(),
            Montgomery::X448 => "X448".into(),
        },
        CKK_ML_DSA => {
            ml_dsa_name(ml_dsa::Set::ALL.into_iter().find(|set| is_set(mechanism::ml_dsa::number(*set)))?)
                .into()
        }
        CKK_ML_KEM => {
            ml_kem_name(ml_kem::Set::ALL.into_iter().find(|set| is_set(mechanism::ml_kem::number(*set)))?)
                .into()
        }
        CKK_SLH_DSA => {
            let set = slh_dsa::Set::ALL
                .into_iter()
                .find(|set| is_set(mechanism::slh_dsa::parameter_set_constant(*set)))?;
            format!("SLH-DSA-{}", slh_dsa_name(set).replace("sha2", "SHA2").replace("shake", "SHAKE"))
        }
        CKK_AES => format!("AES-{}", number(CKA_VALUE_LEN)? * 8),
        CKK_GENERIC_SECRET => match number(CKA_VALUE_LEN)? {
            HMAC_KEY_BYTES => "HMAC".into(),
            length => format!("generic-secret-{}", length * 8),
        },
        _ => return None,
    })
}
