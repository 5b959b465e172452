//! Multi-part ECB and CBC, with optional PKCS#7 padding. `aes` and `triple_des` supply the block ciphers.

use super::Transform;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Direction;
use subtle::{ConditionallySelectable, ConstantTimeEq, ConstantTimeGreater, ConstantTimeLess};
use zeroize::Zeroizing;

/// A running cipher of whole blocks; both slices have the same length.
pub trait BlockMode<const BLOCK: usize> {
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()>;
}

/// A multi-part ECB or CBC operation. Whole blocks are processed at once, and the remainder is buffered.
pub struct Blocks<C, const BLOCK: usize> {
    cipher: C,
    direction: Direction,
    /// The IV of a cipher with padding, which is CBC; `None` without padding.
    iv: Option<Vec<u8>>,
    waiting: Zeroizing<[u8; BLOCK]>,
    /// The number of bytes in the buffer.
    held: usize,
    /// Whether the buffered block is already decrypted. It is the latest block of a padded decryption, decrypted early
    /// so that the exact final length is known and a buffer of that length suffices.
    opened: bool,
}

impl<C: BlockMode<BLOCK> + Send + 'static, const BLOCK: usize> Blocks<C, BLOCK> {
    pub fn start(cipher: C, direction: Direction) -> Box<dyn Transform> {
        Box::new(Self::new(cipher, direction, None))
    }

    /// CBC with padding.
    pub fn start_padded(cipher: C, direction: Direction, iv: Vec<u8>) -> Box<dyn Transform> {
        Box::new(Self::new(cipher, direction, Some(iv)))
    }

    fn new(cipher: C, direction: Direction, iv: Option<Vec<u8>>) -> Self {
        let waiting = Zeroizing::new([0; BLOCK]);
        Self { cipher, direction, iv, waiting, held: 0, opened: false }
    }

    fn is_unpadding(&self) -> bool {
        self.iv.is_some() && self.direction == Direction::Decrypt
    }

    /// Appends bytes to the buffer. They fit, because all others are processed at once (`output_length`).
    fn wait(&mut self, bytes: &[u8]) {
        self.waiting[self.held..self.held + bytes.len()].copy_from_slice(bytes);
        self.held += bytes.len();
    }

    /// Processes the buffered block into `out`.
    fn release(&mut self, out: &mut [u8]) -> Result<()> {
        if self.opened {
            out.copy_from_slice(&self.waiting[..]);
        } else {
            self.cipher.update(&self.waiting[..], out)?;
        }
        (self.held, self.opened) = (0, false);
        Ok(())
    }

    /// Decrypts a full block that is held back because it may contain the padding.
    fn open(&mut self) -> Result<()> {
        if self.is_unpadding() && self.held == BLOCK && !self.opened {
            let sealed = self.waiting.clone();
            self.cipher.update(&sealed[..], &mut self.waiting[..])?;
            self.opened = true;
        }
        Ok(())
    }

    /// Returns how many bytes can be output now. A padded decryption holds the last block back.
    fn through(&self, input: usize) -> usize {
        let all = self.held + input;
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

impl<C: BlockMode<BLOCK> + Send + 'static, const BLOCK: usize> Transform for Blocks<C, BLOCK> {
    fn update_length(&self, input: usize) -> usize {
        self.through(input)
    }

    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let through = self.through(input.len());
        if through == 0 {
            self.wait(input);
            self.open()?;
            return Ok(0);
        }
        let (mut done, mut rest) = (0, input);
        if self.held > 0 {
            let (first, after) = input.split_at(BLOCK - self.held);
            self.wait(first);
            self.release(&mut out[..BLOCK])?;
            (done, rest) = (BLOCK, after);
        }
        let (whole, after) = rest.split_at(through - done);
        self.cipher.update(whole, &mut out[done..through])?;
        self.wait(after);
        self.open()?;
        Ok(through)
    }

    fn finish_length(&self) -> usize {
        match (self.iv.is_some(), self.direction) {
            (true, Direction::Encrypt) => BLOCK,
            // An incomplete block or invalid padding will be rejected, which needs no output space.
            (true, Direction::Decrypt) if self.opened => unpadded(&self.waiting).unwrap_or(0),
            _ => 0,
        }
    }

    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        match (self.iv.is_some(), self.direction) {
            (false, _) if self.held == 0 => Ok(0),
            (false, _) => Err(self.length_error()),
            (true, Direction::Encrypt) => {
                let fill = BLOCK - self.held;
                self.waiting[self.held..].fill(fill as u8);
                self.cipher.update(&self.waiting[..], &mut out[..BLOCK])?;
                Ok(BLOCK)
            }
            (true, Direction::Decrypt) => {
                if !self.opened {
                    return Err(self.length_error());
                }
                let kept = unpadded(&self.waiting)?;
                out[..kept].copy_from_slice(&self.waiting[..kept]);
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

    fn begin_anew(&mut self) -> Result<()> {
        if let (Some(iv), Direction::Decrypt) = (&self.iv, self.direction) {
            // CBC chains on the previous ciphertext block, so feeding it the IV restores the initial state.
            self.cipher.update(iv, &mut self.waiting[..])?;
            (self.held, self.opened) = (0, false);
        }
        Ok(())
    }
}

/// How much of the last block is data (PKCS#7 padding), found in constant time.
fn unpadded<const BLOCK: usize>(block: &[u8; BLOCK]) -> Result<usize> {
    let fill = block[BLOCK - 1];
    let mut good = fill.ct_gt(&0) & !fill.ct_gt(&(BLOCK as u8));
    for (position, byte) in block.iter().rev().enumerate() {
        let inside = (position as u8).ct_lt(&fill);
        good &= !inside | byte.ct_eq(&fill);
    }
    let kept = u8::conditional_select(&0, &(BLOCK as u8).wrapping_sub(fill), good);
    if bool::from(good) { Ok(usize::from(kept)) } else { Err(Error::EncryptedDataInvalid) }
}
