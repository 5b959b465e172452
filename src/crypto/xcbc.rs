//! AES-XCBC-MAC (RFC 3566) under keys of 128 bits, over AES-CBC.

use super::aes::BlockCipher;
use super::{Direction, Mode, Secret};
use strongroom_base::error::Result;

pub const BLOCK: usize = 16;

/// How many bytes go through the cipher at a time.
const CHUNK_SIZE: usize = 16 * BLOCK;

pub struct Xcbc {
    chain: BlockCipher,
    /// The subkeys: K1 for the CBC chain, then K2 and K3, which are XORed with a complete or a padded last block.
    keys: Secret,
    /// The most recent block of input, held back because the final block is treated differently.
    buffer: [u8; BLOCK],
    buffered: usize,
}

impl Xcbc {
    pub fn new(key: &[u8]) -> Result<Self> {
        let mut keys = Secret::zeroed(3 * BLOCK);
        let numbers = [[1; BLOCK], [2; BLOCK], [3; BLOCK]];
        BlockCipher::new(Mode::Ecb, Direction::Encrypt, key, &[])?
            .update(numbers.as_flattened(), &mut keys)?;
        let chain = BlockCipher::new(Mode::Cbc, Direction::Encrypt, &keys[..BLOCK], &[0; BLOCK])?;
        Ok(Self { chain, keys, buffer: [0; BLOCK], buffered: 0 })
    }

    pub fn update(&mut self, data: &[u8]) -> Result<()> {
        let (first, rest) = data.split_at(data.len().min(BLOCK - self.buffered));
        self.buffer[self.buffered..][..first.len()].copy_from_slice(first);
        self.buffered += first.len();
        if rest.is_empty() {
            return Ok(());
        }
        let mut out = [0; CHUNK_SIZE];
        self.chain.update(&self.buffer, &mut out[..BLOCK])?;
        let (blocks, last) = rest.split_at((rest.len() - 1) / BLOCK * BLOCK);
        for piece in blocks.chunks(CHUNK_SIZE) {
            self.chain.update(piece, &mut out[..piece.len()])?;
        }
        self.buffer[..last.len()].copy_from_slice(last);
        self.buffered = last.len();
        Ok(())
    }

    pub fn finish(&mut self) -> Result<[u8; BLOCK]> {
        let is_whole = self.buffered == BLOCK;
        if !is_whole {
            self.buffer[self.buffered..].fill(0);
            self.buffer[self.buffered] = 0x80;
        }
        let end = &self.keys[if is_whole { BLOCK } else { 2 * BLOCK }..];
        self.buffer.iter_mut().zip(end).for_each(|(byte, end)| *byte ^= end);
        let mut mac = [0; BLOCK];
        self.chain.update(&self.buffer, &mut mac)?;
        Ok(mac)
    }
}
