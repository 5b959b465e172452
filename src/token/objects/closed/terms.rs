//! What a host knows about a closed key without its owner: that it is closed, and how many of which approvers it needs.
//! Each fact is a search term in the owner's scope, authenticated with the record.

use crate::Token;
use crate::approvals::{ApproverGroup, Authority, Registry};
use crate::audit_log::{for_each_entry, removed_approver};
use crate::records::marks::Mark;
use crate::records::user::ReadUsers;
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::{Act, Fingerprint};
use strongroom_model::object::closed::{CKA_STRONGROOM_DEALING, Dealing, MAX_APPROVERS};
use strongroom_store::{
    IndexTerm, ReadRecords, RecordHeader, RecordKind, RecordRow, Store, WriteTransaction,
};

/// The position of a dealing's generation in its record's strictness. It is above every other bit, so that no concurrent
/// change on another host brings back the former approvers.
pub(in crate::objects) const GENERATION_SHIFT: u32 = 7;

fn term(name: &str, value: &[u8]) -> IndexTerm {
    (CKA_STRONGROOM_DEALING, [name.as_bytes(), value].concat())
}

fn closed_term() -> IndexTerm {
    term("closed", &[])
}

fn needs_term(needs: usize) -> IndexTerm {
    term("needs", &[needs as u8])
}

/// Release 0.4.0 does not write this term.
fn dealt_term(count: usize) -> IndexTerm {
    term("dealt", &[count as u8])
}

fn approver_term(key: Fingerprint) -> IndexTerm {
    term("approver", &key.0)
}

/// Returns the terms of a closed key, besides those that every key has.
pub(in crate::objects) fn index_terms(dealing: &Dealing) -> Vec<IndexTerm> {
    let (needs, keys) = (dealing.approvers.needs(), dealing.approvers.keys());
    let approvers = keys.iter().map(|key| approver_term(key.fingerprint()));
    [closed_term(), needs_term(needs), dealt_term(keys.len())].into_iter().chain(approvers).collect()
}

fn has_term(records: &impl ReadRecords, row: &RecordRow, term: &IndexTerm) -> bool {
    records.row_has_term(row, row.record.header.owner, term)
}

/// Returns whether a row, which may come from a backup or a clone, is that of a closed key.
pub(crate) fn is_closed(records: &impl ReadRecords, row: &RecordRow) -> bool {
    row.record.header.kind == RecordKind::Object && has_term(records, row, &closed_term())
}

/// Returns how often the closed key with this header has had its approvers changed.
pub(crate) fn generation(header: &RecordHeader) -> u32 {
    header.strictness() >> GENERATION_SHIFT
}

/// Marks a key's generation, so that no restore brings back earlier approvers after the key is gone.
pub(crate) fn record_generation(change: &mut WriteTransaction<'_>, header: &RecordHeader) -> Result<()> {
    Mark::KeyGeneration(header.id).raise(change, generation(header).into())
}

/// Returns all closed keys, sorted by id.
pub(crate) fn closed_keys(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let mut keys = Vec::new();
    for user in records.list(RecordKind::User)? {
        keys.extend(closed_keys_of(records, user.id)?);
    }
    keys.sort_by_key(|key| key.record.header.id);
    Ok(keys)
}

/// Returns the closed keys that a user owns, sorted by id.
pub(crate) fn closed_keys_of(records: &impl ReadRecords, owner: Id) -> Result<Vec<RecordRow>> {
    let found = records.find(RecordKind::Object, &[owner], &[closed_term()])?;
    let ids: BTreeSet<_> =
        found.iter().filter(|header| header.owner == owner).map(|header| header.id).collect();
    ids.into_iter().filter_map(|id| records.full_record(id).transpose()).collect()
}

/// Returns whether this approver's key holds a share of a closed key that release 0.4.0 has dealt.
pub(crate) fn holds_earlier_share(records: &impl ReadRecords, approver: Fingerprint) -> Result<bool> {
    let is_earlier =
        |key: &RecordRow| !(2..=MAX_APPROVERS).any(|count| has_term(records, key, &dealt_term(count)));
    Ok(closed_keys(records)?
        .iter()
        .any(|key| has_term(records, key, &approver_term(approver)) && is_earlier(key)))
}

