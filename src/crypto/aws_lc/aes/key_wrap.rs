//! AES key wrap: RFC 3394 and, padded, RFC 5649.

use super::Schedule;
use crate::aws_lc::check;
use crate::roles::Probe;
use crate::{Direction, Secret};
use aws_lc_sys as aws;
use std::ptr::null;
use strongroom_base::error::{Code, Error, Result};

/// A prepared wrapping key. Any number of threads can use it at once.
pub struct WrappingKey {
    wraps: Schedule,
    unwraps: Schedule,
    probe: Probe,
}

impl WrappingKey {
    pub fn new(key: &[u8]) -> Result<Self> {
        let schedule = |direction| Schedule::new(key, direction);
        let probe = Probe::new("AES-KW", key);
        Ok(Self { wraps: schedule(Direction::Encrypt)?, unwraps: schedule(Direction::Decrypt)?, probe })
    }

    /// Wraps `plain`, which must be a multiple of 8 bytes and at least 16, or any nonzero length if `padded`. Otherwise
    /// returns `DataLenRange`.
    pub fn wrap(&self, padded: bool, plain: &[u8]) -> Result<Secret> {
        if plain.is_empty() || !padded && (plain.len() < 16 || !plain.len().is_multiple_of(8)) {
            return Err(Error::DataLenRange);
        }
        self.probe.message(plain);
        let mut out = Secret::zeroed(plain.len().next_multiple_of(8) + 8);
        let mut written = out.len();
        // SAFETY: the output has room for the padded plaintext and one block more.
        let code = unsafe {
            let (key, capacity, data, length) = (&self.wraps.0, out.len(), plain.as_ptr(), plain.len());
            if padded {
                aws::AES_wrap_key_padded(key, out.as_mut_ptr(), &mut written, capacity, data, length)
            } else {
                i32::from(aws::AES_wrap_key(key, null(), out.as_mut_ptr(), data, length) == capacity as i32)
            }
        };
        check(code, Code::FunctionFailed)?;
        out.truncate(written);
        Ok(out)
    }

    /// Unwraps a key. Returns `EncryptedDataInvalid` if the integrity check fails, and `EncryptedDataLenRange` for an
    /// impossible length.
    pub fn unwrap(&self, padded: bool, wrapped: &[u8]) -> Result<Secret> {
        if !wrapped.len().is_multiple_of(8) || wrapped.len() < if padded { 16 } else { 24 } {
            return Err(Error::EncryptedDataLenRange);
        }
        self.probe.message(wrapped);
        let mut out = Secret::zeroed(wrapped.len());
        let mut written = wrapped.len() - 8;
        // SAFETY: the output is as long as the input.
        let code = unsafe {
            let (key, capacity, data, length) = (&self.unwraps.0, out.len(), wrapped.as_ptr(), wrapped.len());
            if padded {
                aws::AES_unwrap_key_padded(key, out.as_mut_ptr(), &mut written, capacity, data, length)
            } else {
                i32::from(aws::AES_unwrap_key(key, null(), out.as_mut_ptr(), data, length) == written as i32)
            }
        };
        check(code, Code::EncryptedDataInvalid)?;
        out.truncate(written);
        Ok(out)
    }
}

/// Wraps with a key that is used only once.
pub fn wrap(key: &[u8], padded: bool, plain: &[u8]) -> Result<Secret> {
    WrappingKey::new(key)?.wrap(padded, plain)
}

/// Unwraps with a key that is used only once.
pub fn unwrap(key: &[u8], padded: bool, wrapped: &[u8]) -> Result<Secret> {
    WrappingKey::new(key)?.unwrap(padded, wrapped)
}
