//! The ChaCha20 stream cipher, with nonces of 8, 12 or 24 bytes. Every build uses RustCrypto, because AWS-LC supports
//! only one of these lengths. All three variants count 64-byte blocks, and can start at any block.

use crate::roles::Probe;
use chacha20::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};
use chacha20::{ChaCha20, ChaCha20Legacy, XChaCha20};
use strongroom_base::error::{Error, Result};

const BLOCK_SIZE: u64 = 64;

/// A running cipher.
pub enum ChaChaStream {
    /// Bernstein's original: a nonce of 8 bytes, a counter of 64 bits.
    Original(Box<ChaCha20Legacy>),
    /// RFC 8439: a nonce of 12 bytes, a counter of 32 bits.
    Ietf(Box<ChaCha20>),
    /// XChaCha20: a 24-byte nonce and a 32-bit counter, so at most 256 GiB per nonce, as in the IETF draft.
    Extended(Box<XChaCha20>),
}

impl ChaChaStream {
    /// Creates a cipher whose key stream starts at block number `block`. Returns `MechanismParamInvalid` if `block`
    /// does not fit the counter, or if the nonce length is unsupported.
    pub fn new(key: &[u8], nonce: &[u8], block: u64) -> Result<ChaChaStream> {
        // The data is only XORed with the key stream, whose input is the nonce.
        Probe::new("ChaCha20", key).message(nonce);
        let key = key.try_into().map_err(|_| Error::KeySizeRange)?;
        let mut stream = match nonce.len() {
            8 => ChaChaStream::Original(Box::new(ChaCha20Legacy::new(
                key,
                nonce.try_into().map_err(|_| Error::MechanismParamInvalid)?,
            ))),
            12 => ChaChaStream::Ietf(Box::new(ChaCha20::new(
                key,
                nonce.try_into().map_err(|_| Error::MechanismParamInvalid)?,
            ))),
            24 => ChaChaStream::Extended(Box::new(XChaCha20::new(
                key,
                nonce.try_into().map_err(|_| Error::MechanismParamInvalid)?,
            ))),
            _ => return Err(Error::MechanismParamInvalid),
        };
        let start = u128::from(block) * u128::from(BLOCK_SIZE);
        let sought = match &mut stream {
            ChaChaStream::Original(stream) => stream.try_seek(start),
            ChaChaStream::Ietf(stream) => stream.try_seek(start),
            ChaChaStream::Extended(stream) => stream.try_seek(start),
        };
        sought.map(|()| stream).map_err(|_| Error::MechanismParamInvalid)
    }

    /// Applies the key stream to `input`, and writes to `out` of the same length. Returns `DataLenRange` if the block
    /// counter would overflow.
    pub fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        if input.len() != out.len() {
            return Err(Error::GeneralError);
        }
        out.copy_from_slice(input);
        let done = match self {
            ChaChaStream::Original(stream) => stream.try_apply_keystream(out),
            ChaChaStream::Ietf(stream) => stream.try_apply_keystream(out),
            ChaChaStream::Extended(stream) => stream.try_apply_keystream(out),
        };
        done.map_err(|_| Error::DataLenRange)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len() / 2).map(|n| u8::from_str_radix(&hex[2 * n..2 * n + 2], 16).unwrap()).collect()
    }

    fn key_stream(key: &[u8], nonce: &[u8], block: u64, length: usize) -> Vec<u8> {
        let mut out = vec![0; length];
        ChaChaStream::new(key, nonce, block).unwrap().update(&vec![0; length], &mut out).unwrap();
        out
    }

    /// RFC 8439 §2.3.2 and appendix A.1; draft-strombergson-chacha-test-vectors-01 (its 8-byte nonce); §A.3.2 of
    /// draft-irtf-cfrg-xchacha-03.
    #[test]
    fn published_key_streams() {
        let key: Vec<u8> = (0..32).collect();
        let short = key_stream(&key, &bytes("000000090000004a00000000"), 1, 64);
        assert_eq!(short[..16], bytes("10f1e7e4d13b5915500fdd1fa32071c4"));
        let zeros = bytes("76b8e0ada0f13d90405d6ae55386bd28bdd219b8a08ded1aa836efcc8b770dc7");
        assert_eq!(key_stream(&[0; 32], &[0; 12], 0, 32), zeros);
        assert_eq!(key_stream(&[0; 32], &[0; 8], 0, 32), zeros);
        let key: Vec<u8> = (0x80..0xa0).collect();
        let nonce = bytes("404142434445464748494a4b4c4d4e4f5051525354555658");
        let plain = b"The dhole (pronounced \"dole\") is also known as the Asiatic wild dog";
        let mut sealed = vec![0; plain.len()];
        ChaChaStream::new(&key, &nonce, 0).unwrap().update(plain, &mut sealed).unwrap();
        assert_eq!(sealed[..16], bytes("4559abba4e48c16102e8bb2c05e6947f"));
    }

    #[test]
    fn seeks_to_any_block_and_stops_at_counter_end() {
        for nonce in [8, 12, 24] {
            let nonce = vec![5; nonce];
            let whole = key_stream(&[7; 32], &nonce, 0, 300);
            assert_eq!(key_stream(&[7; 32], &nonce, 3, 108), whole[192..]);
            let mut stream = ChaChaStream::new(&[7; 32], &nonce, 0).unwrap();
            let mut parts = vec![0; 300];
            parts.chunks_mut(41).for_each(|part| stream.update(&vec![0; part.len()], part).unwrap());
            assert_eq!(parts, whole);
        }
        let last = u64::from(u32::MAX);
        let mut out = [0; 65];
        let near = ChaChaStream::new(&[7; 32], &[5; 12], last - 1).unwrap().update(&[0; 65], &mut out);
        assert_eq!(near, Err(Error::DataLenRange));
        assert!(ChaChaStream::new(&[7; 32], &[5; 8], last + 1).is_ok());
        for (key, nonce, block, error) in [
            (32, 12, last + 1, Error::MechanismParamInvalid),
            (32, 16, 0, Error::MechanismParamInvalid),
            (31, 12, 0, Error::KeySizeRange),
        ] {
            assert_eq!(ChaChaStream::new(&vec![7; key], &vec![5; nonce], block).err(), Some(error));
        }
    }
}
