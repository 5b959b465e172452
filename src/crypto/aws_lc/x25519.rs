//! X25519 (RFC 7748).

use super::check;
use crate::Secret;
use strongroom_base::error::{Code, Result};

/// Computes the public key. Any 32 bytes are a valid private key.
pub fn public(private: &[u8; 32]) -> [u8; 32] {
    let mut public = [0; 32];
    // SAFETY: both buffers have the 32 bytes that the function requires.
    unsafe { aws_lc_sys::X25519_public_from_private(public.as_mut_ptr(), private.as_ptr()) };
    public
}

/// Returns the 32-byte shared secret. An all-zero result, caused by a small-order point, is `PublicKeyInvalid` (RFC
/// 7748 §6.1).
pub fn agree(private: &[u8; 32], peer: &[u8; 32]) -> Result<Secret> {
    let mut shared = Secret::zeroed(32);
    // SAFETY: all three buffers have the 32 bytes that the function requires.
    let code = unsafe { aws_lc_sys::X25519(shared.as_mut_ptr(), private.as_ptr(), peer.as_ptr()) };
    check(code, Code::PublicKeyInvalid)?;
    Ok(shared)
}
