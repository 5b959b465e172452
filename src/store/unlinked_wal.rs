//! Recovery from a WAL (`-wal`) that was deleted or replaced while in use.
//!
//! Running processes continue with the WAL that they have open, and new processes join them (`vfs::shared_wal`). But if
//! the last of them is killed, the unlinked WAL is lost. Each write is therefore checkpointed into the token file
//! before it is acknowledged. Earlier writes are checkpointed as soon as a process notices the loss.

use super::connection::{FORK_LOCK, truncate_wal};
use super::{Draft, Store, vfs};
use rusqlite::Connection;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use strongroom_base::error::Error;

/// How long to wait for readers when checkpointing a WAL file that was deleted while in use. Periodic checks use the
/// shorter `PERIODIC_CHECKPOINT_READER_TIMEOUT`.
const CHECKPOINT_READER_TIMEOUT: Duration = Duration::from_secs(2);
const PERIODIC_CHECKPOINT_READER_TIMEOUT: Duration = Duration::from_millis(20);

/// Returns whether this process alone still uses a deleted WAL or WAL index of any token. If so, the caller should call
/// [`Store::release_unlinked_wal`]. Usually costs two directory lookups per token.
pub fn is_sole_user_of_unlinked_wal() -> bool {
    let _gate = FORK_LOCK.read();
    vfs::is_only_user_of_unlinked_wal(|_| true)
}

impl Store {
    /// Checkpoints and closes a deleted WAL or WAL index that only this process still uses. A non-dumpable process must
    /// call this: other processes cannot reach its deleted files through `/proc`, and so cannot open the token until it
    /// closes them.
    pub fn release_unlinked_wal(&self) {
        // `data_version` is called for its side effect: it opens a read connection that the checkpoint can use.
        if self.read_only() || self.data_version().inspect_err(Error::log).is_err() {
            return;
        }
        let _gate = FORK_LOCK.write();
        if !self.connector.is_sole_user_of_unlinked_wal() {
            return;
        }
        self.checkpoint_unlinked_wal(CHECKPOINT_READER_TIMEOUT);
        let is_saved = |(name, log): (PathBuf, PathBuf)| {
            !name.exists() && fs::metadata(log).is_ok_and(|log| log.len() == 0)
        };
        if self.connector.unlinked_wal().is_none_or(is_saved) {
            vfs::revoke_descriptors();
        }
    }

    /// Checkpoints the WAL if it has been unlinked. The check costs one directory lookup.
    pub(super) fn checkpoint_if_wal_unlinked(&self) {
        if self.has_unlinked_wal() {
            let _gate = FORK_LOCK.read();
            self.checkpoint_unlinked_wal(PERIODIC_CHECKPOINT_READER_TIMEOUT);
        }
    }

    fn has_unlinked_wal(&self) -> bool {
        let is_nonempty = |log: &Path| fs::metadata(log).is_ok_and(|log| log.len() > 0);
        !self.read_only() && self.connector.unlinked_wal().is_some_and(|(_, log)| is_nonempty(&log))
    }

    /// Checkpoints the unlinked WAL using whichever connection is open. The caller holds [`FORK_LOCK`].
    fn checkpoint_unlinked_wal(&self, wait: Duration) {
        // Skip the checkpoint if another thread is writing, because that thread checkpoints the deleted WAL when it
        // commits.
        let Some(mut writer) = self.writer.try_lock() else { return };
        if let Some(writer) = writer.as_mut() {
            if writer.connection.is_autocommit() {
                self.checkpoint_unlinked_wal_with(&mut writer.connection, wait);
            }
            return;
        }
        drop(writer);
        if let Some(mut reader) = self.reader.try_lock()
            && let Some(reader) = reader.as_mut()
        {
            self.checkpoint_unlinked_wal_with(reader.connection_mut(), wait);
        }
    }

    /// Checkpoints an unlinked WAL, which would vanish when the last connection closes. The caller holds [`FORK_LOCK`], or
    /// has exclusive use of the store.
    pub(super) fn checkpoint_unlinked_wal_before_close(&self) {
        if self.has_unlinked_wal() {
            self.checkpoint_unlinked_wal(CHECKPOINT_READER_TIMEOUT);
        }
    }

    /// Checkpoints an unlinked WAL after a write, before the write is acknowledged.
    pub(super) fn checkpoint_unlinked_wal_after_write(&self, connection: &mut Connection) {
        self.checkpoint_unlinked_wal_with(connection, CHECKPOINT_READER_TIMEOUT);
    }

    /// Checkpoints a deleted WAL into the token file. For crash safety, the WAL is first copied back to its normal
    /// path, so that SQLite can recover after a power failure. The copy is removed afterwards.
    fn checkpoint_unlinked_wal_with(&self, connection: &mut Connection, wait: Duration) {
        let Some((name, log)) = self.connector.unlinked_wal() else { return };
        static WARNING_LOGGED: AtomicBool = AtomicBool::new(false);
        if !WARNING_LOGGED.swap(true, Ordering::Relaxed) {
            log::warn!(
                "{} was removed or replaced while in use: nothing is lost, and each change is written directly to \
                 the token's file until all programs that use it have exited",
                name.display()
            );
        }
        let copied = fs::File::open(&log)
            .and_then(|wal| Draft::copy_of(&wal, self.connector.resolved_path())?.replace(&name))
            .inspect_err(|error| log::warn!("{}: {error}", name.display()));
        if truncate_wal(connection, wait).is_ok() && copied.is_ok() {
            let _ = fs::remove_file(&name);
        }
    }
}
