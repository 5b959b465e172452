//! AES-128/192/256 through RustCrypto: unpadded block modes, GCM and CMAC. CCM, key wrap and XTS are in submodules.

pub mod ccm;
pub mod key_wrap;
pub mod xts;

use crate::{Direction, Mode, types};
use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes128, Aes192, Aes256};
use cmac::Mac;
use ghash::GHash;
use ghash::universal_hash::UniversalHash;
use strongroom_base::error::{Error, Result};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

type Block = aes::Block;

/// A key schedule of any length.
#[derive(Clone)]
enum Schedule {
    Key128(Box<Aes128>),
    Key192(Box<Aes192>),
    Key256(Box<Aes256>),
}

impl Schedule {
    fn new(key: &[u8]) -> Result<Self> {
        let wrong = |_| Error::KeySizeRange;
        Ok(match key.len() {
            16 => Self::Key128(Box::new(Aes128::new_from_slice(key).map_err(wrong)?)),
            24 => Self::Key192(Box::new(Aes192::new_from_slice(key).map_err(wrong)?)),
            32 => Self::Key256(Box::new(Aes256::new_from_slice(key).map_err(wrong)?)),
            _ => return Err(Error::KeySizeRange),
        })
    }

    fn encrypt(&self, blocks: &mut [Block]) {
        match self {
            Self::Key128(key) => key.encrypt_blocks(blocks),
            Self::Key192(key) => key.encrypt_blocks(blocks),
            Self::Key256(key) => key.encrypt_blocks(blocks),
        }
    }

    fn decrypt(&self, blocks: &mut [Block]) {
        match self {
            Self::Key128(key) => key.decrypt_blocks(blocks),
            Self::Key192(key) => key.decrypt_blocks(blocks),
            Self::Key256(key) => key.decrypt_blocks(blocks),
        }
    }
}

/// XORs a counter mode's key stream over data, a batch of blocks at a time.
#[derive(Clone)]
struct CounterStream {
    schedule: Schedule,
    counter: u128,
    /// A mask of the bits in the counter block that are incremented. The other bits hold the fixed nonce.
    mask: u128,
    batch: Zeroizing<[[u8; 16]; BATCH_BLOCKS]>,
    used: usize,
}

const BATCH_BLOCKS: usize = 8;

impl CounterStream {
    fn new(schedule: Schedule, block: &[u8; 16], counter_bits: u32) -> Self {
        let mask = if counter_bits >= 128 { u128::MAX } else { (1 << counter_bits) - 1 };
        let counter = u128::from_be_bytes(*block);
        Self {
            schedule,
            counter,
            mask,
            batch: Zeroizing::new([[0; 16]; BATCH_BLOCKS]),
            used: BATCH_BLOCKS * 16,
        }
    }

    fn refill(&mut self) {
        let mut blocks = [Block::default(); BATCH_BLOCKS];
        for block in &mut blocks {
            *block = Array(self.counter.to_be_bytes());
            self.counter = self.counter & !self.mask | self.counter.wrapping_add(1) & self.mask;
        }
        self.schedule.encrypt(&mut blocks);
        self.batch.iter_mut().zip(&blocks).for_each(|(kept, block)| kept.copy_from_slice(block));
        self.used = 0;
    }

    fn apply(&mut self, input: &[u8], out: &mut [u8]) {
        let mut done = 0;
        while done < input.len() {
            if self.used == BATCH_BLOCKS * 16 {
                self.refill();
            }
            let count = (BATCH_BLOCKS * 16 - self.used).min(input.len() - done);
            let stream = &self.batch.as_flattened()[self.used..self.used + count];
            for ((out, data), key) in out[done..done + count].iter_mut().zip(&input[done..]).zip(stream) {
                *out = data ^ key;
            }
            self.used += count;
            done += count;
        }
    }
}

/// The state of AES in CFB or OFB mode: the feedback register, the current key stream block, and how many of its bytes
/// have been used.
struct Feedback {
    mode: Mode,
    register: Block,
    stream: Zeroizing<[u8; 16]>,
    used: usize,
}

