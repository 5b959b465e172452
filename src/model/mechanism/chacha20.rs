//! ChaCha20 and ChaCha20-Poly1305 (PKCS#11 3.2 §6.58, §6.61; RFC 8439): keys of 32 bytes.

use super::operation::{BufferedTransform, Stream};
use super::{Key, Mechanism, MessageShape, ParamShape, Params, Transform, row, secret};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::chacha20_poly1305::{TAG, open, seal};
use strongroom_crypto::{Direction, Secret, chacha20};

const KEYS: &[u64] = &[CKK_CHACHA20];
const LENGTH: usize = 32;
const SIZES: (u64, u64) = (LENGTH as u64, LENGTH as u64);

fn value(key: &Key) -> Result<&[u8; LENGTH]> {
    key.value().try_into().map_err(|_| Error::KeySizeRange)
}

/// Starts unauthenticated ChaCha20, in which encryption and decryption are the same operation.
fn stream(key: &Key, params: &Params) -> Result<Box<dyn Transform>> {
    let Params::ChaCha20 { block, nonce } = params else { return Err(Error::MechanismParamInvalid) };
    let mut cipher = chacha20::Stream::new(key.value(), nonce, *block)?;
    Ok(Box::new(Stream(move |input: &[u8], out: &mut [u8]| cipher.update(input, out))))
}

/// Starts ChaCha20-Poly1305. Decryption releases no plaintext until the tag is verified.
fn aead(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::ChaCha20Poly1305 { nonce, aad } = params else { return Err(Error::MechanismParamInvalid) };
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            |input| input + TAG,
            move |input, out| {
                seal(value(&key)?, &nonce, &aad, input, &mut out[..input.len() + TAG])?;
                Ok(input.len() + TAG)
            },
        )),
        Direction::Decrypt => Box::new(BufferedTransform::new(
            |input| input.saturating_sub(TAG),
            move |input, out| {
                let length = input.len().checked_sub(TAG).ok_or(Error::EncryptedDataLenRange)?;
                open(value(&key)?, &nonce, &aad, input, &mut out[..length])?;
                Ok(length)
            },
        )),
    })
}

pub const ROWS: &[Mechanism] = &[
    // The key length is fixed, so the template may omit CKA_VALUE_LEN.
    row!(CKM_CHACHA20_KEY_GEN, ParamShape::None, KEYS, SIZES, false, generate: |_, template| {
        match template.number(CKA_VALUE_LEN) {
            None => Secret::random(LENGTH),
            Some(_) => secret::generate(template, |length| length == LENGTH as u64),
        }
    }),
    row!(CKM_CHACHA20, ParamShape::ChaCha20, KEYS, SIZES, false, cipher: |key, params, _| stream(&key, &params)),
    row!(CKM_CHACHA20_POLY1305, ParamShape::ChaCha20Poly1305, KEYS, SIZES, false,
        message: MessageShape::ChaCha20Poly1305,
        cipher: aead),
];
