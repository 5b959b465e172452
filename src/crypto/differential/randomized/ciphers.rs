//! Randomised differential cases for ciphers and digests.

use super::*;
use crate::sha512_t::IncrementalHash;
use hmac::digest::{Digest, block_api::BlockSizeUser};
use hmac::{KeyInit, Mac, SimpleHmac};

pub(crate) fn aes_modes(rng: &mut InputGenerator) {
    let bits = 1 + rng.next_below(128) as u32;
    let mode = rng.choose(&[
        Mode::Ecb,
        Mode::Cbc,
        Mode::Ctr { counter_bits: bits },
        Mode::Cfb128,
        Mode::Cfb8,
        Mode::Cfb1,
        Mode::Ofb,
    ]);
    let direction = rng.choose(&[Direction::Encrypt, Direction::Decrypt]);
    let (key, iv) = (rng.aes_key(), rng.bytes(if mode == Mode::Ecb { 0 } else { 16 }));
    let unit = if matches!(mode, Mode::Ecb | Mode::Cbc) { 16 } else { 1 };
    let mut ours = aws_lc::aes::BlockCipher::new(mode, direction, &key, &iv).unwrap();
    let mut theirs = portable::aes::BlockCipher::new(mode, direction, &key, &iv).unwrap();
    for _ in 0..3 {
        let length = unit * rng.next_below(300 / unit);
        let data = rng.bytes(length);
        let (mut first, mut second) = (vec![0; length], vec![0; length]);
        let result = ours.update(&data, &mut first);
        assert_eq!(result, theirs.update(&data, &mut second), "{mode:?} {direction:?}");
        // Both backends return an error when the CTR counter would wrap, which ends this test case.
        if result.is_err() {
            return;
        }
        assert_eq!(first, second, "{mode:?} {direction:?}");
    }
}

pub(crate) fn aes_gcm(rng: &mut InputGenerator) {
    let (key, tag) = (rng.aes_key(), rng.choose(&[4, 8, 12, 13, 14, 15, 16]));
    let iv =
        if rng.next_below(2) == 0 { rng.bytes(12) } else { [rng.bytes(1), rng.bytes_up_to(70)].concat() };
    let (aad, plain) = (rng.bytes_up_to(100), rng.bytes_up_to(600));
    let ours = aws_lc::aes::GcmKey::new(&key).unwrap();
    let theirs = portable::aes::GcmKey::new(&key).unwrap();
    let (mut first, mut second) = (vec![0; plain.len() + tag], vec![0; plain.len() + tag]);
    ours.seal(&iv, &aad, tag, &plain, &mut first).unwrap();
    theirs.seal(&iv, &aad, tag, &plain, &mut second).unwrap();
    assert_eq!(first, second);
    // Encrypt the message in two parts, then reuse the stream to encrypt it in one piece.
    let cut = rng.next_below(plain.len() + 1);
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
    for input in [first.clone(), rng.flip_bit(&first)] {
        let (mut one, mut other) = (vec![0; plain.len()], vec![0; plain.len()]);
        let opened = ours.open(&iv, &aad, tag, &input, &mut one);
        assert_eq!(opened, theirs.open(&iv, &aad, tag, &input, &mut other));
        assert_eq!((opened.is_ok(), one), (input == first, other));
    }
}

pub(crate) fn aes_ccm(rng: &mut InputGenerator) {
    let (key, tag, length) = (rng.aes_key(), rng.choose(&[4, 6, 8, 10, 12, 14, 16]), 7 + rng.next_below(7));
    let (nonce, aad, plain) = (rng.bytes(length), rng.bytes_up_to(100), rng.bytes_up_to(600));
    let (mut first, mut second) = (vec![0; plain.len() + tag], vec![0; plain.len() + tag]);
    aws_lc::aes::ccm::seal(&key, &nonce, &aad, tag, &plain, &mut first).unwrap();
    portable::aes::ccm::seal(&key, &nonce, &aad, tag, &plain, &mut second).unwrap();
    assert_eq!(first, second);
    for input in [first.clone(), rng.flip_bit(&first)] {
        let opened = aws_lc::aes::ccm::open(&key, &nonce, &aad, tag, &input);
        assert_eq!(opened, portable::aes::ccm::open(&key, &nonce, &aad, tag, &input));
        assert_eq!(opened.is_ok(), input == first);
    }
}

pub(crate) fn aes_cmac(rng: &mut InputGenerator) {
    let key = rng.aes_key();
    let mut ours = aws_lc::aes::Cmac::new(&key).unwrap();
    let mut theirs = portable::aes::Cmac::new(&key).unwrap();
    for _ in 0..rng.next_below(4) {
        let part = rng.bytes_up_to(100);
        ours.update(&part).unwrap();
        theirs.update(&part).unwrap();
    }
    assert_eq!(ours.finish(), theirs.finish());
}

