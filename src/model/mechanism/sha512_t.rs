//! The SHA-512/t mechanisms (PKCS#11 3.2 §6.26), whose parameter is t in bits. The truncated (general-length) HMAC is
//! not supported: it needs both t and the MAC length, but PKCS#11 gives it only one parameter.

use super::kdf::BASE_KEY_TYPES;
use super::operation::MacVerifier;
use super::secret::MAX_SECRET_LENGTH;
use super::{Key, Mechanism, ParamShape, Params, Transform, row};
use crate::flows::whole_message;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::sha512_t::{HashContext, Hmac, IncrementalHash};

fn bits(params: &Params) -> Result<usize> {
    let Params::MacLength(bits) = params else { return Err(Error::MechanismParamInvalid) };
    Ok(*bits)
}

/// A running SHA-512/t digest or HMAC operation. Finishing it consumes the hash state.
struct Sha512TOperation<S> {
    /// The hash state, or `None` once the operation has finished.
    state: Option<S>,
    length: usize,
    update: fn(&mut S, &[u8]),
    finish: fn(S, &mut [u8]),
}

impl<S: Send> Transform for Sha512TOperation<S> {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        (self.update)(self.state.as_mut().ok_or(Error::GeneralError)?, input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let state = self.state.take().ok_or(Error::GeneralError)?;
        (self.finish)(state, &mut out[..self.length]);
        Ok(self.length)
    }
}

fn digest(params: &Params) -> Result<Box<dyn Transform>> {
    let state = HashContext::new(bits(params)?)?;
    let length = state.length();
    let finish = |mut state: HashContext, out: &mut [u8]| state.finish(out);
    Ok(Box::new(Sha512TOperation { state: Some(state), length, update: HashContext::update, finish }))
}

fn hmac(key: &Key, params: &Params) -> Result<Box<dyn Transform>> {
    let state = key.sha512_t_hmac(bits(params)?)?;
    let length = state.length();
    Ok(Box::new(Sha512TOperation { state: Some(state), length, update: Hmac::update, finish: Hmac::finish }))
}

const KEY_TYPES: &[u64] = &[CKK_GENERIC_SECRET, CKK_SHA512_T_HMAC];
const KEY_SIZE_RANGE: (u64, u64) = (1, MAX_SECRET_LENGTH);

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_SHA512_T, ParamShape::MacLength, &[], (0, 0), false, digest: |params| digest(&params)),
    row!(CKM_SHA512_T_HMAC, ParamShape::MacLength, KEY_TYPES, KEY_SIZE_RANGE, false,
        sign: |key, params| hmac(&key, &params),
        verify: |key, params| Ok(Box::new(MacVerifier(hmac(&key, &params)?)))),
    row!(CKM_SHA512_T_KEY_DERIVATION, ParamShape::MacLength, BASE_KEY_TYPES, KEY_SIZE_RANGE, false,
        derive: |call| whole_message::sha512_t(call, bits(call.params)?)),
];
