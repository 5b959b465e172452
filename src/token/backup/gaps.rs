//! Partial backups: decides what stands in for a damaged record, what the backup says that it lacks, and when it may be
//! restored.

use super::restore::{ClusterRestoreMode, RestoreOptions, RestoreScope};
use crate::objects::restrictions;
use crate::records::class::{RecordClass, is_restrictions_record, restrictions_record_id};
use std::path::Path;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::backup::{BackupFile, BackupGaps, LostRecord};
use strongroom_store::{ExportGaps, RecordRow, Store};

/// The lists of a backup's header are cut to this many ids, so that it stays within its limit.
const MAX_LISTED_IDS: usize = 1_000;

/// Returns the stand-ins for damaged restrictions, and what the backup lacks. `ids` are those of the intact records.
pub(super) fn fill_gaps(
    store: &Store,
    found: &ExportGaps,
    ids: &[Id],
) -> Result<(Vec<RecordRow>, BackupGaps)> {
    let mut gaps = BackupGaps { withdrawals: !found.unproven_buckets.is_empty(), ..BackupGaps::default() };
    let mut stand_ins = Vec::new();
    for header in found.damaged.iter().map(|damaged| damaged.header) {
        let class = RecordClass::of(&header);
        if class == RecordClass::Token {
            return Err(Error::DeviceError.because("the token's own record is damaged"));
        }
        if class == RecordClass::Restrictions {
            let is_series =
                |id: &Id| !is_restrictions_record(*id) && restrictions_record_id(*id) == header.id;
            let series =
                ids.iter().copied().chain(found.damaged.iter().map(|one| one.header.id)).find(is_series);
            // The stand-in restricts each use even so. But a copy of a later version would not be recognised as its key's.
            gaps.withdrawals |= series.is_none();
            stand_ins.push(restrictions::build_stand_in(store, series.unwrap_or(header.id))?);
        }
        gaps.withdrawals |= may_withdraw_a_right(class);
        gaps.records.push(LostRecord { id: header.id.to_string(), class: name_of(class).to_owned() });
    }
    gaps.unproven = found.unproven.iter().map(|header| header.id.to_string()).collect();
    gaps.unlisted = [gaps.records.len(), gaps.unproven.len()]
        .iter()
        .map(|count| count.saturating_sub(MAX_LISTED_IDS) as u64)
        .sum();
    gaps.records.truncate(MAX_LISTED_IDS);
    gaps.unproven.truncate(MAX_LISTED_IDS);
    Ok((stand_ins, gaps))
}

/// Returns whether a token that lacks a record of this class may grant more than it did with it.
fn may_withdraw_a_right(class: RecordClass) -> bool {
    match class {
        RecordClass::Object | RecordClass::User | RecordClass::Auditor | RecordClass::Restrictions => false,
        RecordClass::Token
        | RecordClass::Registry
        | RecordClass::Client
        | RecordClass::LogoutCounter
        | RecordClass::Mark
        | RecordClass::DirectoryEntry
        | RecordClass::Member
        | RecordClass::Epoch
        | RecordClass::Tombstone => true,
    }
}

fn name_of(class: RecordClass) -> &'static str {
    match class {
        RecordClass::Token => "token",
        RecordClass::User => "user",
        RecordClass::Auditor => "auditor",
        RecordClass::Object => "object",
        RecordClass::Restrictions => BackupGaps::RESTRICTIONS_CLASS,
        RecordClass::Registry => "approvers",
        RecordClass::Client => "client",
        RecordClass::LogoutCounter => "logout counter",
        RecordClass::Mark => "mark",
        RecordClass::DirectoryEntry => "directory entry",
        RecordClass::Member => "member",
        RecordClass::Epoch => "epoch",
        RecordClass::Tombstone => "tombstone",
    }
}

/// Fails with `ActionProhibited` if a partial backup must not be restored in this way.
pub(super) fn check_restorable(path: &Path, scope: RestoreScope<'_>, options: RestoreOptions) -> Result<()> {
    let Some(gaps) = BackupFile::open(path)?.header.lacks else { return Ok(()) };
    let is_merge = options.cluster == ClusterRestoreMode::Merge && matches!(scope, RestoreScope::Whole);
    if is_merge && gaps.lacks_records() {
        return Err(Error::ActionProhibited.because(
            "a partial backup that lacks records is never merged as a whole, because its stand-ins would reach all \
             members: restore single users or keys from it",
        ));
    }
    if gaps.withdrawals && !options.accepts_lost_withdrawals && !options.dry_run {
        return Err(Error::ActionProhibited.because(
            "this partial backup may lack a lock, suspension, revocation, deletion or the officers' quorum; \
             `strongroom backup verify FILE` names the records. Restore it with --accept-lost-withdrawals, and then \
             repeat those acts",
        ));
    }
    Ok(())
}
