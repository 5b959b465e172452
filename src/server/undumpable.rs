//! Marks the service process as non-dumpable, so that other processes of the same account cannot read its memory, which
//! holds the keys of logged-in users.

use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::failure::{Failure, failure};
use strongroom_token::Token;

/// How often the service checks whether a token's `-wal` or `-shm` file was deleted.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Makes the process non-dumpable. Afterwards only root can trace it, read its memory or environment, or open its file
/// descriptors.
pub fn protect_memory() -> Result<(), Failure> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(|error| {
        failure!("The service cannot protect its memory from being read by other processes of its Unix account: {error}.")
            .hint("allow the prctl system call in the service's sandbox.")
    })
}

/// Starts a thread that closes the tokens' SQLite `-wal` and `-shm` files if they get deleted, so that all processes
/// can switch to new ones. This is needed because the service is non-dumpable: other processes cannot reopen its
/// deleted files through /proc, as they normally would. The thread also reopens files that a full disk has left read-only.
pub fn spawn_deleted_wal_watcher(tokens: &'static [Token]) {
    let watch = move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            strongroom_store::reopen_if_stuck_read_only();
            if strongroom_store::is_sole_user_of_unlinked_wal() {
                let stores = tokens
                    .iter()
                    .filter(|token| token.file_exists())
                    .filter_map(|token| token.store().inspect_err(Error::log).ok());
                stores.for_each(|store| store.release_unlinked_wal());
            }
        }
    };
    let thread = std::thread::Builder::new().name("token-files".into()).stack_size(512 << 10);
    if let Err(error) = thread.spawn(watch) {
        log::warn!("cannot start the thread that watches the token's files: {error}");
    }
}
