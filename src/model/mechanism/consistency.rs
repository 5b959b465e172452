//! The pairwise consistency test that FIPS 140-3 requires for a new key pair (IG 10.3.A). AWS-LC's FIPS module runs it
//! for RSA and EC. This module runs it for every key type, but only in the `fips` build, because it costs two key
//! operations.

use super::{Key, Mechanism, Params, find};
use crate::object::Object;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};

/// Returns `DeviceError` if the public and private keys do not match. Such a pair must not be used.
pub fn check_key_pair(public: &Object, private: &Object) -> Result<()> {
    let mechanism = match private.key_type() {
        Some(CKK_RSA) => CKM_SHA256_RSA_PKCS,
        Some(CKK_EC) => CKM_ECDSA_SHA256,
        Some(CKK_EC_EDWARDS) => CKM_EDDSA,
        Some(CKK_ML_DSA) => CKM_ML_DSA,
        Some(CKK_SLH_DSA) => CKM_SLH_DSA,
        Some(CKK_ML_KEM) => CKM_ML_KEM,
        // Key agreement keys cannot sign, so compare CKA_PUBLIC_KEY_INFO of the two objects instead. Each value was
        // computed separately from the private key.
        _ => {
            let [one, other] = [public, private].map(|half| half.bytes(CKA_PUBLIC_KEY_INFO));
            return if one == other { Ok(()) } else { Err(Error::DeviceError) };
        }
    };
    let [public, private] = [public, private].map(|half| Arc::new(Key::new(half.clone())));
    let row = find(mechanism)?;
    let result = if row.encapsulate.is_some() {
        check_encapsulation(row, &public, &private)
    } else {
        check_sign_verify(row, public, private)
    };
    result.map_err(|error| {
        Error::DeviceError
            .because(format_args!("the new key pair failed the pairwise consistency test: {error}"))
            .after(error)
    })
}

fn check_sign_verify(row: &Mechanism, public: Arc<Key>, private: Arc<Key>) -> Result<()> {
    let (sign, verify) = row.sign.zip(row.verify).ok_or(Error::GeneralError)?;
    let mut signing = sign(private, Params::None)?;
    let mut signature = vec![0; signing.one_shot_length(TEST_MESSAGE.len())];
    let length = signing.one_shot(TEST_MESSAGE, &mut signature)?;
    verify(public, Params::None)?.one_shot(TEST_MESSAGE, &signature[..length])
}

const TEST_MESSAGE: &[u8] = b"pairwise consistency";

fn check_encapsulation(row: &Mechanism, public: &Arc<Key>, private: &Arc<Key>) -> Result<()> {
    let (encapsulate, decapsulate) = row.encapsulate.zip(row.decapsulate).ok_or(Error::GeneralError)?;
    let (ciphertext, secret) = encapsulate(public, Params::None)?;
    if decapsulate(private, Params::None, &ciphertext)? == secret {
        Ok(())
    } else {
        Err(Error::FunctionFailed)
    }
}
