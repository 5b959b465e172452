//! Short Weierstrass curves (PKCS#11 3.2 §6.3): key pairs and ECDSA. ECDH is here too, also for X25519 and X448.

use super::import::{
    build_ec_private_attributes, extract_ec_point_bytes, extract_fixed_length_point,
    split_key_pair_attributes,
};
use super::operation::{BufferedTransform, BufferedVerifier, HashThenSign, HashThenVerify};
use super::{Key, KeyMaterial, Mechanism, ParamShape, Params, Transform, Verifier, key, montgomery, row};
use crate::flows::{Derivation, DerivedBytes, private_key};
use crate::object::Object;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::derive::AgreementKdf;
use strongroom_crypto::{Hash, ec};

const KEY_TYPES: &[u64] = &[CKK_EC];
const KEY_SIZE_RANGE: (u64, u64) = (224, 521);
/// The types of key that ECDH takes.
const ECDH_KEY_TYPES: &[u64] = &[CKK_EC, CKK_EC_MONTGOMERY];

fn generate_pair(_: Params, public: &Object, _: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    let curve = key::curve(public)?;
    Ok(split_key_pair_attributes(
        public,
        build_ec_private_attributes(curve, &ec::PrivateKey::generate(curve)?)?,
    ))
}

fn signature_length(key: &Key) -> Result<usize> {
    Ok(2 * key.curve()?.field_length())
}

fn start_raw_sign(key: Arc<Key>, _: Params) -> Result<Box<dyn Transform>> {
    let length = signature_length(&key)?;
    key.ec_private()?;
    Ok(Box::new(BufferedTransform::new(
        move |_| length,
        move |data, out| {
            key.ec_private()?.sign(data, &mut out[..length])?;
            Ok(length)
        },
    )))
}

/// Verifies an ECDSA `signature` in the form r || s. Leading zero bytes common to r and s may be omitted (PKCS#11 3.2
/// §6.3.1), as Java does for one in four P-521 signatures.
fn verify(key: &Key, digest: &[u8], signature: &[u8]) -> Result<()> {
    let (length, public) = (signature_length(key)?, key.ec_public()?);
    let (r, s) = signature.split_at(signature.len() / 2);
    if r.len() != s.len() || s.is_empty() || signature.len() > length {
        return Err(Error::SignatureLenRange);
    }
    let mut whole = vec![0; length];
    whole[length / 2 - r.len()..length / 2].copy_from_slice(r);
    whole[length - s.len()..].copy_from_slice(s);
    public.verify(digest, &whole)
}

fn start_raw_verify(key: Arc<Key>, _: Params) -> Result<Box<dyn Verifier>> {
    key.ec_public()?;
    Ok(Box::new(BufferedVerifier::new(move |data, signature| verify(&key, data, signature))))
}

fn start_hash_and_sign(key: Arc<Key>, hash: Hash) -> Result<Box<dyn Transform>> {
    let length = signature_length(&key)?;
    key.ec_private()?;
    Ok(Box::new(HashThenSign::new(hash, length, move |digest, out| key.ec_private()?.sign(digest, out))))
}

fn start_hash_and_verify(key: Arc<Key>, hash: Hash) -> Result<Box<dyn Verifier>> {
    key.ec_public()?;
    Ok(Box::new(HashThenVerify::new(hash, move |digest, signature| verify(&key, digest, signature))))
}

/// Performs ECDH. The standard and cofactor variants give the same result, because the Weierstrass curves have cofactor
/// 1 and X25519 clears its cofactor itself.
fn derive_ecdh_secret(call: &Derivation<'_>) -> Result<DerivedBytes> {
    let Params::Ecdh { kdf, shared, public } = call.params else { return Err(Error::MechanismParamInvalid) };
    let peer = match call.base.key_type() {
        Some(CKK_EC_MONTGOMERY) => {
            extract_fixed_length_point(montgomery::curve(call.base.object())?.length(), public)
        }
        _ => extract_ec_point_bytes(call.base.curve()?, public),
    };
    match peer {
        Ok(peer) if kdf.is_some() || shared.is_empty() => {
            agree(call, peer, kdf.map(|kdf| (kdf, &shared[..])))
        }
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// Performs a key agreement whose peer value is part of the mechanism's parameter.
pub(super) fn agree(
    call: &Derivation<'_>,
    peer: &[u8],
    kdf: Option<(AgreementKdf, &[u8])>,
) -> Result<DerivedBytes> {
    private_key::agree(call, peer, kdf).map_err(|error| match error.code() {
        Code::PublicKeyInvalid => error.recode(Code::MechanismParamInvalid),
        _ => error,
    })
}

macro_rules! hashed {
    ($id:ident, $hash:ident, $approved:expr) => {
        row!($id, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, $approved,
            sign: |key, _| start_hash_and_sign(key, Hash::$hash),
            verify: |key, _| start_hash_and_verify(key, Hash::$hash))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_EC_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair),
    row!(CKM_ECDSA, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, false, sign: start_raw_sign, verify: start_raw_verify),
    hashed!(CKM_ECDSA_SHA1, Sha1, false),
    hashed!(CKM_ECDSA_SHA224, Sha224, true),
    hashed!(CKM_ECDSA_SHA256, Sha256, true),
    hashed!(CKM_ECDSA_SHA384, Sha384, true),
    hashed!(CKM_ECDSA_SHA512, Sha512, true),
    hashed!(CKM_ECDSA_SHA3_224, Sha3_224, true),
    hashed!(CKM_ECDSA_SHA3_256, Sha3_256, true),
    hashed!(CKM_ECDSA_SHA3_384, Sha3_384, true),
    hashed!(CKM_ECDSA_SHA3_512, Sha3_512, true),
    row!(CKM_ECDH1_DERIVE, ParamShape::Ecdh, ECDH_KEY_TYPES, KEY_SIZE_RANGE, true, derive: derive_ecdh_secret),
    row!(CKM_ECDH1_COFACTOR_DERIVE, ParamShape::Ecdh, ECDH_KEY_TYPES, KEY_SIZE_RANGE, true, derive: derive_ecdh_secret),
];
