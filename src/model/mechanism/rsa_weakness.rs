//! Detects weak RSA keys: small exponents, ROCA moduli and close primes.

use super::key::{bit_length, rsa_public, strip_leading_zeros};
use crate::flows::private_key;
use crate::object::Object;
use cryptoki_sys::*;

/// The small primes used to detect ROCA keys (CVE-2017-15361). An RSA modulus from Infineon's RSALib is a power of
/// 65537 modulo each of them. Only one random modulus in 2^27 has that property.
const ROCA_PRIMES: [u32; 17] = [11, 13, 17, 19, 37, 53, 61, 71, 73, 79, 97, 103, 107, 109, 127, 151, 157];

/// Describes the weakness of an RSA key. Returns `None` if none is found, or if the object is not an RSA key.
pub fn find_rsa_key_weakness(object: &Object) -> Option<&'static str> {
    if object.key_type() != Some(CKK_RSA) {
        return None;
    }
    let public = rsa_public(object);
    if bit_length(&public.public_exponent) < 17 {
        return Some("its public exponent is below 65537");
    }
    if has_roca_fingerprint(&public.modulus) {
        return Some("its modulus has the ROCA fingerprint (CVE-2017-15361)");
    }
    // Public keys, stored closed keys and session copies lack the private values.
    let (exponent_bits, difference_bits) = private_key::rsa_sizes(object)?;
    let half = bit_length(&public.modulus) / 2;
    if exponent_bits <= half {
        return Some("its private exponent is small (Wiener)");
    }
    // FIPS 186-5 A.1.3 requires |p - q| > 2^(nlen/2 - 100).
    (difference_bits + 100 <= half).then_some("its primes are close together (Fermat)")
}

fn remainder(number: &[u8], divisor: u32) -> u32 {
    number.iter().fold(0, |rest, byte| (rest << 8 | u32::from(*byte)) % divisor)
}

fn has_roca_fingerprint(modulus: &[u8]) -> bool {
    ROCA_PRIMES.iter().all(|prime| {
        let (wanted, mut power) = (remainder(modulus, *prime), 1);
        (0..*prime).any(|_| {
            power = power * 65537 % prime;
            power == wanted
        })
    })
}

/// Returns |a - b| for two big-endian integers.
pub(crate) fn absolute_difference(a: &[u8], b: &[u8]) -> Vec<u8> {
    let (a, b) = (strip_leading_zeros(a), strip_leading_zeros(b));
    let (large, small) = if (a.len(), a) >= (b.len(), b) { (a, b) } else { (b, a) };
    let mut result = large.to_vec();
    let mut borrow = 0;
    for (index, byte) in result.iter_mut().rev().enumerate() {
        let taken = small.len().checked_sub(index + 1).map_or(0, |at| i16::from(small[at])) + borrow;
        let left = i16::from(*byte) - taken;
        borrow = i16::from(left < 0);
        *byte = left as u8;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mechanism::import::build_rsa_private_attributes;
    use crate::object::Value;
    use strongroom_crypto::rsa::PrivateKey;

    #[test]
    fn difference_is_absolute() {
        assert_eq!(absolute_difference(&[1, 0, 0], &[0xff]), [0, 0xff, 1]);
        assert_eq!(absolute_difference(&[0, 0xff], &[1, 0, 0]), [0, 0xff, 1]);
        assert_eq!(bit_length(&absolute_difference(&[7, 7], &[7, 7])), 0);
    }

    fn find_weakness_in_modified_key(
        exponent: &[u8],
        change: impl FnOnce(&mut Object),
    ) -> Option<&'static str> {
        let parts = PrivateKey::generate(2048, exponent).unwrap();
        let mut object = Object::new(build_rsa_private_attributes(parts));
        object.set(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY));
        object.set(CKA_KEY_TYPE, Value::Ulong(CKK_RSA));
        change(&mut object);
        find_rsa_key_weakness(&object)
    }

    #[test]
    fn generated_key_passes_and_each_weakness_is_detected() {
        assert_eq!(find_weakness_in_modified_key(&[1, 0, 1], |_| {}), None);
        assert!(find_weakness_in_modified_key(&[3], |_| {}).unwrap().contains("65537"));
        let small = |object: &mut Object| object.set(CKA_PRIVATE_EXPONENT, Value::Bytes(vec![0xff; 128]));
        assert!(find_weakness_in_modified_key(&[1, 0, 1], small).unwrap().contains("Wiener"));
        let close = |object: &mut Object| {
            let mut prime = object.bytes(CKA_PRIME_1).to_vec();
            prime[100] ^= 1;
            object.set(CKA_PRIME_2, Value::Bytes(prime));
        };
        assert!(find_weakness_in_modified_key(&[1, 0, 1], close).unwrap().contains("Fermat"));
        // Build a modulus with the ROCA fingerprint: it is congruent to 1, which is 65537^0, modulo each of the primes.
        let pattern = |object: &mut Object| {
            let product = ROCA_PRIMES.iter().fold(1u128, |product, prime| product * u128::from(*prime));
            let mut modulus = (product + 1).to_be_bytes().to_vec();
            modulus.resize(256, 0);
            // The zero padding must lead rather than trail: trailing zeros would multiply the number and destroy the
            // ROCA pattern.
            modulus.rotate_right(240);
            object.set(CKA_MODULUS, Value::Bytes(modulus));
        };
        assert!(find_weakness_in_modified_key(&[1, 0, 1], pattern).unwrap().contains("ROCA"));
    }
}
