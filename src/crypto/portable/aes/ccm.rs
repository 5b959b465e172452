//! AES-CCM (SP 800-38C), one message at a time. The `ccm` crate is not used, because it takes the nonce and tag lengths
//! as type parameters, which would need 49 instantiations per key length.

use super::{Block, CounterStream, Schedule, xor};
use crate::Secret;
use crate::types::check_ccm;
use aes::cipher::Array;
use strongroom_base::error::{Error, Result};
use subtle::ConstantTimeEq;

/// Updates the CBC-MAC: XORs in each block and encrypts the result. A short last block is padded with zeros.
fn absorb(schedule: &Schedule, mac: &mut Block, data: &[u8]) {
    for chunk in data.chunks(16) {
        let mut block = Block::default();
        block[..chunk.len()].copy_from_slice(chunk);
        xor(mac, &block);
        schedule.encrypt(std::slice::from_mut(mac));
    }
}

/// Computes CCM's CBC-MAC over the nonce, AAD and plaintext (SP 800-38C appendix A). The caller encrypts and truncates
/// it to get the tag.
fn authenticate(schedule: &Schedule, nonce: &[u8], aad: &[u8], tag_length: usize, plain: &[u8]) -> Block {
    let size = 15 - nonce.len();
    let mut first = Block::default();
    first[0] = u8::from(!aad.is_empty()) << 6 | ((tag_length as u8 - 2) / 2) << 3 | (size as u8 - 1);
    first[1..=nonce.len()].copy_from_slice(nonce);
    first[nonce.len() + 1..].copy_from_slice(&(plain.len() as u64).to_be_bytes()[8 - size..]);
    let mut mac = Block::default();
    absorb(schedule, &mut mac, &first);
    if !aad.is_empty() {
        let length = aad.len() as u64;
        let mut encoded = match length {
            0..0xff00 => (length as u16).to_be_bytes().to_vec(),
            0xff00..=0xffff_ffff => [&[0xff, 0xfe][..], &(length as u32).to_be_bytes()].concat(),
            _ => [&[0xff, 0xff][..], &length.to_be_bytes()].concat(),
        };
        encoded.extend_from_slice(aad);
        absorb(schedule, &mut mac, &encoded);
    }
    absorb(schedule, &mut mac, plain);
    mac
}

/// Returns the CTR key stream, whose first block masks the tag.
fn stream(schedule: Schedule, nonce: &[u8]) -> CounterStream {
    let mut block = [0; 16];
    block[0] = 14 - nonce.len() as u8;
    block[1..=nonce.len()].copy_from_slice(nonce);
    CounterStream::new(schedule, &block, 8 * (15 - nonce.len()) as u32)
}

/// Encrypts `plain` into `out`, which receives the ciphertext followed by the tag. Returns `MechanismParamInvalid` for
/// an invalid nonce or tag length, and `DataLenRange` for more data than the nonce length allows.
pub fn seal(
    key: &[u8],
    nonce: &[u8],
    aad: &[u8],
    tag_length: usize,
    plain: &[u8],
    out: &mut [u8],
) -> Result<()> {
    check_ccm(nonce, tag_length, plain.len())?;
    let schedule = Schedule::new(key)?;
    let (body, tag) = out.split_at_mut_checked(plain.len()).ok_or(Error::GeneralError)?;
    let mac = authenticate(&schedule, nonce, aad, tag_length, plain);
    let (mut stream, mut masked) = (stream(schedule, nonce), [0; 16]);
    stream.apply(&mac, &mut masked);
    stream.apply(plain, body);
    tag.copy_from_slice(masked.get(..tag.len()).ok_or(Error::GeneralError)?);
    Ok(())
}

/// Verifies and decrypts `input`, the ciphertext followed by the tag. Returns `EncryptedDataInvalid` if the tag is
/// wrong.
pub fn open(key: &[u8], nonce: &[u8], aad: &[u8], tag_length: usize, input: &[u8]) -> Result<Secret> {
    let length = input.len().checked_sub(tag_length).ok_or(Error::EncryptedDataLenRange)?;
    check_ccm(nonce, tag_length, length)?;
    let schedule = Schedule::new(key)?;
    let (body, tag) = input.split_at(length);
    let (mut stream, mut mask, mut plain) =
        (stream(schedule.clone(), nonce), [0; 16], Secret::zeroed(length));
    stream.apply(&[0; 16], &mut mask);
    stream.apply(body, &mut plain);
    let mut mac = authenticate(&schedule, nonce, aad, tag_length, &plain);
    xor(&mut mac, &Array(mask));
    if bool::from(mac[..tag_length].ct_eq(tag)) { Ok(plain) } else { Err(Error::EncryptedDataInvalid) }
}
