//! HSS/LMS signature verification (PKCS#11 3.2 §6.65, RFC 8554), for firmware and similar data that is signed
//! elsewhere. Signing is not supported.

use super::operation::BufferedVerifier;
use super::{KeyMaterial, Mechanism, ParamShape, row};
use crate::object::{Object, Value};
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_crypto::hss::{PUBLIC_KEY_LENGTH, PublicKey};
use strongroom_crypto::pkcs8;

const HSS_PUBLIC_KEY_SIZE: u64 = PUBLIC_KEY_LENGTH as u64;

/// The DER encoding of the OID id-alg-hss-lms-hashsig (RFC 9708).
const HSS_LMS_OID: &[u8] = &[0x06, 0x0b, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x10, 0x03, 0x11];

/// Validates an imported public key, and returns the attributes that are computed from it.
pub(super) fn validate_import(object: &Object) -> Result<KeyMaterial> {
    let value = object.bytes(CKA_VALUE);
    let key = PublicKey::new(value)?;
    Ok(vec![
        (CKA_HSS_LEVELS, Value::Ulong(key.levels.into())),
        (CKA_HSS_LMS_TYPE, Value::Ulong(key.lms_type.into())),
        (CKA_HSS_LMOTS_TYPE, Value::Ulong(key.lmots_type.into())),
        (CKA_PUBLIC_KEY_INFO, Value::Bytes(pkcs8::public_info(&[HSS_LMS_OID], value))),
    ])
}

pub(crate) const MECHANISMS: &[Mechanism] = &[row!(
    CKM_HSS, ParamShape::None, &[CKK_HSS], (HSS_PUBLIC_KEY_SIZE, HSS_PUBLIC_KEY_SIZE), true,
    verify: |key, _| {
        let public = PublicKey::new(key.object().bytes(CKA_VALUE))?;
        Ok(Box::new(BufferedVerifier::new(move |data, signature| public.verify(data, signature))))
    }
)];
