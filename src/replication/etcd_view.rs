//! This host's view of etcd: how far it has read, and what it has skipped.

use super::compaction::CompactionSchedule;
use super::directory::DirectoryProgress;
use super::epoch_conflict::EpochConflict;
use super::missed_changes::MissedChanges;
use super::restore_detection::EtcdWitness;
use super::wire::ValueRejection;
use std::collections::{BTreeMap, HashMap};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, ReplicationPosition, Store};

/// The name under which the token file stores [`EtcdView::has_skipped_values`].
pub(crate) const SKIPPED_VALUES_FLAG_NAME: &str = "left-out";

pub(crate) struct EtcdView {
    /// The etcd revision up to which this host has read all changes. The copy saved in the token file may lag behind.
    pub position: ReplicationPosition,
    /// The newest value that this host has seen in etcd, used to detect a restore from a snapshot. The copy saved in
    /// the token file may lag behind.
    pub newest: Option<EtcdWitness>,
    /// The modification revision of each record in etcd.
    pub(crate) record_revisions: HashMap<Id, i64>,
    /// `record_revisions` has every record that changed after this revision.
    pub(crate) tracked_since: i64,
    /// The host that has signed each member record and epoch record in etcd. Other hosts accept one only if they trust that
    /// signer, and no re-encryption replaces its signature.
    pub(crate) record_signers: BTreeMap<Id, Id>,
    /// The records that this host currently does not try to send. Either etcd has rejected them, or etcd holds a
    /// version that this host cannot verify yet. Each has the header of the version that was tried.
    pub(crate) unsendable: BTreeMap<Id, RecordHeader>,
    /// The records whose values in etcd were rejected because a removed host has signed them. The members sign them
    /// again when they re-encrypt them for the next epoch. Each has its revision.
    pub(crate) signed_by_removed: HashMap<Id, i64>,
    pub(crate) missed_changes: MissedChanges,
    /// The revision at which etcd has the tombstone of each removed member.
    removal_revisions: HashMap<Id, i64>,
    /// The revision of the epoch record that was read or written last.
    epoch_revision: i64,
    /// Whether a value from an unknown signer was skipped. If so, a full resync is done when a new member appears,
    /// because that member may be the signer.
    pub(crate) saw_unknown_signer: bool,
    /// Whether an etcd value was skipped because this host lacks the secret of its epoch (cluster key generation). If
    /// so, a full resync follows when that secret arrives.
    pub(crate) saw_unknown_epoch: bool,
    /// Whether an etcd value was skipped because of an unknown signer, an unknown cluster key, or a newer format. The
    /// token file stores this flag until the next full resync, because a later process may be able to accept the value.
    pub(crate) has_skipped_values: bool,
    pub(crate) needs_full_resync: bool,
    /// The number of a newer epoch (cluster key generation) whose secret this host has not received, if there is one.
    pub(crate) missing_epoch: Option<u32>,
    /// Whether an officer on another member has removed this host from the cluster.
    pub removed: bool,
    pub(crate) epoch_conflict: EpochConflict,
    /// Whether a managed etcd is so full that only urgent records are sent.
    pub(crate) takes_only_urgent_records: bool,
    pub(crate) compaction: CompactionSchedule,
    pub(crate) directory: DirectoryProgress,
}

impl EtcdView {
    pub(crate) fn new(store: &Store) -> Result<EtcdView> {
        Ok(EtcdView {
            position: store.position()?,
            newest: EtcdWitness::load(store)?,
            record_revisions: HashMap::new(),
            tracked_since: i64::MAX,
            record_signers: BTreeMap::new(),
            unsendable: BTreeMap::new(),
            signed_by_removed: HashMap::new(),
            missed_changes: MissedChanges::load(store)?,
            removal_revisions: HashMap::new(),
            epoch_revision: 0,
            saw_unknown_signer: false,
            saw_unknown_epoch: false,
            has_skipped_values: store.local_value(SKIPPED_VALUES_FLAG_NAME)?.is_some_and(|row| row == [1]),
            needs_full_resync: false,
            missing_epoch: None,
            removed: false,
            epoch_conflict: EpochConflict::load(store)?,
            takes_only_urgent_records: false,
            compaction: CompactionSchedule::default(),
            directory: DirectoryProgress::default(),
        })
    }

    /// Stores a fingerprint of this etcd value in `newest`, if its revision is the highest seen so far.
    pub(crate) fn update_newest(&mut self, key: &[u8], value: &[u8], revision: i64) {
        if self.newest.as_ref().is_none_or(|newest| newest.revision < revision) {
            self.newest = Some(EtcdWitness::new(key, value, revision));
        }
    }

    /// Notes who has signed this record's value in etcd.
    pub(crate) fn record_signer(&mut self, header: &RecordHeader, signer: Id) {
        if matches!(header.kind, RecordKind::Member | RecordKind::Epoch) {
            self.record_signers.insert(header.id, signer);
        }
    }

    /// Notes that etcd has this record at this revision.
    pub(crate) fn record_stored(&mut self, header: &RecordHeader, revision: i64) {
        if self.record_revisions.insert(header.id, revision).is_some() && header.kind == RecordKind::Epoch {
            // Signing an epoch's record again begins no epoch.
            return;
        }
        if header.is_tombstone_of(RecordKind::Member) {
            self.removal_revisions.insert(header.id, revision);
        } else if header.kind == RecordKind::Epoch {
            self.epoch_revision = revision;
        }
    }

    /// Returns whether a value at this revision was written before etcd had the removal of its signer, or no epoch has
    /// followed that removal yet.
    pub(crate) fn predates_removal(&self, signer: Id, revision: i64) -> bool {
        self.removal_revisions.get(&signer).is_none_or(|removal| revision.min(self.epoch_revision) < *removal)
    }

    /// Notes the reason why an etcd value was rejected, if that reason may go away, so that the value is read again
    /// later.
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
