//! Parsers and encoders for key and certificate files: PEM, DER and BER, PKCS#7, PKCS#8, PKCS#12, JSON Web Keys,
//! OpenSSH and PuTTY. This crate needs no token, and obtains passwords only through a callback. The entry point is
//! [`read`].
#![forbid(unsafe_code)]

pub mod diagnosis;
mod encryption;
mod jwk;
mod legacy_pem;
pub mod names;
pub mod pem;
mod pkcs12;
pub mod public_key;
pub mod read;
mod ssh;
pub mod ssh_signature;
pub(crate) mod unsupported_formats;
pub mod validation;
pub mod x509;
