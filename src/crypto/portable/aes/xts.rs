//! AES-XTS (IEEE 1619, SP 800-38E), one data unit at a time.

use super::{Block, Schedule, xor};
use crate::Direction;
use crate::types::check_xts;
use strongroom_base::error::{Error, Result};

/// Computes the next tweak by multiplying by α in GF(2^128): a left shift of the little-endian value, modulo x^128 +
/// x^7 + x^2 + x + 1.
fn next_tweak(tweak: &Block) -> Block {
    let number = u128::from_le_bytes((*tweak).into());
    let carry = if number >> 127 == 1 { 0x87 } else { 0 };
    (number << 1 ^ carry).to_le_bytes().into()
}

/// Runs AES in one direction, and XORs each block with its tweak before and after.
fn run(schedule: &Schedule, direction: Direction, blocks: &mut [Block], tweaks: &[Block]) {
    blocks.iter_mut().zip(tweaks).for_each(|(block, tweak)| xor(block, tweak));
    match direction {
        Direction::Encrypt => schedule.encrypt(blocks),
        Direction::Decrypt => schedule.decrypt(blocks),
    }
    blocks.iter_mut().zip(tweaks).for_each(|(block, tweak)| xor(block, tweak));
}

/// Encrypts or decrypts one data unit. `key` is two different AES keys of 16 or 32 bytes (otherwise `KeySizeRange`),
/// and `unit` is the little-endian data unit number. `input` has 16 to 2^24 bytes (otherwise `DataLenRange`), and `out`
/// the same length.
pub fn run_unit(
    direction: Direction,
    key: &[u8],
    unit: &[u8; 16],
    input: &[u8],
    out: &mut [u8],
) -> Result<()> {
    check_xts(key, input.len())?;
    if input.len() != out.len() {
        return Err(Error::GeneralError);
    }
    let (first, second) = key.split_at(key.len() / 2);
    let data = Schedule::new(first)?;
    let mut tweak = [Block::from(*unit)];
    Schedule::new(second)?.encrypt(&mut tweak);
    let mut tweak = tweak[0];
    out.copy_from_slice(input);
    let tail = input.len() % 16;
    // An incomplete block at the end is processed together with the whole block before it.
    let plain = input.len() - if tail > 0 { 16 + tail } else { 0 };
    let (whole, rest) = out.split_at_mut(plain);
    for blocks in Block::slice_as_chunks_mut(whole).0.chunks_mut(super::BATCH_BLOCKS) {
        let mut tweaks = [tweak; super::BATCH_BLOCKS];
        for index in 1..tweaks.len() {
            tweaks[index] = next_tweak(&tweaks[index - 1]);
        }
        run(&data, direction, blocks, &tweaks);
        tweak = next_tweak(&tweaks[blocks.len() - 1]);
    }
    if tail > 0 {
        steal_ciphertext(&data, direction, rest, tweak);
    }
    Ok(())
}

/// Processes the last full block and the trailing partial block with ciphertext stealing (IEEE 1619 §5.3.2, §5.4.2).
/// The partial block is padded with the tail of the full block's output.
fn steal_ciphertext(schedule: &Schedule, direction: Direction, rest: &mut [u8], tweak: Block) {
    let after = next_tweak(&tweak);
    // Decryption uses the two tweaks in the opposite order.
    let (early, late) = if direction == Direction::Encrypt { (tweak, after) } else { (after, tweak) };
    let (whole, piece) = rest.split_at_mut(16);
    let mut block = [Block::default()];
    block[0].copy_from_slice(whole);
    run(schedule, direction, &mut block, &[early]);
    let mut filled = block;
    filled[0][..piece.len()].copy_from_slice(piece);
    piece.copy_from_slice(&block[0][..piece.len()]);
    run(schedule, direction, &mut filled, &[late]);
    whole.copy_from_slice(&filled[0]);
}
