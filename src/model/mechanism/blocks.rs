//! Multi-part ECB and CBC, with optional PKCS#7 padding. `aes` and `triple_des` supply the block ciphers.

use super::Transform;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Direction;
use subtle::{ConditionallySelectable, ConstantTimeEq, ConstantTimeGreater, ConstantTimeLess};
use zeroize::Zeroizing;

/// The state of a block cipher mode that processes only whole blocks. The input and output slices have the same length.
pub(crate) trait BlockMode<const BLOCK: usize> {
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()>;
}

/// A multi-part ECB or CBC operation. Whole blocks are processed at once, and the remainder is buffered.
pub(crate) struct BufferedBlockCipher<C, const BLOCK: usize> {
    cipher: C,
    direction: Direction,
    /// The CBC IV if padding is enabled, or `None` if there is no padding.
    iv: Option<Vec<u8>>,
    buffer: Zeroizing<[u8; BLOCK]>,
    /// The number of bytes in the buffer.
    buffered: usize,
    /// Whether the buffered block is already decrypted. A padded decryption decrypts its most recent block early, so
    /// that it can report the exact length of the final output.
    is_decrypted: bool,
}

impl<C: BlockMode<BLOCK> + Send + 'static, const BLOCK: usize> BufferedBlockCipher<C, BLOCK> {
    pub(crate) fn start(cipher: C, direction: Direction) -> Box<dyn Transform> {
        Box::new(Self::new(cipher, direction, None))
    }

    /// Starts a CBC operation with PKCS#7 padding.
    pub(crate) fn start_padded(cipher: C, direction: Direction, iv: Vec<u8>) -> Box<dyn Transform> {
        Box::new(Self::new(cipher, direction, Some(iv)))
    }

    fn new(cipher: C, direction: Direction, iv: Option<Vec<u8>>) -> Self {
        let buffer = Zeroizing::new([0; BLOCK]);
        Self { cipher, direction, iv, buffer, buffered: 0, is_decrypted: false }
    }

    fn is_unpadding(&self) -> bool {
        self.iv.is_some() && self.direction == Direction::Decrypt
    }

    /// Appends bytes to the buffer. They always fit, because the caller processes whole blocks immediately (see
    /// `output_length`) and buffers only the remainder.
    fn append_to_buffer(&mut self, bytes: &[u8]) {
        self.buffer[self.buffered..self.buffered + bytes.len()].copy_from_slice(bytes);
        self.buffered += bytes.len();
    }

    /// Processes the buffered block into `out`.
    fn flush_block(&mut self, out: &mut [u8]) -> Result<()> {
        if self.is_decrypted {
            out.copy_from_slice(&self.buffer[..]);
        } else {
            self.cipher.update(&self.buffer[..], out)?;
        }
        (self.buffered, self.is_decrypted) = (0, false);
        Ok(())
    }

    /// Decrypts the buffered block in place during a padded decryption. The block is not output yet, because it may be
    /// the last one and contain the padding.
    fn decrypt_held_block(&mut self) -> Result<()> {
        if self.is_unpadding() && self.buffered == BLOCK && !self.is_decrypted {
            let sealed = self.buffer.clone();
            self.cipher.update(&sealed[..], &mut self.buffer[..])?;
            self.is_decrypted = true;
        }
        Ok(())
    }

    /// Returns how many bytes can be output now. A padded decryption holds the last block back.
    fn output_length(&self, input: usize) -> usize {
        let all = self.buffered + input;
        let kept = usize::from(self.is_unpadding() && all > 0);
        (all - kept) / BLOCK * BLOCK
    }

    fn length_error(&self) -> Error {
        match self.direction {
            Direction::Encrypt => Error::DataLenRange,
            Direction::Decrypt => Error::EncryptedDataLenRange,
        }
    }
}

impl<C: BlockMode<BLOCK> + Send + 'static, const BLOCK: usize> Transform for BufferedBlockCipher<C, BLOCK> {
    fn update_length(&self, input: usize) -> usize {
        self.output_length(input)
    }

    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let output_length = self.output_length(input.len());
        if output_length == 0 {
            self.append_to_buffer(input);
            self.decrypt_held_block()?;
            return Ok(0);
        }
        let (mut done, mut rest) = (0, input);
        if self.buffered > 0 {
            let (first, after) = input.split_at(BLOCK - self.buffered);
            self.append_to_buffer(first);
            self.flush_block(&mut out[..BLOCK])?;
            (done, rest) = (BLOCK, after);
        }
        let (whole, after) = rest.split_at(output_length - done);
        self.cipher.update(whole, &mut out[done..output_length])?;
        self.append_to_buffer(after);
        self.decrypt_held_block()?;
        Ok(output_length)
    }

    fn finish_length(&self) -> usize {
        match (self.iv.is_some(), self.direction) {
            (true, Direction::Encrypt) => BLOCK,
            // An incomplete block or invalid padding will be rejected, which needs no output space.
            (true, Direction::Decrypt) if self.is_decrypted => unpadded_length(&self.buffer).unwrap_or(0),
            _ => 0,
        }
    }

    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        match (self.iv.is_some(), self.direction) {
            (false, _) if self.buffered == 0 => Ok(0),
            (false, _) => Err(self.length_error()),
            (true, Direction::Encrypt) => {
                let fill = BLOCK - self.buffered;
                self.buffer[self.buffered..].fill(fill as u8);
                self.cipher.update(&self.buffer[..], &mut out[..BLOCK])?;
                Ok(BLOCK)
            }
            (true, Direction::Decrypt) => {
                if !self.is_decrypted {
                    return Err(self.length_error());
                }
                let kept = unpadded_length(&self.buffer)?;
                out[..kept].copy_from_slice(&self.buffer[..kept]);
                Ok(kept)
            }
        }
    }

    fn one_shot_length(&self, input: usize) -> usize {
        match (self.iv.is_some(), self.direction) {
            (true, Direction::Encrypt) => (input / BLOCK + 1) * BLOCK,
            _ => input,
        }
    }

    fn padding(&self) -> usize {
        if self.is_unpadding() { BLOCK } else { 0 }
    }

    fn rewind(&mut self) -> Result<()> {
        if let (Some(iv), Direction::Decrypt) = (&self.iv, self.direction) {
            // CBC chains on the previous ciphertext block, so feeding it the IV restores the initial state.
            self.cipher.update(iv, &mut self.buffer[..])?;
            (self.buffered, self.is_decrypted) = (0, false);
        }
        Ok(())
    }
}

/// Returns the number of data bytes in the last block, without its PKCS#7 padding. Runs in constant time.
fn unpadded_length<const BLOCK: usize>(block: &[u8; BLOCK]) -> Result<usize> {
    let fill = block[BLOCK - 1];
    let mut good = fill.ct_gt(&0) & !fill.ct_gt(&(BLOCK as u8));
    for (position, byte) in block.iter().rev().enumerate() {
        let inside = (position as u8).ct_lt(&fill);
        good &= !inside | byte.ct_eq(&fill);
    }
    let kept = u8::conditional_select(&0, &(BLOCK as u8).wrapping_sub(fill), good);
    if bool::from(good) { Ok(usize::from(kept)) } else { Err(Error::EncryptedDataInvalid) }
}
