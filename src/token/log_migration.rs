//! Turns into marks what releases up to 0.4.0 recorded only in the audit log: locks, withdrawn trust and removed
//! approvers.

use crate::Token;
use crate::approvals::record_earlier_removal;
use crate::audit::Event;
use crate::audit_log::for_each_entry;
use crate::audit_log::history::{find_distrusted_keys, find_locked_users};
use crate::records::REGISTRY_ID;
use crate::records::marks::Mark;
use crate::transaction::WriteDurability;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_model::approval::Fingerprint;
use strongroom_store::{ReadRecords, RecordKind, Store};

/// Returns the approvers' keys that this host's log shows as removed or replaced.
pub(crate) fn find_removed_approvers(store: &Store) -> Result<BTreeSet<Fingerprint>> {
    let mut found = BTreeSet::new();
    for_each_entry(store, 1, &mut |_, entry| {
        let detail =
            if entry.event == Event::ApproverRemoved.name() { "fingerprint" } else { "former_fingerprint" };
        found.extend(entry.details.get(detail).and_then(|text| Fingerprint::parse(text)));
        true
    })?;
    Ok(found)
}

impl Token {
    /// Writes the marks that are missing. One that exists knows of other hosts too, so it stays as it is.
    pub(crate) fn mark_earlier_revocations(&self, store: &Store) -> Result<()> {
        let locks = find_locked_users(store, 1)?.into_iter().map(Mark::Lock);
        let marks: Vec<_> =
            locks.chain(find_distrusted_keys(store)?.into_iter().map(Mark::Distrust)).collect();
        self.mark_earlier_removals(store)?;
        self.write(store, WriteDurability::OnDisk, |change| {
            marks.iter().try_for_each(|mark| mark.raise(change, 1))
        })
    }

    /// The part of [`Token::mark_earlier_revocations`] that concerns approvers.
    pub(crate) fn mark_earlier_removals(&self, store: &Store) -> Result<()> {
        if store.load(RecordKind::Object, REGISTRY_ID)?.is_none() {
            return Ok(());
        }
        let removed = find_removed_approvers(store)?;
        self.write(store, WriteDurability::OnDisk, |change| {
            removed.iter().try_for_each(|key| record_earlier_removal(change, *key))
        })
    }
}
