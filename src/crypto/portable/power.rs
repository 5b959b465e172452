//! Modular exponentiation by `crypto-bigint`.

use crate::Secret;
use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use crypto_bigint::{BoxedUint, Odd};
use strongroom_base::error::{Error, Result};
use zeroize::Zeroize;

/// Computes `base` to the power of `exponent` modulo an odd `modulus`, with `base` below `modulus`. The result is as
/// long as `modulus`. Timing depends only on the lengths.
pub fn power(base: &[u8], exponent: &[u8], modulus: &[u8]) -> Result<Secret> {
    let number = |bytes: &[u8], length: usize| {
        BoxedUint::from_be_slice(bytes, 8 * length as u32).map_err(|_| Error::GeneralError)
    };
    let odd = Odd::new(number(modulus, modulus.len())?).into_option().ok_or(Error::GeneralError)?;
    let base = BoxedMontyForm::new(number(base, modulus.len())?, &BoxedMontyParams::new_vartime(odd));
    let mut exponent = number(exponent, exponent.len())?;
    let mut result = base.pow(&exponent).retrieve();
    exponent.zeroize();
    let bytes = Secret::from(result.to_be_bytes().into_vec());
    result.zeroize();
    // The result is rounded up to whole limbs, so drop the leading bytes beyond the modulus's length.
    Ok(Secret::from(&bytes[bytes.len() - modulus.len()..]))
}
