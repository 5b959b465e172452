//! SoftHSM2's object files, PIN blobs and configuration, by the input's first byte. No object may claim a history.

use crate::assert_printable;
use cryptoki_sys::*;
use strongroom_crypto::{Curve, Direction, Mode, aes};
use strongroom_softhsm2::configuration::DropInConfig;
use strongroom_softhsm2::reader::ObjectFile;
use strongroom_softhsm2::reader::format::{StoredAttributes, unwrap_master_key};

const MASTER_KEY: &[u8] = &[7; 32];

pub fn run(input: &[u8]) {
    match input {
        [1, blob @ ..] => assert!(unwrap_master_key(blob, b"1234").is_none_or(|key| key.len() == 32)),
        [2, text @ ..] => drop(DropInConfig::parse(text)),
        [_, file @ ..] => _ = is_accepted(file),
        [] => {}
    }
}

fn is_accepted(file: &[u8]) -> bool {
    let file = ObjectFile::decode(String::new(), StoredAttributes::parse(file), &MASTER_KEY.into());
    assert_printable(&file.description);
    let Ok(object) = file.object else { return false };
    for history in [CKA_LOCAL, CKA_TRUSTED, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE] {
        assert!(!object.validated.flag(history));
    }
    object.public_key_bits();
    true
}

fn numbers<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    numbers.map(u64::to_be_bytes).concat()
}

fn flag(attribute: u64, value: bool) -> Vec<u8> {
    [numbers([attribute, 1]), vec![value.into()]].concat()
}

fn with_length(attribute: u64, kind: u64, value: Vec<u8>) -> Vec<u8> {
    [numbers([attribute, kind, value.len() as u64]), value].concat()
}

fn encrypt(value: &[u8]) -> Vec<u8> {
    let padding = 16 - value.len() % 16;
    let padded = [value, &vec![padding as u8; padding]].concat();
    let mut encrypted = vec![0; 16 + padded.len()];
    let mut cipher = aes::BlockCipher::new(Mode::Cbc, Direction::Encrypt, MASTER_KEY, &[0; 16]).unwrap();
    cipher.update(&padded, &mut encrypted[16..]).unwrap();
    encrypted
}

fn build_file(class: u64, key_type: Option<u64>, values: &[(u64, &[u8])], is_private: bool) -> Vec<u8> {
    let mut parts =
        vec![numbers([1, CKA_CLASS, 2, class]), flag(CKA_PRIVATE, is_private), flag(CKA_COPYABLE, true)];
    for &(attribute, value) in values.iter().chain(&[(CKA_LABEL, &b"seed"[..])]) {
        parts.push(with_length(attribute, 3, if is_private { encrypt(value) } else { value.into() }));
    }
    parts.extend(
        key_type
            .map(|key_type| numbers([CKA_KEY_TYPE, 2, key_type, CKA_ALLOWED_MECHANISMS, 5, 1, CKM_ECDSA])),
    );
    match class {
        CKO_CERTIFICATE => parts.push(numbers([CKA_CERTIFICATE_TYPE, 2, CKC_X_509])),
        CKO_PUBLIC_KEY => parts.push(with_length(CKA_WRAP_TEMPLATE, 4, flag(CKA_SIGN, true))),
        CKO_DATA => {}
        _ => {
            parts.extend([CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_LOCAL].map(|attribute| flag(attribute, true)));
            parts.push(with_length(CKA_UNWRAP_TEMPLATE, 4, with_length(CKA_ID, 3, vec![1])));
        }
    }
    let file = parts.concat();
    assert!(is_accepted(&file), "class {class}, key type {key_type:?}");
    [vec![0], file].concat()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let configuration =
        b"\x02directories.tokendir = a # b\nslots.mechanisms = -CKM_ECDSA\nstrongroom.allow.loosening = true";
    let mut seeds = vec![vec![1; 73], configuration.into()];
    let value = (CKA_VALUE, &[5; 32][..]);
    for is_private in [false, true] {
        let mut add =
            |class, key_type, values: &[_]| seeds.push(build_file(class, key_type, values, is_private));
        add(CKO_DATA, None, &[value]);
        add(CKO_CERTIFICATE, None, &[value, (CKA_SUBJECT, b"0\0")]);
        add(CKO_SECRET_KEY, Some(CKK_AES), &[value, (CKA_CHECK_VALUE, b"abc"), (CKA_END_DATE, b"20300101")]);
        add(CKO_PRIVATE_KEY, Some(CKK_EC), &[value, (CKA_EC_PARAMS, Curve::P256.oid_der())]);
        add(CKO_PRIVATE_KEY, Some(CKK_EC_EDWARDS), &[value, (CKA_EC_PARAMS, b"\x13\x0acurve25519")]);
        add(CKO_PUBLIC_KEY, Some(CKK_RSA), &[(CKA_MODULUS, &[0xc5; 128]), (CKA_PUBLIC_EXPONENT, &[1, 0, 1])]);
    }
    seeds
}
