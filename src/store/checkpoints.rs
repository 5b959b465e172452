//! Decides when the WAL is emptied: checkpointed into the token file, and truncated.
//!
//! SQLite does that when the last connection closes, but most programs exit without C_Finalize. File tools then copy
//! the token file without its WAL, or pair it with another. So a program empties the WAL after its occasional writes,
//! which costs three syncs. It keeps the WAL during a long run of writes, and services and commands keep it until they end.
//!
//! The WAL is also emptied after each deletion, because it still holds the deleted data, and after every commit
//! while the token file has several hard links (`hard_links.rs`).
//!
//! No write fails because the WAL cannot be emptied: its commit is durable, and later calls try again.

use super::Store;
use super::connection::{CheckpointFailure, FORK_LOCK};
use super::location::warn_once;
use rusqlite::Connection;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_base::lock::locked;

/// How long a write waits for active readers to finish, so that the WAL can be emptied.
pub(super) const READER_TIMEOUT: Duration = Duration::from_millis(50);

/// The same, while the token file has several hard links. Programs under other names cannot read while the WAL is filled.
const LINKED_FILE_READER_TIMEOUT: Duration = Duration::from_secs(2);

/// A write that follows a pause of this length begins a new run of writes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of writes at the start of a run after which the WAL is emptied. One login can take three writes, and each
/// use of an audited key takes another.
const CHECKPOINTED_WRITES_PER_RUN: u32 = 8;

static KEEPS_WAL: AtomicBool = AtomicBool::new(false);

/// Stops this process from emptying the WAL after ordinary writes. Before it exits, it must close its tokens, or call
/// [`Store::checkpoint_before_exit`].
pub fn keep_wal_until_close() {
    KEEPS_WAL.store(true, Ordering::Relaxed);
}

/// Why the WAL should be emptied at the next opportunity. A later variant is more urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WalBacklog {
    None,
    /// The token file lacks a commit, or a killed process may have left deleted data in the WAL.
    Commits,
    /// The WAL holds data that this process has deleted.
    DeletedData,
}

/// What a store knows about its need for checkpoints.
pub(super) struct CheckpointState {
    backlog: WalBacklog,
    /// Whether the last attempt failed. A reader that outlasts one wait, such as a backup, would outlast the next too.
    was_blocked: bool,
    last_write: Option<Instant>,
    writes_in_run: u32,
}

impl CheckpointState {
    pub(super) fn new() -> CheckpointState {
        CheckpointState {
            backlog: WalBacklog::Commits,
            was_blocked: false,
            last_write: None,
            writes_in_run: 0,
        }
    }

    /// Counts a write, and returns whether it is among the first of its run.
    fn count_write(&mut self, now: Instant) -> bool {
        if self.last_write.replace(now).is_none_or(|last| now.duration_since(last) >= IDLE_INTERVAL) {
            self.writes_in_run = 0;
        }
        self.writes_in_run = self.writes_in_run.saturating_add(1);
        self.writes_in_run <= CHECKPOINTED_WRITES_PER_RUN
    }
}

/// What a commit contained.
#[derive(Clone, Copy, Default)]
pub(super) struct CommitContents {
    pub has_deletion: bool,
    /// Whether it was synced. Other commits hold only what replication can fetch again.
    pub is_durable: bool,
}

impl Store {
    /// Notes that no killed process has left anything in the WAL, if that is so. Call it before the first write.
    pub(super) fn notice_empty_wal(&self) {
        let mut state = locked(&self.checkpoints);
        if state.backlog == WalBacklog::Commits && self.connector.is_wal_empty() {
            state.backlog = WalBacklog::None;
        }
    }

    /// Empties the WAL if this commit calls for that, or an earlier attempt has failed.
    pub(super) fn checkpoint_after_commit(&self, connection: &mut Connection, commit: CommitContents) {
        let is_linked = self.connector.has_several_links();
        let mut state = locked(&self.checkpoints);
        let counts = commit.is_durable && !KEEPS_WAL.load(Ordering::Relaxed);
        let is_occasional = counts && state.count_write(Instant::now());
        let is_due = is_linked || is_occasional || (counts && self.connector.is_drop_in());
        if commit.has_deletion {
            state.backlog = WalBacklog::DeletedData;
        } else if is_due {
            state.backlog = state.backlog.max(WalBacklog::Commits);
        }
        let may_wait = is_due && !state.was_blocked;
        let wait = if may_wait && is_linked {
            LINKED_FILE_READER_TIMEOUT
        } else if may_wait || commit.has_deletion {
            READER_TIMEOUT
        } else {
            Duration::ZERO
        };
        drop(state);
        let emptied = self.clear_backlog(connection, wait);
        if is_due && let Err(failure) = emptied {
            self.warn_of_incomplete_file(failure);
        }
        self.checkpoint_unlinked_wal_after_write(connection);
    }

