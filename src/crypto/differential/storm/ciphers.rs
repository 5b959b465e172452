//! Randomised differential cases for ciphers and digests.

use super::*;
use crate::sha512_t::Running;
use hmac::digest::{Digest, block_api::BlockSizeUser};
use hmac::{KeyInit, Mac, SimpleHmac};

pub fn aes_modes(chance: &mut Chance) {
    let bits = 1 + chance.below(128) as u32;
    let mode = chance.one(&[
        Mode::Ecb,
        Mode::Cbc,
        Mode::Ctr { counter_bits: bits },
        Mode::Cfb128,
        Mode::Cfb8,
        Mode::Cfb1,
        Mode::Ofb,
    ]);
    let direction = chance.one(&[Direction::Encrypt, Direction::Decrypt]);
    let (key, iv) = (chance.aes_key(), chance.bytes(if mode == Mode::Ecb { 0 } else { 16 }));
    let unit = if matches!(mode, Mode::Ecb | Mode::Cbc) { 16 } else { 1 };
    let mut ours = aws_lc::aes::BlockCipher::new(mode, direction, &key, &iv).unwrap();
    let mut theirs = portable::aes::BlockCipher::new(mode, direction, &key, &iv).unwrap();
    for _ in 0..3 {
        let length = unit * chance.below(300 / unit);
        let data = chance.bytes(length);
        let (mut first, mut second) = (vec![0; length], vec![0; length]);
        let done = ours.update(&data, &mut first);
        assert_eq!(done, theirs.update(&data, &mut second), "{mode:?} {direction:?}");
        // Both stop before the counter would wrap.
        if done.is_err() {
            return;
        }
        assert_eq!(first, second, "{mode:?} {direction:?}");
    }
}

pub fn aes_gcm(chance: &mut Chance) {
    let (key, tag) = (chance.aes_key(), chance.one(&[4, 8, 12, 13, 14, 15, 16]));
    let iv =
        if chance.below(2) == 0 { chance.bytes(12) } else { [chance.bytes(1), chance.up_to(70)].concat() };
    let (aad, plain) = (chance.up_to(100), chance.up_to(600));
    let ours = aws_lc::aes::GcmKey::new(&key).unwrap();
    let theirs = portable::aes::GcmKey::new(&key).unwrap();
    let (mut first, mut second) = (vec![0; plain.len() + tag], vec![0; plain.len() + tag]);
    ours.seal(&iv, &aad, tag, &plain, &mut first).unwrap();
    theirs.seal(&iv, &aad, tag, &plain, &mut second).unwrap();
    assert_eq!(first, second);
    // In parts, and then the whole again in the same stream.
    let cut = chance.below(plain.len() + 1);
    macro_rules! in_parts {
        ($key:ident) => {{
            let (mut stream, mut out) = ($key.start_seal(&iv, &aad).unwrap(), vec![0; plain.len()]);
            stream.update(&plain[..cut], &mut out[..cut]).unwrap();
            stream.update(&plain[cut..], &mut out[cut..]).unwrap();
            assert_eq!([&out[..], &stream.tag().unwrap()[..tag]].concat(), first);
            let mut again = vec![0; first.len()];
            $key.restart_seal(&mut stream, &iv, &aad).unwrap();
            stream.seal(&plain, &mut again).unwrap();
            assert_eq!(again, first);
        }};
    }
    in_parts!(ours);
    in_parts!(theirs);
    for input in [first.clone(), chance.spoiled(&first)] {
        let (mut one, mut other) = (vec![0; plain.len()], vec![0; plain.len()]);
        let opened = ours.open(&iv, &aad, tag, &input, &mut one);
        assert_eq!(opened, theirs.open(&iv, &aad, tag, &input, &mut other));
        assert_eq!((opened.is_ok(), one), (input == first, other));
    }
}

pub fn aes_ccm(chance: &mut Chance) {
    let (key, tag, length) = (chance.aes_key(), chance.one(&[4, 6, 8, 10, 12, 14, 16]), 7 + chance.below(7));
    let (nonce, aad, plain) = (chance.bytes(length), chance.up_to(100), chance.up_to(600));
    let (mut first, mut second) = (vec![0; plain.len() + tag], vec![0; plain.len() + tag]);
    aws_lc::aes::ccm::seal(&key, &nonce, &aad, tag, &plain, &mut first).unwrap();
    portable::aes::ccm::seal(&key, &nonce, &aad, tag, &plain, &mut second).unwrap();
    assert_eq!(first, second);
    for input in [first.clone(), chance.spoiled(&first)] {
        let opened = aws_lc::aes::ccm::open(&key, &nonce, &aad, tag, &input);
        assert_eq!(opened, portable::aes::ccm::open(&key, &nonce, &aad, tag, &input));
        assert_eq!(opened.is_ok(), input == first);
    }
}

