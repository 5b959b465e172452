//! Triple DES with three keys (SP 800-67), for data that old systems still hold: ECB, CBC and CMAC, by RustCrypto in
//! every build.

use super::{Direction, Mode, Secret};
use cmac::Mac;
use cmac::digest::common::InnerInit;
use des::TdesEde3;
use des::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use strongroom_base::error::{Error, Result};

pub const BLOCK: usize = 8;
pub const KEY_LENGTH: usize = 24;

/// An expanded triple DES key. It is worth reusing, because key expansion costs more than encrypting several blocks.
#[derive(Clone)]
pub struct Schedule(TdesEde3);

impl Schedule {
    pub fn new(key: &[u8]) -> Result<Self> {
        TdesEde3::new_from_slice(key).map(Self).map_err(|_| Error::KeySizeRange)
    }
}

/// Returns whether `value` is a valid 24-byte triple DES key. A key is invalid if two adjacent 8-byte subkeys are equal
/// (ignoring parity bits), because it then reduces to single DES.
pub fn is_valid_key(value: &[u8]) -> bool {
    let (thirds, rest) = value.as_chunks::<8>();
    let same =
        |one: &[u8; 8], other: &[u8; 8]| one.iter().zip(other).all(|(one, other)| (one ^ other) & 0xfe == 0);
    matches!(thirds, [first, second, third] if rest.is_empty() && !same(first, second) && !same(second, third))
}

/// A new key, with odd parity.
pub fn generate() -> Result<Secret> {
    loop {
        let mut key = Secret::random(KEY_LENGTH)?;
        key.iter_mut().for_each(|byte| *byte ^= u8::from((*byte).count_ones().is_multiple_of(2)));
        if is_valid_key(&key) {
            return Ok(key);
        }
    }
}

/// A running unpadded cipher.
pub struct BlockCipher {
    cipher: TdesEde3,
    direction: Direction,
    /// The CBC chaining value (the IV, then the previous ciphertext block). `None` in ECB mode.
    chain: Option<[u8; BLOCK]>,
}

impl BlockCipher {
    /// Starts a cipher. `iv` has 8 bytes for CBC, and is empty for ECB. Returns `MechanismParamInvalid` for any other
    /// mode or IV.
    pub fn new(mode: Mode, direction: Direction, key: &Schedule, iv: &[u8]) -> Result<Self> {
        let chain = match mode {
            Mode::Ecb if iv.is_empty() => None,
            Mode::Cbc => Some(iv.try_into().map_err(|_| Error::MechanismParamInvalid)?),
            _ => return Err(Error::MechanismParamInvalid),
        };
        Ok(Self { cipher: key.0.clone(), direction, chain })
    }

    /// Processes whole blocks from `input` into `out`, which has the same length.
    pub fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        let (blocks, rest) = input.as_chunks::<BLOCK>();
        let (outs, other) = out.as_chunks_mut::<BLOCK>();
        if !rest.is_empty() || !other.is_empty() || blocks.len() != outs.len() {
            return Err(Error::GeneralError);
        }
        for (block, out) in blocks.iter().zip(outs) {
            let mut current = *block;
            if self.direction == Direction::Encrypt {
                self.chain.iter().for_each(|chain| xor(&mut current, chain));
                self.cipher.encrypt_block((&mut current).into());
                self.chain.iter_mut().for_each(|chain| *chain = current);
            } else {
                self.cipher.decrypt_block((&mut current).into());
                self.chain.iter().for_each(|chain| xor(&mut current, chain));
                self.chain.iter_mut().for_each(|chain| *chain = *block);
            }
            *out = current;
        }
        Ok(())
    }
}

fn xor(block: &mut [u8; BLOCK], other: &[u8; BLOCK]) {
    block.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}

/// A running CMAC (SP 800-38B).
pub struct Cmac(cmac::Cmac<TdesEde3>);

impl Cmac {
    pub fn new(key: &Schedule) -> Self {
        Self(cmac::Cmac::inner_init(key.0.clone()))
    }

    pub fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// Returns the tag, and resets the state.
    pub fn finish(&mut self) -> [u8; BLOCK] {
        self.0.finalize_reset().into_bytes().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len() / 2).map(|n| u8::from_str_radix(&hex[2 * n..2 * n + 2], 16).unwrap()).collect()
    }

    /// SP 800-67, appendix B.1.
    #[test]
    fn matches_sp_800_67_example() {
        let key = bytes("0123456789abcdef23456789abcdef01456789abcdef0123");
        let plain = b"The qufck brown fox jump";
        let sealed = bytes("a826fd8ce53b855fcce21c8112256fe668d5c05dd9b6b900");
        let schedule = Schedule::new(&key).unwrap();
        let run = |mode, direction, iv: &[u8], input: &[u8]| {
            let mut out = vec![0; input.len()];
            BlockCipher::new(mode, direction, &schedule, iv).unwrap().update(input, &mut out).unwrap();
            out
        };
        assert_eq!(run(Mode::Ecb, Direction::Encrypt, b"", plain), sealed);
        assert_eq!(run(Mode::Ecb, Direction::Decrypt, b"", &sealed), plain);
        let chained = run(Mode::Cbc, Direction::Encrypt, &[3; 8], plain);
        assert_ne!(chained, sealed);
        assert_eq!(run(Mode::Cbc, Direction::Decrypt, &[3; 8], &chained), plain);
        assert!(
            is_valid_key(&key)
                && !is_valid_key(&key[..16])
                && !is_valid_key(&[&key[..8], &key[..8], &key[8..16]].concat())
        );
    }

    /// SP 800-38B, appendix D.4 (examples of three-key TDEA).
    #[test]
    fn cmac_matches_sp_800_38b_examples() {
        let key = bytes("8aa83bf8cbda10620bc1bf19fbb6cd58bc313d4a371ca8b5");
        let mut mac = Cmac::new(&Schedule::new(&key).unwrap());
        assert_eq!(mac.finish()[..], bytes("b7a688e122ffaf95"));
        mac.update(&bytes("6bc1bee22e409f96"));
        assert_eq!(mac.finish()[..], bytes("8e8f293136283797"));
    }

    #[test]
    fn keys_have_odd_parity() {
        let key = generate().unwrap();
        assert!(key.len() == KEY_LENGTH && key.iter().all(|byte| byte.count_ones() % 2 == 1));
    }
}