    /// Purges deleted data that had to stay in the WAL while readers were active. If this process deleted the data,
    /// waits up to `wait` for the readers to finish. If there is nothing to purge, the call is cheap: one uncontended
    /// lock, and a check that the WAL has not been unlinked.
    pub fn purge_deleted_data(&self, wait: Duration) {
        self.checkpoint_if_wal_unlinked();
        let _gate = FORK_LOCK.read();
        let wait = match locked(&self.checkpoints).backlog {
            WalBacklog::None => return,
            WalBacklog::Commits => Duration::ZERO,
            WalBacklog::DeletedData => wait,
        };
        // Another thread may be waiting for a long writer. It purges after its own commit.
        let mut slot = if wait.is_zero() { self.writer.try_lock() } else { Some(self.writer.lock()) };
        if let Some(writer) =
            slot.as_mut().and_then(|slot| slot.as_mut()).filter(|writer| writer.connection.is_autocommit())
        {
            let _ = self.clear_backlog(&mut writer.connection, wait);
        }
    }

    /// Empties the WAL if that needs no waiting, for a process that exits without dropping this store.
    pub fn checkpoint_before_exit(&self) {
        self.checkpoint_if_wal_unlinked();
        let _gate = FORK_LOCK.read();
        let Some(mut slot) = self.writer.try_lock().filter(|_| !self.connector.is_wal_empty()) else {
            return;
        };
        match slot.as_mut() {
            Some(writer) if writer.connection.is_autocommit() => {
                let _ = self.connector.empty_wal(&mut writer.connection, Duration::ZERO);
            }
            Some(_) => {}
            // Other programs have filled the WAL.
            None => {
                if let Ok(mut connection) = self.connector.writer().inspect_err(Error::log) {
                    let _ = self.connector.empty_wal(&mut connection, Duration::ZERO);
                }
            }
        }
    }

    /// Empties the WAL after this store's last write. SQLite would leave that to the other programs that have the token
    /// open, and those may never close it.
    pub(super) fn checkpoint_before_close(&self) {
        if let Some(writer) = self.writer.lock().as_mut()
            && !self.connector.is_wal_empty()
            && let Err(failure @ CheckpointFailure::Error(_)) =
                self.connector.empty_wal(&mut writer.connection, Duration::ZERO)
        {
            self.warn_of_incomplete_file(failure);
        }
    }

    fn clear_backlog(&self, connection: &mut Connection, wait: Duration) -> Result<(), CheckpointFailure> {
        if locked(&self.checkpoints).backlog == WalBacklog::None {
            return Ok(());
        }
        let emptied = self.connector.empty_wal(connection, wait);
        let mut state = locked(&self.checkpoints);
        state.was_blocked = emptied.is_err();
        if emptied.is_ok() {
            state.backlog = WalBacklog::None;
        }
        emptied
    }

    fn warn_of_incomplete_file(&self, failure: CheckpointFailure) {
        let cause = match failure {
            CheckpointFailure::InUse => return,
            CheckpointFailure::OlderReader => "another program is still reading an earlier state".to_owned(),
            CheckpointFailure::Error(error) => error.to_string(),
        };
        warn_once(format!(
            "{}: the latest changes are safe in its -wal file, but cannot be written to the file itself yet ({cause}): \
             copy only both files together",
            self.connector.resolved_path().display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_writes_after_a_pause_are_checkpointed() {
        let mut state = CheckpointState::new();
        let mut now = Instant::now();
        for _ in 0..3 {
            let due = (0..100).filter(|_| {
                now += IDLE_INTERVAL / 2;
                state.count_write(now)
            });
            assert!(due.eq(0..CHECKPOINTED_WRITES_PER_RUN));
            now += IDLE_INTERVAL;
        }
    }
}