pub(crate) fn aes_key_wrap(rng: &mut InputGenerator) {
    let (key, padded) = (rng.aes_key(), rng.next_below(2) == 0);
    let block = rng.array();
    assert_eq!(aws_lc::aes::encrypt_block(&key, &block), portable::aes::encrypt_block(&key, &block));
    let length = if padded { 1 + rng.next_below(300) } else { 8 * (2 + rng.next_below(40)) };
    let plain = rng.bytes(length);
    let wrapped = aws_lc::aes::key_wrap::wrap(&key, padded, &plain).unwrap().to_vec();
    assert_eq!(wrapped, *portable::aes::key_wrap::wrap(&key, padded, &plain).unwrap());
    for input in [wrapped.clone(), rng.flip_bit(&wrapped), rng.bytes_up_to(100)] {
        let opened = aws_lc::aes::key_wrap::unwrap(&key, padded, &input);
        assert_eq!(opened, portable::aes::key_wrap::unwrap(&key, padded, &input), "{}", input.len());
        assert_eq!(opened.is_ok(), input == wrapped);
    }
}

pub(crate) fn chacha20_poly1305(rng: &mut InputGenerator) {
    let (key, nonce, aad, plain) = (rng.array(), rng.array(), rng.bytes_up_to(100), rng.bytes_up_to(600));
    let (mut first, mut second) = (vec![0; plain.len() + 16], vec![0; plain.len() + 16]);
    aws_lc::chacha20_poly1305::seal(&key, &nonce, &aad, &plain, &mut first).unwrap();
    portable::chacha20_poly1305::seal(&key, &nonce, &aad, &plain, &mut second).unwrap();
    assert_eq!(first, second);
    for input in [first.clone(), rng.flip_bit(&first)] {
        let (mut one, mut other) = (vec![0; plain.len()], vec![0; plain.len()]);
        let opened = aws_lc::chacha20_poly1305::open(&key, &nonce, &aad, &input, &mut one);
        assert_eq!(opened, portable::chacha20_poly1305::open(&key, &nonce, &aad, &input, &mut other));
        assert_eq!((opened.is_ok(), one), (input == first, other));
    }
}

/// Tests only AES-256, because AWS-LC has no AES-128-XTS.
pub(crate) fn aes_xts(rng: &mut InputGenerator) {
    let (key, unit, length) = (rng.bytes(64), rng.array(), 16 + rng.next_below(600));
    let data = rng.bytes(length);
    for direction in [Direction::Encrypt, Direction::Decrypt] {
        let (mut first, mut second) = (vec![0; length], vec![0; length]);
        aws_lc::aes::xts::run_unit(direction, &key, &unit, &data, &mut first).unwrap();
        portable::aes::xts::run_unit(direction, &key, &unit, &data, &mut second).unwrap();
        assert_eq!(first, second, "{length} bytes, {direction:?}");
    }
}

/// Compares AWS-LC's digests and HMACs with RustCrypto's.
pub(crate) fn sha(rng: &mut InputGenerator) {
    digest::<sha1::Sha1>(Hash::Sha1, rng);
    digest::<sha2::Sha224>(Hash::Sha224, rng);
    digest::<sha2::Sha256>(Hash::Sha256, rng);
    digest::<sha2::Sha384>(Hash::Sha384, rng);
    digest::<sha2::Sha512>(Hash::Sha512, rng);
    digest::<sha2::Sha512_224>(Hash::Sha512_224, rng);
    digest::<sha2::Sha512_256>(Hash::Sha512_256, rng);
    let (data, mut out) = (rng.bytes_up_to(600), [0; 32]);
    let mut of_any_length = sha512_t::HashContext::new(256).unwrap();
    of_any_length.update(&data);
    of_any_length.finish(&mut out);
    assert_eq!(out[..], Hash::Sha512_256.digest(&data)[..]);
}

fn digest<D: Digest + BlockSizeUser>(hash: Hash, rng: &mut InputGenerator) {
    let key = rng.bytes_up_to(200);
    let (mut ours, mut theirs) = (hash::HashContext::new(hash), D::new());
    let mut our_mac = hash::Hmac::new(hash, &key);
    let mut their_mac = <SimpleHmac<D> as KeyInit>::new_from_slice(&key).unwrap();
    for _ in 0..rng.next_below(4) {
        let part = rng.bytes_up_to(300);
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
