//! What every other crate needs: the error type, ranked locks, tracked descriptors, text handling and the CBOR codec.
//!
//! This crate knows no token and no cryptography.
#![forbid(unsafe_code)]

pub mod codec;
pub mod complaint;
#[cfg(unix)]
pub mod descriptors;
#[cfg(any(test, feature = "testing"))]
pub mod dice;
pub mod error;
pub mod format;
pub mod lock;
pub mod path;
pub mod problem;
pub mod text;

/// Checks that the heap can provide this many bytes, and returns `HostMemory` if not.
///
/// The peer decides how long a message is. Without this check, a long one could abort the process.
pub type RoomFor = fn(usize) -> error::Result<()>;
