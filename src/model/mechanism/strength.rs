//! How strong a key is, in bits of security (SP 800-57 part 1, tables 2 and 3; FIPS 203 and 204 for their
//! parameter sets).

use super::key::size;
use crate::mechanism::key::Key;
use crate::object::Object;
use cryptoki_sys::*;

/// The maximum security strength of any key, in bits.
const MAX_STRENGTH: u64 = 256;

/// Returns the security strength for a key size, from a table of (minimum size, strength).
fn strength_for_size(size: u64, table: &[(u64, u64)]) -> u64 {
    table.iter().rev().find(|(from, _)| size >= *from).map_or(0, |(_, bits)| *bits)
}

/// The strength of an RSA or Diffie-Hellman key, by the bits of its modulus.
pub(super) fn modulus_strength(size: u64) -> u64 {
    strength_for_size(size, &[(1024, 80), (2048, 112), (3072, 128), (7680, 192), (15360, 256)])
}

/// Returns the strength of a secret key of `size` bytes. Does not apply to XTS keys, which consist of two AES keys.
pub fn secret_key_strength(size: u64) -> u64 {
    (8 * size).min(MAX_STRENGTH)
}

/// Returns a key's security strength in bits. An unknown key type gets the maximum strength, so that no weaker key is
/// allowed to wrap it.
pub fn key_strength(key: &Key) -> u64 {
    strength_for_type_and_size(key.class(), key.key_type(), key.size())
}

/// Returns the security strength in bits of the key in `object`, like `key_strength`.
pub(crate) fn object_strength(object: &Object) -> u64 {
    strength_for_type_and_size(object.class(), object.key_type(), size(object))
}

fn strength_for_type_and_size(class: u64, key_type: Option<u64>, size: u64) -> u64 {
    match key_type {
        Some(CKK_RSA | CKK_DH) => modulus_strength(size),
        Some(CKK_EC | CKK_EC_EDWARDS | CKK_EC_MONTGOMERY) => {
            strength_for_size(size, &[(160, 80), (224, 112), (255, 128), (384, 192), (448, 224), (512, 256)])
        }
        // For the post-quantum types, `size` is the length of the public key in bytes.
        Some(CKK_ML_KEM) => strength_for_size(size, &[(800, 128), (1184, 192), (1568, 256)]),
        Some(CKK_ML_DSA) => strength_for_size(size, &[(1312, 128), (1952, 192), (2592, 256)]),
        Some(CKK_DES3) => 112,
        // An XTS key consists of two AES keys, and only the first encrypts the data, so half of the bits count.
        Some(CKK_AES_XTS) => 4 * size,
        Some(CKK_SLH_DSA) => strength_for_size(size, &[(32, 128), (48, 192), (64, 256)]),
        _ if class == CKO_SECRET_KEY => secret_key_strength(size),
        _ => MAX_STRENGTH,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Value;

    fn strength_of_test_secret(key_type: u64, length: usize) -> u64 {
        let class = (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY));
        let value = (CKA_VALUE, Value::Bytes(vec![1; length]));
        key_strength(&Key::new(Object::new(vec![class, (CKA_KEY_TYPE, Value::Ulong(key_type)), value])))
    }

    #[test]
    fn strengths_match_sp_800_57() {
        assert_eq!([16, 24, 32].map(|length| strength_of_test_secret(CKK_AES, length)), [128, 192, 256]);
        assert_eq!(
            (strength_of_test_secret(CKK_DES3, 24), strength_of_test_secret(CKK_GENERIC_SECRET, 5)),
            (112, 40)
        );
        assert_eq!(strength_of_test_secret(CKK_GENERIC_SECRET, 1000), 256);
        assert_eq!([32, 64].map(|length| strength_of_test_secret(CKK_AES_XTS, length)), [128, 256]);
        assert_eq!([512, 1024, 2047, 2048, 4096, 8192].map(modulus_strength), [0, 80, 80, 112, 128, 192]);
    }
}
