//! ChaCha20-Poly1305 (RFC 8439), one message at a time.

use super::aes::AeadContext;
use super::{check, not_null};
use crate::roles::Probe;
use aws_lc_sys as aws;
use strongroom_base::error::{Code, Result};

/// The length of the authentication tag in bytes.
pub const TAG: usize = 16;

fn context(key: &[u8; 32]) -> Result<AeadContext> {
    // SAFETY: the AEAD description is static, and the key has the length that the AEAD expects.
    let made = unsafe { aws::EVP_AEAD_CTX_new(aws::EVP_aead_chacha20_poly1305(), key.as_ptr(), 32, TAG) };
    not_null(made, Code::HostMemory).map(AeadContext)
}

/// Encrypts `plain` into `out`, which receives the ciphertext followed by a tag of [`TAG`] bytes.
pub fn seal(key: &[u8; 32], nonce: &[u8; 12], aad: &[u8], plain: &[u8], out: &mut [u8]) -> Result<()> {
    Probe::new("ChaCha20-Poly1305", key).messages([nonce, aad, plain]);
    let (context, mut written) = (context(key)?, 0);
    // SAFETY: all lengths are those of the slices; AWS-LC checks the output capacity.
    let code = unsafe {
        let (target, capacity, nonce) = (out.as_mut_ptr(), out.len(), nonce.as_ptr());
        let (data, length, extra, extra_length) = (plain.as_ptr(), plain.len(), aad.as_ptr(), aad.len());
        let raw = context.get();
        aws::EVP_AEAD_CTX_seal(
            raw,
            target,
            &mut written,
            capacity,
            nonce,
            12,
            data,
            length,
            extra,
            extra_length,
        )
    };
    check(code, Code::FunctionFailed)
}

/// Verifies and decrypts `input`, the ciphertext followed by the tag, into `out`, which is [`TAG`] bytes shorter. On
/// `EncryptedDataInvalid`, `out` is zeroed.
pub fn open(key: &[u8; 32], nonce: &[u8; 12], aad: &[u8], input: &[u8], out: &mut [u8]) -> Result<()> {
    Probe::new("ChaCha20-Poly1305", key).messages([nonce, aad, input]);
    let (context, mut written) = (context(key)?, 0);
    // SAFETY: each pointer is passed with the length of its slice, and AWS-LC checks the output capacity.
    let code = unsafe {
        let (target, capacity, nonce) = (out.as_mut_ptr(), out.len(), nonce.as_ptr());
        let (data, length, extra, extra_length) = (input.as_ptr(), input.len(), aad.as_ptr(), aad.len());
        let raw = context.get();
        aws::EVP_AEAD_CTX_open(
            raw,
            target,
            &mut written,
            capacity,
            nonce,
            12,
            data,
            length,
            extra,
            extra_length,
        )
    };
    check(code, Code::EncryptedDataInvalid).inspect_err(|_| out.fill(0))
}
