//! Diffie-Hellman of PKCS #3 (PKCS#11 3.2 §6.4) in the groups of RFC 7919 and RFC 3526. Both sides name a group by its
//! prime and the generator 2.

use super::ec::agree;
use super::key::{bit_length, strip_leading_zeros};
use super::params::BytesOrKey;
use super::{KeyMaterial, Mechanism, ParamShape, Params, row, strength};
use crate::flows::{Derivation, DerivedBytes};
use crate::object::{Object, Value};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::dh::{Group, PRIVATE_BITS};
use strongroom_crypto::{Secret, pkcs8};

const KEY_TYPES: &[u64] = &[CKK_DH];
/// The minimum and maximum size of the prime, in bits.
const KEY_SIZE_RANGE: (u64, u64) = (2048, 8192);

/// Returns the Diffie-Hellman group given by a key's CKA_PRIME and CKA_BASE, or `DomainParamsInvalid` if it is not
/// supported.
pub(crate) fn group(object: &Object) -> Result<Group> {
    Group::new(strip_leading_zeros(object.bytes(CKA_PRIME)), strip_leading_zeros(object.bytes(CKA_BASE)))
        .map_err(|error| {
            error.because(
                "CKA_PRIME and CKA_BASE must be a group of RFC 7919 or RFC 3526, of at least 2048 bits",
            )
        })
}

fn build_public_key_info_attribute(group: &Group, public: &[u8]) -> (u64, Value) {
    (CKA_PUBLIC_KEY_INFO, Value::Bytes(pkcs8::dh_public_info(group, public)))
}

/// Builds the attributes of a Diffie-Hellman private key, including its group's prime and generator.
fn build_private_key_attributes(group: &Group, private: Secret) -> Result<KeyMaterial> {
    let public = group.public(&private)?;
    Ok(vec![
        (CKA_PRIME, Value::Bytes(group.prime().to_vec())),
        (CKA_BASE, Value::Bytes(vec![2])),
        (CKA_VALUE_BITS, Value::Ulong(bit_length(&private))),
        (CKA_VALUE, Value::Secret(private)),
        build_public_key_info_attribute(group, &public),
    ])
}

/// Validates an imported Diffie-Hellman key, and returns the attributes that are computed from it.
pub(super) fn validate_import(object: &Object) -> Result<KeyMaterial> {
    let (group, value) = (group(object)?, strip_leading_zeros(object.bytes(CKA_VALUE)));
    if object.class() == CKO_PRIVATE_KEY {
        return build_private_key_attributes(&group, Secret::from(value));
    }
    group.validate_public(value).map_err(|_| Error::AttributeValueInvalid)?;
    Ok(vec![(CKA_VALUE, Value::Bytes(value.to_vec())), build_public_key_info_attribute(&group, value)])
}

/// The attributes of an unwrapped private key.
pub(super) fn build_unwrapped_key_attributes(group: &Group, private: Secret) -> Result<KeyMaterial> {
    build_private_key_attributes(group, private)
}

/// Returns the bit length of a new private key: CKA_VALUE_BITS, or [`PRIVATE_BITS`] by default. The length must be at
/// least twice the group's security strength (SP 800-56A §5.6.1.1.1), and less than the bit length of q = (p - 1) / 2.
fn choose_private_key_bits(group: &Group, private: &Object) -> Result<usize> {
    let Some(requested) = private.number(CKA_VALUE_BITS) else { return Ok(PRIVATE_BITS) };
    let size = 8 * group.length() as u64;
    let allowed = 2 * strength::modulus_strength(size)..=size - 2;
    if allowed.contains(&requested) {
        Ok(requested as usize)
    } else {
        Err(Error::KeySizeRange.because(format_args!(
            "CKA_VALUE_BITS must be from {} to {}",
            allowed.start(),
            allowed.end()
        )))
    }
}

fn generate_pair(_: Params, public: &Object, private: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    let group = group(public)?;
    let secret = group.generate(choose_private_key_bits(&group, private)?)?;
    let value = strip_leading_zeros(&group.public(&secret)?).to_vec();
    let info = build_public_key_info_attribute(&group, &value);
    Ok((vec![(CKA_VALUE, Value::Bytes(value)), info], build_private_key_attributes(&group, secret)?))
}

fn derive_shared_secret(call: &Derivation<'_>) -> Result<DerivedBytes> {
    let Params::Other(BytesOrKey::Bytes(peer)) = call.params else {
        return Err(Error::MechanismParamInvalid);
    };
    if call.base.class() != CKO_PRIVATE_KEY {
        return Err(Error::KeyTypeInconsistent);
    }
    agree(call, peer, None)
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_DH_PKCS_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair),
    row!(CKM_DH_PKCS_DERIVE, ParamShape::PublicValue, KEY_TYPES, KEY_SIZE_RANGE, true, derive: derive_shared_secret),
];
