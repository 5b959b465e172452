//! Recovery from a WAL (`-wal`) that was deleted or replaced while in use.
//!
//! Running processes continue with the WAL that they have open, and new processes join them (`vfs::common_log`). But if
//! the last of them is killed, the unlinked WAL is lost. Each write is therefore checkpointed into the token file
//! before it is acknowledged. Earlier writes are checkpointed as soon as a process notices the loss.

use super::connection::{GATE, truncate_log};
use super::{Store, vfs};
use rusqlite::Connection;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a write waits for readers of the WAL. `SHORT_READER_TIMEOUT` applies to periodic checks.
const READERS: Duration = Duration::from_secs(2);
const MOMENT: Duration = Duration::from_millis(20);

/// Returns whether [`Store::release_unlinked_wal`] has work to do for any token. Usually costs two directory lookups
/// per token.
pub fn holds_removed_log_alone() -> bool {
    let _gate = GATE.read();
    vfs::is_removed_and_held_alone(|_| true)
}

impl Store {
    /// Checkpoints and closes an unlinked WAL or WAL index that no other process uses. Needed in a non-dumpable
    /// process: others cannot open its descriptors through /proc, and would be locked out for as long as it runs.
    pub fn release_removed_log(&self) {
        // The read opens a connection that the checkpoint can use.
        if self.read_only() || self.data_version().is_err() {
            return;
        }
        let _gate = GATE.write();
        if !self.link.holds_removed_log_alone() {
            return;
        }
        self.save_log(READERS);
        let is_saved = |(name, log): (PathBuf, PathBuf)| {
            !name.exists() && fs::metadata(log).is_ok_and(|log| log.len() == 0)
        };
        if self.link.stray_log().is_none_or(is_saved) {
            vfs::revoke_descriptors();
        }
    }

    /// Checkpoints the WAL if it has been unlinked. The check costs one directory lookup.
    pub(super) fn keep_log(&self) {
        if self.has_stray_log() {
            let _gate = GATE.read();
            self.save_log(MOMENT);
        }
    }

    fn has_stray_log(&self) -> bool {
        let holds_something = |log: &Path| fs::metadata(log).is_ok_and(|log| log.len() > 0);
        !self.read_only() && self.link.stray_log().is_some_and(|(_, log)| holds_something(&log))
    }

    /// Checkpoints the unlinked WAL using whichever connection is open. The caller holds [`GATE`].
    fn save_log(&self, wait: Duration) {
        // A thread that is currently writing checkpoints the WAL itself when it commits.
        let Some(mut writer) = self.writer.try_lock() else { return };
        if let Some(writer) = writer.as_mut() {
            if writer.connection.is_autocommit() {
                self.save_log_by(&mut writer.connection, wait);
            }
            return;
        }
        drop(writer);
        if let Some(mut reader) = self.reader.try_lock()
            && let Some(reader) = reader.as_mut()
        {
            self.save_log_by(reader.connection_mut(), wait);
        }
    }

    /// Checkpoints an unlinked WAL, which would vanish when the last connection closes. The caller holds [`GATE`], or
    /// has exclusive use of the store.
    pub(super) fn save_log_at_end(&self) {
        if self.has_stray_log() {
            self.save_log(READERS);
        }
    }

    /// Checkpoints an unlinked WAL after a write, before the write is acknowledged.
    pub(super) fn save_change(&self, connection: &mut Connection) {
        self.save_log_by(connection, READERS);
    }

    /// Checkpoints an unlinked WAL into the token file. A power failure could interrupt this halfway, so a copy of the
    /// WAL is kept at its proper path meanwhile. The next process would then redo the checkpoint from that copy.
    fn save_log_by(&self, connection: &mut Connection, wait: Duration) {
        let Some((name, log)) = self.link.stray_log() else { return };
        static SAID: AtomicBool = AtomicBool::new(false);
        if !SAID.swap(true, Ordering::Relaxed) {
            log::warn!(
                "{} was removed or replaced while in use: nothing is lost, and each change is written directly to \
                 the token's file until all programs that use it have exited",
                name.display()
            );
        }
        let put = put_copy(&log, &name).inspect_err(|error| log::warn!("{}: {error}", name.display()));
        if truncate_log(connection, wait) && put.is_ok() {
            let _ = fs::remove_file(&name);
        }
    }
}

/// Copies a file atomically: the copy is synced before it is renamed to `name`.
fn put_copy(from: &Path, name: &Path) -> std::io::Result<()> {
    let draft = super::draft::draft_of(name);
    fs::copy(from, &draft)?;
    fs::File::open(&draft)?.sync_all()?;
    fs::rename(&draft, name)?;
    super::sync_folder(name)
}
