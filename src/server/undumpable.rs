//! Keeps other processes of the service's account out of its memory, which holds the keys of the users who are logged in.

use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use std::time::Duration;
use strongroom_base::problem::Problem;
use strongroom_token::Token;

/// How often a service looks whether a token's `-wal` or `-shm` file was removed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// From now on, only root can trace this process, read its memory or its environment, or open its descriptors.
pub fn begin() -> Result<(), Problem> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(|error| {
        Problem::new(format!("The service cannot protect its memory from its own account: {error}."))
            .next("allow the system call prctl in its sandbox.")
    })
}

/// Other processes open a removed `-wal` or `-shm` file through /proc, where they cannot reach those of this process.
/// So this thread gives such files up, and all programs go on with new ones.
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
