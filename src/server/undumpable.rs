//! Marks the service process as non-dumpable, so that other processes of the same account cannot read its memory, which
//! holds the keys of logged-in users.

use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use std::time::Duration;
use strongroom_base::problem::Problem;
use strongroom_token::Token;

/// How often the service checks whether a token's `-wal` or `-shm` file was deleted.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Makes the process non-dumpable. Afterwards only root can trace it, read its memory or environment, or open its file
/// descriptors.
pub fn begin() -> Result<(), Problem> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(|error| {
        Problem::new(format!("The service cannot protect its memory from its own account: {error}."))
            .next("allow the system call prctl in its sandbox.")
    })
}

/// Starts a thread that releases deleted `-wal` and `-shm` files, so that all processes can switch to new ones. Other
/// processes normally reopen a deleted file through /proc, but cannot access the descriptors of a non-dumpable process.
pub fn release_removed_logs(tokens: &'static [Token]) {
    let watch = move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            if strongroom_token::store::holds_removed_log_alone() {
                let stores =
                    tokens.iter().filter(|token| token.is_made()).filter_map(|token| token.store().ok());
                stores.for_each(|store| store.release_removed_log());
            }
        }
    };
    let thread = std::thread::Builder::new().name("token-files".into()).stack_size(512 << 10);
    if let Err(error) = thread.spawn(watch) {
        log::warn!("the token's files are not watched: {error}");
    }
}
