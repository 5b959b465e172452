//! Which process of this host synchronises a token with the other members of its cluster.
//!
//! There is one at a time. It has a lock on a file beside the token's (`.sync-lock`), and writes its condition into
//! another one (`.sync`, a line of JSON). An agent, which synchronises for as long as it runs, has a second lock
//! (`.sync-agent`): other processes then leave the work to the agent. One more file (`.sync-request`) asks the process
//! that synchronises to read everything again.
//!
//! All of this is advice between processes of one host. Nothing secret is in these files, and whoever can write them
//! could also stop the synchronisation altogether.

use super::connection::io;
use super::draft::draft_of;
use super::new_file::make_file;
use super::process_lock::ProcessLock;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};

/// The condition of the process that synchronises the token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Condition {
    pub pid: u32,
    /// Whether etcd answers, and this host has read everything that was there.
    pub connected: bool,
    /// Not connected, but it was a moment ago, or etcd answers again: callers with a change wait for it.
    pub returning: bool,
    /// Why it is not connected, or what was noticed last, such as a refused record.
    pub last_error: String,
    /// What etcd's operator has to do before etcd is full.
    pub etcd_warnings: Vec<String>,
    /// How many records from etcd were refused since this process started.
    pub refused: u64,
    /// The etcd server that it is connected to, or was last.
    pub endpoint: String,
    /// While it reads: the number of records done, and of all records.
    pub reading: Option<(u64, u64)>,
    /// The name of the last request to read everything again that was carried out.
    pub resynced: String,
    /// The condition of the other hosts, as far as this process knows it.
    #[serde(rename = "peers")]
    pub members: Vec<SeenMember>,
}

/// What is known of another host. Times in seconds since 1970 by this host's clock, 0 for never.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenMember {
    /// The member's id.
    #[serde(rename = "peer")]
    pub id: String,
    /// When something new was last received from it.
    pub heard: u64,
    /// When it was last known to have everything that the others have.
    pub in_step: u64,
    pub standing: Standing,
    /// Since when it has this standing.
    pub since: u64,
}

/// The condition of another host, as seen from here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    InStep,
    /// It has not read, or not sent, everything.
    Behind,
    /// It reports that it has everything, and so does this host, but their state digests differ.
    Differs,
    /// It has sent nothing for so long that it must be cut off or switched off.
    Silent,
    /// It has never sent anything.
    Unheard,
}

/// The lock of the process that synchronises a token. Released when dropped, and by the kernel when the process ends.
pub struct SyncLock {
    _lock: ProcessLock,
    token: PathBuf,
}

/// The lock of this host's agent. Released like [`SyncLock`].
pub struct Agent(#[allow(dead_code)] ProcessLock);

/// The lock's file. Its time also signals that there are changes to send: see [`ring`].
pub fn lock_of(token: &Path) -> PathBuf {
    token.with_extension("sync-lock")
}

fn condition_of(token: &Path) -> PathBuf {
    token.with_extension("sync")
}

fn request_of(token: &Path) -> PathBuf {
    token.with_extension("sync-request")
}

/// Writes a file beside the token anew, whole.
fn put_in_place(token: &Path, path: &Path, text: &[u8]) -> Result<()> {
    let draft = draft_of(path);
    let written = make_file(&draft, 0o666, Some(token)).and_then(|mut file| file.write_all(text));
    let written = written.and_then(|()| std::fs::rename(&draft, path));
    written.map_err(|e| io(path, &e))
}

/// Asks the process that synchronises this token to read everything again. Gives the name of the request. When that is
/// done, [`Condition::resynced`] has this name.
pub fn ask_to_read_again(token: &Path) -> Result<String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let name = format!("{}-{}", std::process::id(), now.as_nanos());
    put_in_place(token, &request_of(token), name.as_bytes())?;
    Ok(name)
}

/// Signals to the process that synchronises the token that there are changes to send. This sets the time of the lock's
/// file, which that process watches. The token's own files are no such signal: they change before a commit can be seen,
/// and not after it.
pub fn ring(token: &Path) {
    use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    // If no process has ever synchronised this token, there is no such file.
    let _ = utimensat(CWD, lock_of(token), &times, AtFlags::empty());
}

