//! The damage that is known in a token file, in a file next to it (`.damage`) that exists only while there is any.
//!
//! Whichever process meets damage adds it. The replicating process repairs what it finds here, and the service reports
//! it. The file is only a hint of where to look: no read or repair trusts it, and a lost update is made again by the next
//! read that fails.

use super::new_file::read_side_file;
use super::sync_lock::{notify_changes, write_atomically};
use super::sync_time::boot_clock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use strongroom_base::error::{Cause, Error};

const POLL_INTERVAL_MS: u64 = 25;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownDamage {
    /// The buckets of the state digest that have a damaged record.
    pub buckets: BTreeSet<u16>,
    /// Whether SQLite's pages are damaged, or one of the file's own rows such as `state`. No copy in etcd repairs that.
    pub file: bool,
    pub audit_log: bool,
}

impl KnownDamage {
    /// The names of the file's parts in statuses and metrics.
    pub const RECORDS: &str = "records";
    pub const FILE: &str = "file";
    pub const AUDIT_LOG: &str = "audit_log";

    pub fn read(token: &Path) -> KnownDamage {
        let text = read_side_file(&damage_path(token)).ok();
        text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// Changes what is known. A process that cannot write the file continues without it.
    pub fn update(token: &Path, change: impl FnOnce(&mut KnownDamage)) {
        let before = KnownDamage::read(token);
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return;
        }
        if after.is_empty() {
            let _ = std::fs::remove_file(damage_path(token));
        } else if let Ok(text) = serde_json::to_vec(&after) {
            let _ = write_atomically(token, &damage_path(token), &text);
        }
        notify_changes(token);
    }

    pub fn is_empty(&self) -> bool {
        !self.fails_calls() && !self.audit_log
    }

    /// Returns the name of each part, with whether it is damaged.
    pub fn parts(&self) -> [(&'static str, bool); 3] {
        [
            (Self::RECORDS, !self.buckets.is_empty()),
            (Self::FILE, self.file),
            (Self::AUDIT_LOG, self.audit_log),
        ]
    }

    /// Returns whether a program's call may fail because of it.
    pub fn fails_calls(&self) -> bool {
        !self.buckets.is_empty() || self.file
    }
}

fn damage_path(token: &Path) -> PathBuf {
    token.with_extension("damage")
}

/// Where the reads of an open token file note damage. It has no path for a backup, or a file that is being created.
#[derive(Default)]
pub(crate) struct DamageRecorder {
    token: OnceLock<PathBuf>,
    /// Until this millisecond of the boot clock, [`DamageRecorder::read_recent`] assumes that no record is damaged.
    sound_until: AtomicU64,
}

impl DamageRecorder {
    pub(crate) fn attach(&self, token: &Path) {
        let _ = self.token.set(token.to_owned());
    }

    pub(crate) fn read(&self) -> KnownDamage {
        self.token.get().map(|token| KnownDamage::read(token)).unwrap_or_default()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut KnownDamage)) {
        if let Some(token) = self.token.get() {
            KnownDamage::update(token, change);
            self.sound_until.store(0, Relaxed);
        }
    }

    /// Returns the damaged buckets for a frequent caller. It may miss what another process has only just noted.
    pub(crate) fn read_recent(&self) -> BTreeSet<u16> {
        let now = boot_clock().as_millis() as u64;
        if now < self.sound_until.load(Relaxed) {
            return BTreeSet::new();
        }
        let buckets = self.read().buckets;
        if buckets.is_empty() {
            self.sound_until.store(now + POLL_INTERVAL_MS, Relaxed);
        }
        buckets
    }

    pub(crate) fn note_bucket(&self, bucket: u16) {
        self.update(|damage| damage.buckets.extend([bucket]));
    }

    /// Call this with each error that leaves the store. Damage to a record was noted where it was found.
    #[cold]
    pub(crate) fn note_error(&self, error: &Error) {
        if error.is(Cause::DamagedFile) {
            self.update(|damage| damage.file = true);
        }
    }
}
