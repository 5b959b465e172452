//! The keys of approvers who were removed. A removal is final, and no closed key can prevent it.
//!
//! A closed key that has too few registered approvers accepts the keys that were removed last, as many as it needs.
//! Otherwise one officer could destroy it by removing its approvers. Removing more never brings back an earlier one.

use super::Registry;
use crate::objects::closed;
use crate::records::marks::Mark;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::{ApproverKey, Fingerprint};
use strongroom_model::object::closed::Dealing;
use strongroom_store::{ReadRecords, WriteTransaction};

/// The position in the order of removals of a key that a release without marks has removed.
const EARLIEST_REMOVAL: u64 = 1;

/// Marks the keys that a change of the registry removes. Fails with `ArgumentsBad` if it adds one that was removed.
pub(super) fn record_change(
    change: &mut WriteTransaction<'_>,
    before: &Registry,
    after: &Registry,
) -> Result<()> {
    for added in after.approvers.iter().filter(|approver| before.with_key(&approver.key).is_none()) {
        // Only registered keys get shares, so this also finds a removal of which release 0.4.0 has left no trace.
        if was_removed(change, &added.key)? || closed::holds_earlier_share(change, added.key.fingerprint())? {
            return Err(Error::ArgumentsBad.because(format_args!(
                "the key {} was removed from this token, and can never be registered again; make a new one with \
                 `strongroom approver keygen`",
                added.key.fingerprint()
            )));
        }
    }
    for removed in before.approvers.iter().filter(|approver| after.with_key(&approver.key).is_none()) {
        let position = EARLIEST_REMOVAL + Mark::ApproverRemovals.increment(change)?;
        for name in names_of(&removed.key) {
            Mark::RemovedApprover(&name).raise(change, position)?;
        }
    }
    Ok(())
}

/// Marks a key that the audit log shows as removed, unless it is registered again.
pub(crate) fn record_earlier_removal(change: &mut WriteTransaction<'_>, key: Fingerprint) -> Result<()> {
    if Registry::load(change)?.approvers.iter().any(|approver| approver.key.fingerprint() == key) {
        return Ok(());
    }
    Mark::RemovedApprover(&key.0).raise(change, EARLIEST_REMOVAL)
}

/// The parts of a key are marked too, so that it cannot be registered in another form.
fn names_of(key: &ApproverKey) -> impl Iterator<Item = Vec<u8>> {
    [key.fingerprint().0.to_vec()].into_iter().chain(key.parts().map(Vec::from))
}

fn was_removed(records: &impl ReadRecords, key: &ApproverKey) -> Result<bool> {
    names_of(key).try_fold(false, |found, name| Ok(found || Mark::RemovedApprover(&name).read(records)? > 0))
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
