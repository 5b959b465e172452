//! Elects the one process on this host that replicates a token, and publishes its status.
//!
//! That process locks a file next to the token file (`.sync-lock`), and writes its status to another (`.sync`, one line
//! of JSON). An agent, which replicates for as long as it runs, holds a second lock (`.sync-agent`); other processes
//! then leave replication to it. A further file (`.sync-request`) requests a full resync.
//!
//! All of this is advisory coordination between local processes. The files hold no secrets, and anyone who can write to
//! them could stop replication anyway.

use super::connection::io_error;
use super::new_file::{create_file, open_side_file, read_side_file};
use super::process_lock::ProcessLock;
use super::temp_file::temp_path_for;
use crate::temp_file::Draft;
use serde::{Deserialize, Serialize};
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, Result};
use strongroom_base::released_words::ReleasedPhrase;
use strongroom_base::time::since_epoch;

/// The value of [`ReplicationStatus::last_error`] while the token's disk has no space.
pub const DISK_FULL_ERROR: &str = ReleasedPhrase::DiskFull.words();

/// The status of the process that replicates the token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationStatus {
    pub pid: u32,
    /// Whether etcd is reachable and this host has caught up with it.
    pub connected: bool,
    /// Whether the connection to etcd was lost only a moment ago, or is being re-established. While this is set,
    /// writers wait for the reconnection.
    pub returning: bool,
    /// The reason for being disconnected, or the most recent problem, such as a rejected record.
    pub last_error: String,
    /// Warnings that etcd is running out of storage, each with the action that its operator must take.
    pub etcd_warnings: Vec<String>,
    /// Whether the rest of a managed etcd is reserved for withdrawals and re-encryption.
    pub is_etcd_full: bool,
    /// Number of records from etcd that were rejected since this process started.
    pub refused: u64,
    /// The current or most recent etcd endpoint.
    pub endpoint: String,
    /// Progress while catching up: records processed, and the total.
    pub reading: Option<(u64, u64)>,
    /// The ID of the most recently completed request for a full resynchronisation with etcd.
    pub resynced: String,
    /// The status of the other hosts, as far as this process knows.
    #[serde(rename = "peers")]
    pub members: Vec<MemberSyncStatus>,
    /// Whether the process records when it was last in sync (`sync_time`). Build 02bb76b does not.
    pub records_sync_time: bool,
    /// Why this host's etcd may not have the cluster's newest state. The host is stale while this is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<String>,
}

/// The status of another cluster member. Times are Unix seconds by this host's clock; 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberSyncStatus {
    /// The member's id.
    #[serde(rename = "peer")]
    pub id: String,
    /// When new data was last received from the member.
    pub heard: u64,
    /// When the member was last known to be in sync.
    pub in_step: u64,
    pub standing: MemberSyncState,
    /// When the cluster member entered its current replication state, in Unix seconds.
    pub since: u64,
    /// When this host booted, by the member's clock. Adding this host's uptime gives the member's current time.
    pub boot_time: Option<u64>,
    /// When the member's digest was last compared with this host's.
    pub compared: u64,
    /// The timestamp in the member's last status, by the member's clock.
    pub status_time: Option<u64>,
    /// The version and the feature level in the member's last status. The version is empty for older builds.
    pub build: Option<(String, u32)>,
    /// Whether the member's last status names damage that can fail a call.
    pub is_damaged: bool,
}

/// The replication state of another member, as seen from this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberSyncState {
    /// The member has received and sent all changes, except perhaps those of the last few seconds.
    #[serde(rename = "in-step")]
    InSync,
    /// The member has not yet received or sent some older changes.
    Behind,
    /// The member and this host hold different records for the same etcd revision.
    Differs,
    /// The member has sent nothing for so long that it must be partitioned or down.
    Silent,
    /// The member has never sent anything.
    #[default]
    Unheard,
}

impl MemberSyncState {
    /// Returns whether the member has sent something lately.
    pub fn is_alive(self) -> bool {
        !matches!(self, MemberSyncState::Silent | MemberSyncState::Unheard)
    }
}

/// The lock held by the process that replicates a token. Released on drop, or by the kernel when the process exits.
pub struct SyncLock {
    lock: Option<ProcessLock>,
    token: PathBuf,
}

