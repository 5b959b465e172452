//! Object attributes and import validation shared by ML-DSA and ML-KEM, whose keys are expanded from a seed. If an
//! import supplies several of the seed, the expanded key and the public key, they must be consistent.

use super::KeyMaterial;
use crate::object::Value;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::pkcs8::{self, SeedAndValue};

/// A private key that is expanded from a seed.
pub(super) trait SeededKey: Sized {
    type Set: Copy;
    fn from_seed(set: Self::Set, seed: &[u8]) -> Result<Self>;
    fn from_expanded(set: Self::Set, expanded: &[u8]) -> Result<Self>;
    fn into_expanded(self) -> Result<Secret>;
    fn public(&self) -> Result<Vec<u8>>;
    /// Returns the CKA_PARAMETER_SET value and the OID of the key's parameter set.
    fn set(&self) -> (u64, &'static [u8]);
}

/// Defines the parameter set mapping and import validation for ML-DSA or ML-KEM. The calling module provides `Set`,
/// `PublicKey` and `PrivateKey`.
macro_rules! parameter_sets {
    ($($number:ident: $set:ident),+) => {
        /// Returns the object's parameter set. Fails with `TemplateIncomplete` if it has none, and with
        /// `ParameterSetNotSupported` if the set is unknown.
        pub(crate) fn parameter_set(object: &Object) -> Result<Set> {
            match object.number(CKA_PARAMETER_SET).ok_or(Error::TemplateIncomplete)? {
                $($number => Ok(Set::$set),)+
                _ => Err(Error::ParameterSetNotSupported),
            }
        }

        /// Returns the CKA_PARAMETER_SET value of a parameter set.
        pub fn number(set: Set) -> u64 {
            match set {
                $(Set::$set => $number,)+
            }
        }

        impl $crate::mechanism::seeded::SeededKey for PrivateKey {
            type Set = Set;
            fn from_seed(set: Set, seed: &[u8]) -> Result<Self> {
                PrivateKey::from_seed(set, seed)
            }
            fn from_expanded(set: Set, expanded: &[u8]) -> Result<Self> {
                PrivateKey::from_expanded(set, expanded)
            }
            fn into_expanded(self) -> Result<strongroom_crypto::Secret> {
                self.expanded()
            }
            fn public(&self) -> Result<Vec<u8>> {
                self.public()
            }
            fn set(&self) -> (u64, &'static [u8]) {
                (number(self.set()), self.set().oid_der())
            }
        }

        /// Validates an imported key, and returns its computed attributes.
        pub(super) fn validate_import(object: &Object) -> Result<KeyMaterial> {
            let set = parameter_set(object)?;
            if object.class() == CKO_PUBLIC_KEY {
                let public = object.bytes(CKA_VALUE);
                PublicKey::new(set, public)?;
                return Ok(seeded::build_public_key_attributes(set.oid_der(), public.to_vec()));
            }
            seeded::validate_private_key::<PrivateKey>(set, seeded::parts(|kind| object.bytes(kind)))
        }
    };
}
pub(super) use parameter_sets;

pub(super) fn build_public_key_attributes(oid: &[u8], public: Vec<u8>) -> KeyMaterial {
    let info = pkcs8::public_info(&[oid], &public);
    vec![(CKA_PUBLIC_KEY_INFO, Value::Bytes(info)), (CKA_VALUE, Value::Bytes(public))]
}

pub(super) fn build_private_key_attributes(
    (number, oid): (u64, &[u8]),
    value: Secret,
    public: &[u8],
    seed: Option<Secret>,
) -> KeyMaterial {
    let mut material = vec![
        (CKA_PARAMETER_SET, Value::Ulong(number)),
        (CKA_VALUE, Value::Secret(value)),
        (CKA_PUBLIC_KEY_INFO, Value::Bytes(pkcs8::public_info(&[oid], public))),
    ];
    material.extend(seed.map(|seed| (CKA_SEED, Value::Secret(seed))));
    material
}

/// Returns the seed (CKA_SEED) and the expanded key (CKA_VALUE) of an ML-DSA or ML-KEM private key, whose values
/// `secret` returns.
pub(crate) fn parts<'a>(secret: impl Fn(u64) -> &'a [u8]) -> SeedAndValue {
    SeedAndValue::of(secret(CKA_SEED), secret(CKA_VALUE))
}

/// Builds the material of a private key from its seed or expanded key. Returns `TemplateIncomplete` if both are
/// missing, and `AttributeValueInvalid` if the components are inconsistent.
pub(super) fn validate_private_key<K: SeededKey>(set: K::Set, parts: SeedAndValue) -> Result<KeyMaterial> {
    let key = match (&parts.seed, &parts.value) {
        (Some(seed), _) => K::from_seed(set, seed)?,
        (None, Some(value)) => K::from_expanded(set, value)?,
        (None, None) => return Err(Error::TemplateIncomplete),
    };
    let (set, public, value) = (key.set(), key.public()?, key.into_expanded()?);
    if parts.value.is_some_and(|supplied| supplied != value)
        || parts.public.as_ref().is_some_and(|supplied| *supplied != public)
    {
        return Err(Error::AttributeValueInvalid);
    }
    Ok(build_private_key_attributes(set, value, &public, parts.seed))
}

/// Generates a key pair from a random seed of `length` bytes, and returns the (public, private) attributes.
pub(super) fn generate_pair<K: SeededKey>(set: K::Set, length: usize) -> Result<(KeyMaterial, KeyMaterial)> {
    let seed = Secret::random(length)?;
    let key = K::from_seed(set, &seed)?;
    let ((number, oid), public) = (key.set(), key.public()?);
    let private = build_private_key_attributes((number, oid), key.into_expanded()?, &public, Some(seed));
    Ok((build_public_key_attributes(oid, public), private))
}
