//! RSA keys with the primes of ANSI X9.31 (FIPS 186-4 B.3.6, FIPS 186-5 A.1.6). For each prime p, both p - 1 and p + 1
//! have a large prime factor, which was itself found at random.

use super::rsa::{number, parts_of};
use crate::{RsaParts, random};
use crypto_bigint::{BoxedUint, CheckedAdd, ConcatenatingSquare, Gcd, NonZero, Odd, Resize};
use crypto_primes::Flavor;
use crypto_primes::fips::{FipsOptions, is_prime};
use getrandom::SysRng;
use getrandom::rand_core::UnwrapErr;
use strongroom_base::error::{Error, Result};

/// The primality test for RSA primes: trial division, a Lucas test, and 8 Miller-Rabin rounds, which is more than FIPS
/// 186-4 table C.3 requires.
const RSA_PRIME_TEST_OPTIONS: FipsOptions =
    FipsOptions::with_mr_iterations(8).with_trial_division_test().with_lucas_test();
const AUXILIARY_PRIME_TEST_OPTIONS: FipsOptions =
    FipsOptions::with_mr_iterations(64).with_trial_division_test();

/// Returns the size in bits of the auxiliary primes for a modulus size (FIPS 186-5, table A.1).
fn auxiliary_prime_bits(modulus_bits: u32) -> u32 {
    match modulus_bits {
        4096.. => 201,
        3072.. => 171,
        _ => 141,
    }
}

/// Returns a random number of at most `bits` bits.
fn random(bits: u32) -> Result<BoxedUint> {
    let mut bytes = vec![0; bits.div_ceil(8) as usize];
    random::fill(&mut bytes)?;
    Ok(number(&bytes).shr(8 * bytes.len() as u32 - bits))
}

/// Returns the first prime in an arithmetic progression, or `None` on overflow or after too many candidates.
fn find_prime(start: BoxedUint, step: &BoxedUint, rounds: FipsOptions) -> Option<BoxedUint> {
    let mut candidate = start;
    for _ in 0..20 * candidate.bits_precision() {
        if is_prime(&mut UnwrapErr(SysRng), Flavor::Any, &candidate, rounds) {
            return Some(candidate);
        }
        candidate = candidate.checked_add(step).into_option()?;
    }
    None
}

/// Generates an auxiliary prime of exactly `bits` bits.
fn auxiliary_prime(bits: u32) -> Result<BoxedUint> {
    loop {
        let ends = BoxedUint::one_with_precision(bits).shl(bits - 1) | BoxedUint::one_with_precision(bits);
        let found = find_prime(random(bits)? | ends, &BoxedUint::from(2u8), AUXILIARY_PRIME_TEST_OPTIONS);
        if let Some(prime) = found.filter(|prime| prime.bit_width() == bits) {
            return Ok(prime);
        }
    }
}

/// An RSA prime, and the random starting point of the search that found it. FIPS 186-4 requires both to be far from
/// those of the other prime.
struct Prime {
    value: BoxedUint,
    start: BoxedUint,
}

impl Prime {
    fn new(bits: u32, exponent: &BoxedUint) -> Result<Self> {
        Self::with_factors(
            [
                auxiliary_prime(auxiliary_prime_bits(2 * bits))?,
                auxiliary_prime(auxiliary_prime_bits(2 * bits))?,
            ],
            bits,
            exponent,
        )
    }

