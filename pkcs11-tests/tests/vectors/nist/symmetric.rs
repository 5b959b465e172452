//! Runs the test vectors for AES, triple DES, ChaCha20 and key wrap.

use super::file::Vector;
use crate::published::calls::{self, secret_key_template};
use cryptoki_sys::*;
use pkcs11_tests::Result;
use pkcs11_tests::cloudhsm::CLOUDHSM_WRAP_PKCS5_PAD;
use pkcs11_tests::derivation::{leak_copy, with_string_data};
use pkcs11_tests::params::with;
use std::ptr::{from_mut, null_mut};

fn mechanism<T>(kind: CK_MECHANISM_TYPE, parameter: &mut T) -> CK_MECHANISM {
    let size = size_of::<T>();
    let parameter = if size == 0 { null_mut() } else { from_mut(parameter).cast() };
    CK_MECHANISM { mechanism: kind, pParameter: parameter, ulParameterLen: size as CK_ULONG }
}

/// Imports `value` as a key of the type that the mechanism needs, and encrypts or decrypts `input` in one call.
fn encrypt_or_decrypt_with_key(
    encrypt: bool,
    mechanism: CK_MECHANISM,
    value: &[u8],
    input: &[u8],
) -> Result<Vec<u8>> {
    let key_type = match mechanism.mechanism {
        CKM_AES_XTS => CKK_AES_XTS,
        CKM_CHACHA20 => CKK_CHACHA20,
        _ => CKK_AES,
    };
    calls::encrypt_or_decrypt(encrypt, mechanism, &secret_key_template(key_type, value), input)
}

pub fn run_ecb_or_cbc_vector(vector: &Vector) -> bool {
    run_aes_mode_vector(vector, if vector.has("IV") { CKM_AES_CBC } else { CKM_AES_ECB })
}

pub fn run_cfb128_vector(vector: &Vector) -> bool {
    run_aes_mode_vector(vector, CKM_AES_CFB128)
}

pub fn run_cfb8_vector(vector: &Vector) -> bool {
    run_aes_mode_vector(vector, CKM_AES_CFB8)
}

pub fn run_ofb_vector(vector: &Vector) -> bool {
    run_aes_mode_vector(vector, CKM_AES_OFB)
}

fn run_aes_mode_vector(vector: &Vector, kind: CK_MECHANISM_TYPE) -> bool {
    let (value, plain, sealed) = (vector.bytes("KEY"), vector.bytes("PLAINTEXT"), vector.bytes("CIPHERTEXT"));
    let mut iv: [u8; 16] =
        if vector.has("IV") { vector.bytes("IV").try_into().expect("an IV") } else { [0; 16] };
    let mut run = |encrypt, input: &[u8]| {
        let with = if vector.has("IV") { mechanism(kind, &mut iv) } else { mechanism(kind, &mut ()) };
        encrypt_or_decrypt_with_key(encrypt, with, &value, input)
    };
    assert_eq!(run(true, &plain), Ok(sealed.clone()), "{}", vector.location);
    assert_eq!(run(false, &sealed).as_ref(), Ok(&plain), "{}", vector.location);
    if let Some(with) = encrypt_data_mechanism(kind, iv, &plain) {
        let derived = calls::derive(with, &secret_key_template(CKK_AES, &value), sealed.len());
        assert_eq!(derived, Ok(sealed), "{}", vector.location);
    }
    true
}

/// Returns the `CKM_AES_…_ENCRYPT_DATA` mechanism that derives the ciphertext of `data` as a key, if the mode has one.
fn encrypt_data_mechanism(kind: CK_MECHANISM_TYPE, iv: [u8; 16], data: &[u8]) -> Option<CK_MECHANISM> {
    match kind {
        CKM_AES_ECB => Some(with_string_data(CKM_AES_ECB_ENCRYPT_DATA, data)),
        CKM_AES_CBC => {
            let parameter =
                CK_AES_CBC_ENCRYPT_DATA_PARAMS { iv, pData: leak_copy(data), length: data.len() as CK_ULONG };
            Some(with(CKM_AES_CBC_ENCRYPT_DATA, parameter))
        }
        _ => None,
    }
}

