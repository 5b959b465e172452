//! SHA-512/t for any t (FIPS 180-4 §5.3.6) and its HMAC, built on RustCrypto's compression function. RustCrypto itself
//! offers only SHA-512/224 and SHA-512/256.

use super::roles::Probe;
use super::{Secret, running};
use sha2::block_api::compress512;
use strongroom_base::error::{Error, Result};
use zeroize::Zeroize;

pub use super::running::IncrementalHash;

const BLOCK_SIZE: usize = 128;

/// SHA-512's initial value (§5.3.5).
const SHA512_INITIAL_STATE: [u64; 8] = [
    0x6a09_e667_f3bc_c908,
    0xbb67_ae85_84ca_a73b,
    0x3c6e_f372_fe94_f82b,
    0xa54f_f53a_5f1d_36f1,
    0x510e_527f_ade6_82d1,
    0x9b05_688c_2b3e_6c1f,
    0x1f83_d9ab_fb41_bd6b,
    0x5be0_cd19_137e_2179,
];

/// A running SHA-512/t digest of `bits` bits. If `bits` is not a multiple of 8, the unused low bits of the last byte
/// are zero.
#[derive(Clone)]
pub struct HashContext {
    state: [u64; 8],
    buffer: [u8; BLOCK_SIZE],
    buffered: usize,
    /// The number of bytes hashed so far.
    length: u128,
    bits: usize,
}

impl HashContext {
    /// Starts a digest of `bits` bits. Returns `MechanismParamInvalid` unless `bits` is from 1 to 511. The standard
    /// also excludes 384, because SHA-384 has a different initial value.
    pub fn new(bits: usize) -> Result<HashContext> {
        if !(1..512).contains(&bits) || bits == 384 {
            return Err(Error::MechanismParamInvalid);
        }
        let mut naming =
            HashContext::start(SHA512_INITIAL_STATE.map(|word| word ^ 0xa5a5_a5a5_a5a5_a5a5), 512);
        naming.update(format!("SHA-512/{bits}").as_bytes());
        naming.pad();
        Ok(HashContext::start(naming.state, bits))
    }

    fn start(state: [u64; 8], bits: usize) -> HashContext {
        HashContext { state, buffer: [0; BLOCK_SIZE], buffered: 0, length: 0, bits }
    }

    fn append_to_buffer(&mut self, bytes: &[u8]) {
        self.buffer[self.buffered..self.buffered + bytes.len()].copy_from_slice(bytes);
        self.buffered += bytes.len();
    }

    /// Appends the message padding (§5.1.2): a one bit, zeros, and the message length.
    fn pad(&mut self) {
        let bits = 8 * self.length;
        self.update(&[0x80]);
        let zeros = (2 * BLOCK_SIZE - 16 - self.buffered) % BLOCK_SIZE;
        self.update(&[0; BLOCK_SIZE][..zeros]);
        self.update(&bits.to_be_bytes());
    }
}

impl IncrementalHash for HashContext {
    fn length(&self) -> usize {
        self.bits.div_ceil(8)
    }

    fn update(&mut self, data: &[u8]) {
        self.length += data.len() as u128;
        let mut rest = data;
        if self.buffered > 0 {
            let (first, after) = rest.split_at(rest.len().min(BLOCK_SIZE - self.buffered));
            self.append_to_buffer(first);
            rest = after;
            if self.buffered < BLOCK_SIZE {
                return;
            }
            compress512(&mut self.state, &[self.buffer]);
            self.buffered = 0;
        }
        let (blocks, rest) = rest.as_chunks::<BLOCK_SIZE>();
        compress512(&mut self.state, blocks);
        self.append_to_buffer(rest);
    }

    fn finish(&mut self, out: &mut [u8]) {
        self.pad();
        let whole = self.state.map(u64::to_be_bytes);
        out.copy_from_slice(&whole.as_flattened()[..self.length()]);
        if let (Some(last), rest @ 1..) = (out.last_mut(), self.bits % 8) {
            *last &= 0xff << (8 - rest);
        }
    }
}

/// Wipes the state, because the buffer may hold part of a key.
impl Drop for HashContext {
    fn drop(&mut self) {
        self.buffer.zeroize();
        self.state.zeroize();
    }
}

/// Returns the digest of a secret. `bits` has the same limits as in [`HashContext::new`].
pub fn digest_secret(bits: usize, secret: &[u8]) -> Result<Secret> {
    Probe::new("hash", &[]).message(secret);
    let mut state = HashContext::new(bits)?;
    let mut digest = Secret::zeroed(state.length());
    state.update(secret);
    state.finish(&mut digest);
    Ok(digest)
}

/// A running HMAC over SHA-512/t.
pub type Hmac = running::Hmac<HashContext>;

/// Starts an HMAC over SHA-512/t. `bits` has the same limits as in [`HashContext::new`].
pub fn hmac(bits: usize, key: &[u8]) -> Result<Hmac> {
    Ok(Hmac::with_digest(&HashContext::new(bits)?, BLOCK_SIZE, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Hash, hash};

    fn digest(bits: usize, data: &[u8]) -> Vec<u8> {
        let mut context = HashContext::new(bits).unwrap();
        data.chunks(97).for_each(|piece| context.update(piece));
        let mut out = vec![0; context.length()];
        context.finish(&mut out);
        out
    }

    /// For t = 224 and t = 256, the results equal those of the dedicated implementations.
    #[test]
    fn matches_sha512_224_and_sha512_256() {
        let data: Vec<u8> = (0..700u32).map(|n| (n * 7) as u8).collect();
        for (bits, named) in [(224, Hash::Sha512_224), (256, Hash::Sha512_256)] {
            for length in (0..300).chain([500, 700]) {
                assert_eq!(digest(bits, &data[..length]), named.digest(&data[..length]), "{bits} {length}");
            }
            for key in [0, 1, 127, 128, 129, 300] {
                let (mut ours, mut theirs) =
                    (hmac(bits, &data[..key]).unwrap(), hash::Hmac::new(named, &data[..key]));
                let (mut one, mut other) = (vec![0; ours.length()], vec![0; ours.length()]);
                ours.update(&data);
                theirs.update(&data);
                ours.finish(&mut one);
                theirs.finish(&mut other);
                assert_eq!(one, other, "{bits} {key}");
            }
        }
    }

    #[test]
    fn accepts_only_valid_output_lengths() {
        let whole = digest(511, b"abc");
        assert_eq!((whole.len(), whole[63] & 1), (64, 0));
        assert_eq!((digest(1, b"abc").len(), digest(1, b"abc")[0] & 0x7f), (1, 0));
        assert_ne!(digest(160, b"abc")[..], digest(168, b"abc")[..20]);
        for wrong in [0, 384, 512, 513, usize::MAX] {
            assert_eq!(HashContext::new(wrong).err(), Some(Error::MechanismParamInvalid), "{wrong}");
            assert_eq!(hmac(wrong, b"").err(), Some(Error::MechanismParamInvalid), "{wrong}");
        }
    }
}