    /// Generates a prime p such that p - 1 and p + 1 have these prime factors (FIPS 186-4 C.9). `bits` is a multiple of
    /// 64.
    fn with_factors(factors: [BoxedUint; 2], bits: u32, exponent: &BoxedUint) -> Result<Self> {
        let one = BoxedUint::one_with_precision(bits);
        let [below, above] = factors.each_ref().map(|factor| factor.resize_unchecked(bits));
        let odd = Odd::new(factors[1].clone()).into_option().ok_or(Error::GeneralError)?;
        // The inversion fails only if the two auxiliary primes are equal.
        let inverse = factors[0].invert_odd_mod(&odd).into_option().ok_or(Error::FunctionFailed)?;
        let twice = below.shl(1);
        let step = twice.wrapping_mul(&above);
        // The residue is congruent to 1 modulo twice the first factor, and to -1 modulo the second factor.
        let residue =
            twice.wrapping_mul(above.wrapping_sub(inverse.resize_unchecked(bits))).wrapping_add(&one);
        let modulus = NonZero::new(step.clone()).into_option().ok_or(Error::GeneralError)?;
        loop {
            let start = random(bits)?;
            // Require start >= 2^bits / sqrt(2), so that the product of two such primes has exactly 2 * bits bits.
            if start.concatenating_square().bit_width() < 2 * bits {
                continue;
            }
            let ahead = residue.sub_mod(&start.rem(&modulus), &modulus);
            let first = start.checked_add(&ahead).into_option();
            let found = first.and_then(|first| find_prime(first, &step, RSA_PRIME_TEST_OPTIONS));
            if let Some(value) = found.filter(|value| value.wrapping_sub(&one).gcd(exponent) == one) {
                return Ok(Prime { value, start });
            }
        }
    }
}

fn are_far_apart(a: &BoxedUint, b: &BoxedUint) -> bool {
    let difference = if a > b { a.wrapping_sub(b) } else { b.wrapping_sub(a) };
    difference.bit_width() > a.bits_precision() - 100
}

/// Generates an RSA key. The caller has checked that `bits` is a multiple of 256 and at least 2048, and that the
/// exponent is odd and above 2^16.
pub fn generate(bits: usize, public_exponent: &[u8]) -> Result<RsaParts> {
    let (half, exponent) = (bits as u32 / 2, number(public_exponent));
    let wide = exponent.clone().resize_unchecked(half);
    loop {
        let (one, other) = (Prime::new(half, &wide)?, Prime::new(half, &wide)?);
        if !are_far_apart(&one.value, &other.value) || !are_far_apart(&one.start, &other.start) {
            continue;
        }
        let (p, q) = if one.value > other.value { (one, other) } else { (other, one) };
        let key = rsa::PrivateKey::from_p_q(p.value, q.value, exponent.clone());
        let parts = parts_of(&key.map_err(|e| Error::FunctionFailed.because(e))?)?;
        if number(&parts.private_exponent).bit_width() > half {
            return Ok(parts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p_minus_1_and_p_plus_1_have_large_factors() {
        let exponent = BoxedUint::from(65537u32).resize_unchecked(1024);
        let one = BoxedUint::one_with_precision(1024);
        let factors = [
            auxiliary_prime(auxiliary_prime_bits(2048)).unwrap(),
            auxiliary_prime(auxiliary_prime_bits(2048)).unwrap(),
        ];
        let Prime { value, start } = Prime::with_factors(factors.clone(), 1024, &exponent).unwrap();
        assert!(value >= start && value.bit_width() == 1024);
        for (beside, factor) in [value.wrapping_sub(&one), value.wrapping_add(&one)].iter().zip(factors) {
            assert!(factor.bit_width() > 140 && crypto_primes::is_prime(Flavor::Any, &factor));
            let factor = NonZero::new(factor.resize_unchecked(1024)).unwrap();
            assert!(bool::from(beside.rem(&factor).is_zero()));
        }
        assert!(are_far_apart(&value, &one) && !are_far_apart(&value, &value.wrapping_sub(&one)));
    }

    #[test]
    fn keys_sign_in_both_implementations() {
        let parts = generate(2048, &[1, 0, 1]).unwrap();
        let (mut ours, mut theirs) = ([0; 256], [0; 256]);
        crate::rsa::PrivateKey::new(&parts).unwrap().sign_pkcs1(b"data", &mut ours).unwrap();
        super::super::rsa::PrivateKey::new(&parts).unwrap().sign_pkcs1(b"data", &mut theirs).unwrap();
        assert_eq!(ours, theirs);
        crate::rsa::PublicKey::new(&parts.public).unwrap().verify_pkcs1(b"data", &ours).unwrap();
    }
}
