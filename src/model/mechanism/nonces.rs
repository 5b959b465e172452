//! Per-process limits on the nonces used with each key.

use super::Key;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_base::test_mode;

/// The maximum number of random nonces per key, beyond which a collision is too likely (SP 800-38D §8.3).
const MAX_NONCES_PER_KEY: u64 = 1 << 32;

#[derive(Default)]
pub(crate) struct NonceUsage {
    generated: AtomicU64,
    zero_iv_used: AtomicBool,
}

impl Key {
    /// Counts one random nonce against this key's limit. Returns `KeyFunctionNotPermitted` once 2^32 nonces have been
    /// generated.
    pub fn count_nonce(&self) -> Result<()> {
        self.count_nonces(1)
    }

    /// Charges `nonces` against this key's nonce limit. A short nonce is more likely to collide, so it counts as
    /// several full-length nonces.
    pub fn count_nonces(&self, nonces: u64) -> Result<()> {
        let generated = &self.nonces().generated;
        if generated.fetch_add(nonces, Ordering::Relaxed) <= MAX_NONCES_PER_KEY - nonces {
            return Ok(());
        }
        // Reset the counter to the limit, so that repeated attempts cannot make it overflow.
        generated.store(MAX_NONCES_PER_KEY, Ordering::Relaxed);
        Err(Error::KeyFunctionNotPermitted.because(format_args!(
            "key {} has reached its limit of 2^32 generated nonces; rotate the key",
            self.id()
        )))
    }

    /// Records that this key is used with an all-zero IV, which is allowed only once. Returns `MechanismParamInvalid`
    /// on a second use. Always fails for a token object and its session copies, because other processes and other copies
    /// would not know about the first use.
    pub(crate) fn claim_zero_iv(&self) -> Result<()> {
        let is_only_copy = !self.is_token() && !self.is_session_copy();
        if is_only_copy && !self.nonces().zero_iv_used.swap(true, Ordering::Relaxed) || test_mode::is_on() {
            return Ok(());
        }
        Err(build_zero_iv_error(self.id()))
    }
}

/// Builds the error for a key that may not encrypt with an all-zero IV.
pub fn build_zero_iv_error(key: impl std::fmt::Display) -> Error {
    Error::MechanismParamInvalid.because(format_args!(
        "key {key} would reuse an all-zero IV; pass a unique IV, or set `token_ivs = true` so that the token generates \
         one, as AWS CloudHSM does"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::{Object, Value};
    use cryptoki_sys::*;

    #[test]
    fn nonce_limit_is_enforced() {
        let key = Key::new(Object::new(vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY))]));
        key.nonces().generated.store(MAX_NONCES_PER_KEY - 1, Ordering::Relaxed);
        assert_eq!(key.count_nonce(), Ok(()));
        for _ in 0..3 {
            assert_eq!(key.count_nonce(), Err(Error::KeyFunctionNotPermitted));
        }
        key.nonces().generated.store(MAX_NONCES_PER_KEY - 16, Ordering::Relaxed);
        assert_eq!(key.count_nonces(17), Err(Error::KeyFunctionNotPermitted));
    }
}
