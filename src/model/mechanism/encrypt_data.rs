//! Derives keys by encrypting data (PKCS#11 3.2 §6.44), as used for key diversification in smart cards and payment
//! systems. If the base key could also encrypt, callers could compute the derived keys, so `token/policy/attacks.rs`
//! restricts such base keys.

use super::params::BytesOrKey;
use super::{Mechanism, ParamShape, Params, row};
use crate::flows::{Derivation, DerivedBytes, prf_key};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Mode;

const KEY_TYPES: &[u64] = &[CKK_AES];
const KEY_SIZE_RANGE: (u64, u64) = (16, 32);
const BLOCK_SIZE: usize = 16;

/// The key is the start of the ciphertext. Returns `DataLenRange` if the data is shorter than the key.
fn derive_by_encryption(call: &Derivation<'_>, mode: Mode, iv: &[u8], data: &[u8]) -> Result<DerivedBytes> {
    if data.is_empty() || !data.len().is_multiple_of(BLOCK_SIZE) {
        return Err(Error::MechanismParamInvalid);
    }
    if call.length.is_some_and(|length| length > data.len()) {
        return Err(Error::DataLenRange);
    }
    prf_key::encrypt_data(call, mode, iv, data)
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_AES_ECB_ENCRYPT_DATA, ParamShape::StringData, KEY_TYPES, KEY_SIZE_RANGE, false,
    derive: |call| match call.params {
        Params::Other(BytesOrKey::Bytes(data)) => derive_by_encryption(call, Mode::Ecb, &[], data),
        _ => Err(Error::MechanismParamInvalid),
    }),
    row!(CKM_AES_CBC_ENCRYPT_DATA, ParamShape::CbcData, KEY_TYPES, KEY_SIZE_RANGE, false,
    derive: |call| match call.params {
        Params::CbcData { iv, data } => derive_by_encryption(call, Mode::Cbc, iv, data),
        _ => Err(Error::MechanismParamInvalid),
    }),
];
