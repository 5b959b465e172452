//! Diffie-Hellman in the RFC 7919 and RFC 3526 groups of 2048 bits and more. Their prime p is safe: q = (p - 1) / 2 is
//! also prime, and 2 generates the subgroup of order q. Other groups are rejected because they cannot be validated
//! cheaply: they may have small subgroups or trapdoored primes.

pub mod groups;
#[cfg(test)]
mod tests;

use super::{Secret, power};
use num_bigint::BigUint;
use num_modular::ModularSymbols;
use strongroom_base::error::{Error, Result};

/// The size of a private key in bits: more than twice the security strength of the largest group (SP 800-56A
/// §5.6.1.1.1).
pub const PRIVATE_BITS: usize = 512;

/// A Diffie-Hellman group, identified by its prime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group(Vec<u8>);

impl Group {
    /// Looks up a group by its prime and generator, both without leading zeros. Returns `DomainParamsInvalid` for an
    /// unsupported group.
    pub fn new(prime: &[u8], generator: &[u8]) -> Result<Self> {
        let known = generator == [2] && groups::is_known(prime);
        if known { Ok(Self(prime.to_vec())) } else { Err(Error::DomainParamsInvalid) }
    }

    pub fn prime(&self) -> &[u8] {
        &self.0
    }

    /// Returns the length in bytes of the prime, which is also that of a shared secret.
    pub fn length(&self) -> usize {
        self.0.len()
    }

    /// Generates a private key of exactly `bits` bits (PKCS #3 §7.1), which must be fewer than the prime has.
    pub fn generate(&self, bits: usize) -> Result<Secret> {
        let mut private = Secret::random(bits.div_ceil(8))?;
        let highest = (bits - 1) % 8;
        private[0] = private[0] & ((1 << highest) - 1) | 1 << highest;
        Ok(private)
    }

    /// Computes the public value for a private key. Returns `AttributeValueInvalid` if the private key is 0, or p - 1
    /// or more.
    pub fn public(&self, private: &[u8]) -> Result<Vec<u8>> {
        let private = self.trim_if_in_range(private, 0).ok_or(Error::AttributeValueInvalid)?;
        Ok(power::power(&[2], private, &self.0)?.to_vec())
    }

    /// Checks that a Diffie-Hellman public value is in the prime-order subgroup, and is not a trivial value such as 1
    /// (SP 800-56A §5.6.2.3.1). The value may have any length.
    pub fn validate_public(&self, public: &[u8]) -> Result<()> {
        let public = self.trim_if_in_range(public, 1).ok_or(Error::PublicKeyInvalid)?;
        // Modulo a safe prime, that subgroup consists of the squares. Both numbers are public.
        let is_square =
            BigUint::from_bytes_be(public).checked_jacobi(&BigUint::from_bytes_be(&self.0)) == Some(1);
        if is_square { Ok(()) } else { Err(Error::PublicKeyInvalid) }
    }

    /// Computes the shared secret, which is as long as the prime. Returns `PublicKeyInvalid` if the peer's value fails
    /// validation.
    pub fn agree(&self, private: &[u8], peer: &[u8]) -> Result<Secret> {
        self.validate_public(peer)?;
        power::power(strip_leading_zeros(peer), private, &self.0)
    }

    /// Returns the number without leading zeros, if it is above `low` and below p - 1.
    fn trim_if_in_range<'a>(&self, number: &'a [u8], low: u8) -> Option<&'a [u8]> {
        let number = strip_leading_zeros(number);
        // p is odd, so computing p - 1 changes only the last byte.
        let (last, first) = self.0.split_last()?;
        let below = (number.len(), number) < (self.0.len(), &[first, &[last - 1][..]].concat());
        let above = number.len() > 1 || number.first().is_some_and(|digit| *digit > low);
        (below && above).then_some(number)
    }
}

fn strip_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}
