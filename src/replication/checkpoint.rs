//! Computes this host's digest as of a recent etcd revision.
//!
//! While hosts keep writing, no two files hold the same records at the same moment, so their current digests say
//! nothing. Their digests at one revision must be equal, however. To get there, a host takes the records out of its
//! digest that it has not sent yet, or that changed after the revision. It puts back the versions that etcd had at that
//! revision. The cost depends on the number of those records, not on the size of the token.

use super::etcd_client::EtcdClient;
use super::replica::Replica;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use strongroom_base::format::hex;
use strongroom_model::Id;

/// The time after which a checkpoint, or all comparisons that are due, are abandoned. Replication pauses meanwhile, so on a
/// slow link a host with a long outbox would otherwise hardly send it, and stay stale.
pub(crate) const MAX_DIGEST_TIME: Duration = Duration::from_millis(500);
/// The maximum number of records that are rolled back. It bounds the work in the token file, which cannot be interrupted.
const MAX_ROLLED_BACK_RECORDS: usize = 16_384;
/// The same during re-encryption, which keeps thousands of records in transit.
const MAX_ROLLED_BACK_WHILE_REENCRYPTING: usize = 256;
/// The number of records that one request reads from etcd, whose default limit is 128 operations.
const READ_BATCH_RECORDS: usize = 64;
/// A computation is followed by a pause this many times as long, which leaves most of the time to replication.
const PAUSE_FACTOR: u32 = 50;

/// The digest of a host's records as of an etcd revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkpoint {
    pub revision: i64,
    pub digest: String,
}

/// Formats the root of the state digest as a status has it.
pub(crate) fn format_digest(root: &[u8; 32]) -> String {
    hex(&root[..8])
}

/// Returns how long to wait after computing a digest took this long.
pub(crate) fn pause_after(took: Duration, limit: Duration) -> Duration {
    (took * PAUSE_FACTOR).min(limit)
}

impl Replica<'_> {
    /// Returns this host's digest as of `revision`, up to which it must have applied all changes.
    ///
    /// Returns `None` if that cannot be computed now: too much has changed since to read it by `deadline`, etcd has compacted
    /// the revision, or an old value is no longer readable. Errors have the same result, because monitoring must not stop
    /// replication. One request is made even after the deadline, so that one slow comparison does not prevent the next.
    pub(crate) async fn digest_at(
        &self,
        client: &mut EtcdClient,
        revision: i64,
        deadline: Instant,
    ) -> Option<String> {
        // To etcd, revision 0 means the current one.
        if revision < self.etcd.tracked_since.max(1) || self.etcd.needs_full_resync {
            return None;
        }
        let (store, changed) = (&self.member.store, self.records_changed_after(revision));
        let is_reencrypting = store.ring().epochs.len() > 1;
        let limit =
            if is_reencrypting { MAX_ROLLED_BACK_WHILE_REENCRYPTING } else { MAX_ROLLED_BACK_RECORDS };
        let snapshot = store.digest_without(&changed, limit);
        let mut snapshot = snapshot.ok()??;
        for (index, headers) in snapshot.removed_records().to_vec().chunks(READ_BATCH_RECORDS).enumerate() {
            if index > 0 && Instant::now() >= deadline {
                return None;
            }
            let keys = headers.iter().map(|header| self.member.etcd_keys.key_for_header(header)).collect();
            for old in client.get_all_at_revision(keys, revision).await.ok()? {
                let row = self.member.unpack_record(&old.key, &old.value).ok()?;
                snapshot.insert(store, &row).ok()?.then_some(())?;
            }
        }
        Some(format_digest(&snapshot.root(store)))
    }

    fn records_changed_after(&self, revision: i64) -> Vec<Id> {
        if self.report.metrics.newest_revision <= revision {
            return Vec::new();
        }
        let changed = self.etcd.record_revisions.iter().filter(|(_, changed)| **changed > revision);
        changed.map(|(id, _)| *id).take(MAX_ROLLED_BACK_RECORDS + 1).collect()
    }
}
