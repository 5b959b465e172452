//! Finds a key that has taken the name of a restored one.
//!
//! An officer cannot read a private key's label or CKA_ID. But two keys with the same one share an entry of the blind index. The
//! entries that keys share for other reasons can all be computed, so any further one is a name.

use crate::objects::restrictions::{reconciled_marker_term, restored_marker_term};
use crate::objects::sharing::{rekey_required_term, rewrapped_term, shared_object_term};
use crate::objects::{closed, trusted::trust_index_term};
use crate::records::object::{is_version_of, series_term};
use crate::records::user::ReadUsers;
use cryptoki_sys::*;
use serde::Serialize;
use std::collections::HashSet;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{IndexEntry, IndexTerm, ReadRecords, RecordRow, WriteTransaction};

/// The standard's key types are all below this number.
const KEY_TYPE_LIMIT: u64 = 0x100;

/// A restored key, and another of the same class and owner that has its label or its CKA_ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Namesake {
    pub restored: String,
    pub other: String,
}

fn number_term(kind: u64, number: u64) -> IndexTerm {
    (kind, number.to_le_bytes().to_vec())
}

/// `series` is the first version of the key that `row` is a version of.
pub(super) fn find_namesake(
    change: &WriteTransaction<'_>,
    row: &RecordRow,
    series: Id,
) -> Result<Option<Namesake>> {
    let (id, owner) = (row.record.header.id, row.record.header.owner);
    let classes =
        [CKO_SECRET_KEY, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY].map(|class| number_term(CKA_CLASS, class));
    let class = classes.into_iter().find(|class| change.row_has_term(row, owner, class));
    // Closed keys also share the entries of their approvers.
    let Some(class) = class.filter(|_| !closed::is_closed(change, row)) else { return Ok(None) };
    let common = list_common_entries(change, row, &class, series);
    for entry in row.terms.iter().filter(|entry| !common.contains(*entry)) {
        for other in change.find_by_index_entry(entry)?.into_iter().filter(|other| *other != id) {
            // A damaged record must not prevent the restore.
            if let Ok(Some(found)) = change.full_record(other)
                && change.row_has_term(&found, owner, &class)
                && !is_version_of(change, &found, series)
            {
                return Ok(Some(Namesake { restored: id.to_string(), other: other.to_string() }));
            }
        }
    }
    Ok(None)
}

/// Returns the index entries that `row` may have in common with keys of other names.
fn list_common_entries(
    change: &WriteTransaction<'_>,
    row: &RecordRow,
    class: &IndexTerm,
    series: Id,
) -> HashSet<IndexEntry> {
    let mut terms =
        vec![class.clone(), series_term(series), reconciled_marker_term(), restored_marker_term()];
    terms.extend([
        trust_index_term(true),
        trust_index_term(false),
        shared_object_term(),
        rekey_required_term(),
    ]);
    terms.extend((0..KEY_TYPE_LIMIT).map(|key_type| number_term(CKA_KEY_TYPE, key_type)));
    let mut scopes = vec![row.record.header.owner];
    for (grantee, _) in &row.keys {
        scopes.push(*grantee);
        terms.extend(change.salvage_user(*grantee).map(|user| rewrapped_term(*grantee, &user.public)));
    }
    scopes.iter().flat_map(|scope| terms.iter().map(|term| change.index_entry(*scope, term))).collect()
}
