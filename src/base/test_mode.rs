//! The mode for tests: the drop-in for SoftHSM2 with the limits lifted that only real keys need.
//!
//! Only a mark in the bytes of the library or the tool turns it on (`softhsm2/mark.rs`), never a configuration or a
//! variable. The mode seals its tokens under another label (`store/provider.rs`), so whatever it relaxes cannot reach a
//! real token. It is in this crate because the cryptographic primitives ask for it too.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_ON: AtomicBool = AtomicBool::new(false);

/// Turns the mode on for this copy of the code, for as long as the process lives.
pub fn enter() {
    IS_ON.store(true, Ordering::Relaxed);
}

#[inline]
pub fn is_on() -> bool {
    IS_ON.load(Ordering::Relaxed)
}
