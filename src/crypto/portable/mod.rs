//! The RustCrypto backend, for the build without AWS-LC and for the differential tests against AWS-LC. Its RSA
//! private-key operations have not been tested for timing side channels, and must not be exposed to a network.
//! docs/specification/decisions.md explains why it is included anyway.

pub mod aes;
pub mod chacha20_poly1305;
pub mod ec;
pub mod ed25519;
mod factors;
pub mod ml_dsa;
pub mod ml_kem;
pub mod power;
pub mod random;
pub mod rsa;
pub mod x25519;
pub mod x931;
