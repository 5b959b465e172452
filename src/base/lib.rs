//! Basic utilities shared by all other crates: the error type, ranked locks, tracked file descriptors, text handling
//! and the CBOR codec.
//!
//! This crate contains no token logic and no cryptography.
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

/// A function that checks whether the given number of bytes can be allocated, and returns `HostMemory` if not.
///
/// The peer controls the length of a message. Without this check, a failed allocation could abort the process.
pub type RoomFor = fn(usize) -> error::Result<()>;
