//! C_SeedRandom and C_GenerateRandom.

use super::library::Library;
use strongroom_base::error::Result;
use strongroom_crypto::random;

impl Library {
    /// Accepts a seed and ignores it: the system seeds the generator, and callers have no influence on it.
    pub fn seed_random(&self, session: u64, _seed: &[u8]) -> Result<()> {
        self.session(session).map(drop)
    }

    pub fn generate_random(&self, session: u64, out: &mut [u8]) -> Result<()> {
        self.session(session)?;
        random::fill(out)
    }
}
