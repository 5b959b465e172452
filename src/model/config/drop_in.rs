//! What the lower crates know about the drop-in for SoftHSM2. The `softhsm2` crate has the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What a slot of the drop-in has beyond a `[[slot]]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DropInSlot {
    /// The token's serial number. The spare slot has none.
    pub serial: Option<String>,
    /// The mechanisms that `slots.mechanisms` excludes.
    pub disabled_mechanisms: Arc<[u64]>,
    /// `objectstore.umask`: the permissions that the files of a new token lack.
    pub umask: u32,
}

static IS_DROP_IN: AtomicBool = AtomicBool::new(false);

/// Makes this copy of the code the drop-in, for as long as the process lives.
pub fn become_drop_in() {
    IS_DROP_IN.store(true, Ordering::Relaxed);
}

pub fn is_drop_in() -> bool {
    IS_DROP_IN.load(Ordering::Relaxed)
}
