//! AES-CMAC (PKCS#11 3.2 §6.14; SP 800-38B), with a saveable intermediate state, which no library offers.
//!
//! CMAC is a chain of encryptions, so the data before the last block matters only through the chaining value. One block
//! can replace all that data: the block that encrypts to this value. Two decryptions compute it from the MAC of the
//! data so far. A saved state is this block plus the last one, and resumes as if these two were the whole message.

use super::{Key, Params, Transform};
use crate::flows::data_key;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::Cmac;
use strongroom_crypto::resumable::Resumable;
use strongroom_crypto::{Direction, Mode};
use zeroize::Zeroizing;

const BLOCK_SIZE: usize = 16;
type MacBlock = Zeroizing<[u8; BLOCK_SIZE]>;

struct ResumableCmac {
    key: Arc<Key>,
    state: Cmac,
    length: usize,
    /// The last block of input so far, which may be partial.
    last: MacBlock,
    last_length: usize,
    /// Whether any input blocks preceded `last`.
    has_earlier_blocks: bool,
}

impl ResumableCmac {
    fn track_last_block(&mut self, input: &[u8]) {
        let all = self.last_length + input.len();
        let last_length = if all == 0 { 0 } else { (all - 1) % BLOCK_SIZE + 1 };
        match input.len().checked_sub(last_length) {
            Some(start) => self.last[..last_length].copy_from_slice(&input[start..]),
            None => self.last[self.last_length..all].copy_from_slice(input),
        }
        (self.last_length, self.has_earlier_blocks) =
            (last_length, self.has_earlier_blocks || all > last_length);
    }

    fn process_ecb_block(&self, direction: Direction, block: &mut MacBlock) -> Result<()> {
        let input = block.clone();
        data_key::aes(&self.key, Mode::Ecb, direction, &[])?.update(&input[..], &mut block[..])
    }

    /// Computes one block that gives the same CMAC chaining value as all input before the last block. This finalizes
    /// `self.state`.
    fn equivalent_prefix_block(&mut self) -> Result<MacBlock> {
        let mut subkey = MacBlock::default();
        self.process_ecb_block(Direction::Encrypt, &mut subkey)?;
        let mut last = self.last.clone();
        last[self.last_length..].fill(0);
        if let Some(end) = last.get_mut(self.last_length) {
            *end = 0x80;
            subkey = double_in_field(&subkey);
        }
        let (subkey, mut block) = (double_in_field(&subkey), Zeroizing::new(self.state.finish()?));
        self.process_ecb_block(Direction::Decrypt, &mut block)?;
        block.iter_mut().zip(&last[..]).zip(&subkey[..]).for_each(|((byte, last), key)| *byte ^= last ^ key);
        self.process_ecb_block(Direction::Decrypt, &mut block)?;
        Ok(block)
    }
}

/// Doubles a block in GF(2^128), as CMAC subkey generation requires (SP 800-38B §6.1).
fn double_in_field(block: &MacBlock) -> MacBlock {
    let number = u128::from_be_bytes(**block);
    Zeroizing::new(((number << 1) ^ (0x87 * (number >> 127))).to_be_bytes())
}

impl Transform for ResumableCmac {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.track_last_block(input);
        self.state.update(input).map(|()| 0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        out[..self.length].copy_from_slice(&self.state.finish()?[..self.length]);
        Ok(self.length)
    }
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        self.state.update(input)?;
        self.finish(out)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        Some(self)
    }
}

impl Resumable for ResumableCmac {
    fn save(&mut self) -> Result<Zeroizing<Vec<u8>>> {
        let mut saved = Zeroizing::new(Vec::with_capacity(2 * BLOCK_SIZE));
        if self.has_earlier_blocks {
            saved.extend_from_slice(&self.equivalent_prefix_block()?[..]);
        }
        saved.extend_from_slice(&self.last[..self.last_length]);
        self.load(&saved)?;
        Ok(saved)
    }

    fn load(&mut self, saved: &[u8]) -> Result<()> {
        if saved.len() > 2 * BLOCK_SIZE {
            return Err(Error::SavedStateInvalid);
        }
        (self.state, self.last_length, self.has_earlier_blocks) = (data_key::cmac(&self.key)?, 0, false);
        self.update(saved, &mut []).map(drop)
    }
}

/// Starts a CMAC. With `truncate`, the parameter specifies the MAC's length.
pub(super) fn start_cmac(key: Arc<Key>, params: Params, truncate: bool) -> Result<Box<dyn Transform>> {
    let length = match params {
        Params::None if !truncate => BLOCK_SIZE,
        Params::MacLength(length) if truncate && (1..=BLOCK_SIZE).contains(&length) => length,
        _ => return Err(Error::MechanismParamInvalid),
    };
    let (state, last) = (data_key::cmac(&key)?, MacBlock::default());
    Ok(Box::new(ResumableCmac { key, state, length, last, last_length: 0, has_earlier_blocks: false }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::{Object, Value};
    use cryptoki_sys::*;

    #[test]
    fn saved_cmac_resumes_at_every_length() {
        let data: Vec<u8> = (0..70).collect();
        for size in [16, 24, 32] {
            let value = (CKA_VALUE, Value::Secret(vec![7; size].into()));
            let key = Arc::new(Key::new(Object::new(vec![value])));
            let start = || start_cmac(Arc::clone(&key), Params::None, false).unwrap();
            let mut whole = [0; BLOCK_SIZE];
            start().one_shot(&data, &mut whole).unwrap();
            for cut in 0..=data.len() {
                // Feed the prefix in one part and in several.
                for part in [1, 5, 16, 70] {
                    let (mut first, mut second) = (start(), start());
                    for part in data[..cut].chunks(part) {
                        first.update(part, &mut []).unwrap();
                    }
                    let saved = first.resumable().unwrap().save().unwrap();
                    assert!(saved.len() <= 2 * BLOCK_SIZE);
                    second.resumable().unwrap().load(&saved).unwrap();
                    for mut state in [first, second] {
                        // Saving again gives the same state.
                        let again = state.resumable().unwrap().save().unwrap();
                        assert_eq!(again, saved);
                        state.update(&data[cut..], &mut []).unwrap();
                        let mut mac = [0; BLOCK_SIZE];
                        state.finish(&mut mac).unwrap();
                        assert_eq!(mac, whole, "{size} bytes of key, cut at {cut}, parts of {part}");
                    }
                }
            }
            assert!(start().resumable().unwrap().load(&[0; 33]).is_err());
        }
    }
}