/// The lock held by this host's agent (the long-running replication daemon). It is released on drop, or when the
/// process exits.
pub struct AgentLock(#[allow(dead_code)] ProcessLock);

/// Returns the path of the lock file that the replicating process holds. Other processes touch this file to signal new
/// changes: see [`notify_changes`].
pub fn lock_path(token: &Path) -> PathBuf {
    token.with_extension("sync-lock")
}

fn status_path(token: &Path) -> PathBuf {
    token.with_extension("sync")
}

fn resync_request_path(token: &Path) -> PathBuf {
    token.with_extension("sync-request")
}

/// Atomically replaces a file next to the token file.
pub(super) fn write_atomically(token: &Path, path: &Path, text: &[u8]) -> Result<()> {
    let draft = Draft::beside(path);
    let written = create_file(&draft.0, 0o644, Some(token)).and_then(|mut file| file.write_all(text));
    // These files are written often, and need not survive a power failure.
    written.and_then(|()| std::fs::rename(&draft.0, path)).map_err(|e| io_error(path, &e))
}

/// Replaces the status in an existing file, which needs no free space. A reader may find it half written, and then
/// ignores it.
fn overwrite_status(path: &Path, status: &ReplicationStatus) -> std::io::Result<()> {
    let mut file = open_side_file(path, OpenOptions::new().write(true))?;
    let text = serde_json::to_vec(status)?;
    file.write_all(&text)?;
    file.set_len(text.len() as u64)
}

/// Requests a full resync from the replicating process, and returns the request id. [`ReplicationStatus::resynced`]
/// holds that id once the resync is complete.
pub fn request_resync(token: &Path) -> Result<String> {
    let now = since_epoch();
    let name = format!("{}-{}", std::process::id(), now.as_nanos());
    write_atomically(token, &resync_request_path(token), name.as_bytes())?;
    Ok(name)
}

/// Returns whether the latest resync request is still incomplete.
pub fn is_resync_pending(token: &Path) -> Result<bool> {
    let path = resync_request_path(token);
    path.try_exists().map_err(|e| io_error(&path, &e))
}

/// Notifies the replicating process of new changes by touching the lock file, which it watches. Watching the token's
/// own files would not work: they change before a commit becomes visible, not after.
pub fn notify_changes(token: &Path) {
    super::new_file::touch(&lock_path(token));
}

impl SyncLock {
    /// Tries to become the one process on this host that replicates the token. Returns `None` if the lock is already
    /// held.
    pub fn try_acquire(token: &Path) -> Result<Option<SyncLock>> {
        let Some(lock) = ProcessLock::try_acquire(&lock_path(token), token)? else { return Ok(None) };
        // Remove any status file that a killed replication process left behind.
        let _ = std::fs::remove_file(status_path(token));
        super::sync_time::protect_sync_time_file(token);
        super::sync_time::replace_future_revocation(token);
        Ok(Some(SyncLock { lock: Some(lock), token: token.to_owned() }))
    }

    /// Publishes this process's status for other processes to read. If that fails, they read that this process is
    /// disconnected, and why.
    pub fn publish_status(&self, status: &ReplicationStatus) -> Result<()> {
        let text = serde_json::to_vec(status).map_err(|e| Error::GeneralError.because(e))?;
        let path = status_path(&self.token);
        let written = write_atomically(&self.token, &path, &text).inspect_err(|error| {
            let reason = if *error == Error::DeviceMemory { DISK_FULL_ERROR } else { error.meaning() };
            let failed = ReplicationStatus {
                connected: false,
                returning: false,
                reading: None,
                last_error: reason.to_owned(),
                ..status.clone()
            };
            if overwrite_status(&path, &failed).is_err() {
                // Nobody must read the outdated status.
                let _ = std::fs::remove_file(&path);
            }
        });
        super::events::announce();
        written
    }

    /// Returns the id of the pending resync request, if any. It stays pending until it is completed, or replaced by another.
    pub fn pending_resync_request(&self) -> Option<String> {
        String::from_utf8(read_side_file(&resync_request_path(&self.token)).ok()?).ok()
    }

    /// Removes a completed resync request. A newer request is kept.
    pub fn complete_resync_request(&self, request: &str) {
        let is_completed = |file: &Path| read_side_file(file).is_ok_and(|name| name == request.as_bytes());
        let path = resync_request_path(&self.token);
        let removed = temp_path_for(&path);
        // Check again after the rename, because a request may have arrived just before it.
        if is_completed(&path) && std::fs::rename(&path, &removed).is_ok() {
            let _ = match is_completed(&removed) {
                true => std::fs::remove_file(&removed),
                false => std::fs::rename(&removed, &path),
            };
        }
    }
}

impl Drop for SyncLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(status_path(&self.token));
        // A waiting thread may now replicate its change itself.
        self.lock = None;
        super::events::announce();
    }
}