impl SyncLock {
    /// `None` while somebody else has the lock.
    pub fn become_for(token: &Path) -> Result<Option<SyncLock>> {
        let Some(lock) = ProcessLock::take(&lock_of(token), token)? else { return Ok(None) };
        // A process that was killed may have left its condition, which is not true any more.
        let _ = std::fs::remove_file(condition_of(token));
        Ok(Some(SyncLock { _lock: lock, token: token.to_owned() }))
    }

    /// Writes the condition of this process, for others to read.
    pub fn tell(&self, condition: &Condition) -> Result<()> {
        let text = serde_json::to_vec(condition).map_err(|e| Error::GeneralError.because(e))?;
        let path = condition_of(&self.token);
        put_in_place(&self.token, &path, &text).inspect_err(|_| {
            // The former condition may not be true any more.
            let _ = std::fs::remove_file(&path);
        })
    }

    /// The name of the request to read everything again, if there is one. It stays until that is done.
    pub fn asked_to_read_again(&self) -> Option<String> {
        std::fs::read_to_string(request_of(&self.token)).ok()
    }

    /// Removes this request after it was carried out. A newer one stays.
    pub fn has_read_again(&self, request: &str) {
        if self.asked_to_read_again().is_some_and(|name| name == request) {
            let _ = std::fs::remove_file(request_of(&self.token));
        }
    }
}

impl Drop for SyncLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(condition_of(&self.token));
    }
}

impl Agent {
    /// `None` while another process is the agent.
    pub fn become_for(token: &Path) -> Result<Option<Agent>> {
        Ok(ProcessLock::take(&token.with_extension("sync-agent"), token)?.map(Agent))
    }
}

/// The process that is this host's agent, or is about to be.
pub fn agent(token: &Path) -> Option<u32> {
    ProcessLock::holder(&token.with_extension("sync-agent"))
}

/// The process that synchronises this token.
pub fn holder(token: &Path) -> Option<u32> {
    ProcessLock::holder(&lock_of(token))
}

/// The condition of the process that synchronises this token; `None` if there is none. If it has not written its
/// condition yet, it counts as not connected, without a reason.
pub fn condition(token: &Path) -> Option<Condition> {
    let pid = holder(token)?;
    let said = std::fs::read(condition_of(token)).ok();
    let said = said.and_then(|said| serde_json::from_slice(&said).ok());
    Some(said.unwrap_or(Condition { pid, ..Condition::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_one_at_a_time_and_it_is_heard() {
        let folder = tempfile::tempdir().unwrap();
        let token = folder.path().join("token.db");
        assert_eq!(condition(&token), None);
        std::fs::write(token.with_extension("sync"), "{\"connected\":true}").unwrap();
        let sync_lock = SyncLock::become_for(&token).unwrap().unwrap();
        assert!(SyncLock::become_for(&token).unwrap().is_none());
        let nothing = Condition { pid: std::process::id(), ..Condition::default() };
        assert_eq!(condition(&token), Some(nothing), "of one that was killed");
        let said = Condition { pid: 7, connected: true, ..Condition::default() };
        sync_lock.tell(&said).unwrap();
        assert_eq!(condition(&token), Some(said));
        assert_eq!(sync_lock.asked_to_read_again(), None);
        let name = ask_to_read_again(&token).unwrap();
        assert_eq!(sync_lock.asked_to_read_again(), Some(name));
        sync_lock.has_read_again("another");
        assert!(sync_lock.asked_to_read_again().is_some(), "until it is done");
        drop(sync_lock);
        assert_eq!(condition(&token), None);
        assert!(SyncLock::become_for(&token).unwrap().is_some());
    }

    #[test]
    fn there_is_one_agent() {
        let folder = tempfile::tempdir().unwrap();
        let token = folder.path().join("token.db");
        assert_eq!(agent(&token), None);
        let first = Agent::become_for(&token).unwrap().unwrap();
        assert_eq!(agent(&token), Some(std::process::id()));
        assert!(Agent::become_for(&token).unwrap().is_none());
        drop(first);
        assert_eq!(agent(&token), None);
    }
}
