//! X25519 (RFC 7748).

use crate::Secret;
use strongroom_base::error::{Error, Result};
use subtle::ConstantTimeEq;
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};
use zeroize::Zeroizing;

/// Computes the public key. Any 32 bytes are a valid private key.
pub fn public(private: &[u8; 32]) -> [u8; 32] {
    x25519(*private, X25519_BASEPOINT_BYTES)
}

/// Returns the 32-byte shared secret. An all-zero result, caused by a small-order point, is `PublicKeyInvalid` (RFC
/// 7748 §6.1).
pub fn agree(private: &[u8; 32], peer: &[u8; 32]) -> Result<Secret> {
    let shared = Zeroizing::new(x25519(*private, *peer));
    if bool::from(shared.ct_eq(&[0; 32])) {
        Err(Error::PublicKeyInvalid)
    } else {
        Ok(Secret::from(&shared[..]))
    }
}
