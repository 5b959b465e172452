//! ChaCha20 and ChaCha20-Poly1305 (PKCS#11 3.2 §6.58, §6.61; RFC 8439): keys of 32 bytes.

use super::operation::{BufferedTransform, StreamMode};
use super::{Key, Mechanism, MessageParamsType, ParamShape, Params, Transform, row, secret};
use crate::flows::data_key;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::chacha20_poly1305::TAG;
use strongroom_crypto::{Direction, Secret};

const KEY_TYPES: &[u64] = &[CKK_CHACHA20];
const KEY_LENGTH: usize = 32;
const KEY_SIZE_RANGE: (u64, u64) = (KEY_LENGTH as u64, KEY_LENGTH as u64);

/// Starts unauthenticated ChaCha20, in which encryption and decryption are the same operation.
fn start_chacha20(key: &Key, params: &Params) -> Result<Box<dyn Transform>> {
    let Params::ChaCha20 { block, nonce } = params else { return Err(Error::MechanismParamInvalid) };
    let mut cipher = data_key::chacha20(key, nonce, *block)?;
    Ok(Box::new(StreamMode(move |input: &[u8], out: &mut [u8]| cipher.update(input, out))))
}

/// Starts ChaCha20-Poly1305. Decryption releases no plaintext until the tag is verified.
fn start_chacha20_poly1305(
    key: Arc<Key>,
    params: Params,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    let Params::ChaCha20Poly1305 { nonce, aad } = params else { return Err(Error::MechanismParamInvalid) };
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            |input| input + TAG,
            move |input, out| {
                data_key::chacha20_poly1305(
                    &key,
                    direction,
                    &nonce,
                    &aad,
                    input,
                    &mut out[..input.len() + TAG],
                )?;
                Ok(input.len() + TAG)
            },
        )),
        Direction::Decrypt => Box::new(BufferedTransform::new(
            |input| input.saturating_sub(TAG),
            move |input, out| {
                let length = input.len().checked_sub(TAG).ok_or(Error::EncryptedDataLenRange)?;
                data_key::chacha20_poly1305(&key, direction, &nonce, &aad, input, &mut out[..length])?;
                Ok(length)
            },
        )),
    })
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    // The key length is fixed, so the template may omit CKA_VALUE_LEN.
    row!(CKM_CHACHA20_KEY_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, false, generate: |_, template| {
        match template.number(CKA_VALUE_LEN) {
            None => Secret::random(KEY_LENGTH),
            Some(_) => secret::generate(template, |length| length == KEY_LENGTH as u64),
        }
    }),
    row!(CKM_CHACHA20, ParamShape::ChaCha20, KEY_TYPES, KEY_SIZE_RANGE, false, cipher: |key, params, _| start_chacha20(&key, &params)),
    row!(CKM_CHACHA20_POLY1305, ParamShape::ChaCha20Poly1305, KEY_TYPES, KEY_SIZE_RANGE, false,
        message: MessageParamsType::ChaCha20Poly1305,
        cipher: start_chacha20_poly1305),
];
