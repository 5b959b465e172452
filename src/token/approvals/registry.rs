//! The record that holds the approvers and the officers' quorum.
//!
//! Both are in one record, so a conflict between hosts selects one whole state and never mixes two. The record's strictness
//! counts the approved changes, so no number of changes that an officer makes alone outranks one of them.
//!
//! Marks hold the keys of removed approvers. A removal is final, and no closed key can prevent it.
//!
//! A closed key that has too few registered approvers accepts the keys that were removed last, as many as it needs.
//! Otherwise one officer could destroy it by removing its approvers. Removing more never brings back an earlier one.

use crate::Token;
use crate::records::REGISTRY_ID;
use crate::records::class::RecordClass;
use crate::records::marks::Mark;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::approval::{Approver, ApproverKey, Fingerprint, MAX_APPROVERS};
use strongroom_model::object::closed::Dealing;
use strongroom_protocol::admin::requests::{decode, encode};
use strongroom_store::{BodyKey, ReadRecords, Record, RecordHeader, RecordKind, WriteTransaction};

const KEY_LABEL: &[u8] = b"approvers";
/// The maximum number of list items and fields in the record.
const MAX_ITEMS: usize = 16 * MAX_APPROVERS;

/// The rule that `needs` of some approvers must sign an officer's act.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfficerQuorum {
    /// Chosen when the quorum is turned on. Changes that the quorum approves keep it.
    pub id: Id,
    pub needs: usize,
    /// Names of the registry's approvers, sorted.
    pub approvers: Vec<String>,
}

/// The token's approvers, and its officers' quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    /// Sorted by name. No two have the same name, or overlapping keys.
    pub approvers: Vec<Approver>,
    pub quorum: Option<OfficerQuorum>,
    /// The number of approved changes.
    pub generation: u32,
}

impl Registry {
    /// Returns an empty registry if the token has never had an approver.
    pub(crate) fn load(records: &impl ReadRecords) -> Result<Registry> {
        match records.load_current(REGISTRY_ID)? {
            Some(record) => Registry::from_record(records, &record),
            None => Ok(Registry::default()),
        }
    }

    /// Decrypts the record, which may come from a backup of this token.
    pub(crate) fn from_record(records: &impl ReadRecords, record: &Record) -> Result<Registry> {
        Registry::decode(record, |label| {
            records.decrypt_body(record, BodyKey::Data(&records.derived_secret(label)))
        })
    }

    /// `decrypt` gets the label of the derived key that protects the record.
    pub(crate) fn decode(record: &Record, decrypt: impl FnOnce(&[u8]) -> Result<Secret>) -> Result<Registry> {
        let body = decrypt(KEY_LABEL)?;
        let registry = decode::<Registry>(&body, MAX_ITEMS)
            .ok()
            .filter(|_| RecordClass::of(&record.header) == RecordClass::Registry);
        let registry = registry
            .ok_or_else(|| Error::DeviceError.because("the record of the approvers cannot be decoded"))?;
        Ok(Registry { generation: record.header.strictness(), ..registry })
    }

    pub(crate) fn save(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        let stored = change.load_current(REGISTRY_ID)?.map(|record| record.header);
        let (version, flags) = stored.map_or((1, 0), |header| (header.version + 1, header.flags));
        let (kind, id, author, owner) =
            (RecordKind::Object, REGISTRY_ID, change.author(), RecordClass::Registry.reserved_owner());
        let mut header = RecordHeader { kind, id, version, epoch: 1, author, owner, flags };
        header.set_strictness(self.generation);
        let key = change.derived_secret(KEY_LABEL);
        change.put(header, BodyKey::Data(&key), &encode(self), &[])
    }

