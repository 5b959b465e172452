//! The one way in which a restrictions record from another host, a backup or a clone enters this token.

use super::lookup::SeriesIndex;
use super::{RestrictionsRecord, load_for_series, update};
use crate::records::object::{list_index_scopes, load_version_headers};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::restrictions::{MergeAuthority, Restrictions, StatementAuthor};
use strongroom_store::{ReadRecords, RecordKind, RecordRow, Store, WriteTransaction};

/// Merges restrictions records into this token's. Returns whether any of those has changed.
///
/// Call it before the keys' own records are compared, and whichever revision of them wins.
pub(crate) fn absorb<'a>(
    change: &mut WriteTransaction<'_>,
    rows: impl IntoIterator<Item = &'a RecordRow>,
    authority: MergeAuthority,
) -> Result<bool> {
    let mut is_changed = false;
    for row in rows {
        let RestrictionsRecord { series, restrictions: foreign } =
            RestrictionsRecord::decrypt(change, &row.record)?;
        if authority != MergeAuthority::MayOnlyRestrict && load_for_series(change, series)?.is_none() {
            // The record keeps its header, so that both tokens have the same revision.
            change.apply_remote(row)?;
            is_changed = true;
            continue;
        }
        update(change, series, |local, writer| {
            let before = local.clone();
            local.absorb(writer, &foreign, series.0, authority);
            is_changed |= *local != before;
        })?;
    }
    Ok(is_changed)
}

/// Returns the id of the key's first version, if [`absorb`] would change its restrictions.
pub(crate) fn find_changed_key(
    records: &impl ReadRecords,
    row: &RecordRow,
    authority: MergeAuthority,
) -> Result<Option<Id>> {
    let RestrictionsRecord { series, restrictions } = RestrictionsRecord::decrypt(records, &row.record)?;
    Ok(would_change(records, series, &restrictions, authority)?.then_some(series))
}

/// Like [`find_changed_key`], for a record that was decrypted already.
pub(crate) fn would_change(
    records: &impl ReadRecords,
    series: Id,
    foreign: &Restrictions,
    authority: MergeAuthority,
) -> Result<bool> {
    let local = load_for_series(records, series)?.unwrap_or_default();
    let mut merged = local.clone();
    merged.absorb(StatementAuthor { host: Id::NONE.0, now: 0 }, foreign, series.0, authority);
    Ok(merged != local)
}

/// Returns each of `keys` that has a restrictions record among `rows`, with that record.
pub(crate) fn select_for_keys<'a>(
    records: &impl ReadRecords,
    rows: &'a [RecordRow],
    keys: impl IntoIterator<Item = &'a RecordRow>,
) -> Result<Vec<(Id, &'a RecordRow)>> {
    let with_series =
        |row: &'a RecordRow| Ok((RestrictionsRecord::decrypt(records, &row.record)?.series, row));
    let rows = SeriesIndex::new(rows.iter().map(with_series).collect::<Result<_>>()?);
    Ok(keys.into_iter().filter_map(|key| Some((key.record.header.id, *rows.find(records, key)?.1))).collect())
}

/// Returns the versions of a key that this cluster has destroyed, unless it still has one. `foreign` are the key's restrictions
/// in a clone or a backup.
///
/// If the other side does not know of one of these deletions, the whole key was destroyed here. Then no version of it may enter,
/// not even one that this cluster has never had.
pub(crate) fn list_deletions_of_absent_key(
    store: &Store,
    series: Id,
    foreign: &Restrictions,
) -> Result<Vec<Id>> {
    let local = load_for_series(store, series)?.unwrap_or_default();
    let later = local.listed_versions().chain(foreign.listed_versions()).map(|version| Id(version.id));
    let mut deletions = Vec::new();
    for id in later.chain([series]) {
        if store.load(RecordKind::Gone, id)?.is_some() {
            deletions.push(id);
        }
    }
    if !deletions.is_empty() && !load_version_headers(store, &list_index_scopes(store)?, series)?.is_empty() {
        deletions.clear();
    }
    Ok(deletions)
}

/// Returns the id of a key's first version and its restrictions, from a record that is encrypted for this token.
pub(crate) fn decrypt_row(store: &Store, row: &RecordRow) -> Result<(Id, Restrictions)> {
    let RestrictionsRecord { series, restrictions } = RestrictionsRecord::decrypt(store, &row.record)?;
    Ok((series, restrictions))
}
