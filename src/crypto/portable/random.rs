//! Random bytes from the operating system.

use strongroom_base::error::{Error, Result};

/// Fills `out` with random bytes. Returns `RandomNoRng` if the operating system cannot supply them.
pub fn fill(out: &mut [u8]) -> Result<()> {
    getrandom::fill(out).map_err(|e| Error::RandomNoRng.because(e))
}
