//! CKM_PUB_KEY_FROM_PRIV_KEY (PKCS#11 3.2 §6.43): derives the public key of a private key that was imported without
//! one, as from many key files. To add a key type, add an arm in [`public_key_templates`].

use super::{Key, Mechanism, ParamShape, row};
use crate::object::{AttributeType, Template, Value};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::der::DerReader;
use strongroom_crypto::pkcs8;

const KEY_TYPES: &[u64] =
    &[CKK_RSA, CKK_EC, CKK_EC_EDWARDS, CKK_EC_MONTGOMERY, CKK_DH, CKK_ML_DSA, CKK_SLH_DSA, CKK_ML_KEM];

/// The attributes that a derived public key inherits from its private key, as (public key attribute, private key
/// attribute) pairs. The caller's template can override them.
const INHERITED_ATTRIBUTES: [(AttributeType, AttributeType); 11] = [
    (CKA_ENCRYPT, CKA_DECRYPT),
    (CKA_VERIFY, CKA_SIGN),
    (CKA_VERIFY_RECOVER, CKA_SIGN_RECOVER),
    (CKA_WRAP, CKA_UNWRAP),
    (CKA_ENCAPSULATE, CKA_DECAPSULATE),
    (CKA_DERIVE, CKA_DERIVE),
    (CKA_ID, CKA_ID),
    (CKA_START_DATE, CKA_START_DATE),
    (CKA_END_DATE, CKA_END_DATE),
    (CKA_SUBJECT, CKA_SUBJECT),
    (CKA_ALLOWED_MECHANISMS, CKA_ALLOWED_MECHANISMS),
];

/// Two templates for the public key of a private key: the key material, and the attributes in [`INHERITED_ATTRIBUTES`].
fn public_key_templates(key: &Key) -> Result<(Template, Template)> {
    let object = key.object();
    let bytes = |kind| (kind, Value::Bytes(object.bytes(kind).to_vec()));
    let own = pkcs8::public_bits(object.bytes(CKA_PUBLIC_KEY_INFO)).ok_or(Error::GeneralError)?;
    let material = match key.key_type().ok_or(Error::KeyTypeInconsistent)? {
        CKK_RSA => vec![bytes(CKA_MODULUS), bytes(CKA_PUBLIC_EXPONENT)],
        CKK_DH => {
            let value = DerReader::new(own).unsigned().ok_or(Error::GeneralError)?;
            vec![bytes(CKA_PRIME), bytes(CKA_BASE), (CKA_VALUE, Value::Bytes(value.to_vec()))]
        }
        CKK_EC | CKK_EC_EDWARDS | CKK_EC_MONTGOMERY => vec![bytes(CKA_EC_PARAMS), bytes(CKA_EC_POINT)],
        _ => {
            let set = object.get(CKA_PARAMETER_SET).cloned().ok_or(Error::GeneralError)?;
            vec![(CKA_PARAMETER_SET, set), (CKA_VALUE, Value::Bytes(own.to_vec()))]
        }
    };
    let same = |(public, private): (_, AttributeType)| Some((public, object.get(private)?.clone()));
    Ok((material, INHERITED_ATTRIBUTES.into_iter().filter_map(same).collect()))
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_PUB_KEY_FROM_PRIV_KEY, ParamShape::None, KEY_TYPES, (0, 0), true, derive_public_key: public_key_templates),
];
