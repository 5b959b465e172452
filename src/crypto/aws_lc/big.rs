//! Big integers of AWS-LC as owned handles.

use super::{check, not_null, owned};
use crate::Secret;
use aws_lc_sys as aws;
use strongroom_base::error::{Code, Result};

owned!(
    /// A BIGNUM, wiped when freed.
    Big,
    aws::BIGNUM,
    aws::BN_clear_free
);

impl Big {
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self> {
        // SAFETY: the pointer and the length come from the same slice. With a NULL target, AWS-LC allocates a new
        // BIGNUM.
        not_null(
            unsafe { aws::BN_bin2bn(bytes.as_ptr(), bytes.len(), std::ptr::null_mut()) },
            Code::HostMemory,
        )
        .map(Self)
    }

    pub(crate) fn from_hex(digits: &std::ffi::CStr) -> Result<Self> {
        let mut number = std::ptr::null_mut();
        // SAFETY: the string is NUL-terminated. With a NULL target, AWS-LC allocates a new BIGNUM.
        unsafe { aws::BN_hex2bn(&mut number, digits.as_ptr()) };
        not_null(number, Code::HostMemory).map(Self)
    }

    /// Releases ownership of the handle. The receiver must free it.
    pub(crate) fn release(self) -> *mut aws::BIGNUM {
        let handle = self.get();
        std::mem::forget(self);
        handle
    }
}

/// Converts a BIGNUM to big-endian bytes without leading zeros. NULL gives an empty result.
pub(crate) fn bytes(number: *const aws::BIGNUM) -> Secret {
    if number.is_null() {
        return Secret::default();
    }
    // SAFETY: the BIGNUM is valid, and the buffer has exactly `BN_num_bytes` bytes.
    unsafe {
        let mut out = Secret::zeroed(aws::BN_num_bytes(number) as usize);
        aws::BN_bn2bin(number, out.as_mut_ptr());
        out
    }
}

/// Writes a BIGNUM into `out` as big-endian bytes, left-padded with zeros.
pub(crate) fn write_padded(number: *const aws::BIGNUM, out: &mut [u8]) -> Result<()> {
    // SAFETY: the BIGNUM is valid, and the pointer and the length come from the same slice.
    check(unsafe { aws::BN_bn2bin_padded(out.as_mut_ptr(), out.len(), number) }, Code::GeneralError)
}
