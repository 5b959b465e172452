//! AES-XTS (IEEE 1619, SP 800-38E), one data unit at a time. AWS-LC has it only for AES-256, so RustCrypto computes
//! AES-128.

use super::CipherContext;
use crate::aws_lc::check;
use crate::roles::Probe;
use crate::types::check_xts;
use crate::{Direction, portable};
use aws_lc_sys as aws;
use std::ptr::null_mut;
use strongroom_base::error::{Code, Result};

/// Encrypts or decrypts one data unit. `key` is two different AES keys of 16 or 32 bytes (otherwise `KeySizeRange`),
/// and `unit` is the little-endian data unit number. `input` has 16 to 2^24 bytes (otherwise `DataLenRange`), and `out`
/// the same length.
pub fn run_unit(
    direction: Direction,
    key: &[u8],
    unit: &[u8; 16],
    input: &[u8],
    out: &mut [u8],
) -> Result<()> {
    check_xts(key, input.len())?;
    Probe::new("AES-XTS", key).messages([unit, input]);
    if key.len() != 64 {
        return portable::aes::xts::run_unit(direction, key, unit, input, out);
    }
    let mut context = CipherContext::new()?;
    let encrypt = i32::from(direction == Direction::Encrypt);
    // SAFETY: the cipher description is static. The key has 64 bytes and the IV 16, as this cipher expects.
    unsafe {
        let (cipher, key, iv) = (aws::EVP_aes_256_xts(), key.as_ptr(), unit.as_ptr());
        let code = aws::EVP_CipherInit_ex(context.get(), cipher, null_mut(), key, iv, encrypt);
        check(code, Code::FunctionFailed)?;
    }
    context.update(input, out)
}
