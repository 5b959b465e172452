//! Keeps older builds away from a token that has rules that they would ignore: an officers' quorum, a closed key or a
//! second factor.
//!
//! The first such rule writes a marker record, which stays until the token is reinitialised. A token with the marker has
//! file format 5, and writes backups and join responses of format 2. The marker has the form of a logout counter, so it
//! is replicated and backed up, counts as no object, and survives every restore.

use crate::records::class::flip_user_and_counter_id;
use crate::records::{REGISTRY_ID, client};
use crate::replica::feature_levels::{self, TWO_PERSON_CONTROL_LEVEL};
use strongroom_base::error::{Error, Result};
use strongroom_store::{FORMAT_MARKER_ID, ReadRecords, RecordRow, WriteTransaction};

/// Returns whether the token has the marker.
pub(crate) fn are_raised(records: &impl ReadRecords) -> Result<bool> {
    Ok(records.load_current(FORMAT_MARKER_ID)?.is_some())
}

/// Returns the marker and the approvers' registry, or nothing if the formats are not raised.
pub(crate) fn load_rule_rows(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let mut rows = Vec::new();
    for id in [FORMAT_MARKER_ID, REGISTRY_ID] {
        if records.load_current(id)?.is_none() {
            break;
        }
        rows.extend(records.full_record(id)?);
    }
    Ok(rows)
}

/// Makes older builds refuse this token. Call it before storing the rule, so that other hosts receive the marker first.
///
/// Fails with `ActionProhibited` if another member of the cluster is not known to enforce two-person control.
pub(crate) fn raise_formats(change: &mut WriteTransaction<'_>) -> Result<()> {
    if are_raised(change)? {
        return Ok(());
    }
    let members = feature_levels::find_members_below(change, change.member_id(), TWO_PERSON_CONTROL_LEVEL)?;
    if !members.older.is_empty() {
        return Err(Error::ActionProhibited.because(format_args!(
            "these members are too old for two-person control, and would ignore it: {}. Update Strongroom there and \
             restart their services, or remove them with `strongroom cluster remove`",
            members.older.join(", ")
        )));
    }
    if !members.unknown.is_empty() {
        return Err(Error::ActionProhibited.because(format_args!(
            "two-person control needs a recent Strongroom on every member, and these have not reported their version \
             to this host: {}. Try again when `strongroom cluster status` shows it",
            members.unknown.join(", ")
        )));
    }
    client::increment_logout_counter(change, flip_user_and_counter_id(FORMAT_MARKER_ID))
}
