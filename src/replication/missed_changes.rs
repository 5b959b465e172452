//! Tracks the changes that a host, since removed, made while this one was away.
//!
//! Their signatures no longer count, so this host is stale until a member has signed them again. One that no member has
//! read never arrives, so the wait also ends when this host has the same records as all others.

use super::replica::Replica;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, Store};

/// The row of the token file that holds the records' ids. The evidence in etcd is overwritten.
const ROW_NAME: &str = "missed-changes";

#[derive(Default)]
pub(crate) struct MissedChanges {
    pub records: BTreeSet<Id>,
    /// The members whose records have been found equal since.
    pub equal_members: BTreeSet<Id>,
    is_stored: bool,
}

impl MissedChanges {
    pub(crate) fn load(store: &Store) -> Result<MissedChanges> {
        let row = store.local_value(ROW_NAME)?.unwrap_or_default();
        let records = row.as_chunks().0.iter().copied().map(Id).collect();
        Ok(MissedChanges { records, equal_members: BTreeSet::new(), is_stored: !row.is_empty() })
    }
}

impl Replica<'_> {
    /// Stores which values of removed hosts are newer than the revision at which this host last read etcd.
    pub(crate) fn record_missed_changes(&mut self, last_read: i64) -> Result<()> {
        let new = self.etcd.signed_by_removed.iter().filter(|(_, revision)| **revision > last_read);
        let new: Vec<Id> = new.map(|(id, _)| *id).collect();
        if new.is_empty() {
            return Ok(());
        }
        let missed = &mut self.etcd.missed_changes;
        missed.records.extend(new);
        missed.equal_members.clear();
        missed.is_stored = true;
        let row: Vec<u8> = missed.records.iter().flat_map(|id| id.0).collect();
        self.member.write(|change| change.set_local_value(ROW_NAME, &row))
    }

    pub(crate) fn forget_settled_changes(&mut self) -> Result<()> {
        if self.etcd.missed_changes.is_stored && self.describe_missed_changes().is_none() {
            self.member.write(|change| change.set_local_value(ROW_NAME, &[]))?;
            self.etcd.missed_changes = MissedChanges::default();
        }
        Ok(())
    }

    /// Returns why missed changes keep this host stale, as a clause.
    pub(crate) fn describe_missed_changes(&self) -> Option<String> {
        let MissedChanges { records, equal_members, .. } = &self.etcd.missed_changes;
        let may_have_them = |member: &Id| *member != self.member.signer.id && !equal_members.contains(member);
        (!records.is_empty() && self.member.signers.keys().any(may_have_them)).then(|| {
            "it has missed changes of a removed host, and waits for the other members; start those, or remove the lost ones"
                .into()
        })
    }
}
