//! AES-CCM (SP 800-38C), one message at a time.

use super::{CipherContext, select_by_key_length};
use crate::aws_lc::check;
use crate::roles::Probe;
use crate::types::check_ccm;
use crate::{Direction, Secret};
use aws_lc_sys as aws;
use std::ptr::{null, null_mut};
use strongroom_base::error::{Code, Error, Result};

/// Creates a CCM context, and sets its key, nonce, additional data, tag length and data length. `tag` is the expected
/// tag when decrypting, and NULL when encrypting.
fn start(
    direction: Direction,
    key: &[u8],
    nonce: &[u8],
    aad: &[u8],
    tag: *const u8,
    tag_length: usize,
    length: usize,
) -> Result<CipherContext> {
    check_ccm(nonce, tag_length, length)?;
    let (context, failed) = (CipherContext::new()?, Code::FunctionFailed);
    let encrypt = i32::from(direction == Direction::Encrypt);
    let aad_length = i32::try_from(aad.len()).map_err(|_| Error::MechanismParamInvalid)?;
    // SAFETY: the cipher descriptions are static. Each length is that of its slice and fits a C int (checked above).
    // AWS-LC copies the tag.
    unsafe {
        let raw = context.get();
        let ciphers = [aws::EVP_aes_128_ccm(), aws::EVP_aes_192_ccm(), aws::EVP_aes_256_ccm()];
        let cipher = select_by_key_length(key, ciphers)?;
        check(aws::EVP_CipherInit_ex(raw, cipher, null_mut(), null(), null(), encrypt), failed)?;
        let (nonce_length, tag_length) = (nonce.len() as i32, tag_length as i32);
        check(aws::EVP_CIPHER_CTX_ctrl(raw, aws::EVP_CTRL_AEAD_SET_IVLEN, nonce_length, null_mut()), failed)?;
        let tag = tag.cast_mut().cast();
        check(aws::EVP_CIPHER_CTX_ctrl(raw, aws::EVP_CTRL_AEAD_SET_TAG, tag_length, tag), failed)?;
        let (key, nonce) = (key.as_ptr(), nonce.as_ptr());
        check(aws::EVP_CipherInit_ex(raw, null(), null_mut(), key, nonce, encrypt), failed)?;
        let mut written = 0;
        check(aws::EVP_CipherUpdate(raw, null_mut(), &mut written, null(), length as i32), failed)?;
        if aad_length > 0 {
            let data = aad.as_ptr();
            check(aws::EVP_CipherUpdate(raw, null_mut(), &mut written, data, aad_length), failed)?;
        }
    }
    Ok(context)
}

/// Encrypts `plain` into `out`, which receives the ciphertext followed by the tag. Returns `MechanismParamInvalid` for
/// an invalid nonce or tag length, and `DataLenRange` for more data than the nonce length allows.
pub fn seal(
    key: &[u8],
    nonce: &[u8],
    aad: &[u8],
    tag_length: usize,
    plain: &[u8],
    out: &mut [u8],
) -> Result<()> {
    Probe::new("AES-CCM", key).messages([nonce, aad, plain]);
    let context = start(Direction::Encrypt, key, nonce, aad, null(), tag_length, plain.len())?;
    let (body, tag) = out.split_at_mut_checked(plain.len()).ok_or(Error::GeneralError)?;
    if tag.len() != tag_length {
        return Err(Error::GeneralError);
    }
    let mut written = 0;
    // SAFETY: the output is as long as the input, and the tag has `tag_length` bytes.
    unsafe {
        let (raw, data, length) = (context.get(), plain.as_ptr(), plain.len() as i32);
        let code = aws::EVP_CipherUpdate(raw, body.as_mut_ptr(), &mut written, data, length);
        check(code, Code::FunctionFailed)?;
        let (tag, length) = (tag.as_mut_ptr().cast(), tag_length as i32);
        check(aws::EVP_CIPHER_CTX_ctrl(raw, aws::EVP_CTRL_AEAD_GET_TAG, length, tag), Code::FunctionFailed)
    }
}

/// Verifies and decrypts `input`, the ciphertext followed by the tag. Returns `EncryptedDataInvalid` if the tag is
/// wrong.
pub fn open(key: &[u8], nonce: &[u8], aad: &[u8], tag_length: usize, input: &[u8]) -> Result<Secret> {
    let length = input.len().checked_sub(tag_length).ok_or(Error::EncryptedDataLenRange)?;
    Probe::new("AES-CCM", key).messages([nonce, aad, input]);
    let (body, tag) = input.split_at(length);
    let context = start(Direction::Decrypt, key, nonce, aad, tag.as_ptr(), tag_length, length)?;
    let (mut out, mut written) = (Secret::zeroed(length), 0);
    // SAFETY: the output is as long as the input.
    let code = unsafe {
        let (data, length) = (body.as_ptr(), body.len() as i32);
        aws::EVP_CipherUpdate(context.get(), out.as_mut_ptr(), &mut written, data, length)
    };
    check(code, Code::EncryptedDataInvalid)?;
    Ok(out)
}
