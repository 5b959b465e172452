//! Tests of `strongroom kms serve`, the external key store (XKS) proxy for AWS KMS.

mod api;
mod ciphertexts;
mod commands;
mod errors;
mod limits;
mod operation;
mod reload;

pkcs11_tests::isolate_modules!();