pub fn aes_cmac(chance: &mut Chance) {
    let key = chance.aes_key();
    let mut ours = aws_lc::aes::Cmac::new(&key).unwrap();
    let mut theirs = portable::aes::Cmac::new(&key).unwrap();
    for _ in 0..chance.below(4) {
        let part = chance.up_to(100);
        ours.update(&part).unwrap();
        theirs.update(&part).unwrap();
    }
    assert_eq!(ours.finish(), theirs.finish());
}

pub fn aes_key_wrap(chance: &mut Chance) {
    let (key, padded) = (chance.aes_key(), chance.below(2) == 0);
    let block = chance.array();
    assert_eq!(aws_lc::aes::encrypt_block(&key, &block), portable::aes::encrypt_block(&key, &block));
    let length = if padded { 1 + chance.below(300) } else { 8 * (2 + chance.below(40)) };
    let plain = chance.bytes(length);
    let wrapped = aws_lc::aes::key_wrap::wrap(&key, padded, &plain).unwrap().to_vec();
    assert_eq!(wrapped, *portable::aes::key_wrap::wrap(&key, padded, &plain).unwrap());
    for input in [wrapped.clone(), chance.spoiled(&wrapped), chance.up_to(100)] {
        let opened = aws_lc::aes::key_wrap::unwrap(&key, padded, &input);
        assert_eq!(opened, portable::aes::key_wrap::unwrap(&key, padded, &input), "{}", input.len());
        assert_eq!(opened.is_ok(), input == wrapped);
    }
}

pub fn chacha20_poly1305(chance: &mut Chance) {
    let (key, nonce, aad, plain) = (chance.array(), chance.array(), chance.up_to(100), chance.up_to(600));
    let (mut first, mut second) = (vec![0; plain.len() + 16], vec![0; plain.len() + 16]);
    aws_lc::chacha20_poly1305::seal(&key, &nonce, &aad, &plain, &mut first).unwrap();
    portable::chacha20_poly1305::seal(&key, &nonce, &aad, &plain, &mut second).unwrap();
    assert_eq!(first, second);
    for input in [first.clone(), chance.spoiled(&first)] {
        let (mut one, mut other) = (vec![0; plain.len()], vec![0; plain.len()]);
        let opened = aws_lc::chacha20_poly1305::open(&key, &nonce, &aad, &input, &mut one);
        assert_eq!(opened, portable::chacha20_poly1305::open(&key, &nonce, &aad, &input, &mut other));
        assert_eq!((opened.is_ok(), one), (input == first, other));
    }
}

/// Only AES-256: AWS-LC has no other.
pub fn aes_xts(chance: &mut Chance) {
    let (key, unit, length) = (chance.bytes(64), chance.array(), 16 + chance.below(600));
    let data = chance.bytes(length);
    for direction in [Direction::Encrypt, Direction::Decrypt] {
        let (mut first, mut second) = (vec![0; length], vec![0; length]);
        aws_lc::aes::xts::run_unit(direction, &key, &unit, &data, &mut first).unwrap();
        portable::aes::xts::run_unit(direction, &key, &unit, &data, &mut second).unwrap();
        assert_eq!(first, second, "{length} bytes, {direction:?}");
    }
}

/// This build's own digests, which are AWS-LC's, against RustCrypto's.
pub fn sha(chance: &mut Chance) {
    digest::<sha1::Sha1>(Hash::Sha1, chance);
    digest::<sha2::Sha224>(Hash::Sha224, chance);
    digest::<sha2::Sha256>(Hash::Sha256, chance);
    digest::<sha2::Sha384>(Hash::Sha384, chance);
    digest::<sha2::Sha512>(Hash::Sha512, chance);
    digest::<sha2::Sha512_224>(Hash::Sha512_224, chance);
    digest::<sha2::Sha512_256>(Hash::Sha512_256, chance);
    let (data, mut out) = (chance.up_to(600), [0; 32]);
    let mut of_any_length = sha512_t::Context::new(256).unwrap();
    of_any_length.update(&data);
    of_any_length.finish(&mut out);
    assert_eq!(out[..], Hash::Sha512_256.digest(&data)[..]);
}

fn digest<D: Digest + BlockSizeUser>(hash: Hash, chance: &mut Chance) {
    let key = chance.up_to(200);
    let (mut ours, mut theirs) = (hash::Context::new(hash), D::new());
    let mut our_mac = hash::Hmac::new(hash, &key);
    let mut their_mac = <SimpleHmac<D> as KeyInit>::new_from_slice(&key).unwrap();
    for _ in 0..chance.below(4) {
        let part = chance.up_to(300);
        ours.update(&part);
        theirs.update(&part);
        our_mac.update(&part);
        their_mac.update(&part);
    }
    let (mut one, mut mac) = (vec![0; hash.length()], vec![0; hash.length()]);
    ours.finish(&mut one);
    our_mac.finish(&mut mac);
    assert_eq!(one[..], theirs.finalize()[..], "{hash:?}");
    assert_eq!(mac[..], their_mac.finalize().into_bytes()[..], "{hash:?}");
}
