//! This host's view of etcd: how far it has read, and what it has skipped.

use super::compaction::CompactionSchedule;
use super::restore_detection::EtcdWitness;
use super::wire::ValueRejection;
use std::collections::{BTreeMap, HashMap, HashSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_token::store::{ReplicationPosition, Store};

pub(crate) struct EtcdView {
    /// Everything up to this position has been read. The token file may still store an earlier position.
    pub position: ReplicationPosition,
    /// The newest value that etcd is known to have. The token file may still store an older one.
    pub newest: Option<EtcdWitness>,
    /// The modification revision of each record in etcd.
    pub(crate) record_revisions: HashMap<Id, i64>,
    /// For each member, the signer of its record in etcd. A host that does not know the signer cannot accept the
    /// member.
    pub(crate) member_record_signers: BTreeMap<Id, Id>,
    /// Records that are not sent, because etcd rejects them or has a value for them that this host cannot validate yet.
    pub(crate) unsendable: HashSet<Id>,
    /// Whether a value from an unknown signer was skipped. If so, a full resync is done when a new member appears,
    /// because that member may be the signer.
    pub(crate) saw_unknown_signer: bool,
    /// A value of an unknown epoch was skipped. When the epoch's secret arrives, a full resync follows.
    pub(crate) saw_unknown_epoch: bool,
    /// Whether a value was skipped because its signer or epoch is unknown, or because its format is from a newer
    /// version. The token file stores this flag until the next full resync, since another process may be able to accept
    /// the value.
    pub(crate) has_skipped_values: bool,
    pub(crate) needs_full_resync: bool,
    /// A later epoch whose secret this host has not received.
    pub(crate) missing_epoch: Option<u32>,
    /// Whether an officer on another member has removed this host from the cluster.
    pub removed: bool,
    pub(crate) compaction: CompactionSchedule,
}

impl EtcdView {
    pub(crate) fn new(store: &Store) -> Result<EtcdView> {
        Ok(EtcdView {
            position: store.position()?,
            newest: EtcdWitness::load(store)?,
            record_revisions: HashMap::new(),
            member_record_signers: BTreeMap::new(),
            unsendable: HashSet::new(),
            saw_unknown_signer: false,
            saw_unknown_epoch: false,
            has_skipped_values: false,
            needs_full_resync: false,
            missing_epoch: None,
            removed: false,
            compaction: CompactionSchedule::default(),
        })
    }

    /// Remembers a value in etcd, if it is the newest seen so far.
    pub(crate) fn update_newest(&mut self, key: &[u8], value: &[u8], revision: i64) {
        if self.newest.as_ref().is_none_or(|newest| newest.revision < revision) {
            self.newest = Some(EtcdWitness::new(key, value, revision));
        }
    }

    /// Records that a value was rejected, if it may become acceptable later.
    pub(crate) fn record_rejection(&mut self, refusal: &ValueRejection) {
        self.saw_unknown_signer |= matches!(refusal, ValueRejection::UnknownSigner(_));
        self.has_skipped_values |= matches!(
            refusal,
            ValueRejection::UnknownSigner(_) | ValueRejection::UnknownEpoch(_) | ValueRejection::NewerFormat
        );
        if let ValueRejection::UnknownEpoch(epoch) = refusal {
            self.saw_unknown_epoch = true;
            self.missing_epoch = self.missing_epoch.max(Some(*epoch));
        }
    }
}