fn name_owner(records: &impl ReadRecords, key: &RecordHeader) -> Result<String> {
    Ok(records.user(key.owner)?.map_or_else(|| key.owner.to_string(), |user| user.name))
}

/// Returns those approvers of a closed key who are in `registry`.
fn registered_group(
    records: &impl ReadRecords,
    registry: &Registry,
    key: &RecordRow,
) -> Result<ApproverGroup> {
    let header = &key.record.header;
    let needs = (2..=MAX_APPROVERS).rfind(|needs| has_term(records, key, &needs_term(*needs)));
    let needs = needs.ok_or_else(|| {
        Error::DeviceError
            .because(format_args!("the closed key {} does not say how many approvers it needs", header.id))
    })?;
    let keys = registry.approvers.iter().map(|approver| approver.key.clone());
    Ok(ApproverGroup {
        title: format!("the closed key {} of {}", header.id, name_owner(records, header)?),
        needs,
        keys: keys
            .filter(|approver| has_term(records, key, &approver_term(approver.fingerprint())))
            .collect(),
        indispensable: Vec::new(),
        binding: [&header.id.0[..], &generation(header).to_le_bytes()].concat(),
    })
}

/// Extends the authority over an officer's act by the approvers of each closed key among the `destroyed` rows.
/// The officers' quorum never suffices, because one officer can set up a quorum of invented people.
pub(crate) fn with_approvers_of(
    records: &impl ReadRecords,
    mut authority: Authority,
    destroyed: &[RecordRow],
) -> Result<Authority> {
    let registry = Registry::load(records)?;
    for key in destroyed.iter().filter(|row| is_closed(records, row)) {
        authority = authority.and(registered_group(records, &registry, key)?);
    }
    Ok(authority)
}

/// Names the closed keys that an officer's act destroys in its statement, so that no approver overlooks them.
pub(crate) fn with_destroyed_keys(act: Act, keys: &[RecordRow]) -> Act {
    act.with_each("closed key destroyed", keys.iter().map(|key| key.record.header.id))
}

/// How many approvers a closed key has, and how many it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyMargin {
    pub id: Id,
    pub owner: String,
    pub needs: usize,
    /// The number of its approvers who are registered.
    pub registered: usize,
    /// The number of its shares that belong to keys that are no longer registered.
    pub former: usize,
    /// Whether `emergency readmit` lets some of those count.
    pub is_readmitted: bool,
}

impl Token {
    /// Describes all closed keys. This needs no login.
    pub fn closed_key_margins(&self) -> Result<Vec<KeyMargin>> {
        let store = self.store()?;
        let (registry, mut logged_removals, mut margins) = (Registry::load(&*store)?, None, Vec::new());
        for key in closed_keys(&*store)? {
            let ApproverGroup { needs, keys, .. } = registered_group(&*store, &registry, &key)?;
            let has = |term: IndexTerm| has_term(&*store, &key, &term);
            let former = match (2..=MAX_APPROVERS).find(|count| has(dealt_term(*count))) {
                Some(dealt) => dealt.saturating_sub(keys.len()),
                None => {
                    let removed =
                        logged_removals.take().map_or_else(|| find_removed_approvers(&store), Ok)?;
                    let is_former = |one: &&Fingerprint| {
                        has(approver_term(**one)) && keys.iter().all(|key| key.fingerprint() != **one)
                    };
                    logged_removals.insert(removed).iter().filter(is_former).count()
                }
            };
            let (id, owner) = (key.record.header.id, name_owner(&*store, &key.record.header)?);
            let readmission =
                crate::approvals::find_readmission(&*store, id, generation(&key.record.header))?;
            let is_readmitted = former > 0 && readmission.is_some();
            margins.push(KeyMargin { id, owner, needs, registered: keys.len(), former, is_readmitted });
        }
        Ok(margins)
    }
}

/// Only for the report: keys of release 0.4.0 do not say how many shares they have.
fn find_removed_approvers(store: &Store) -> Result<BTreeSet<Fingerprint>> {
    let mut found = BTreeSet::new();
    for_each_entry(store, 1, &mut |_, entry| {
        found.extend(removed_approver(entry));
        true
    })?;
    Ok(found)
}
