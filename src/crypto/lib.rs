//! Cryptographic primitives. This is the only crate of the token that uses a crypto library directly.
//!
//! Two backends have the same interface. `portable` (RustCrypto) is always compiled; `aws_lc` (feature `aws-lc`,
//! default) is used where it was measured to be faster and constant-time. Each algorithm family has a module with the
//! same name and public signatures in both, and the re-exports below select one per build. The tests in
//! `differential.rs` check that they agree.
//!
//! Conventions: integers are big-endian bytes, and lengths are in bytes. An output slice has exactly the documented
//! length; a wrong one is [`Error::GeneralError`](strongroom_base::error::Error), never a panic. Secrets are returned
//! as [`Secret`]. Keys are `Send + Sync`, and many threads can use one at once without additional locking.

// The `fips` build imports `aws_lc_fips_sys` under the name `aws_lc_sys`, because both crates have the same functions.
#[cfg(feature = "fips")]
extern crate aws_lc_fips_sys as aws_lc_sys;

#[cfg(unix)]
pub mod argon2id;
#[cfg(windows)]
pub mod argon2id_windows;
pub mod cancellation;
pub mod chacha20;
pub mod der;
pub mod derive;
pub mod dh;
pub mod ec;
pub(crate) mod ed448;
pub mod edwards;
mod explicit_curves;
#[cfg(unix)]
pub mod guarded;
#[cfg(windows)]
pub mod guarded_windows;
pub mod hash;
pub mod hpke;
pub mod hss;
#[cfg(unix)]
pub mod memory_limit;
pub mod ml_dsa;
pub mod ml_kem;
pub mod montgomery;
pub mod pkcs1;
pub mod pkcs8;
pub mod portable;
pub mod prehash;
pub mod resumable;
pub mod roles;
mod running;
pub mod secret;
pub mod sha512_t;
pub mod shamir;
pub mod slh_dsa;
pub mod sp800_108;
pub mod stack;
pub mod tls12;
pub mod triple_des;
pub mod types;
mod wire;
pub mod xcbc;

#[cfg(feature = "aws-lc")]
pub(crate) mod aws_lc;
#[cfg(all(test, feature = "aws-lc"))]
mod differential;
#[cfg(any(test, feature = "testing"))]
pub mod vector_names;
#[cfg(test)]
mod vectors;

#[cfg(windows)]
pub use argon2id_windows as argon2id;
pub use ec::Curve;
pub use edwards::Edwards;
#[cfg(windows)]
pub use guarded_windows as guarded;
pub use hash::Hash;
pub use montgomery::Montgomery;
pub use secret::Secret;
pub use types::{Direction, EdScheme, Mode, RsaParts, RsaPublic};

#[cfg(feature = "aws-lc")]
pub use aws_lc::{aes, chacha20_poly1305, ed25519, power, random, rsa, x25519};
#[cfg(not(feature = "aws-lc"))]
pub use portable::{aes, chacha20_poly1305, ed25519, power, random, rsa, x25519};

// Only the build without AWS-LC uses these, and Cargo cannot make a dependency follow the absence of a feature.
#[cfg(feature = "aws-lc")]
use {bp256 as _, bp384 as _, p224 as _, p384 as _, p521 as _, pbkdf2 as _, sha1 as _};

/// Whether AWS-LC's FIPS module does the computing, and passed its self-tests when the library was loaded.
#[cfg(feature = "fips")]
pub use aws_lc::fips::in_fips_mode;
/// Always returns false, because this build has no FIPS module.
#[cfg(not(feature = "fips"))]
pub const fn in_fips_mode() -> bool {
    false
}

/// Whether this build uses AWS-LC.
pub const HAS_AWS_LC: bool = cfg!(feature = "aws-lc");

/// Whether this build uses AWS-LC's FIPS module.
pub const IS_FIPS_BUILD: bool = cfg!(feature = "fips");

/// The size of the smallest RSA key that can be used. RustCrypto has none below 1024 bits, even for tests.
pub fn min_rsa_bits() -> u64 {
    if HAS_AWS_LC && strongroom_base::test_mode::is_on() { 512 } else { 1024 }
}

/// The version of the FIPS module, if this build has one.
pub fn fips_module_version() -> Option<String> {
    #[cfg(feature = "fips")]
    return Some(aws_lc::fips::version());
    #[cfg(not(feature = "fips"))]
    None
}
