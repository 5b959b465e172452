//! Tracks an epoch that has begun twice, as after a revert or a restore of etcd.
//!
//! The hosts then have two secrets for one number, and cannot read each other's values. The evidence is a value that a
//! member has signed for an epoch whose secret does not decrypt it. The host is stale from then on, until a later epoch
//! has begun and it has the same records as that member.

use super::etcd_messages::KeyValue;
use super::replica::Replica;
use super::wire::{self, ValueRejection};
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::{ReadRecords, Store};

/// The row of the token file that holds the epoch (u32 LE) and the members' ids. The evidence in etcd is overwritten.
const ROW_NAME: &str = "epoch-conflict";

#[derive(Default, PartialEq, Eq)]
pub(crate) struct EpochConflict {
    /// The latest epoch that has two secrets, or 0.
    pub epoch: u32,
    /// The members that had the other secret, and whose records have not been found equal since.
    pub members: BTreeSet<Id>,
}

impl EpochConflict {
    pub(crate) fn load(store: &Store) -> Result<EpochConflict> {
        let row = store.local_value(ROW_NAME)?.unwrap_or_default();
        let Some((epoch, members)) = row.split_first_chunk() else { return Ok(EpochConflict::default()) };
        let members = members.as_chunks().0.iter().copied().map(Id).collect();
        Ok(EpochConflict { epoch: u32::from_le_bytes(*epoch), members })
    }
}

impl Replica<'_> {
    pub(crate) fn save_epoch_conflict(&self) -> Result<()> {
        let conflict = &self.etcd.epoch_conflict;
        if conflict.epoch == 0 || *conflict == EpochConflict::load(&self.member.store)? {
            return Ok(());
        }
        let members = conflict.members.iter().flat_map(|member| member.0);
        let row = Vec::from_iter(conflict.epoch.to_le_bytes().into_iter().chain(members));
        self.member.write(|change| change.set_local_value(ROW_NAME, &row))
    }

    /// Returns whether the current epoch has two secrets.
    pub(crate) fn has_epoch_conflict(&self) -> bool {
        self.etcd.epoch_conflict.epoch == self.member.store.ring().current_epoch()
    }

    pub(crate) fn record_epoch_conflict(&mut self, epoch: u32, signer: Id) {
        let conflict = &mut self.etcd.epoch_conflict;
        if epoch > conflict.epoch {
            log::warn!("cluster: epoch {epoch} has begun twice, and member {signer} has its other secret");
            conflict.epoch = epoch;
        }
        if signer != self.member.signer.id {
            conflict.members.insert(signer);
        }
    }

    /// Examines a status that this host cannot read. It may be all that its member has written.
    pub(crate) fn check_status_for_epoch_conflict(&mut self, status: &KeyValue) {
        let read =
            wire::verify_and_decrypt(&self.member.store, &self.member.signers, &status.key, &status.value);
        if let Err(ValueRejection::ConflictingEpoch { epoch, signer }) = read {
            self.record_epoch_conflict(epoch, signer);
        }
    }

    /// Returns why a conflict keeps this host stale, as a clause.
    pub(crate) fn describe_epoch_conflict(&self) -> Option<String> {
        let EpochConflict { epoch, members } = &self.etcd.epoch_conflict;
        if self.has_epoch_conflict() {
            return Some(format!(
                "epoch {epoch} has begun twice; if this lasts, check that `strongroom cluster list` shows no host that was \
                 removed, and run `strongroom cluster rotate`"
            ));
        }
        let awaited = members.iter().find(|member| self.member.signers.contains_key(member))?;
        let awaited = self
            .member
            .token
            .members()
            .inspect_err(Error::log)
            .into_iter()
            .flatten()
            .find(|member| member.id == *awaited);
        let name = awaited.map(|member| member.name).unwrap_or_default();
        Some(format!(
            "it is waiting for the records that {name} wrote in epoch {epoch}; only if that host is lost for good, run \
             `strongroom cluster remove {name}`"
        ))
    }
}
