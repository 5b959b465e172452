//! Preserves two-person control across a restore: the approvers, the officers' quorum and the closed keys.

use crate::approvals::{Approved, Authority, Registry};
use crate::objects::closed;
use crate::objects::restrictions::list_restricted_key_ids;
use crate::records::REGISTRY_ID;
use crate::records::marks::Mark;
use crate::records::object::is_version_of;
use crate::replica::formats;
use crate::{Login, Token};
use std::collections::BTreeSet;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::Act;
use strongroom_model::backup::{BackupFormat, BackupHeader};
use strongroom_store::{ReadRecords, Record, RecordKind, RecordRow, WriteTransaction};

/// Raises the token's formats if the backup's are raised. Call it before storing part of a backup.
pub(super) fn raise_formats_for(change: &mut WriteTransaction<'_>, header: &BackupHeader) -> Result<()> {
    if header.format == BackupFormat::V1 { Ok(()) } else { formats::raise_formats(change) }
}

/// Returns whether the backup's registry of approvers may replace the token's. It does so only if that loses no
/// approved change: the token has no registry, or was rolled back to a time before the backup's quorum.
///
/// Fails with `ActionProhibited` if that quorum comes with an approver whom the token lacks, and may have removed.
pub(super) fn may_replace_registry(
    records: &impl ReadRecords,
    present: Option<&Record>,
    in_backup: &Record,
) -> Result<bool> {
    let Some(present) = present else { return Ok(true) };
    let (present, in_backup) =
        (Registry::from_record(records, present)?, Registry::from_record(records, in_backup)?);
    if present.quorum.is_some() || in_backup.quorum.is_none() || in_backup.generation <= present.generation {
        return Ok(false);
    }
    match in_backup.approvers.iter().find(|approver| present.with_key(&approver.key).is_none()) {
        None => Ok(true),
        Some(approver) => Err(Error::ActionProhibited.because(format_args!(
            "the backup has an officers' quorum, and the approver {} ({}), whose key this token does not have. A \
             restore neither drops that quorum nor brings back a removed approver: if the key is still good, register \
             it first with `strongroom approver add` or `strongroom approver replace`; if it was removed, restore \
             users and keys with --only-user or --only-key",
            approver.name,
            approver.key.fingerprint()
        ))),
    }
}

/// Puts the token's registry back after a whole restore, unless the backup's may replace it.
pub(super) fn keep_registry(change: &mut WriteTransaction<'_>, before: Option<&RecordRow>) -> Result<()> {
    let Some(before) = before else { return Ok(()) };
    match change.load_current(REGISTRY_ID)? {
        Some(in_backup) if may_replace_registry(change, Some(&before.record), &in_backup)? => Ok(()),
        _ => change.apply_remote(before),
    }
}

/// What a dry run has found out about the approval that the restore itself needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApprovalPreview {
    pub is_needed: bool,
    /// The closed keys that the restore would destroy or change.
    pub closed_keys: Vec<String>,
}

impl Token {
    /// Spends the approval for a restore that removes the records `present`, and stores those `in_backup`. It needs the
    /// officers' quorum, and the approvers of each closed key that is not restored unchanged. The restore may also
    /// retire or restrict the versions in `changed`. A preview needs no approval: approvers should see it before they approve.
    ///
    /// Fails with `ActionProhibited` if it lacks approval, or a closed key would get earlier approvers again.
    pub(super) fn require_restore_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        officer: &Arc<Login>,
        mut act: Act,
        present: Vec<RecordRow>,
        in_backup: &[RecordRow],
        changed: Vec<RecordRow>,
    ) -> Result<(Option<Approved>, ApprovalPreview)> {
        for row in in_backup.iter().filter(|row| closed::is_closed(change, row)) {
            check_has_last_approvers(change, row)?;
        }
        closed::record_original_hosts(change)?;
        let mut affected = Vec::new();
        for key in present.into_iter().filter(|row| closed::is_closed(change, row)) {
            let id = key.record.header.id;
            act = match in_backup.iter().find(|row| row.record.header.id == id) {
                Some(row) if row.record == key.record => continue,
                Some(_) => act.with("closed key rolled back", id),
                None => act.with("closed key destroyed", id),
            };
            affected.push(key);
        }
        for key in changed {
            if closed::is_closed(change, &key) && !affected.contains(&key) {
                act = act.with("closed key changed", key.record.header.id);
                affected.push(key);
            }
        }
        affected.iter().try_for_each(|key| closed::record_generation(change, &key.record.header))?;
        let authority = closed::with_approvers_of(change, Authority::officers(change)?, &affected)?;
        if change.is_preview() {
            let closed_keys = affected.iter().map(|key| key.record.header.id.to_string()).collect();
            return Ok((None, ApprovalPreview { is_needed: !authority.is_empty(), closed_keys }));
        }
        Ok((self.require_approval(change, Some(officer), &authority, &act)?, ApprovalPreview::default()))
    }
}