    /// Replaces a damaged record by one without approvers. Returns whether it was damaged.
    pub(crate) fn clear_if_damaged(change: &mut WriteTransaction<'_>) -> Result<bool> {
        if !Registry::load(change).is_err_and(|error| error.is(Cause::DamagedRecord)) {
            return Ok(false);
        }
        let (key, empty) = (change.derived_secret(KEY_LABEL), encode(&Registry::default()));
        change
            .rewrite_damaged_record(RecordKind::Object, REGISTRY_ID, BodyKey::Data(&key), &empty)
            .map(|()| true)
    }

    pub fn named(&self, name: &str) -> Option<&Approver> {
        self.approvers.iter().find(|approver| approver.name == name)
    }

    pub fn with_key(&self, key: &ApproverKey) -> Option<&Approver> {
        self.approvers.iter().find(|approver| approver.key == *key)
    }

    pub fn is_in_quorum(&self, name: &str) -> bool {
        self.quorum.iter().flat_map(|quorum| &quorum.approvers).any(|member| member == name)
    }
}

impl Token {
    /// Returns the approvers and the officers' quorum. This needs no login.
    pub fn registry(&self) -> Result<Registry> {
        Registry::load(&*self.store()?)
    }
}

// A field of a later release may be a rule, which must not be ignored.
strongroom_base::records! {
    deny_unknown_fields Registry { approvers as "approvers", quorum as "quorum"; generation: 0 }
    deny_unknown_fields OfficerQuorum { id as "id", needs as "needs", approvers as "approvers" }
}

/// The position in the order of removals of a key that a release without marks has removed.
pub(crate) const EARLIEST_REMOVAL: u64 = 1;

/// Marks a key that the audit log shows as removed, unless it is registered again.
pub(crate) fn record_earlier_removal(change: &mut WriteTransaction<'_>, key: Fingerprint) -> Result<()> {
    if Registry::load(change)?.approvers.iter().any(|approver| approver.key.fingerprint() == key) {
        return Ok(());
    }
    Mark::RemovedApprover(&key.0).raise(change, EARLIEST_REMOVAL)
}

/// Lets the readmission for a closed key cover the removals so far, and no later one.
pub(crate) fn limit_readmission(change: &mut WriteTransaction<'_>, id: Id) -> Result<()> {
    Mark::ReadmittedRemovals(id).raise(change, EARLIEST_REMOVAL + Mark::ApproverRemovals.read(change)?)
}

/// Returns the position of the last removal that `emergency readmit` has undone for this generation of a closed key.
pub(crate) fn find_readmission(records: &impl ReadRecords, id: Id, generation: u32) -> Result<Option<u64>> {
    if Mark::Readmitted(id).read(records)? != u64::from(generation) + 1 {
        return Ok(None);
    }
    // Release 0.5.0 has recorded no position, and `record_readmission_limits` adds one before the next removal.
    Ok(Some(Some(Mark::ReadmittedRemovals(id).read(records)?).filter(|last| *last > 0).unwrap_or(u64::MAX)))
}

/// Returns the removed keys that the closed key `id` accepts: the readmitted ones, and those that it cannot spare.
pub(crate) fn find_indispensable(
    records: &impl ReadRecords,
    id: Id,
    Dealing { approvers, generation, .. }: &Dealing,
) -> Result<Vec<ApproverKey>> {
    let (registry, readmitted_until) =
        (Registry::load(records)?, find_readmission(records, id, *generation)?);
    let (mut accepted, mut removed, mut registered) = (Vec::new(), Vec::new(), 0);
    for key in approvers.keys() {
        if registry.with_key(key).is_some() {
            registered += 1;
            continue;
        }
        match Mark::RemovedApprover(&key.fingerprint().0).read(records)? {
            position if readmitted_until.is_some_and(|last| position <= last) => accepted.push(key.clone()),
            0 => {}
            position => removed.push((position, key)),
        }
    }
    let lacking = approvers.needs().saturating_sub(registered + accepted.len());
    removed.sort_by_key(|(position, _)| *position);
    accepted.extend(removed.into_iter().rev().take(lacking).map(|(_, key)| key.clone()));
    Ok(accepted)
}
