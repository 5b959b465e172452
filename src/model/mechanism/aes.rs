//! AES (PKCS#11 3.2 §6.13, §6.14): block modes, CMAC, key wrap; GCM is in `gcm`.

use super::blocks::{BlockMode, BufferedBlockCipher};
use super::gcm::{gcm, start_gcm_for_data};
use super::operation::{BufferedTransform, MacVerifier, StreamMode, run_transform};
use super::{
    Key, Mechanism, MessageParamsType, ParamShape, Params, Transform, cmac::start_cmac, row, secret,
};
use crate::config::AllowSwitch;
use crate::flows::data_key;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::BlockCipher;
use strongroom_crypto::{Direction, Mode, Secret};

const KEY_TYPES: &[u64] = &[CKK_AES];
const KEY_SIZE_RANGE: (u64, u64) = (16, 32);
const BLOCK_SIZE: usize = 16;

impl BlockMode<BLOCK_SIZE> for BlockCipher {
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        BlockCipher::update(self, input, out)
    }
}

fn start_ecb(key: Arc<Key>, _: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    Ok(BufferedBlockCipher::start(data_key::aes(&key, Mode::Ecb, direction, &[])?, direction))
}

fn start_cbc(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Iv(iv) = params else { return Err(Error::MechanismParamInvalid) };
    Ok(BufferedBlockCipher::start(data_key::aes(&key, Mode::Cbc, direction, &iv)?, direction))
}

fn start_cbc_pad(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Iv(iv) = params else { return Err(Error::MechanismParamInvalid) };
    Ok(BufferedBlockCipher::start_padded(data_key::aes(&key, Mode::Cbc, direction, &iv)?, direction, iv))
}

fn start_ctr(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Ctr { counter_bits: counter_bits @ 1..=128, block } = params else {
        return Err(Error::MechanismParamInvalid);
    };
    let mode = Mode::Ctr { counter_bits };
    let mut cipher = data_key::aes(&key, mode, direction, &block)?;
    Ok(Box::new(StreamMode(move |input: &[u8], out: &mut [u8]| cipher.update(input, out))))
}

/// Starts AES key wrap as a cipher: RFC 5649 if `padded`, otherwise RFC 3394. Only the default initial value is
/// accepted.
fn start_key_wrap(
    key: Arc<Key>,
    params: &Params,
    padded: bool,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    check_key_wrap_iv(params, padded)?;
    let copy = |output: &[u8], out: &mut [u8]| {
        out.get_mut(..output.len()).ok_or(Error::GeneralError)?.copy_from_slice(output);
        Ok(output.len())
    };
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            |input| input.next_multiple_of(8) + 8,
            move |input, out| copy(&key.aes_key_wrap()?.wrap(padded, input)?, out),
        )),
        Direction::Decrypt => Box::new(BufferedTransform::with_padding_removal(
            if padded { 7 } else { 0 },
            |input| input.saturating_sub(8),
            move |input, out| copy(&key.aes_key_wrap()?.unwrap(padded, input)?, out),
        )),
    })
}

pub(super) fn start_unpadded_key_wrap(
    key: Arc<Key>,
    params: Params,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    start_key_wrap(key, &params, false, direction)
}

/// Wraps a key by RFC 3394, which needs at least 16 bytes in multiples of 8, so the key is padded with zeros (PKCS#11
/// 3.2 §6.13.7).
pub(super) fn wrap_key_zero_padded(key: &Arc<Key>, params: Params, plain: &[u8]) -> Result<Secret> {
    check_key_wrap_iv(&params, false)?;
    if plain.len() >= 16 && plain.len().is_multiple_of(8) {
        return key.aes_key_wrap()?.wrap(false, plain);
    }
    let mut filled = Secret::zeroed(plain.len().max(9).next_multiple_of(8));
    filled[..plain.len()].copy_from_slice(plain);
    key.aes_key_wrap()?.wrap(false, &filled)
}

/// Fails if the parameter specifies an IV other than the default initial value of AES key wrap.
fn check_key_wrap_iv(params: &Params, padded: bool) -> Result<()> {
    let standard: &[u8] = if padded { &[0xa6, 0x59, 0x59, 0xa6] } else { &[0xa6; 8] };
    match params {
        Params::None => Ok(()),
        Params::Iv(iv) if iv == standard => Ok(()),
        _ => Err(Error::MechanismParamInvalid),
    }
}

fn wrap_key_padded(key: &Arc<Key>, params: Params, plain: &[u8]) -> Result<Secret> {
    check_key_wrap_iv(&params, true)?;
    key.aes_key_wrap()?.wrap(true, plain)
}

fn unwrap_key(key: &Arc<Key>, params: &Params, padded: bool, wrapped: &[u8]) -> Result<Secret> {
    check_key_wrap_iv(params, padded)?;
    key.aes_key_wrap()?.unwrap(padded, wrapped)
}

pub(super) fn start_padded_key_wrap(
    key: Arc<Key>,
    params: Params,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    start_key_wrap(key, &params, true, direction)
}

