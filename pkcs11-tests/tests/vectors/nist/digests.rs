//! Runs the test vectors for digests, hash-based key derivation and MACs.

use super::file::Vector;
use super::symmetric;
use crate::published::calls::{
    derive, digest_with, parameterless_mechanism, secret_key_template, sign, verify,
};
use crate::published::hashes::{self, Hash};
use cryptoki_sys::*;
use pkcs11_tests::keys::Attribute;
use pkcs11_tests::params::with;

/// Returns the hash algorithm that a test vector is for, judging by the name of its file.
fn hash_for_vector(vector: &Vector) -> &'static Hash {
    let name = vector.file().trim_end_matches("ShortMsg").trim_end_matches("LongMsg");
    hashes::find(name).unwrap_or_else(|| panic!("{name}"))
}

/// Returns t for SHA-512/224 and SHA-512/256, which also run through the generic SHA-512/t mechanisms.
fn truncation_bits(hash: &Hash) -> Option<CK_ULONG> {
    match hash.digest {
        CKM_SHA512_224 => Some(224),
        CKM_SHA512_256 => Some(256),
        _ => None,
    }
}

pub fn digest(vector: &Vector) -> bool {
    let (hash, expected) = (hash_for_vector(vector), vector.bytes("MD"));
    let mut message = vector.bytes("Msg");
    message.truncate(vector.number("Len") / 8);
    let mut mechanisms =
        vec![(parameterless_mechanism(hash.digest), parameterless_mechanism(hash.key_derivation))];
    mechanisms
        .extend(truncation_bits(hash).map(|t| (with(CKM_SHA512_T, t), with(CKM_SHA512_T_KEY_DERIVATION, t))));
    for (digest, key_derivation) in mechanisms {
        assert_eq!(digest_with(digest, &message), expected, "{}", vector.location);
        // Also test key derivation by hashing, with the message as the base key. Skip empty messages, because a key
        // cannot be empty.
        if !message.is_empty() {
            let base = secret_key_template(CKK_GENERIC_SECRET, &message);
            let derived = derive(key_derivation, &base, expected.len());
            assert_eq!(derived.as_ref(), Ok(&expected), "{}", vector.location);
        }
    }
    true
}

pub fn run_shake_vector(vector: &Vector) -> bool {
    let kind = match vector.file() {
        "SHAKE128VariableOut" => CKM_SHAKE_128_KEY_DERIVATION,
        _ => CKM_SHAKE_256_KEY_DERIVATION,
    };
    let base = secret_key_template(CKK_GENERIC_SECRET, &vector.bytes("Msg"));
    let derived = derive(parameterless_mechanism(kind), &base, vector.number("Outputlen") / 8);
    assert_eq!(derived, Ok(vector.bytes("Output")), "{}", vector.location);
    true
}

pub fn run_hmac_vector(vector: &Vector) -> bool {
    let (hash, key) =
        (hash_for_vector(vector), secret_key_template(CKK_GENERIC_SECRET, &vector.bytes("Key")));
    let mechanisms =
        [(parameterless_mechanism(hash.hmac), usize::MAX), (with(hash.hmac_general, 5 as CK_ULONG), 5)];
    check_macs(vector, &key, mechanisms, &vector.bytes("Msg"), &vector.bytes("MAC"))
}

pub fn run_xcbc_vector(vector: &Vector) -> bool {
    let key = secret_key_template(CKK_AES, &vector.bytes("Key"));
    let mechanisms =
        [(parameterless_mechanism(CKM_AES_XCBC_MAC), 16), (parameterless_mechanism(CKM_AES_XCBC_MAC_96), 12)];
    check_macs(vector, &key, mechanisms, &vector.bytes("Msg"), &vector.bytes("MAC"))
}

pub fn run_cmac_vector(vector: &Vector) -> bool {
    let (key_type, value) = symmetric::key_type_and_value(vector);
    let (whole, cut) = match key_type {
        CKK_AES => (CKM_AES_CMAC, CKM_AES_CMAC_GENERAL),
        _ => (CKM_DES3_CMAC, CKM_DES3_CMAC_GENERAL),
    };
    let mechanisms = [(parameterless_mechanism(whole), usize::MAX), (with(cut, 5 as CK_ULONG), 5)];
    check_macs(
        vector,
        &secret_key_template(key_type, &value),
        mechanisms,
        &vector.bytes("MESSAGE"),
        &vector.bytes("OUTPUT"),
    )
}

/// Checks that each mechanism computes and verifies the MAC, truncated to the given length, and rejects an altered one.
fn check_macs(
    vector: &Vector,
    key: &[Attribute],
    mechanisms: [(CK_MECHANISM, usize); 2],
    message: &[u8],
    whole: &[u8],
) -> bool {
    for (with, length) in mechanisms {
        let mut mac = whole[..length.min(whole.len())].to_vec();
        assert_eq!(sign(key, with, message).as_ref(), Ok(&mac), "{}", vector.location);
        assert_eq!(verify(key, with, message, &mac), Ok(()), "{}", vector.location);
        mac[3] ^= 1;
        assert_eq!(verify(key, with, message, &mac), Err(CKR_SIGNATURE_INVALID), "{}", vector.location);
    }
    true
}