impl AgentLock {
    /// Tries to become this host's agent (the long-running replication daemon) for the token. Returns `None` if another
    /// process already is.
    pub fn try_acquire(token: &Path) -> Result<Option<AgentLock>> {
        Ok(ProcessLock::try_acquire(&token.with_extension("sync-agent"), token)?.map(AgentLock))
    }
}

/// Returns the PID of the agent (the long-running replication daemon) for this token, or `None` if none is running or
/// starting.
pub fn agent_pid(token: &Path) -> Option<u32> {
    ProcessLock::holder_pid(&token.with_extension("sync-agent"))
}

/// Returns the PID of the process that replicates this token.
pub fn holder_pid(token: &Path) -> Option<u32> {
    ProcessLock::holder_pid(&lock_path(token))
}

/// Returns the status of the replicating process, or `None` if there is no such process. A process that has not
/// published its status yet is reported as disconnected, with no error.
pub fn read_status(token: &Path) -> Option<ReplicationStatus> {
    let pid = holder_pid(token)?;
    let status = read_side_file(&status_path(token)).ok();
    let status = status.and_then(|status| serde_json::from_slice(&status).ok());
    Some(status.unwrap_or(ReplicationStatus { pid, ..ReplicationStatus::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_lock_is_exclusive_and_publishes_status() {
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token.db");
        assert_eq!(read_status(&token), None);
        std::fs::write(token.with_extension("sync"), "{\"connected\":true}").unwrap();
        let sync_lock = SyncLock::try_acquire(&token).unwrap().unwrap();
        assert!(SyncLock::try_acquire(&token).unwrap().is_none());
        let nothing = ReplicationStatus { pid: std::process::id(), ..ReplicationStatus::default() };
        assert_eq!(read_status(&token), Some(nothing), "of one that was killed");
        let status = ReplicationStatus { pid: 7, connected: true, ..ReplicationStatus::default() };
        sync_lock.publish_status(&status).unwrap();
        assert_eq!(read_status(&token), Some(status));
        assert_eq!(sync_lock.pending_resync_request(), None);
        let name = request_resync(&token).unwrap();
        assert_eq!(sync_lock.pending_resync_request(), Some(name));
        sync_lock.complete_resync_request("another");
        assert!(sync_lock.pending_resync_request().is_some(), "until it is done");
        drop(sync_lock);
        assert_eq!(read_status(&token), None);
        assert!(SyncLock::try_acquire(&token).unwrap().is_some());
    }

    #[test]
    fn status_gives_a_reason_if_no_new_file_can_be_created() {
        let directory = tempfile::tempdir().unwrap();
        // With this name, that of a temporary file is too long.
        let token = directory.path().join("t".repeat(245));
        let sync_lock = SyncLock::try_acquire(&token).unwrap().unwrap();
        std::fs::write(status_path(&token), format!("{{\"connected\":true}}{:2000}", "")).unwrap();
        let status = ReplicationStatus { connected: true, ..ReplicationStatus::default() };
        assert!(sync_lock.publish_status(&status).is_err());
        assert!(read_status(&token).is_some_and(|now| !now.connected && !now.last_error.is_empty()));
    }

    #[test]
    fn agent_lock_is_exclusive() {
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token.db");
        assert_eq!(agent_pid(&token), None);
        let first = AgentLock::try_acquire(&token).unwrap().unwrap();
        assert_eq!(agent_pid(&token), Some(std::process::id()));
        assert!(AgentLock::try_acquire(&token).unwrap().is_none());
        drop(first);
        assert_eq!(agent_pid(&token), None);
    }
}
