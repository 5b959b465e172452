//! Detects when a process's cached account data is out of date, without reading the account records again.

use super::digest::DigestSum;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use strongroom_base::lock::locked;

/// Tracks when cached account data becomes invalid. It holds the token file's last seen integrity hash (the state
/// digest root), and a counter that changes whenever account records may have changed.
#[derive(Default)]
pub(crate) struct AccountGeneration(Mutex<(DigestSum, u64)>);

/// Returns a new, unique value for the counter that invalidates cached account data. The counter is process-wide,
/// because a login can outlive the `Store` that created it.
fn next_generation() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

impl AccountGeneration {
    /// Returns the counter that invalidates cached account data. `root` is the token file's current integrity hash. If
    /// it differs from the last one seen, another process has written to the file, and the counter advances.
    pub(super) fn for_root(&self, root: DigestSum) -> u64 {
        let mut last = locked(&self.0);
        if last.1 == 0 || last.0 != root {
            *last = (root, next_generation());
        }
        last.1
    }

    /// Records the token file's integrity hash (`root`) after a write by this process. The account cache counter
    /// advances only if the write `changed` an account.
    pub(super) fn record_write(&self, root: DigestSum, changed: bool) {
        let mut last = locked(&self.0);
        *last = (root, if changed { next_generation() } else { last.1 });
    }
}
