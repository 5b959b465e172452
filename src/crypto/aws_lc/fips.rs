//! Status of the AWS-LC FIPS module. It runs its self-tests when the library is loaded, before any of our code, and
//! aborts the process if one fails.

use aws_lc_sys as aws;
use std::ffi::CStr;

/// Returns whether AWS-LC was built as the FIPS module and has passed its self-tests.
pub fn in_fips_mode() -> bool {
    // SAFETY: reads a constant of the build.
    unsafe { aws::FIPS_mode() == 1 }
}

/// Returns the module's name and version, as AWS-LC reports them.
pub(crate) fn version() -> String {
    // SAFETY: AWS-LC returns a static, NUL-terminated string.
    unsafe { CStr::from_ptr(aws::awslc_version_string()) }.to_string_lossy().into_owned()
}
