//! AES-XCBC-MAC and AES-XCBC-MAC-96 (PKCS#11 3.2 §6.13.7; RFC 3566), with 128-bit keys as the RFC specifies. Plain
//! CBC-MAC (CKM_AES_MAC) is not supported, because it can be forged when messages vary in length.

use super::operation::MacVerifier;
use super::{Key, Mechanism, ParamShape, Params, Transform, row};
use crate::flows::data_key;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::xcbc::{BLOCK, Xcbc};

struct Mac {
    state: Xcbc,
    length: usize,
}

impl Mac {
    fn new(key: &Key, params: &Params, length: usize) -> Result<Mac> {
        if *params != Params::None {
            return Err(Error::MechanismParamInvalid);
        }
        Ok(Mac { state: data_key::xcbc(key)?, length })
    }
}

impl Transform for Mac {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.state.update(input).map(|()| 0)
    }

    fn finish_length(&self) -> usize {
        self.length
    }

    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        out[..self.length].copy_from_slice(&self.state.finish()?[..self.length]);
        Ok(self.length)
    }
}

macro_rules! xcbc {
    ($id:ident, $length:expr) => {
        row!($id, ParamShape::None, &[CKK_AES], (16, 16), false,
            sign: |key, params| Ok(Box::new(Mac::new(&key, &params, $length)?)),
            verify: |key, params| Ok(Box::new(MacVerifier(Box::new(Mac::new(&key, &params, $length)?)))))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[xcbc!(CKM_AES_XCBC_MAC, BLOCK), xcbc!(CKM_AES_XCBC_MAC_96, 12)];
