//! Argon2id (RFC 9106) on Windows, where only the command needs it, for one passphrase at a time.

use super::Secret;
use argon2::{Algorithm, Argon2, Block, Params, Version};
use strongroom_base::error::{Error, Result};

/// Derives 32 bytes from a password. The heap wipes the working memory.
pub fn derive(password: &[u8], salt: &[u8; 16], memory_kib: u32, passes: u32) -> Result<Secret> {
    let params = Params::new(memory_kib, passes, 1, Some(32)).map_err(|e| Error::GeneralError.because(e))?;
    let mut memory = Vec::new();
    memory.try_reserve_exact(params.block_count()).map_err(|e| Error::HostMemory.because(e))?;
    memory.resize(params.block_count(), Block::default());
    let mut out = Secret::zeroed(32);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into_with_memory(password, salt, &mut out, &mut memory[..])
        .map_err(|e| Error::GeneralError.because(e))?;
    Ok(out)
}
