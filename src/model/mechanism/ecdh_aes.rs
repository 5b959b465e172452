//! ECDH AES key wrap (PKCS#11 3.2 §6.3.23 to §6.3.25). An ephemeral key pair and the wrapping key agree on an AES key,
//! which wraps the target key (RFC 5649). The ephemeral public point precedes the wrapped key: raw, or in an OCTET
//! STRING for CKM_ECDH_COF_AES_KEY_WRAP.

use super::import::{extract_ec_point_bytes, extract_fixed_length_point};
use super::{Key, Mechanism, ParamShape, Params, montgomery, row};
use crate::flows::private_key;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::der::{self, DerReader, OCTET_STRING};
use strongroom_crypto::{Secret, aes, ec};

const ECDH_KEY_TYPES: &[u64] = &[CKK_EC, CKK_EC_MONTGOMERY];
const KEY_SIZE_RANGE: (u64, u64) = (224, 521);

/// Returns the length in bytes of the ephemeral public point that precedes the wrapped key.
fn point_length(key: &Key) -> Result<usize> {
    match key.key_type() {
        Some(CKK_EC_MONTGOMERY) => Ok(montgomery::curve(key.object())?.length()),
        _ => Ok(1 + 2 * key.curve()?.field_length()),
    }
}

/// Generates an ephemeral key pair, and returns its public point and its shared secret with `key`.
fn agree_with_ephemeral_key(key: &Key) -> Result<(Vec<u8>, Secret)> {
    if key.class() != CKO_PUBLIC_KEY {
        return Err(Error::KeyTypeInconsistent);
    }
    let point = key.object().bytes(CKA_EC_POINT);
    if key.key_type() == Some(CKK_EC_MONTGOMERY) {
        let curve = montgomery::curve(key.object())?;
        let private = Secret::random(curve.length())?;
        return Ok((
            curve.public(&private)?,
            curve.agree(&private, extract_fixed_length_point(curve.length(), point)?)?,
        ));
    }
    let curve = key.curve()?;
    let private = ec::PrivateKey::new(curve, &ec::PrivateKey::generate(curve)?)?;
    Ok((private.public_point()?, private.agree(extract_ec_point_bytes(curve, point)?)?))
}

/// Derives the intermediate AES key. Without a KDF, the shared secret must be exactly as long as the AES key, because
/// implementations disagree about which end of a longer secret to use.
fn derive_kek(params: Params, secret: &Secret) -> Result<Secret> {
    let Params::EcdhAes { key_bits: bits @ (128 | 192 | 256), kdf, shared } = params else {
        return Err(Error::MechanismParamInvalid);
    };
    match kdf {
        Some(kdf) => Ok(kdf.derive(secret, &shared, Some(bits / 8))),
        None if shared.is_empty() && secret.len() == bits / 8 => Ok(secret.clone()),
        None => Err(Error::MechanismParamInvalid),
    }
}

fn wrap(key: &Arc<Key>, params: Params, plain: &[u8]) -> Result<Secret> {
    let (point, secret) = agree_with_ephemeral_key(key)?;
    let wrapped = aes::key_wrap::wrap(&derive_kek(params, &secret)?, true, plain)?;
    Ok(Secret::from([&point[..], &wrapped].concat()))
}

fn wrap_with_der_point(key: &Arc<Key>, params: Params, plain: &[u8]) -> Result<Secret> {
    let with_raw_point = wrap(key, params, plain)?;
    let (point, wrapped) = with_raw_point.split_at(point_length(key)?);
    Ok(Secret::from([&der::element(OCTET_STRING, &[point]), wrapped].concat()))
}

fn unwrap(key: &Arc<Key>, params: Params, wrapped: &[u8]) -> Result<Secret> {
    let parts = wrapped.split_at_checked(point_length(key)?);
    let (point, wrapped) = parts.ok_or(Error::EncryptedDataLenRange)?;
    unwrap_with_ephemeral_point(key, params, point, wrapped)
}

fn unwrap_with_der_point(key: &Arc<Key>, params: Params, wrapped: &[u8]) -> Result<Secret> {
    let mut reader = DerReader::new(wrapped);
    let point = reader.take(OCTET_STRING).ok_or(Error::EncryptedDataInvalid)?;
    unwrap_with_ephemeral_point(key, params, point, reader.rest())
}

/// Unwraps the key. Every decryption failure returns the same error, to avoid an oracle.
fn unwrap_with_ephemeral_point(
    key: &Arc<Key>,
    params: Params,
    point: &[u8],
    wrapped: &[u8],
) -> Result<Secret> {
    if key.class() != CKO_PRIVATE_KEY {
        return Err(Error::KeyTypeInconsistent);
    }
    if wrapped.len() < 16 || !wrapped.len().is_multiple_of(8) {
        return Err(Error::EncryptedDataLenRange);
    }
    let point = match key.key_type() {
        Some(CKK_EC_MONTGOMERY) => extract_fixed_length_point(point_length(key)?, point),
        _ => Ok(point),
    };
    let secret = point.and_then(|point| private_key::shared_secret(key, point));
    let kek = derive_kek(params, &secret.map_err(|_| Error::EncryptedDataInvalid)?)?;
    aes::key_wrap::unwrap(&kek, true, wrapped).map_err(|_| Error::EncryptedDataInvalid)
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_ECDH_AES_KEY_WRAP, ParamShape::EcdhAes, ECDH_KEY_TYPES, KEY_SIZE_RANGE, true, wrap: wrap, unwrap: unwrap),
    row!(CKM_ECDH_COF_AES_KEY_WRAP, ParamShape::EcdhAes, &[CKK_EC], KEY_SIZE_RANGE, true,
        wrap: wrap_with_der_point, unwrap: unwrap_with_der_point),
    row!(CKM_ECDH_X_AES_KEY_WRAP, ParamShape::EcdhAes, &[CKK_EC_MONTGOMERY], (255, 448), false,
        wrap: wrap, unwrap: unwrap),
];