impl Feedback {
    fn apply(&mut self, schedule: &Schedule, direction: Direction, input: &[u8], out: &mut [u8]) {
        if self.mode == Mode::Cfb1 {
            let bytes = input.iter().zip(out);
            return bytes.for_each(|(data, out)| *out = self.cfb1_byte(schedule, direction, *data));
        }
        for (data, out) in input.iter().zip(out) {
            if self.used == 16 || self.mode == Mode::Cfb8 {
                let mut block = self.register;
                schedule.encrypt(std::slice::from_mut(&mut block));
                self.stream.copy_from_slice(&block);
                self.used = 0;
                if self.mode == Mode::Ofb {
                    self.register = block;
                }
            }
            *out = data ^ self.stream[self.used];
            let sealed = if direction == Direction::Encrypt { *out } else { *data };
            match self.mode {
                Mode::Cfb8 => {
                    self.register.copy_within(1.., 0);
                    self.register[15] = sealed;
                }
                Mode::Cfb128 => self.register[self.used] = sealed,
                _ => {}
            }
            self.used += 1;
        }
    }

    /// Encrypts or decrypts one byte in CFB1 mode, most significant bit first. Each bit takes one AES block encryption.
    fn cfb1_byte(&mut self, schedule: &Schedule, direction: Direction, data: u8) -> u8 {
        (0..8).rev().fold(0, |done, position| {
            let mut block = [self.register];
            schedule.encrypt(&mut block);
            let (bit, key) = (data >> position & 1, block[0][0] >> 7);
            let sealed = if direction == Direction::Encrypt { bit ^ key } else { bit };
            let register = u128::from_be_bytes(self.register.into()) << 1 | u128::from(sealed);
            self.register = register.to_be_bytes().into();
            done << 1 | bit ^ key
        })
    }
}

enum Chain {
    Ecb,
    Cbc(Block),
    Counter(CounterStream),
    Feedback(Feedback),
}

/// A running unpadded cipher. The caller takes care of padding and incomplete blocks.
pub struct BlockCipher {
    schedule: Schedule,
    direction: Direction,
    chain: Chain,
    /// In CTR mode, the number of bytes that can still be processed before the counter wraps.
    remaining: u128,
}

impl BlockCipher {
    /// Starts a cipher. `key` has 16, 24 or 32 bytes (otherwise `KeySizeRange`); `iv` has 16 bytes, or none for ECB.
    pub fn new(mode: Mode, direction: Direction, key: &[u8], iv: &[u8]) -> Result<Self> {
        if iv.len() != if mode == Mode::Ecb { 0 } else { 16 } {
            return Err(Error::MechanismParamInvalid);
        }
        let schedule = Schedule::new(key)?;
        let mut block = [0; 16];
        block[..iv.len()].copy_from_slice(iv);
        let chain = match mode {
            Mode::Ecb => Chain::Ecb,
            Mode::Cbc => Chain::Cbc(Array(block)),
            Mode::Ctr { counter_bits } => {
                Chain::Counter(CounterStream::new(schedule.clone(), &block, counter_bits))
            }
            Mode::Cfb128 | Mode::Cfb8 | Mode::Cfb1 | Mode::Ofb => {
                let (register, stream) = (Array(block), Zeroizing::default());
                Chain::Feedback(Feedback { mode, register, stream, used: 16 })
            }
        };
        Ok(Self { schedule, direction, chain, remaining: types::bytes_until_counter_wrap(mode, iv) })
    }

    /// Processes `input` into `out` of the same length; whole blocks in ECB and CBC. Returns `DataLenRange` if a CTR
    /// counter would wrap within `counter_bits`.
    pub fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        if input.len() != out.len() {
            return Err(Error::GeneralError);
        }
        self.remaining = self.remaining.checked_sub(input.len() as u128).ok_or(Error::DataLenRange)?;
        let encrypt = self.direction == Direction::Encrypt;
        if let Chain::Counter(stream) = &mut self.chain {
            stream.apply(input, out);
            return Ok(());
        }
        if let Chain::Feedback(feedback) = &mut self.chain {
            feedback.apply(&self.schedule, self.direction, input, out);
            return Ok(());
        }
        out.copy_from_slice(input);
        let (blocks, rest) = Block::slice_as_chunks_mut(out);
        if !rest.is_empty() {
            return Err(Error::GeneralError);
        }
        match &mut self.chain {
            Chain::Ecb if encrypt => self.schedule.encrypt(blocks),
            Chain::Ecb => self.schedule.decrypt(blocks),
            Chain::Cbc(chain) if encrypt => {
                for block in blocks {
                    xor(block, chain);
                    self.schedule.encrypt(std::slice::from_mut(block));
                    *chain = *block;
                }
            }
            Chain::Cbc(chain) => {
                self.schedule.decrypt(blocks);
                for (block, sealed) in blocks.iter_mut().zip(input.as_chunks::<16>().0) {
                    xor(block, chain);
                    chain.copy_from_slice(sealed);
                }
            }
            Chain::Counter(_) | Chain::Feedback(_) => {}
        }
        Ok(())
    }
}

