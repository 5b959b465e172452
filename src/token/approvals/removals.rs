//! The keys of approvers who were removed. A removal is final, and no closed key can prevent it.
//!
//! A closed key that has too few registered approvers accepts the keys that were removed last, as many as it needs.
//! Otherwise one officer could destroy it by removing its approvers. Removing more never brings back an earlier one.

use super::Registry;
use crate::records::marks::Mark;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::approval::{ApproverKey, Fingerprint};
use strongroom_model::object::closed::Dealing;
use strongroom_store::{ReadRecords, WriteTransaction};

/// The position in the order of removals of a key that a release without marks has removed.
pub(crate) const EARLIEST_REMOVAL: u64 = 1;

/// Marks a key that the audit log shows as removed, unless it is registered again.
pub(crate) fn record_earlier_removal(change: &mut WriteTransaction<'_>, key: Fingerprint) -> Result<()> {
    if Registry::load(change)?.approvers.iter().any(|approver| approver.key.fingerprint() == key) {
        return Ok(());
    }
    Mark::RemovedApprover(&key.0).raise(change, EARLIEST_REMOVAL)
}

/// Returns the removed keys that the closed key `id` cannot spare. After `emergency readmit`, those are all.
pub(crate) fn find_indispensable(
    records: &impl ReadRecords,
    id: Id,
    Dealing { approvers, generation, .. }: &Dealing,
) -> Result<Vec<ApproverKey>> {
    let (registry, mut removed) = (Registry::load(records)?, Vec::new());
    let unregistered: Vec<_> =
        approvers.keys().iter().filter(|key| registry.with_key(key).is_none()).collect();
    if Mark::Readmitted(id).read(records)? == u64::from(*generation) + 1 {
        return Ok(unregistered.into_iter().cloned().collect());
    }
    let lacking = approvers.needs().saturating_sub(approvers.keys().len() - unregistered.len());
    for key in unregistered {
        let position = Mark::RemovedApprover(&key.fingerprint().0).read(records)?;
        removed.extend((position > 0).then_some((position, key)));
    }
    removed.sort_by_key(|(position, _)| *position);
    Ok(removed.into_iter().rev().take(lacking).map(|(_, key)| key.clone()).collect())
}
