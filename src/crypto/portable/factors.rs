//! Finds the primes of an RSA key that came without them (SP 800-56B, appendix C.1), for any public exponent.

use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use crypto_bigint::{BoxedUint, ConcatenatingMul, Gcd, NonZero, Odd, Resize};

/// The bases to try when factoring n from e and d. Each one reveals the primes with a probability of at least 1/2.
const FACTORING_BASES: [u8; 32] = [
    2, 3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37, 41, 43, 47, 53, 59, 61, 67, 71, 73, 79, 83, 89, 97, 101, 103,
    107, 109, 113, 127, 131,
];

/// Recovers p and q. Returns `None` if n, e and d are inconsistent.
pub(crate) fn factors(n: &BoxedUint, e: &BoxedUint, d: &BoxedUint) -> Option<[BoxedUint; 2]> {
    let params = BoxedMontyParams::new(Odd::new(n.clone()).into_option()?);
    let one = BoxedMontyForm::one(&params);
    // e * d - 1 is a multiple of the order of every unit modulo n. Write it as 2^halvings * rest, with `rest` odd.
    let product = d.concatenating_mul(e);
    let multiple = product.wrapping_sub(BoxedUint::one_with_precision(product.bits_precision()));
    if bool::from(multiple.is_zero()) {
        return None;
    }
    let halvings = multiple.trailing_zeros();
    let rest = multiple.shr(halvings);
    for base in FACTORING_BASES {
        let base = BoxedUint::from(base).resize_unchecked(n.bits_precision());
        let mut root = BoxedMontyForm::new(base, &params).pow(&rest);
        let mut squared = root.square();
        for _ in 1..halvings {
            if squared == one {
                break;
            }
            (root, squared) = (squared.clone(), squared.square());
        }
        if squared != one {
            return None;
        }
        // For a nontrivial square root of 1, gcd(root - 1, n) is one of the primes.
        if root != one && root != -&one {
            let less = root.retrieve().wrapping_sub(BoxedUint::one_with_precision(n.bits_precision()));
            let prime = NonZero::new(less.gcd(n)).into_option()?;
            return Some([n.wrapping_div(&prime), prime.get()]);
        }
    }
    None
}
