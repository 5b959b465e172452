//! The local replica: this host's replication state. `receive` applies other members' changes to it, `send` sends its
//! changes, and `catch_up` reads what it has missed.

use super::error::ReplicationError;
use super::etcd_view::{EtcdView, SKIPPED_VALUES_FLAG_NAME};
use super::membership::Membership;
use super::repair::Repairs;
use super::report::ReplicationReport;
use strongroom_base::error::Result;
use strongroom_store::ReplicationPosition;
use strongroom_token::Token;

pub(crate) struct Replica<'a> {
    pub member: Membership<'a>,
    pub etcd: EtcdView,
    pub report: ReplicationReport,
    pub repairs: Repairs,
}

impl<'a> Replica<'a> {
    /// Loads this host's replication state from the token file. Returns `ActionProhibited` if the token is not a member
    /// of a cluster, or this host was removed from it.
    pub(crate) fn new(token: &'a Token, prefix: &str) -> Result<Replica<'a>> {
        let member = Membership::new(token, prefix)?;
        Ok(Replica {
            etcd: EtcdView::new(&member.store)?,
            member,
            report: ReplicationReport::default(),
            repairs: Repairs::default(),
        })
    }

    /// Requests a full resync if the previous replicating process on this host skipped an etcd value. That process may
    /// have been an older release, or may have been killed before it could retry.
    pub(crate) fn resume_from_previous_process(&mut self) {
        // Create the file that reserves disk space for recording failed logins. The first login normally creates it,
        // but nobody may have logged in on this host yet.
        self.member.store.refill_disk_reserve();
        if self.etcd.has_skipped_values {
            self.request_full_resync("previously skipped records may be valid now");
        }
    }

    /// Requests a full resync, which will be logged with this reason.
    pub(crate) fn request_full_resync(&mut self, reason: impl Into<String>) {
        self.report.set_resync_reason(reason);
        self.etcd.needs_full_resync = true;
    }

    /// Stores the position up to which etcd has been read.
    pub(crate) fn save_position(&mut self, position: ReplicationPosition) -> Result<()> {
        if self.member.store.position()? != position {
            self.member.write(|change| {
                self.etcd.newest.as_ref().map_or(Ok(()), |newest| newest.save(change))?;
                change
                    .set_local_value(SKIPPED_VALUES_FLAG_NAME, &[u8::from(self.etcd.has_skipped_values)])?;
                change.set_replication_position(position)
            })?;
        }
        self.etcd.position = position;
        Ok(())
    }

    /// Stores the generation of the etcd with which this host has just caught up.
    pub(crate) fn save_generation(&self, generation: u64) -> Result<()> {
        if self.member.store.read_progress()?.generation == generation {
            return Ok(());
        }
        self.member.write(|change| change.set_generation(self.etcd.position.etcd_cluster_id, generation))
    }

    /// Returns why this host may lack changes although it has read all of etcd, as a clause.
    pub(crate) fn find_doubt(&self) -> Option<String> {
        let gap = "its etcd lacks revisions that other members have applied";
        self.describe_epoch_conflict()
            .or_else(|| self.report.metrics.has_revision_gap.then(|| gap.into()))
            .or_else(|| self.describe_missed_changes())
            .or_else(|| self.repairs.describe_doubt())
    }

    /// Fails if this host was removed from the cluster, or lacks the secret of the current epoch (cluster key
    /// generation).
    pub(crate) fn check_still_member_with_current_key(&self) -> std::result::Result<(), ReplicationError> {
        match self.etcd.missing_epoch {
            _ if self.etcd.removed => Err(ReplicationError::Removed),
            Some(number) => {
                Err(ReplicationError::WrongEpoch(number, self.member.store.ring().current_epoch()))
            }
            None => Ok(()),
        }
    }
}
