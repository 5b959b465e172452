//! The door to the package `strongroom-sync`, which synchronises tokens with the other members of their clusters. The
//! library itself knows nothing of etcd. Without that package, only an agent synchronises the tokens of this host.

use super::majority::{ByOthers, MajorityWriter};
use crate::token::Token;
use std::any::Any;
use std::sync::OnceLock;
use strongroom_model::config::SlotConfig;

/// Synchronises the tokens that this process uses, while no agent does.
pub trait ClusterSync: MajorityWriter {
    /// Starts a thread for a slot. Touches no file and waits for nothing.
    fn start(&self, _: &SlotConfig) {}

    /// Stops all threads of this process and waits for their end.
    fn stop(&self) {}

    /// Called before a fork. Returns the tokens of all threads, whose files must be closed, and a lock that must be held
    /// during the fork.
    fn before_fork(&self) -> (Vec<&'static Token>, Box<dyn Any>) {
        (Vec::new(), Box::new(()))
    }

    /// Called in a forked child, which has none of its parent's threads.
    fn forget_parents(&self) {}
}

impl ClusterSync for ByOthers {}

static CLUSTER_SYNC: OnceLock<&'static dyn ClusterSync> = OnceLock::new();

/// What `set_cluster_sync` was given, or else what leaves all work to the agent.
pub fn cluster_sync() -> &'static dyn ClusterSync {
    CLUSTER_SYNC.get().copied().unwrap_or(&ByOthers)
}

/// Must be called before this process uses a token. Later calls change nothing.
pub fn set_cluster_sync(cluster_sync: &'static dyn ClusterSync) {
    let _ = CLUSTER_SYNC.set(cluster_sync);
}
