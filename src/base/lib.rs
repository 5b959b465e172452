//! Basic utilities shared by all other crates: the error type, ranked locks, tracked file descriptors, text handling
//! and the CBOR codec.
//!
//! This crate contains no token logic and no cryptography.
#![forbid(unsafe_code)]

#[cfg(unix)]
pub mod access;
pub mod codec;
#[cfg(unix)]
pub mod descriptors;
#[cfg(unix)]
pub mod directory;
pub mod error;
pub mod failure;
pub mod format;
pub mod hint;
pub mod lock;
pub mod notices;
pub mod output;
pub mod pasted;
pub mod path;
#[cfg(unix)]
pub mod real_path;
pub mod released_words;
#[cfg(any(test, feature = "testing"))]
pub mod seeded_rng;
pub mod test_mode;
pub mod text;
pub mod time;
pub mod warning;

/// A function that checks whether the given number of bytes can be allocated, and returns `HostMemory` if not.
///
/// The peer controls the length of a message. Without this check, a failed allocation could abort the process.
pub type AllocationCheck = fn(usize) -> error::Result<()>;
