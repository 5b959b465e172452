//! Triple DES (PKCS#11 3.2 §6.16), available only if `triple_des` is enabled in `[slot.allow]`. It cannot wrap keys.

use super::blocks::{BlockMode, BufferedBlockCipher};
use super::operation::MacVerifier;
use super::{Key, Mechanism, ParamShape, Params, Transform, row};
use crate::config::AllowSwitch;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::triple_des::{self, BLOCK, BlockCipher, Cmac};
use strongroom_crypto::{Direction, Mode};

const KEY_TYPES: &[u64] = &[CKK_DES3];
const KEY_SIZE_RANGE: (u64, u64) = (24, 24);

impl BlockMode<BLOCK> for BlockCipher {
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        BlockCipher::update(self, input, out)
    }
}

fn start_block_cipher(
    key: &Key,
    params: Params,
    mode: Mode,
    direction: Direction,
    padding: bool,
) -> Result<Box<dyn Transform>> {
    let iv = match params {
        Params::Iv(iv) => iv,
        Params::None => Vec::new(),
        _ => return Err(Error::MechanismParamInvalid),
    };
    let cipher = BlockCipher::new(mode, direction, key.triple_des()?, &iv)?;
    Ok(if padding {
        BufferedBlockCipher::start_padded(cipher, direction, iv)
    } else {
        BufferedBlockCipher::start(cipher, direction)
    })
}

struct TripleDesCmac {
    state: Cmac,
    length: usize,
}

impl Transform for TripleDesCmac {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.state.update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        out[..self.length].copy_from_slice(&self.state.finish()[..self.length]);
        Ok(self.length)
    }
}

/// Starts a CMAC. With `truncate`, the parameter specifies the MAC's length.
fn start_cmac(key: &Key, params: &Params, truncate: bool) -> Result<Box<dyn Transform>> {
    let length = match params {
        Params::None if !truncate => BLOCK,
        Params::MacLength(length) if truncate && (1..=BLOCK).contains(length) => *length,
        _ => return Err(Error::MechanismParamInvalid),
    };
    Ok(Box::new(TripleDesCmac { state: Cmac::new(key.triple_des()?), length }))
}

macro_rules! of_switch {
    ($id:ident, $shape:expr $(, $field:ident: $function:expr)+) => {
        row!($id, $shape, KEY_TYPES, KEY_SIZE_RANGE, false, needs: AllowSwitch::TripleDes $(, $field: $function)+)
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    of_switch!(CKM_DES3_KEY_GEN, ParamShape::None, generate: |_, _| triple_des::generate()),
    of_switch!(CKM_DES3_ECB, ParamShape::None,
        cipher: |key, params, direction| start_block_cipher(&key, params, Mode::Ecb, direction, false)),
    of_switch!(CKM_DES3_CBC, ParamShape::Iv(BLOCK),
        cipher: |key, params, direction| start_block_cipher(&key, params, Mode::Cbc, direction, false)),
    of_switch!(CKM_DES3_CBC_PAD, ParamShape::Iv(BLOCK),
        cipher: |key, params, direction| start_block_cipher(&key, params, Mode::Cbc, direction, true)),
    of_switch!(CKM_DES3_CMAC, ParamShape::None,
        sign: |key, params| start_cmac(&key, &params, false),
        verify: |key, params| Ok(Box::new(MacVerifier(start_cmac(&key, &params, false)?)))),
    of_switch!(CKM_DES3_CMAC_GENERAL, ParamShape::MacLength,
        sign: |key, params| start_cmac(&key, &params, true),
        verify: |key, params| Ok(Box::new(MacVerifier(start_cmac(&key, &params, true)?)))),
];
