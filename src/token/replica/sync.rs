//! The interface to the replication crate, which replicates tokens between cluster members. The token crate does not
//! depend on etcd. If no implementation is registered, only an agent replicates this host's tokens.

use super::majority::{AgentOnlyWriter, MajorityWriter};
use crate::Token;
use std::any::Any;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::config::SlotConfig;

/// Replicates the tokens that this process uses, if no replication agent (a separate process) is running on this host.
pub trait ClusterSync: MajorityWriter {
    /// Starts a replication thread for a slot. Does no file access and does not block.
    fn start(&self, _: &SlotConfig) {}

    /// Stops and joins all replication threads of this process.
    fn stop(&self) {}

    /// Prepares for a fork. Returns the tokens used by the replication threads, so that the caller can close their
    /// files, and a lock guard that must be held during the fork.
    fn before_fork(&self) -> (Vec<&'static Token>, Box<dyn Any>) {
        (Vec::new(), Box::new(()))
    }

    /// Resets the state in a forked child, which inherits none of its parent's threads.
    fn after_fork_in_child(&self) {}
}

impl ClusterSync for AgentOnlyWriter {}

static CLUSTER_SYNC: OnceLock<&'static dyn ClusterSync> = OnceLock::new();

/// Returns the implementation registered with `set_cluster_sync`, or a default that leaves all replication to the
/// agent.
pub fn cluster_sync() -> &'static dyn ClusterSync {
    CLUSTER_SYNC.get().copied().unwrap_or(&AgentOnlyWriter)
}

/// Registers the replication implementation. Must be called before this process uses a token. Later calls have no
/// effect.
pub fn set_cluster_sync(cluster_sync: &'static dyn ClusterSync) {
    let _ = CLUSTER_SYNC.set(cluster_sync);
}

/// How long a command waits for the other members to confirm its change. An older build confirms within a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

impl Token {
    /// Waits briefly until all other members have applied the changes made on this host so far, and returns the sorted
    /// names of those that have not confirmed them. Returns `None` if the token is not in a cluster.
    pub fn unconfirmed_members(&self) -> Result<Option<Vec<String>>> {
        let Some(own) = self.member_id()? else { return Ok(None) };
        let mut unconfirmed = self.members()?;
        unconfirmed.retain(|member| member.id != own);
        if let Some(cluster) = self.config.cluster.as_ref().filter(|_| !unconfirmed.is_empty()) {
            let until = Instant::now() + CONFIRMATION_TIMEOUT;
            // If this host cannot ask, for example because it was removed, no member has confirmed.
            let _ = self.majority_writer.await_confirmations(self, cluster, &mut unconfirmed, until);
        }
        let mut names: Vec<_> = unconfirmed.into_iter().map(|member| member.name).collect();
        names.sort();
        Ok(Some(names))
    }
}
