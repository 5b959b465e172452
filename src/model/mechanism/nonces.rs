//! Per-process limits on the nonces used with each key.

use super::Key;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};

/// The maximum number of random nonces per key, beyond which a collision is too likely (SP 800-38D §8.3).
const MOST: u64 = 1 << 32;

#[derive(Default)]
pub struct Nonces {
    made: AtomicU64,
    zeros: AtomicBool,
}

impl Key {
    /// Counts a random nonce for this key: `KeyFunctionNotPermitted` after 2^32 of them.
    pub fn count_nonce(&self) -> Result<()> {
        self.count_nonces(1)
    }

    /// Counts a short nonce, which uses as much of the limit as `nonces` full-length ones.
    pub fn count_nonces(&self, nonces: u64) -> Result<()> {
        let made = &self.nonces().made;
        if made.fetch_add(nonces, Ordering::Relaxed) <= MOST - nonces {
            return Ok(());
        }
        // The count stays at the limit, however often a program tries.
        made.store(MOST, Ordering::Relaxed);
        Err(Error::KeyFunctionNotPermitted
            .because(format_args!("key {} has reached its limit of 2^32 nonces: rotate it", self.id())))
    }

    /// Permits one encryption with an all-zero IV. Returns `MechanismParamInvalid` the second time, and always for a
    /// token object, because the first use is only remembered within this process.
    pub fn encrypt_under_zeros(&self) -> Result<()> {
        if !self.is_token() && !self.nonces().zeros.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::MechanismParamInvalid.because(format_args!(
            "key {} would reuse an all-zero IV; with `token_ivs = true` the token replaces it with a new IV, as \
             AWS CloudHSM does",
            self.id()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::{Object, Value};
    use cryptoki_sys::*;

    #[test]
    fn a_key_has_so_many_nonces_and_no_more() {
        let key = Key::new(Object::new(vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY))]));
        key.nonces().made.store(MOST - 1, Ordering::Relaxed);
        assert_eq!(key.count_nonce(), Ok(()));
        for _ in 0..3 {
            assert_eq!(key.count_nonce(), Err(Error::KeyFunctionNotPermitted));
        }
        key.nonces().made.store(MOST - 16, Ordering::Relaxed);
        assert_eq!(key.count_nonces(17), Err(Error::KeyFunctionNotPermitted));
    }
}
