//! What a host knows about a closed key without its owner: that it is closed, how many of which approvers it needs, and
//! which officers' quorum may destroy it. Each fact is a search term in the owner's scope, authenticated with the record.

use crate::store::{IndexTerm, ReadRecords, RecordHeader, RecordKind, RecordRow};
use crate::token::approvals::{ApproverGroup, Authority, Registry};
use crate::token::records::user::ReadUsers;
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::{Act, ApproverKey};
use strongroom_model::object::closed::{CKA_STRONGROOM_DEALING, Dealing, MAX_APPROVERS};

/// The position of a dealing's generation in its record's strictness. It is above every other bit, so that no concurrent
/// change on another host brings back the former approvers.
pub(in crate::token::objects) const GENERATION_SHIFT: u32 = 7;

fn term(name: &str, value: &[u8]) -> IndexTerm {
    (CKA_STRONGROOM_DEALING, [name.as_bytes(), value].concat())
}

fn closed_term() -> IndexTerm {
    term("closed", &[])
}

fn needs_term(needs: usize) -> IndexTerm {
    term("needs", &[needs as u8])
}

fn approver_term(key: &ApproverKey) -> IndexTerm {
    term("approver", &key.fingerprint().0)
}

fn officers_term(quorum: Id) -> IndexTerm {
    term("officers", &quorum.0)
}

/// Returns the terms of a closed key, besides those that every key has.
pub(in crate::token::objects) fn index_terms(dealing: &Dealing) -> Vec<IndexTerm> {
    let approvers = dealing.approvers.keys().iter().map(approver_term);
    let counts = [closed_term(), needs_term(dealing.approvers.needs())];
    counts.into_iter().chain(approvers).chain(dealing.officers.map(officers_term)).collect()
}

fn has_term(records: &impl ReadRecords, row: &RecordRow, term: &IndexTerm) -> bool {
    records.row_has_term(row, row.record.header.owner, term)
}

/// Returns whether a row, which may come from a backup or a clone, is that of a closed key.
pub(in crate::token) fn is_closed(records: &impl ReadRecords, row: &RecordRow) -> bool {
    row.record.header.kind == RecordKind::Object && has_term(records, row, &closed_term())
}

/// Returns how often the closed key with this header has had its approvers changed.
pub(in crate::token) fn generation(header: &RecordHeader) -> u32 {
    header.strictness() >> GENERATION_SHIFT
}

/// Returns all closed keys, sorted by id.
pub(in crate::token) fn closed_keys(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let mut keys = Vec::new();
    for user in records.list(RecordKind::User)? {
        keys.extend(closed_keys_of(records, user.id)?);
    }
    keys.sort_by_key(|key| key.record.header.id);
    Ok(keys)
}

/// Returns the closed keys that a user owns, sorted by id.
pub(in crate::token) fn closed_keys_of(records: &impl ReadRecords, owner: Id) -> Result<Vec<RecordRow>> {
    let found = records.find(RecordKind::Object, &[owner], &[closed_term()])?;
    let ids: BTreeSet<_> =
        found.iter().filter(|header| header.owner == owner).map(|header| header.id).collect();
    ids.into_iter().filter_map(|id| records.full_record(id).transpose()).collect()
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
    let owner = records.user(header.owner)?.map_or_else(|| header.owner.to_string(), |user| user.name);
    Ok(ApproverGroup {
        title: format!("the closed key {} of {owner}", header.id),
        needs,
        keys: keys.filter(|approver| has_term(records, key, &approver_term(approver))).collect(),
        binding: [&header.id.0[..], &generation(header).to_le_bytes()].concat(),
    })
}

/// Extends the authority over an officer's act by the approvers of each closed key among the `destroyed` rows.
///
/// The officers' quorum suffices for a key that was made while it was in force. A later quorum does not, because one officer
/// can set up a quorum of invented people.
pub(in crate::token) fn with_approvers_of(
    records: &impl ReadRecords,
    mut authority: Authority,
    destroyed: &[RecordRow],
) -> Result<Authority> {
    let registry = Registry::load(records)?;
    for key in destroyed.iter().filter(|row| is_closed(records, row)) {
        if !registry.quorum.as_ref().is_some_and(|quorum| has_term(records, key, &officers_term(quorum.id))) {
            authority = authority.and(registered_group(records, &registry, key)?);
        }
    }
    Ok(authority)
}

/// Names the closed keys that an officer's act destroys in its statement, so that no approver overlooks them.
pub(in crate::token) fn with_destroyed_keys(act: Act, keys: &[RecordRow]) -> Act {
    act.with_each("closed key destroyed", keys.iter().map(|key| key.record.header.id))
}

/// Fails with `ActionProhibited` if a change of the registry takes an approver from a closed key that cannot spare one.
pub(in crate::token) fn check_keys_keep_approvers(
    records: &impl ReadRecords,
    before: &Registry,
    after: &Registry,
) -> Result<()> {
    for key in closed_keys(records)? {
        let ApproverGroup { title, needs, keys, .. } = registered_group(records, before, &key)?;
        let left = keys.iter().filter(|key| after.with_key(key).is_some()).count();
        if left < needs.min(keys.len()) {
            return Err(Error::ActionProhibited.because(format_args!(
                "{title} needs {needs} approvers, and would have only {left}; its owner must first run `strongroom key \
                 set-approvers`, or delete it. If too few key files are left for that, leave this approver registered: \
                 register the new key under a new name with `strongroom approver add`, and put that name in place of \
                 the old one with `strongroom quorum set`, and with `strongroom key set-approvers` on the other keys"
            )));
        }
    }
    Ok(())
}