/// Fails if a closed key in a backup has had other approvers since, even if it was then destroyed.
fn check_has_last_approvers(records: &impl ReadRecords, row: &RecordRow) -> Result<()> {
    let id = row.record.header.id;
    // A damaged record must not prevent its restore.
    let present = records
        .full_record(id)
        .inspect_err(Error::log)
        .ok()
        .flatten()
        .filter(|present| closed::is_closed(records, present));
    if present.is_some_and(|key| has_earlier_approvers(row, &key)) || is_superseded(records, row)? {
        return Err(Error::ActionProhibited.because(format_args!(
            "the approvers of the closed key {id} have changed since this backup, and a restore never brings earlier \
             ones back: use a newer backup, or restore other users and keys with --only-user or --only-key"
        )));
    }
    Ok(())
}

/// Returns whether this token has seen the closed key of `row` with later approvers.
fn is_superseded(records: &impl ReadRecords, row: &RecordRow) -> Result<bool> {
    let header = &row.record.header;
    Ok(u64::from(closed::generation(header)) < Mark::KeyGeneration(header.id).read(records)?)
}

fn has_earlier_approvers(row: &RecordRow, key: &RecordRow) -> bool {
    closed::generation(&row.record.header) < closed::generation(&key.record.header)
}

/// Returns the id of the first version of each closed key.
pub(super) fn list_closed_series(records: &impl ReadRecords) -> Result<BTreeSet<Id>> {
    let keys = closed::closed_keys(records)?;
    let mut series = if keys.is_empty() { Vec::new() } else { list_restricted_key_ids(records)? };
    series.retain(|first| keys.iter().any(|key| is_version_of(records, key, *first)));
    Ok(series.into_iter().chain(keys.iter().map(|key| key.record.header.id)).collect())
}

/// Returns the closed versions that other users own of the keys that a restore of `owner` brings back or replaces.
pub(super) fn find_versions_of_others(
    records: &impl ReadRecords,
    owner: Id,
    restored: &[RecordRow],
) -> Result<Vec<RecordRow>> {
    let mut new = Vec::new();
    for row in restored.iter().filter(|row| closed::is_closed(records, row)) {
        let present = records.load(RecordKind::Object, row.record.header.id)?;
        if present.is_none_or(|present| present.header.owner == owner && present != row.record) {
            new.push(row);
        }
    }
    if new.is_empty() {
        return Ok(Vec::new());
    }
    let mut series = list_closed_series(records)?;
    series.retain(|first| new.iter().any(|row| is_version_of(records, row, *first)));
    let mut keys = closed::closed_keys(records)?;
    keys.retain(|key| {
        key.record.header.owner != owner && series.iter().any(|first| is_version_of(records, key, *first))
    });
    Ok(keys)
}

/// Returns whether a merge must skip this record because it would harm a closed key. What a member of the cluster wrote
/// had the approval that it needed, but what a clone wrote had none for this token. Only a deletion needs approval again,
/// because `emergency destroy-key` needs none.
pub(super) fn would_harm_closed_key(
    records: &impl ReadRecords,
    row: &RecordRow,
    is_written_by_member: bool,
) -> Result<bool> {
    let header = row.record.header;
    if header.is_tombstone_of(RecordKind::User) {
        return Ok(!is_written_by_member && !closed::closed_keys_of(records, header.id)?.is_empty());
    }
    if closed::is_closed(records, row) && is_superseded(records, row)? {
        return Ok(true);
    }
    let key = records.full_record(header.id)?.filter(|present| closed::is_closed(records, present));
    Ok(key.is_some_and(|key| {
        !is_written_by_member || header.kind == RecordKind::Object && has_earlier_approvers(row, &key)
    }))
}
