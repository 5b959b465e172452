//! Saves a log that has lost its name: `-wal` was removed or replaced while programs use it.
//!
//! These programs go on with the log that they have open, and new ones join them (`vfs::common_log`). But if the last
//! of them is killed, nobody can find this log any more. So each change is moved from it into the token's file before
//! it counts as done. Earlier changes are moved as soon as a program notices the loss.

use super::connection::{GATE, truncate_log};
use super::{Store, vfs};
use rusqlite::Connection;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a change waits for others that are reading from the log. `MOMENT` is for a program that only looks.
const READERS: Duration = Duration::from_secs(2);
const MOMENT: Duration = Duration::from_millis(20);

/// Whether [`Store::release_removed_log`] has something to do for any token. Usually costs two looks at each folder.
pub fn holds_removed_log_alone() -> bool {
    let _gate = GATE.read();
    vfs::is_removed_and_held_alone(|_| true)
}

impl Store {
    /// Saves and closes a removed log or index that no other process uses. For a process that is not dumpable: others
    /// cannot open its files through /proc, and would be refused for as long as it runs.
    pub fn release_removed_log(&self) {
        // The read opens a connection to save the log by.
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

    /// Checks whether the log still has its name, and saves it if not. Costs one look at the folder.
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

    /// Saves the log by whichever connection is open. The caller holds [`GATE`].
    fn save_log(&self, wait: Duration) {
        // A thread that is writing now saves the log itself at the end of its change.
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

    /// Saves the log before all connections are closed, because it could vanish with them. The caller holds [`GATE`],
    /// or is the only one that uses the store.
    pub(super) fn save_log_at_end(&self) {
        if self.has_stray_log() {
            self.save_log(READERS);
        }
    }

    /// Saves the log after a change, before the change counts as done.
    pub(super) fn save_change(&self, connection: &mut Connection) {
        self.save_log_by(connection, READERS);
    }

    /// Moves a log without a name into the token's file. A loss of power in the middle would leave half of it there. So
    /// for this moment a copy of the log lies in its place, from which the next program would repeat the move.
    fn save_log_by(&self, connection: &mut Connection, wait: Duration) {
        let Some((name, log)) = self.link.stray_log() else { return };
        static SAID: AtomicBool = AtomicBool::new(false);
        if !SAID.swap(true, Ordering::Relaxed) {
            log::warn!(
                "{} was removed or exchanged while programs use it: nothing is lost, and each change goes into the \
                 token's file at once until all of them have ended",
                name.display()
            );
        }
        let put = put_copy(&log, &name).inspect_err(|error| log::warn!("{}: {error}", name.display()));
        if truncate_log(connection, wait) && put.is_ok() {
            let _ = fs::remove_file(&name);
        }
    }
}

/// Copies a file and makes the copy durable before it gets its name.
fn put_copy(from: &Path, name: &Path) -> std::io::Result<()> {
    let draft = super::draft::draft_of(name);
    fs::copy(from, &draft)?;
    fs::File::open(&draft)?.sync_all()?;
    fs::rename(&draft, name)?;
    super::sync_folder(name)
}
