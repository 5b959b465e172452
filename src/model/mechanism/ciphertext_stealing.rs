//! AES modes with ciphertext stealing, whose output is as long as the input. CTS (PKCS#11 3.2 §6.15) is CBC-CS1 of SP
//! 800-38A, as in NSS and Kryoptic: the truncated ciphertext block comes before the last block. XTS (§6.14) is for disk
//! encryption.

use super::operation::BufferedTransform;
use super::{Key, Mechanism, ParamShape, Params, Transform, row, secret};
use crate::flows::data_key;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::aes::BlockCipher;
use strongroom_crypto::{Direction, Mode, Secret, types};

const BLOCK_SIZE: usize = 16;

/// Wraps the CTS or XTS function `f` in a transform that buffers all input, because these modes need the whole message
/// at once.
fn buffered_cipher(
    direction: Direction,
    f: impl Fn(&[u8], &mut [u8]) -> Result<()> + Send + 'static,
) -> Box<dyn Transform> {
    let wrong_length = match direction {
        Direction::Encrypt => Code::DataLenRange,
        Direction::Decrypt => Code::EncryptedDataLenRange,
    };
    Box::new(BufferedTransform::new(
        |input| input,
        move |input, out| {
            if input.len() < BLOCK_SIZE {
                return Err(Error::new(wrong_length));
            }
            f(input, &mut out[..input.len()])?;
            Ok(input.len())
        },
    ))
}

fn start_cts(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Iv(iv) = params else { return Err(Error::MechanismParamInvalid) };
    Ok(buffered_cipher(direction, move |input, out| {
        let mut cipher = data_key::aes(&key, Mode::Cbc, direction, &iv)?;
        match (input.len() % BLOCK_SIZE, direction) {
            (0, _) => cipher.update(input, out),
            (tail, Direction::Encrypt) => encrypt_cts(&mut cipher, tail, input, out),
            (tail, Direction::Decrypt) => decrypt_cts(&mut cipher, &key, tail, input, out),
        }
    }))
}

/// Encrypts with CBC-CS1. The final partial block of `tail` bytes is padded with zeros, and the second-to-last
/// ciphertext block is truncated to `tail` bytes.
fn encrypt_cts(cipher: &mut BlockCipher, tail: usize, input: &[u8], out: &mut [u8]) -> Result<()> {
    let (whole, rest) = input.split_at(input.len() - tail);
    cipher.update(whole, &mut out[..whole.len()])?;
    let (mut last, mut sealed) = ([0; BLOCK_SIZE], [0; BLOCK_SIZE]);
    last[..tail].copy_from_slice(rest);
    cipher.update(&last, &mut sealed)?;
    out[input.len() - BLOCK_SIZE..].copy_from_slice(&sealed);
    Ok(())
}

/// Decrypts with CBC-CS1. Decrypting the last block in ECB mode recovers the bytes that were cut from the block before
/// it. With that block restored, ordinary CBC decryption applies.
fn decrypt_cts(cipher: &mut BlockCipher, key: &Key, tail: usize, input: &[u8], out: &mut [u8]) -> Result<()> {
    let (whole, rest) = input.split_at(input.len() - BLOCK_SIZE - tail);
    let (cut, last) = rest.split_at(tail);
    let mut previous = [0; BLOCK_SIZE];
    data_key::aes(key, Mode::Ecb, Direction::Decrypt, &[])?.update(last, &mut previous)?;
    previous[..tail].copy_from_slice(cut);
    let (begin, end) = out.split_at_mut(whole.len());
    cipher.update(whole, begin)?;
    let mut plain = [0; 2 * BLOCK_SIZE];
    cipher.update(&[&previous, last].concat(), &mut plain)?;
    end.copy_from_slice(&plain[..BLOCK_SIZE + tail]);
    Ok(())
}

/// Starts AES-XTS for one data unit, such as a disk sector. The parameter is the data unit's sequence number.
fn start_xts(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Iv(unit) = params else { return Err(Error::MechanismParamInvalid) };
    let unit: [u8; BLOCK_SIZE] = unit[..].try_into().map_err(|_| Error::MechanismParamInvalid)?;
    Ok(buffered_cipher(direction, move |input, out| data_key::xts(&key, direction, &unit, input, out)))
}

/// Generates an XTS key, which consists of two AES keys that must differ.
fn generate_xts_key(length: usize) -> Result<Secret> {
    loop {
        let key = Secret::random(length)?;
        if types::is_xts_key(&key) {
            return Ok(key);
        }
    }
}

const XTS_KEY_SIZE_RANGE: (u64, u64) = (32, 64);

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_AES_CTS, ParamShape::Iv(BLOCK_SIZE), &[CKK_AES], (16, 32), true, cipher: start_cts),
    row!(CKM_AES_XTS_KEY_GEN, ParamShape::None, &[CKK_AES_XTS], XTS_KEY_SIZE_RANGE, true, generate: |_, template| {
        generate_xts_key(secret::length(template, |length| matches!(length, 32 | 64))?)
    }),
    row!(CKM_AES_XTS, ParamShape::Iv(BLOCK_SIZE), &[CKK_AES_XTS], XTS_KEY_SIZE_RANGE, true, cipher: start_xts),
];
