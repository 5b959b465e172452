//! Tests of the source tree and the documentation.

mod architecture;
mod documentation;
mod isolation;
mod scripts;

pkcs11_tests::isolate_modules!();
