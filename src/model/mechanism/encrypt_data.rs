//! Derives keys by encrypting data (PKCS#11 3.2 §6.44), as used for key diversification in smart cards and payment
//! systems. If the base key could also encrypt, callers could compute the derived keys, so `token/policy/attacks.rs`
//! restricts such base keys.

use super::{Key, Mechanism, ParamShape, Params, row};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::BlockCipher;
use strongroom_crypto::{Direction, Mode, Secret};

const KEY_TYPES: &[u64] = &[CKK_AES];
const KEY_SIZE_RANGE: (u64, u64) = (16, 32);
const BLOCK_SIZE: usize = 16;

/// Encrypts the data and returns the first `length` bytes of the ciphertext. Returns `DataLenRange` if the data is
/// shorter than `length`.
fn derive_by_encryption(
    key: &Key,
    mode: Mode,
    iv: &[u8],
    data: &[u8],
    length: Option<usize>,
) -> Result<Secret> {
    if data.is_empty() || !data.len().is_multiple_of(BLOCK_SIZE) {
        return Err(Error::MechanismParamInvalid);
    }
    let mut out = Secret::zeroed(data.len());
    BlockCipher::new(mode, Direction::Encrypt, key.value(), iv)?.update(data, &mut out)?;
    if length.is_some_and(|length| length > out.len()) {
        return Err(Error::DataLenRange);
    }
    out.truncate(length.unwrap_or(out.len()));
    Ok(out)
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_AES_ECB_ENCRYPT_DATA, ParamShape::StringData, KEY_TYPES, KEY_SIZE_RANGE, false,
    derive: |key, params, length| match params {
        Params::Other(data) => derive_by_encryption(key, Mode::Ecb, &[], data.bytes()?, length),
        _ => Err(Error::MechanismParamInvalid),
    }),
    row!(CKM_AES_CBC_ENCRYPT_DATA, ParamShape::CbcData, KEY_TYPES, KEY_SIZE_RANGE, false,
    derive: |key, params, length| match params {
        Params::CbcData { iv, data } => derive_by_encryption(key, Mode::Cbc, &iv, &data, length),
        _ => Err(Error::MechanismParamInvalid),
    }),
];