/// Runs an AES-CFB1 vector, whose data is a bit string of any length. The module works on whole bytes, so the surplus
/// bits of the last byte are ignored.
pub fn run_cfb1_vector(vector: &Vector) -> bool {
    let value = vector.bytes("KEY");
    let with = with(CKM_AES_CFB1, <[u8; 16]>::try_from(vector.bytes("IV")).expect("an IV"));
    let (plain, sealed) = (vector.text("PLAINTEXT"), vector.text("CIPHERTEXT"));
    for (encrypt, input, expected) in [(true, plain, sealed), (false, sealed, plain)] {
        let byte = |bits: &[u8]| {
            let text = format!("{:0<8}", std::str::from_utf8(bits).expect("digits"));
            u8::from_str_radix(&text, 2).expect("bits")
        };
        let packed: Vec<u8> = input.as_bytes().chunks(8).map(byte).collect();
        let made = encrypt_or_decrypt_with_key(encrypt, with, &value, &packed)
            .unwrap_or_else(|e| panic!("{}: {e:#x}", vector.location));
        let bits: String = made.iter().map(|byte| format!("{byte:08b}")).collect();
        assert_eq!(bits[..expected.len()], *expected, "{}", vector.location);
    }
    true
}

/// Runs a vector for AES-CBC with ciphertext stealing (variant CBC-CS1).
pub fn run_cts_vector(vector: &Vector) -> bool {
    let (value, plain) = (vector.bytes("Key"), vector.bytes("Plaintext"));
    let with = with(CKM_AES_CTS, <[u8; 16]>::try_from(vector.bytes("IV")).expect("an IV"));
    let made = encrypt_or_decrypt_with_key(true, with, &value, &plain);
    if vector.must_fail {
        assert_eq!(made, Err(CKR_DATA_LEN_RANGE), "{}", vector.location);
        return true;
    }
    let sealed = vector.bytes("Ciphertext");
    assert_eq!(made.as_ref(), Ok(&sealed), "{}", vector.location);
    assert_eq!(encrypt_or_decrypt_with_key(false, with, &value, &sealed), Ok(plain), "{}", vector.location);
    true
}

/// Runs an XTS vector. Only data units that are a whole number of bytes are tested.
pub fn run_xts_vector(vector: &Vector) -> bool {
    let (value, plain, sealed) = (vector.bytes("Key"), vector.bytes("PT"), vector.bytes("CT"));
    let mut unit: [u8; 16] = vector.bytes("i").try_into().expect("a data unit's number");
    let mut run = |encrypt, input: &[u8]| {
        encrypt_or_decrypt_with_key(encrypt, mechanism(CKM_AES_XTS, &mut unit), &value, input)
    };
    assert_eq!(run(true, &plain), Ok(sealed.clone()), "{}", vector.location);
    assert_eq!(run(false, &sealed), Ok(plain), "{}", vector.location);
    true
}

pub fn run_chacha20_vector(vector: &Vector) -> bool {
    let (value, plain, sealed) = (vector.bytes("KEY"), vector.bytes("PLAINTEXT"), vector.bytes("CIPHERTEXT"));
    let (mut nonce, block) = (vector.bytes("NONCE"), vector.number("INITIAL_BLOCK_COUNTER") as u32);
    let mut block = block.to_le_bytes();
    let mut parameter = CK_CHACHA20_PARAMS {
        pBlockCounter: block.as_mut_ptr(),
        blockCounterBits: 32,
        pNonce: nonce.as_mut_ptr(),
        ulNonceBits: 96,
    };
    let made = encrypt_or_decrypt_with_key(true, mechanism(CKM_CHACHA20, &mut parameter), &value, &plain);
    assert_eq!(made, Ok(sealed), "{}", vector.location);
    true
}

pub fn run_gcm_vector(vector: &Vector) -> bool {
    let (value, mut iv, mut aad) = (vector.bytes("Key"), vector.bytes("IV"), vector.bytes("AAD"));
    let sealed = [vector.bytes("CT"), vector.bytes("Tag")].concat();
    let mut parameter = CK_GCM_PARAMS {
        pIv: iv.as_mut_ptr(),
        ulIvLen: iv.len() as CK_ULONG,
        ulIvBits: 8 * iv.len() as CK_ULONG,
        pAAD: aad.as_mut_ptr(),
        ulAADLen: aad.len() as CK_ULONG,
        ulTagBits: vector.section_number("Taglen") as CK_ULONG,
    };
    let opened = encrypt_or_decrypt_with_key(false, mechanism(CKM_AES_GCM, &mut parameter), &value, &sealed);
    if vector.must_fail {
        assert_eq!(opened, Err(CKR_ENCRYPTED_DATA_INVALID), "{}", vector.location);
        return true;
    }
    let plain = vector.bytes("PT");
    assert_eq!(opened.as_ref(), Ok(&plain), "{}", vector.location);
    let made = encrypt_or_decrypt_with_key(true, mechanism(CKM_AES_GCM, &mut parameter), &value, &plain);
    assert_eq!(made, Ok(sealed), "{}", vector.location);
    true
}

