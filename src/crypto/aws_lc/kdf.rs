//! PBKDF2 and HKDF by AWS-LC, whose SHA-2 is faster.

use super::check;
use crate::roles::Probe;
use crate::{Hash, Secret};
use aws_lc_sys as aws;
use strongroom_base::error::{Code, Error, Result};

/// Returns the EVP_MD of a hash, or `None` for BLAKE2b.
pub(super) fn kind(hash: Hash) -> Option<*const aws::EVP_MD> {
    // SAFETY: each function only returns a pointer to a static digest description.
    Some(unsafe {
        match hash {
            Hash::Sha1 => aws::EVP_sha1(),
            Hash::Sha224 => aws::EVP_sha224(),
            Hash::Sha256 => aws::EVP_sha256(),
            Hash::Sha384 => aws::EVP_sha384(),
            Hash::Sha512 => aws::EVP_sha512(),
            Hash::Sha512_224 => aws::EVP_sha512_224(),
            Hash::Sha512_256 => aws::EVP_sha512_256(),
            Hash::Sha3_224 => aws::EVP_sha3_224(),
            Hash::Sha3_256 => aws::EVP_sha3_256(),
            Hash::Sha3_384 => aws::EVP_sha3_384(),
            Hash::Sha3_512 => aws::EVP_sha3_512(),
            Hash::Blake2b160 | Hash::Blake2b256 | Hash::Blake2b384 | Hash::Blake2b512 => return None,
        }
    })
}

/// PBKDF2 with HMAC. Returns `MechanismParamInvalid` for a hash that has no PRF identifier in PKCS#11.
pub fn pbkdf2(hash: Hash, password: &[u8], salt: &[u8], iterations: u32, length: usize) -> Result<Secret> {
    let is_sha_3 = matches!(hash, Hash::Sha3_224 | Hash::Sha3_256 | Hash::Sha3_384 | Hash::Sha3_512);
    let kind = kind(hash).filter(|_| !is_sha_3).ok_or(Error::MechanismParamInvalid)?;
    let mut out = Secret::zeroed(length);
    // SAFETY: each pointer is passed with the length of its slice.
    let code = unsafe {
        let (text, size) = (password.as_ptr().cast(), password.len());
        let (salt, salt_size) = (salt.as_ptr(), salt.len());
        aws::PKCS5_PBKDF2_HMAC(text, size, salt, salt_size, iterations, kind, length, out.as_mut_ptr())
    };
    check(code, Code::MechanismParamInvalid)?;
    Ok(out)
}

/// HKDF extract and expand. Returns `KeySizeRange` for more than 255 times the hash's length, and `None` for a hash
/// that AWS-LC does not have.
pub(crate) fn hkdf(
    hash: Hash,
    salt: &[u8],
    input: &[u8],
    info: &[u8],
    length: usize,
) -> Option<Result<Secret>> {
    let kind = kind(hash)?;
    Probe::new("HMAC", salt).message(input);
    Probe::new("HKDF-Expand", input).message(info);
    let mut out = Secret::zeroed(length);
    // SAFETY: each pointer is passed with the length of its slice.
    let code = unsafe {
        let (to, from, size) = (out.as_mut_ptr(), input.as_ptr(), input.len());
        aws::HKDF(to, length, kind, from, size, salt.as_ptr(), salt.len(), info.as_ptr(), info.len())
    };
    Some(check(code, Code::KeySizeRange).map(|()| out))
}
