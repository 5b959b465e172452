//! Random bytes from AWS-LC's CTR-DRBG, per thread, reseeded across fork.

use super::check;
use strongroom_base::error::{Code, Result};

/// Fills `out` with random bytes. Returns `RandomNoRng` if the generator fails.
pub fn fill(out: &mut [u8]) -> Result<()> {
    // SAFETY: the pointer and the length come from the same slice.
    check(unsafe { aws_lc_sys::RAND_bytes(out.as_mut_ptr(), out.len()) }, Code::RandomNoRng)
}