/// Starts RFC 3394 key wrap with PKCS#7 padding, which adds 1 to 8 bytes to reach a multiple of 8. Unwrapping
/// authenticates the data before the padding is checked, so there is no padding oracle. `max_padding` is the longest
/// padding that unwrapping accepts.
fn start_pkcs7_key_wrap_with_limit(
    key: Arc<Key>,
    params: &Params,
    direction: Direction,
    max_padding: usize,
) -> Result<Box<dyn Transform>> {
    match params {
        Params::None => {}
        Params::Iv(iv) if *iv == [0xa6; 8] => {}
        _ => return Err(Error::MechanismParamInvalid),
    }
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            |input| input / 8 * 8 + 16,
            move |input, out| {
                let fill = 8 - input.len() % 8;
                let filled = Secret::from([input, &[fill as u8; 8][..fill]].concat());
                let output = key.aes_key_wrap()?.wrap(false, &filled)?;
                out[..output.len()].copy_from_slice(&output);
                Ok(output.len())
            },
        )),
        Direction::Decrypt => Box::new(BufferedTransform::with_padding_removal(
            max_padding - 1,
            |input| input.saturating_sub(9),
            move |input, out| {
                let filled = key.aes_key_wrap()?.unwrap(false, input)?;
                let fill = filled.last().map_or(0, |last| usize::from(*last));
                let (plain, rest) = filled
                    .len()
                    .checked_sub(fill)
                    .and_then(|length| filled.split_at_checked(length))
                    .ok_or(Error::EncryptedDataInvalid)?;
                if !(1..=max_padding).contains(&fill) || rest.iter().any(|byte| usize::from(*byte) != fill) {
                    return Err(Error::EncryptedDataInvalid);
                }
                out[..plain.len()].copy_from_slice(plain);
                Ok(plain.len())
            },
        )),
    })
}

pub(super) fn start_pkcs7_key_wrap(
    key: Arc<Key>,
    params: Params,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    start_pkcs7_key_wrap_with_limit(key, &params, direction, 8)
}

/// Starts AWS CloudHSM's AES key wrap with PKCS#5 padding. CloudHSM's documentation says that it adds "at least 8
/// bytes", so unwrapping accepts up to 16 bytes of padding.
pub(super) fn start_cloudhsm_pkcs5_key_wrap(
    key: Arc<Key>,
    params: Params,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    start_pkcs7_key_wrap_with_limit(key, &params, direction, 16)
}

/// Defines the mechanism table row for a cipher that can also wrap keys.
macro_rules! wrapping {
    ($id:ident, $shape:expr, $approved:expr, $cipher:ident $(, $field:ident: $value:expr)*) => {
        wrapping!($id, $shape, $approved, $cipher, $cipher $(, $field: $value)*)
    };
    ($id:ident, $shape:expr, $approved:expr, $cipher:ident, $of_data:ident $(, $field:ident: $value:expr)*) => {
        row!($id, $shape, KEY_TYPES, KEY_SIZE_RANGE, $approved,
            $($field: $value,)*
            cipher: $of_data,
            wrap: |key, params, plain| run_transform($cipher(Arc::clone(key), params, Direction::Encrypt)?, plain),
            unwrap: |key, params, wrapped| run_transform($cipher(Arc::clone(key), params, Direction::Decrypt)?, wrapped))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_AES_KEY_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate: |_, template| {
        secret::generate(template, |length| matches!(length, 16 | 24 | 32))
    }),
    row!(CKM_AES_ECB, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, cipher: start_ecb),
    wrapping!(CKM_AES_CBC, ParamShape::Iv(BLOCK_SIZE), true, start_cbc,
        wrap_needs: AllowSwitch::UnauthenticatedWrap, unwrap_needs: AllowSwitch::UnauthenticatedWrap),
    wrapping!(CKM_AES_CBC_PAD, ParamShape::Iv(BLOCK_SIZE), true, start_cbc_pad,
        wrap_needs: AllowSwitch::UnauthenticatedWrap, unwrap_needs: AllowSwitch::UnauthenticatedWrap),
    row!(CKM_AES_CTR, ParamShape::Ctr, KEY_TYPES, KEY_SIZE_RANGE, true, cipher: start_ctr),
    wrapping!(CKM_AES_GCM, ParamShape::Gcm, true, gcm, start_gcm_for_data,
        message: MessageParamsType::Gcm, wrap_needs: AllowSwitch::CallerNonceWrap),
    row!(CKM_AES_CMAC, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true,
        sign: |key, params| start_cmac(key, params, false),
        verify: |key, params| Ok(Box::new(MacVerifier(start_cmac(key, params, false)?)))),
    row!(CKM_AES_CMAC_GENERAL, ParamShape::MacLength, KEY_TYPES, KEY_SIZE_RANGE, true,
        sign: |key, params| start_cmac(key, params, true),
        verify: |key, params| Ok(Box::new(MacVerifier(start_cmac(key, params, true)?)))),
    row!(CKM_AES_KEY_WRAP, ParamShape::OptionalIv(8), KEY_TYPES, KEY_SIZE_RANGE, true,
        cipher: start_unpadded_key_wrap,
        wrap: wrap_key_zero_padded,
        unwrap: |key, params, wrapped| unwrap_key(key, &params, false, wrapped)),
    row!(CKM_AES_KEY_WRAP_KWP, ParamShape::OptionalIv(4), KEY_TYPES, KEY_SIZE_RANGE, true,
        cipher: start_padded_key_wrap,
        wrap: wrap_key_padded,
        unwrap: |key, params, wrapped| unwrap_key(key, &params, true, wrapped)),
    row!(CKM_AES_KEY_WRAP_PAD, ParamShape::OptionalIv(4), KEY_TYPES, KEY_SIZE_RANGE, true,
        cipher: start_padded_key_wrap,
        wrap: wrap_key_padded,
        unwrap: |key, params, wrapped| unwrap_key(key, &params, true, wrapped)),
    wrapping!(CKM_AES_KEY_WRAP_PKCS7, ParamShape::OptionalIv(8), true, start_pkcs7_key_wrap),
];
