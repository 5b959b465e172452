//! Big integers of AWS-LC as owned handles.

use super::{check, not_null, owned};
use crate::Secret;
use aws_lc_sys as aws;
use strongroom_base::error::{Error, Result};

owned!(
    /// A BIGNUM, wiped when freed.
    Big,
    aws::BIGNUM,
    aws::BN_clear_free
);

impl Big {
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        // SAFETY: the length is the slice's own; a NULL target allocates.
        not_null(
            unsafe { aws::BN_bin2bn(bytes.as_ptr(), bytes.len(), std::ptr::null_mut()) },
            Error::HostMemory,
        )
        .map(Self)
    }

    pub fn from_hex(digits: &std::ffi::CStr) -> Result<Self> {
        let mut number = std::ptr::null_mut();
        // SAFETY: the text ends with a zero; a NULL target allocates.
        unsafe { aws::BN_hex2bn(&mut number, digits.as_ptr()) };
        not_null(number, Error::HostMemory).map(Self)
    }

    /// Releases ownership of the handle. The receiver must free it.
    pub fn release(self) -> *mut aws::BIGNUM {
        let handle = self.get();
        std::mem::forget(self);
        handle
    }
}

/// The value, big-endian without leading zeros.
pub fn bytes(number: *const aws::BIGNUM) -> Secret {
    if number.is_null() {
        return Secret::default();
    }
    // SAFETY: a live BIGNUM, and a buffer of exactly `BN_num_bytes` bytes.
    unsafe {
        let mut out = Secret::zeroed(aws::BN_num_bytes(number) as usize);
        aws::BN_bn2bin(number, out.as_mut_ptr());
        out
    }
}

/// Writes the value into `out`, left-padded with zeros.
pub fn write_padded(number: *const aws::BIGNUM, out: &mut [u8]) -> Result<()> {
    // SAFETY: a live BIGNUM; the length is the slice's own.
    check(unsafe { aws::BN_bn2bin_padded(out.as_mut_ptr(), out.len(), number) }, Error::GeneralError)
}
