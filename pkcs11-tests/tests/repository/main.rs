//! Tests of the source tree and the documentation.

mod architecture;
mod documentation;
mod isolation;

pkcs11_tests::isolate_modules!();