fn xor(block: &mut Block, other: &Block) {
    block.iter_mut().zip(other).for_each(|(b, o)| *b ^= o);
}

/// A prepared AES-GCM key. Any number of threads can use it at once for one-shot calls.
pub struct GcmKey {
    schedule: Schedule,
    hash: GHash,
}

impl GcmKey {
    pub fn new(key: &[u8]) -> Result<Self> {
        let schedule = Schedule::new(key)?;
        let mut subkey = [Block::default()];
        schedule.encrypt(&mut subkey);
        Ok(Self { hash: GHash::new(&subkey[0]), schedule })
    }

    /// Encrypts `plain` into `out`, which receives the ciphertext followed by a tag of `tag_length` (4..=16) bytes.
    /// `iv` must not be empty.
    pub fn seal(&self, iv: &[u8], aad: &[u8], tag_length: usize, plain: &[u8], out: &mut [u8]) -> Result<()> {
        let out = out.get_mut(..plain.len() + tag_length).ok_or(Error::GeneralError)?;
        self.start_seal(iv, aad)?.seal(plain, out)
    }

    /// Verifies and decrypts `input`, the ciphertext followed by the tag, into `out` of the ciphertext's length. On
    /// `EncryptedDataInvalid`, `out` is zeroed.
    pub fn open(&self, iv: &[u8], aad: &[u8], tag_length: usize, input: &[u8], out: &mut [u8]) -> Result<()> {
        out.fill(0);
        let (body, tag) = input.split_at_checked(out.len()).ok_or(Error::EncryptedDataInvalid)?;
        let mut stream = self.start_seal(iv, aad)?;
        stream.absorb(body);
        let expected = stream.tag()?;
        if tag.len() != tag_length || !bool::from(tag.ct_eq(&expected[..tag_length])) {
            return Err(Error::EncryptedDataInvalid);
        }
        stream.stream.apply(body, out);
        Ok(())
    }

    /// Starts a multi-part encryption, which produces the same ciphertext as `seal`.
    pub fn start_seal(&self, iv: &[u8], aad: &[u8]) -> Result<GcmStream> {
        if iv.is_empty() {
            return Err(Error::MechanismParamInvalid);
        }
        let mut first = [0; 16];
        if iv.len() == 12 {
            first[..12].copy_from_slice(iv);
            first[15] = 1;
        } else {
            let mut hash = self.hash.clone();
            hash.update_padded(iv);
            hash.update(&[Array((8 * iv.len() as u128).to_be_bytes())]);
            first.copy_from_slice(&hash.finalize());
        }
        let mut mask = [Array(first)];
        self.schedule.encrypt(&mut mask);
        let mut stream = CounterStream::new(self.schedule.clone(), &first, 32);
        stream.counter = stream.counter & !stream.mask | stream.counter.wrapping_add(1) & stream.mask;
        let mut hash = self.hash.clone();
        hash.update_padded(aad);
        Ok(GcmStream {
            stream,
            hash,
            mask: mask[0].into(),
            aad: aad.len() as u64,
            length: 0,
            partial: Vec::new(),
        })
    }

    /// Starts a new encryption on an existing `stream`, which must come from this key's [`GcmKey::start_seal`].
    pub fn restart_seal(&self, stream: &mut GcmStream, iv: &[u8], aad: &[u8]) -> Result<()> {
        *stream = self.start_seal(iv, aad)?;
        Ok(())
    }
}

