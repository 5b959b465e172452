//! Modular exponentiation.

use super::big::{Big, write_padded};
use super::{check, not_null, owned};
use crate::Secret;
use aws_lc_sys as aws;
use strongroom_base::error::{Code, Result};

owned!(
    /// A BN_CTX: scratch space for intermediate results.
    Room,
    aws::BN_CTX,
    aws::BN_CTX_free
);

/// Computes `base` to the power of `exponent` modulo an odd `modulus`, with `base` below `modulus`. The result is as
/// long as `modulus`. Timing depends only on the lengths.
pub fn power(base: &[u8], exponent: &[u8], modulus: &[u8]) -> Result<Secret> {
    let (base, exponent, odd) =
        (Big::from_bytes(base)?, Big::from_bytes(exponent)?, Big::from_bytes(modulus)?);
    let (result, mut out) = (Big::from_bytes(&[])?, Secret::zeroed(modulus.len()));
    // SAFETY: the handles are valid. Given a NULL Montgomery context, AWS-LC creates and frees a temporary one.
    unsafe {
        let scratch = Room(not_null(aws::BN_CTX_new(), Code::HostMemory)?);
        let (to, from, by, of) = (result.get(), base.get(), exponent.get(), odd.get());
        let done = aws::BN_mod_exp_mont_consttime(to, from, by, of, scratch.get(), std::ptr::null());
        check(done, Code::FunctionFailed)?;
        write_padded(result.get(), &mut out)?;
    }
    Ok(out)
}