pub fn run_key_wrap_vector(vector: &Vector) -> bool {
    let kind = if vector.location.contains("KWP_") { CKM_AES_KEY_WRAP_KWP } else { CKM_AES_KEY_WRAP };
    let (value, sealed) = (vector.bytes("K"), vector.bytes("C"));
    let opened = encrypt_or_decrypt_with_key(false, mechanism(kind, &mut ()), &value, &sealed);
    if vector.must_fail {
        assert!(opened.is_err(), "{}", vector.location);
        return true;
    }
    let plain = vector.bytes("P");
    assert_eq!(opened.as_ref(), Ok(&plain), "{}", vector.location);
    assert_eq!(
        encrypt_or_decrypt_with_key(true, mechanism(kind, &mut ()), &value, &plain).as_ref(),
        Ok(&sealed),
        "{}",
        vector.location
    );
    let filled = usize::from(*plain.last().expect("a plaintext"));
    if kind == CKM_AES_KEY_WRAP && (1..=8).contains(&filled) && plain.ends_with(&vec![filled as u8; filled]) {
        // This plaintext happens to end in valid PKCS#7 padding, so the padding mechanisms must give the same
        // ciphertext for the unpadded text.
        let text = &plain[..plain.len() - filled];
        for kind in [CKM_AES_KEY_WRAP_PKCS7, CLOUDHSM_WRAP_PKCS5_PAD] {
            let made = encrypt_or_decrypt_with_key(true, mechanism(kind, &mut ()), &value, text);
            assert_eq!(made.as_ref(), Ok(&sealed), "{}", vector.location);
            let opened = encrypt_or_decrypt_with_key(false, mechanism(kind, &mut ()), &value, &sealed);
            assert_eq!(opened.as_deref(), Ok(text), "{}", vector.location);
        }
    }
    true
}

/// Returns a vector's key type and value. An AES key is in one field, and a triple DES key in three.
pub fn key_type_and_value(vector: &Vector) -> (CK_KEY_TYPE, Vec<u8>) {
    if vector.has("KEY") {
        return (CKK_AES, vector.bytes("KEY"));
    }
    (CKK_DES3, ["KEY1", "KEY2", "KEY3"].map(|name| vector.bytes(name)).concat())
}

pub fn run_triple_des_vector(vector: &Vector) -> bool {
    let (key_type, value) = key_type_and_value(vector);
    let (plain, sealed) = (vector.bytes("PLAINTEXT"), vector.bytes("CIPHERTEXT"));
    let with = match vector.has("IV") {
        true => with(CKM_DES3_CBC, <[u8; 8]>::try_from(vector.bytes("IV")).expect("an IV")),
        false => calls::parameterless_mechanism(CKM_DES3_ECB),
    };
    let run = |encrypt, input: &[u8]| {
        calls::encrypt_or_decrypt(encrypt, with, &secret_key_template(key_type, &value), input)
    };
    assert_eq!(run(true, &plain), Ok(sealed.clone()), "{}", vector.location);
    assert_eq!(run(false, &sealed), Ok(plain.clone()), "{}", vector.location);
    if vector.has("IV") {
        // With padding, the ciphertext starts with the same blocks and has one extra block.
        let with = CK_MECHANISM { mechanism: CKM_DES3_CBC_PAD, ..with };
        let padded = calls::encrypt_or_decrypt(true, with, &secret_key_template(key_type, &value), &plain)
            .expect("encrypt");
        assert_eq!(padded[..plain.len()], sealed, "{}", vector.location);
        let opened = calls::encrypt_or_decrypt(false, with, &secret_key_template(key_type, &value), &padded);
        assert_eq!(opened, Ok(plain), "{}", vector.location);
    }
    true
}

/// Runs a CTR vector with a 32-bit counter, as in RFC 3686.
pub fn run_ctr_vector(vector: &Vector) -> bool {
    let cb = vector.bytes("IV").try_into().expect("a block");
    let with = with(CKM_AES_CTR, CK_AES_CTR_PARAMS { ulCounterBits: 32, cb });
    let (value, plain, sealed) = (vector.bytes("KEY"), vector.bytes("PLAINTEXT"), vector.bytes("CIPHERTEXT"));
    assert_eq!(
        encrypt_or_decrypt_with_key(true, with, &value, &plain),
        Ok(sealed.clone()),
        "{}",
        vector.location
    );
    assert_eq!(encrypt_or_decrypt_with_key(false, with, &value, &sealed), Ok(plain), "{}", vector.location);
    true
}
