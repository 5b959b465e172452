//! Detects when any process on this host commits a change that must be replicated.
//!
//! The writer touches the replication lock file (`store::sync_lock::notify_changes`), and inotify reports that, so
//! writers need not know which process is watching. The changes themselves are in the outbox (the database's queue of
//! unsent changes). If no inotify instance is available, the outbox is polled every second.

use rustix::fs::inotify;
use std::io::{ErrorKind, Result};
use std::path::Path;
use std::time::Duration;
use strongroom_base::descriptors::{DescriptorRegistration, avoid_standard_streams};
use strongroom_store::sync_lock;
use tokio::net::unix::pipe::Receiver;

/// How often the queue of unsent changes is polled if inotify is unavailable.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for local commits. Contains `None` if no inotify instance is available.
pub(crate) struct CommitWatch(Option<InotifyWatch>);

/// An inotify instance that watches the token's replication lock file. The field order matters: `_registration` must be
/// dropped before `events` closes the file descriptor.
struct InotifyWatch {
    _registration: DescriptorRegistration,
    events: Receiver,
}

impl InotifyWatch {
    fn new(path: &Path) -> Result<InotifyWatch> {
        let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        let events = avoid_standard_streams(events)?;
        inotify::add_watch(&events, sync_lock::lock_path(path), inotify::WatchFlags::ATTRIB)?;
        let _registration = DescriptorRegistration::register(&events)?;
        // An inotify descriptor is not a pipe, but tokio's pipe reader can read it.
        Ok(InotifyWatch { _registration, events: Receiver::from_owned_fd_unchecked(events)? })
    }
}

impl CommitWatch {
    /// Watches for commits to the token file at `path`, which this process replicates. Must be called inside a tokio
    /// runtime.
    pub(crate) fn new(path: &Path) -> CommitWatch {
        let watch = InotifyWatch::new(path).inspect_err(|error| {
            log::warn!(
                "cluster: inotify is unavailable ({error}): polling for local changes every second; raise \
                 fs.inotify.max_user_instances or max_user_watches"
            );
        });
        CommitWatch(watch.ok())
    }

    /// Waits until something has been committed since the last call.
    pub(crate) async fn wait_for_commit(&self) {
        let Some(InotifyWatch { events: watch, .. }) = &self.0 else {
            return tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut events = [0; 4096];
        loop {
            if watch.readable().await.is_err() {
                return;
            }
            match watch.try_read(&mut events) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                _ => break,
            }
        }
        // The caller handles all commits so far at once, so discard the remaining events.
        while watch.try_read(&mut events).is_ok_and(|length| length > 0) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn commits_are_coalesced_and_other_writes_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token.db");
        let _sync_lock = sync_lock::SyncLock::try_acquire(&token).unwrap().unwrap();
        crate::block_on(async {
            let watch = CommitWatch::new(&token);
            let notified = |limit| tokio::time::timeout(limit, watch.wait_for_commit());
            std::fs::write(&token, "anything").unwrap();
            assert!(notified(Duration::from_millis(20)).await.is_err());
            sync_lock::notify_changes(&token);
            sync_lock::notify_changes(&token);
            notified(Duration::from_secs(10)).await.unwrap();
            assert!(notified(Duration::from_millis(20)).await.is_err());
        })
        .unwrap();
    }
}
