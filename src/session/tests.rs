//! Tests that need the whole crate.

// Only the default backend records what its primitives get.
#[cfg(feature = "default")]
mod roles;
