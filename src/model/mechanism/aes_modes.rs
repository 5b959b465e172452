//! Less common modes of AES (PKCS#11 3.2 §6.10, §6.13): CFB, OFB, CCM, GMAC.

use super::gcm::check_gcm_params;
use super::operation::{BufferedTransform, MacVerifier, StreamMode, run_transform};
use super::{Key, Mechanism, MessageParamsType, ParamShape, Params, Transform, row};
use crate::config::AllowSwitch;
use crate::flows::data_key;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Direction, Mode};

const KEY_TYPES: &[u64] = &[CKK_AES];
const KEY_SIZE_RANGE: (u64, u64) = (16, 32);

fn stream(key: &Key, params: Params, mode: Mode, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Iv(iv) = params else { return Err(Error::MechanismParamInvalid) };
    let mut cipher = data_key::aes(key, mode, direction, &iv)?;
    Ok(Box::new(StreamMode(move |input: &[u8], out: &mut [u8]| cipher.update(input, out))))
}

/// Starts AES-CCM. It needs the data length up front, so input is buffered and must match the length in the parameter.
/// With `wraps`, the data is a key, whose length the parameter does not specify (§6.13.4).
fn start_ccm(key: Arc<Key>, params: Params, direction: Direction, wraps: bool) -> Result<Box<dyn Transform>> {
    let Params::Ccm { data_length, nonce, aad, tag_length } = params else {
        return Err(Error::MechanismParamInvalid);
    };
    if !(7..=13).contains(&nonce.len()) || !matches!(tag_length, 4 | 6 | 8 | 10 | 12 | 14 | 16) {
        return Err(Error::MechanismParamInvalid);
    }
    // A nonce of n bytes leaves 15 - n bytes to encode the data length (SP 800-38C, appendix A.1).
    let max_length = 1_u64.checked_shl(8 * (15 - nonce.len() as u32)).map_or(u64::MAX, |more| more - 1);
    if !wraps && data_length as u64 > max_length {
        let length = nonce.len();
        return Err(Error::MechanismParamInvalid.because(format_args!(
            "AES-CCM with a nonce of {length} bytes is limited to {max_length} bytes of data"
        )));
    }
    let is_declared_length = move |length: usize| wraps || length == data_length;
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            move |input| input + tag_length,
            move |input, out| {
                if !is_declared_length(input.len()) {
                    return Err(Error::DataLenRange);
                }
                let out = &mut out[..input.len() + tag_length];
                data_key::ccm_seal(&key, &nonce, &aad, tag_length, input, out)?;
                Ok(out.len())
            },
        )),
        Direction::Decrypt => Box::new(BufferedTransform::new(
            move |input| input.saturating_sub(tag_length),
            move |input, out| {
                if !input.len().checked_sub(tag_length).is_some_and(is_declared_length) {
                    return Err(Error::EncryptedDataLenRange);
                }
                let plain = data_key::ccm_open(&key, &nonce, &aad, tag_length, input)?;
                out[..plain.len()].copy_from_slice(&plain);
                Ok(plain.len())
            },
        )),
    })
}

/// Starts GMAC, which is a GCM tag computed over additional authenticated data (AAD) only. The operation's input is the
/// AAD, so the mechanism parameter must not contain AAD.
fn start_gmac(key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    let Params::Gcm { iv, aad, tag_bits } = params else { return Err(Error::MechanismParamInvalid) };
    check_gcm_params(&iv, tag_bits)?;
    if !aad.is_empty() {
        return Err(Error::MechanismParamInvalid);
    }
    let length = tag_bits / 8;
    Ok(Box::new(BufferedTransform::new(
        move |_| length,
        move |data, out| {
            key.gcm()?.seal(&iv, data, length, &[], &mut out[..length])?;
            Ok(length)
        },
    )))
}

macro_rules! stream {
    ($id:ident, $mode:ident) => {
        row!($id, ParamShape::Iv(16), KEY_TYPES, KEY_SIZE_RANGE, true,
            cipher: |key, params, direction| stream(&key, params, Mode::$mode, direction))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    stream!(CKM_AES_CFB128, Cfb128),
    stream!(CKM_AES_CFB8, Cfb8),
    stream!(CKM_AES_CFB1, Cfb1),
    stream!(CKM_AES_OFB, Ofb),
    row!(CKM_AES_CCM, ParamShape::Ccm, KEY_TYPES, KEY_SIZE_RANGE, true,
        message: MessageParamsType::Ccm,
        wrap_needs: AllowSwitch::CallerNonceWrap,
    cipher: |key, params, direction| start_ccm(key, params, direction, false),
    wrap: |key, params, plain| run_transform(start_ccm(Arc::clone(key), params, Direction::Encrypt, true)?, plain),
    unwrap: |key, params, wrapped| {
        run_transform(start_ccm(Arc::clone(key), params, Direction::Decrypt, true)?, wrapped)
    }),
    // FIPS approves GMAC only with nonces that the token generates. Here the caller chooses the nonce, so it is not
    // approved.
    row!(CKM_AES_GMAC, ParamShape::Gcm, KEY_TYPES, KEY_SIZE_RANGE, false,
        sign: start_gmac,
        verify: |key, params| Ok(Box::new(MacVerifier(start_gmac(key, params)?)))),
];
