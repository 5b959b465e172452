//! Finds a voter that applies no entries. It answers requests for its status from memory, and may still claim to lead.

use std::time::{Duration, Instant};
use strongroom_replication::etcd_client::{EtcdClient, StatusResponse};

/// How long a voter may apply nothing before it must prove that there is nothing to apply, and how long that may take.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct ProgressCheck {
    /// The last applied entry, and when the voter was last known to keep up.
    confirmed: Option<(u64, Instant)>,
}

impl ProgressCheck {
    /// Returns whether the voter knows a leader, but is stuck. An election also fails a read, so one is not enough.
    pub(super) async fn is_stalled(&mut self, client: &mut EtcdClient, status: &StatusResponse) -> bool {
        let index = status.raft_applied_index;
        self.confirmed.take_if(|(earlier, _)| *earlier != index || status.leader == 0 || status.is_learner);
        let (_, since) = self.confirmed.get_or_insert((index, Instant::now()));
        let quiet = since.elapsed();
        if quiet < QUIET_PERIOD {
            return false;
        }
        // A linearisable read waits until the voter has applied all committed entries.
        if let Ok(Ok(_)) = tokio::time::timeout(QUIET_PERIOD, client.read_revision(b"progress")).await {
            *since = Instant::now();
            return false;
        }
        quiet >= 2 * QUIET_PERIOD
    }
}