/// A multi-part GCM encryption in progress. There is no multi-part decryption: callers buffer the ciphertext and pass
/// all of it to `GcmKey::open`.
pub struct GcmStream {
    stream: CounterStream,
    hash: GHash,
    mask: [u8; 16],
    aad: u64,
    length: u64,
    /// The last, incomplete block of ciphertext, which has not been fed to GHASH yet.
    partial: Vec<u8>,
}

impl GcmStream {
    /// Encrypts a whole message. `out` receives the ciphertext, then as much of the tag as fits.
    pub fn seal(&mut self, plain: &[u8], out: &mut [u8]) -> Result<()> {
        let (body, tag) = out.split_at_mut_checked(plain.len()).ok_or(Error::GeneralError)?;
        self.update(plain, body)?;
        tag.copy_from_slice(self.tag()?.get(..tag.len()).ok_or(Error::MechanismParamInvalid)?);
        Ok(())
    }

    /// Encrypts the next part into `out` of the same length.
    pub fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        if input.len() != out.len() {
            return Err(Error::GeneralError);
        }
        self.stream.apply(input, out);
        self.absorb(out);
        Ok(())
    }

    fn absorb(&mut self, sealed: &[u8]) {
        self.length += sealed.len() as u64;
        let mut rest = sealed;
        if !self.partial.is_empty() {
            let taken = rest.len().min(16 - self.partial.len());
            self.partial.extend_from_slice(&rest[..taken]);
            rest = &rest[taken..];
            if self.partial.len() < 16 {
                return;
            }
            self.hash.update_padded(&self.partial);
            self.partial.clear();
        }
        let whole = rest.len() / 16 * 16;
        self.hash.update_padded(&rest[..whole]);
        self.partial.extend_from_slice(&rest[whole..]);
    }

    pub fn tag(&mut self) -> Result<[u8; 16]> {
        let mut hash = self.hash.clone();
        hash.update_padded(&self.partial);
        let lengths = (u128::from(8 * self.aad) << 64) | u128::from(8 * self.length);
        hash.update(&[Array(lengths.to_be_bytes())]);
        let mut tag: [u8; 16] = hash.finalize().into();
        tag.iter_mut().zip(&self.mask).for_each(|(t, m)| *t ^= m);
        Ok(tag)
    }
}

/// A running CMAC (SP 800-38B).
pub enum Cmac {
    Key128(Box<cmac::Cmac<Aes128>>),
    Key192(Box<cmac::Cmac<Aes192>>),
    Key256(Box<cmac::Cmac<Aes256>>),
}

impl Cmac {
    pub fn new(key: &[u8]) -> Result<Self> {
        let wrong = |_| Error::KeySizeRange;
        Ok(match key.len() {
            16 => Self::Key128(Box::new(KeyInit::new_from_slice(key).map_err(wrong)?)),
            24 => Self::Key192(Box::new(KeyInit::new_from_slice(key).map_err(wrong)?)),
            32 => Self::Key256(Box::new(KeyInit::new_from_slice(key).map_err(wrong)?)),
            _ => return Err(Error::KeySizeRange),
        })
    }
    pub fn update(&mut self, data: &[u8]) -> Result<()> {
        match self {
            Self::Key128(mac) => Mac::update(&mut **mac, data),
            Self::Key192(mac) => Mac::update(&mut **mac, data),
            Self::Key256(mac) => Mac::update(&mut **mac, data),
        }
        Ok(())
    }
    pub fn finish(&mut self) -> Result<[u8; 16]> {
        Ok(match self {
            Self::Key128(mac) => mac.finalize_reset().into_bytes().into(),
            Self::Key192(mac) => mac.finalize_reset().into_bytes().into(),
            Self::Key256(mac) => mac.finalize_reset().into_bytes().into(),
        })
    }
}

/// Encrypts a single block. For more, [`BlockCipher`] is faster.
pub fn encrypt_block(key: &[u8], block: &[u8; 16]) -> Result<[u8; 16]> {
    let mut blocks = [Block::from(*block)];
    Schedule::new(key)?.encrypt(&mut blocks);
    Ok(blocks[0].into())
}
