//! Reads and writes the files in which other programs keep keys and certificates: PEM, DER and BER, PKCS#7, PKCS#8, PKCS#12,
//! JSON Web Keys, OpenSSH and PuTTY. It needs no token, and asks for passwords only through a callback. Start with [`read`].
#![forbid(unsafe_code)]

pub mod ber;
pub mod diagnosis;
mod encryption;
mod jwk;
mod legacy_pem;
pub mod names;
pub mod other_forms;
pub mod pem;
mod pkcs12;
pub mod read;
pub mod sound;
mod ssh;
pub mod x509;
