//! AES key wrap: RFC 3394 and, padded, RFC 5649.

use crate::Secret;
use aes_kw::cipher::KeyInit;
use aes_kw::{KwAes128, KwAes192, KwAes256, KwpAes128, KwpAes192, KwpAes256};
use strongroom_base::error::{Error, Result};

/// Creates the AES-128, AES-192 or AES-256 key wrap cipher, depending on the key's length, and evaluates `$work` with
/// it.
macro_rules! by_length {
    ($key:expr, $short:ident, $middle:ident, $long:ident, |$cipher:ident| $work:expr) => {{
        let wrong = |_| Error::KeySizeRange;
        match $key.len() {
            16 => {
                let $cipher = $short::new_from_slice($key).map_err(wrong)?;
                $work
            }
            24 => {
                let $cipher = $middle::new_from_slice($key).map_err(wrong)?;
                $work
            }
            32 => {
                let $cipher = $long::new_from_slice($key).map_err(wrong)?;
                $work
            }
            _ => return Err(Error::KeySizeRange),
        }
    }};
}

/// A wrapping key.
pub struct WrappingKey(Secret);

impl WrappingKey {
    pub fn new(key: &[u8]) -> Result<Self> {
        if matches!(key.len(), 16 | 24 | 32) { Ok(Self(Secret::from(key))) } else { Err(Error::KeySizeRange) }
    }

    /// Wraps `plain`, which must be a multiple of 8 bytes and at least 16, or any nonzero length if `padded`. Otherwise
    /// returns `DataLenRange`.
    pub fn wrap(&self, padded: bool, plain: &[u8]) -> Result<Secret> {
        if plain.is_empty() || !padded && (plain.len() < 16 || !plain.len().is_multiple_of(8)) {
            return Err(Error::DataLenRange);
        }
        let mut out = Secret::zeroed(plain.len().next_multiple_of(8) + 8);
        let result = if padded {
            by_length!(&self.0, KwpAes128, KwpAes192, KwpAes256, |cipher| cipher
                .wrap_key(plain, &mut out)
                .map(<[u8]>::len))
        } else {
            by_length!(&self.0, KwAes128, KwAes192, KwAes256, |cipher| cipher
                .wrap_key(plain, &mut out)
                .map(<[u8]>::len))
        };
        let length = result.map_err(|e| Error::FunctionFailed.because(e))?;
        out.truncate(length);
        Ok(out)
    }

    /// Unwraps a key. Returns `EncryptedDataInvalid` if the integrity check fails, and `EncryptedDataLenRange` for an
    /// impossible length.
    pub fn unwrap(&self, padded: bool, wrapped: &[u8]) -> Result<Secret> {
        if !wrapped.len().is_multiple_of(8) || wrapped.len() < if padded { 16 } else { 24 } {
            return Err(Error::EncryptedDataLenRange);
        }
        let mut out = Secret::zeroed(wrapped.len() - 8);
        let result = if padded {
            by_length!(&self.0, KwpAes128, KwpAes192, KwpAes256, |cipher| cipher
                .unwrap_key(wrapped, &mut out)
                .map(<[u8]>::len))
        } else {
            by_length!(&self.0, KwAes128, KwAes192, KwAes256, |cipher| cipher
                .unwrap_key(wrapped, &mut out)
                .map(<[u8]>::len))
        };
        let length = result.map_err(|_| Error::EncryptedDataInvalid)?;
        out.truncate(length);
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
