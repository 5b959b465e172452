//! The AWS-LC backend, through aws-lc-sys, with the same modules and signatures as `portable`. Every handle has an RAII
//! wrapper, and every failure clears AWS-LC's error queue.
#![allow(unsafe_code)]

pub mod aes;
mod big;
mod brainpool;
pub mod chacha20_poly1305;
pub(crate) mod ec;
pub mod ed25519;
#[cfg(feature = "fips")]
pub(crate) mod fips;
#[cfg(feature = "fips")]
pub(crate) mod hash;
pub(crate) mod kdf;
mod memory;
pub(crate) mod ml_dsa;
pub(crate) mod ml_kem;
pub mod power;
pub mod random;
pub mod rsa;
pub(crate) mod sha;
pub mod x25519;

use strongroom_base::error::{Code, Error, Result};

/// Maps AWS-LC's return code 1 to `Ok`. Anything else clears the thread's error queue and returns `error`.
fn check(code: std::os::raw::c_int, error: Code) -> Result<()> {
    if code == 1 {
        return Ok(());
    }
    clear_errors();
    Err(Error::new(error))
}

/// Returns the handle, or `error` if the handle is NULL.
fn not_null<T>(handle: *mut T, error: Code) -> Result<std::ptr::NonNull<T>> {
    std::ptr::NonNull::new(handle).ok_or_else(|| {
        clear_errors();
        Error::new(error)
    })
}

fn clear_errors() {
    // SAFETY: touches only this thread's error queue.
    unsafe { aws_lc_sys::ERR_clear_error() }
}

/// An owned AWS-LC handle, freed by the given function.
macro_rules! owned {
    ($(#[$doc:meta])* $name:ident, $type:ty, $free:path) => {
        $(#[$doc])*
        pub(super) struct $name(pub(super) std::ptr::NonNull<$type>);

        impl $name {
            #[allow(dead_code)]
            pub(super) fn get(&self) -> *mut $type {
                self.0.as_ptr()
            }
        }

        impl Drop for $name {
            fn drop(&mut self) {
                // SAFETY: AWS-LC allocated the handle, this value is its only owner, and it is freed once.
                unsafe { $free(self.0.as_ptr()) }
            }
        }
    };
}
use owned;
