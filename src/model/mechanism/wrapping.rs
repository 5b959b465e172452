//! The plaintext that C_WrapKey encrypts. Other crates get its length and its ciphertext, but never the bytes.

use super::key::{material, read_rsa_private_components};
use super::{Key, Mechanism, Params, dh, edwards, ml_dsa, ml_kem, montgomery, seeded, slh_dsa};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::pkcs8::{self, PrivateKey};

/// An extractable key, encoded for wrapping.
pub struct WrappableKey(Secret);

impl WrappableKey {
    /// Fails with `KeyUnextractable`, or with `KeyNotWrappable` unless this is a private or secret key. The caller checks
    /// who may wrap the key, and under which keys.
    pub fn new(key: &Key) -> Result<WrappableKey> {
        let plain = encode_for_wrapping(key)?;
        if key.flag(CKA_EXTRACTABLE) { Ok(WrappableKey(plain)) } else { Err(Error::KeyUnextractable) }
    }

    pub fn length(&self) -> usize {
        self.0.len()
    }

    /// Returns the key's ciphertext under `wrapping`.
    pub fn wrap(&self, mechanism: &Mechanism, wrapping: &Arc<Key>, params: Params) -> Result<Secret> {
        mechanism.wrap.ok_or(Error::MechanismInvalid)?(wrapping, params, &self.0)
    }
}

/// Returns CKA_VALUE for a secret key, or PKCS#8 for a private key.
pub(super) fn encode_for_wrapping(key: &Key) -> Result<Secret> {
    let (object, value) = (key.object(), || Secret::from(key.value()));
    let seed_and_value = || seeded::parts(|kind| material(object, kind));
    let private = match (object.class(), object.key_type()) {
        (CKO_SECRET_KEY, _) => return Ok(value()),
        (CKO_PRIVATE_KEY, Some(CKK_RSA)) => {
            PrivateKey::Rsa(read_rsa_private_components(object, |kind| material(object, kind)))
        }
        (CKO_PRIVATE_KEY, Some(CKK_EC)) => {
            PrivateKey::Ec(key.curve()?, value(), Some(key.ec_private()?.public_point()?))
        }
        (CKO_PRIVATE_KEY, Some(CKK_EC_EDWARDS)) => PrivateKey::Edwards(edwards::curve(object)?, value()),
        (CKO_PRIVATE_KEY, Some(CKK_EC_MONTGOMERY)) => {
            PrivateKey::Montgomery(montgomery::curve(object)?, value())
        }
        (CKO_PRIVATE_KEY, Some(CKK_DH)) => PrivateKey::Dh(dh::group(object)?, value()),
        (CKO_PRIVATE_KEY, Some(CKK_ML_DSA)) => {
            PrivateKey::MlDsa(ml_dsa::parameter_set(object)?, seed_and_value())
        }
        (CKO_PRIVATE_KEY, Some(CKK_SLH_DSA)) => PrivateKey::SlhDsa(slh_dsa::parameter_set(object)?, value()),
        (CKO_PRIVATE_KEY, Some(CKK_ML_KEM)) => {
            PrivateKey::MlKem(ml_kem::parameter_set(object)?, seed_and_value())
        }
        _ => return Err(Error::KeyNotWrappable),
    };
    pkcs8::encode(&private)
}
